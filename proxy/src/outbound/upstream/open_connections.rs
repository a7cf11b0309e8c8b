//! Lists the open connections to endpoints, so that a drill can close them. A connection is entered once, when it opens;
//! requests never touch the list.

use std::sync::{Arc, Weak};

use mesh::{
    model::{Endpoint, Gateway},
    route::eject::MonotonicTime,
};
use parking_lot::Mutex;

use crate::http::keepalive::ConnectionStatus;

/// Where a connection leads.
pub(crate) struct ConnectionPath {
    pub(crate) endpoint: Arc<Endpoint>,
    pub(crate) gateway: Option<Arc<Gateway>>,
    /// The service port. `None` if the client asked for this pod, so that no other endpoint can replace it.
    pub(crate) port: Option<u16>,
}

/// One entry of [`OpenConnections`]. It does not keep its connection open.
pub(crate) struct OpenConnection {
    pub(crate) path: ConnectionPath,
    pub(crate) status: Weak<ConnectionStatus>,
    /// When a drill began to drain it.
    pub(crate) draining_since: Mutex<Option<MonotonicTime>>,
}

/// The connections of all worker threads. Entries of closed ones are dropped before the list grows, so its size follows
/// the largest number of open connections.
#[derive(Default)]
pub(crate) struct OpenConnections {
    /// A leaf lock.
    entries: Mutex<Vec<Arc<OpenConnection>>>,
}

impl OpenConnections {
    pub(crate) fn add(&self, path: ConnectionPath, status: &Arc<ConnectionStatus>) {
        let entry = Arc::new(OpenConnection {
            path,
            status: Arc::downgrade(status),
            draining_since: Mutex::default(),
        });
        let mut entries = self.entries.lock();
        if entries.len() == entries.capacity() {
            entries.retain(|entry| entry.status.strong_count() > 0);
            // Room for as many again keeps the cost per connection constant.
            let open = entries.len();
            entries.reserve(open);
        }
        entries.push(entry);
    }

    pub(crate) fn list(&self) -> Vec<Arc<OpenConnection>> {
        let mut entries = self.entries.lock();
        entries.retain(|entry| entry.status.strong_count() > 0);
        entries.clone()
    }
}
