//! Lists the open connections to endpoints, so that a drill can close them. A connection is entered once, when it opens;
//! requests never touch the list.

use std::{
    collections::HashMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use mesh::{
    model::{Endpoint, EndpointId, Gateway},
    route::eject::MonotonicTime,
};
use parking_lot::Mutex;

use crate::{http::keepalive::ConnectionStatus, telemetry::DrillClose};

/// How long the requests of a connection may take to notice that it was closed.
const CLOSE_NOTICE_TIME: Duration = Duration::from_secs(2);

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
    is_tunnel: bool,
    /// Its requests at the last call of [`Self::count_streams`].
    last_requests: AtomicU32,
}

impl OpenConnection {
    /// The requests that were in flight at the previous call too. A tunnel counts as one.
    pub(crate) fn count_streams(&self, status: &ConnectionStatus) -> u32 {
        let requests = if self.is_tunnel { 1 } else { status.requests_in_flight() };
        requests.min(self.last_requests.swap(requests, Ordering::Relaxed))
    }
}

/// The connections of all worker threads. Entries of closed ones are dropped before the list grows, so its size follows
/// the largest number of open connections.
#[derive(Default)]
pub(crate) struct OpenConnections {
    /// A leaf lock.
    entries: Mutex<Vec<Arc<OpenConnection>>>,
    /// When and why a drill last closed a connection to an endpoint. A leaf lock, which only failed requests take.
    closes: Mutex<HashMap<EndpointId, (MonotonicTime, DrillClose)>>,
}

impl OpenConnections {
    pub(crate) fn add(&self, path: ConnectionPath, status: &Arc<ConnectionStatus>) {
        self.insert(path, status, false);
    }

    pub(crate) fn add_tunnel(&self, path: ConnectionPath, status: &Arc<ConnectionStatus>) {
        self.insert(path, status, true);
    }

    /// Retires the idle connections to an endpoint that has stopped responding on another one. They ping rarely, so each
    /// would lose a request after the endpoint has passed its probe on a new path.
    pub(crate) fn retire_idle(&self, endpoint: &EndpointId) {
        let entries = self.entries.lock();
        let pooled = entries
            .iter()
            .filter(|it| !it.is_tunnel && it.path.endpoint.id == *endpoint);
        for status in pooled.filter_map(|it| it.status.upgrade()) {
            if status.requests_in_flight() == 0 {
                status.retire();
            }
        }
    }

    /// Call it before the connection is closed.
    pub(crate) fn record_close(&self, endpoint: &EndpointId, cause: DrillClose, now: MonotonicTime) {
        let mut closes = self.closes.lock();
        if closes.len() == closes.capacity() {
            closes.retain(|_, (at, _)| now <= *at + CLOSE_NOTICE_TIME);
        }
        closes.insert(endpoint.clone(), (now, cause));
    }

    /// Why a drill has just closed a connection to the endpoint, if it has.
    pub(crate) fn find_close(&self, endpoint: &EndpointId, now: MonotonicTime) -> Option<DrillClose> {
        let (at, cause) = *self.closes.lock().get(endpoint)?;
        (now <= at + CLOSE_NOTICE_TIME).then_some(cause)
    }

    fn insert(&self, path: ConnectionPath, status: &Arc<ConnectionStatus>, is_tunnel: bool) {
        let entry = Arc::new(OpenConnection {
            path,
            status: Arc::downgrade(status),
            draining_since: Mutex::default(),
            is_tunnel,
            last_requests: AtomicU32::new(0),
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
