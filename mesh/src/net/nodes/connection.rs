//! The one connection to the registry that a daemon's lease, watch and calls share.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::{Code, Status, transport::Channel};

use super::RegistryNodes;
use crate::{
    identity::{ExpectedPeer, LocalIdentity, SystemRole},
    net::grpc::{GrpcDialError, connect_patiently},
    runtime::clock,
};

#[derive(Debug, Default)]
pub(super) struct ConnectionSlot {
    newest: Mutex<Weak<RegistryConnection>>,
    /// The number of connections so far. Locked while dialing, so that others wait for the result.
    dialed: tokio::sync::Mutex<u64>,
    /// The number of the connection that last registered the lease.
    leased: watch::Sender<u64>,
}

/// A connection to one node. It closes when its last user drops it.
#[derive(Debug)]
pub(crate) struct RegistryConnection {
    channel: Channel,
    identity: LocalIdentity,
    number: u64,
    /// How long connecting took. A node that was slow to admit gets as much longer for its first responses.
    pub(crate) waited: Duration,
    has_failed: AtomicBool,
    leased: watch::Sender<u64>,
}

impl RegistryNodes {
    /// Returns the open connection, or else dials any node. After `timeout`, the next node is tried too.
    pub(crate) async fn connect(
        &self,
        identity: &LocalIdentity,
        timeout: Duration,
    ) -> Result<Arc<RegistryConnection>, GrpcDialError> {
        let mut dialed = self.connection.dialed.lock().await;
        if let Some(open) = self.open_connection(identity) {
            return Ok(open);
        }
        let expect = ExpectedPeer::System(SystemRole::Registry, identity.trust_domain());
        let began = clock::now();
        let channel = connect_patiently(self.all_addresses(), &identity.clone().into(), &expect, timeout).await?;
        *dialed += 1;
        let connection = Arc::new(RegistryConnection {
            channel,
            identity: identity.clone(),
            number: *dialed,
            waited: began.elapsed(),
            has_failed: AtomicBool::new(false),
            leased: self.connection.leased.clone(),
        });
        *self.connection.newest.lock() = Arc::downgrade(&connection);
        Ok(connection)
    }

    /// The connection of the lease and watch, for a single call. If that fails, the caller should dial another node.
    #[doc(hidden)]
    #[must_use]
    pub fn open_channel(&self, identity: &LocalIdentity) -> Option<Channel> {
        Some(self.open_connection(identity)?.channel())
    }

    fn open_connection(&self, identity: &LocalIdentity) -> Option<Arc<RegistryConnection>> {
        let newest = self.connection.newest.lock().upgrade();
        newest.filter(|it| it.identity.is_clone_of(identity) && !it.has_failed.load(Ordering::Relaxed))
    }
}

impl RegistryConnection {
    pub(crate) fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// Makes the next user dial again, unless another node or a newer certificate would get the same response.
    pub(crate) fn on_call_failed(&self, status: Option<&Status>) {
        let is_usable = status.is_some_and(|status| match status.code() {
            Code::InvalidArgument | Code::AlreadyExists | Code::Aborted => true,
            // Waiting for a rate limit costs the registry less than a handshake.
            Code::ResourceExhausted => status.message().contains("per second"),
            _ => false,
        });
        self.has_failed.fetch_or(!is_usable, Ordering::Relaxed);
    }

    /// Tells the users of earlier connections to move here, because this node has registered the lease.
    pub(crate) fn replace_earlier(&self) {
        self.leased.send_replace(self.number);
    }

    pub(crate) async fn replaced(&self) {
        // Cannot fail: `self` holds a sender.
        _ = self.leased.subscribe().wait_for(|leased| *leased > self.number).await;
    }
}
