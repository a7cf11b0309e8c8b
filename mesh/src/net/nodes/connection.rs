//! The one connection to the registry that a daemon's lease, watch and calls share.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tonic::{Code, Status, transport::Channel};

use super::RegistryNodes;
use crate::{
    identity::{ExpectedPeer, LocalIdentity, SystemRole},
    net::grpc::{ChannelTimeouts, GrpcDialError, RefusalReason, check_quorum, connect_patiently, find_quorum},
    runtime::{ExponentialBackoff, clock, handover::HANDOVER},
};

/// How often a daemon without a lease asks whether its node has a quorum.
const QUORUM_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The pauses between searches that find no quorum. Each costs every reachable node a handshake.
const SEARCH_PAUSE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(10));

#[derive(Debug, Default)]
pub(super) struct ConnectionSlot {
    newest: Mutex<Weak<RegistryConnection>>,
    /// Keeps the connection that a search has found open until its first use.
    found: Mutex<Option<Arc<RegistryConnection>>>,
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
    /// Notified when the node is silent, or reports that it may be cut off.
    pub(crate) suspected: Notify,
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
        let _found = self.connection.found.lock().take();
        if let Some(open) = self.open_connection(identity) {
            return Ok(open);
        }
        if HANDOVER.replaced.is_triggered() {
            self.reload_discovered().await;
        }
        let expect = ExpectedPeer::System(SystemRole::Registry, identity.trust_domain());
        let began = clock::now();
        let channel = connect_patiently(self.addresses_to_dial(), &identity.clone().into(), &expect, timeout).await?;
        *dialed += 1;
        Ok(self.share_connection(channel, identity, *dialed, began.elapsed()))
    }

    fn share_connection(
        &self,
        channel: Channel,
        identity: &LocalIdentity,
        number: u64,
        waited: Duration,
    ) -> Arc<RegistryConnection> {
        let connection = Arc::new(RegistryConnection {
            channel,
            identity: identity.clone(),
            number,
            waited,
            suspected: Notify::new(),
            has_failed: AtomicBool::new(false),
            leased: self.connection.leased.clone(),
        });
        *self.connection.newest.lock() = Arc::downgrade(&connection);
        connection
    }

    /// Completes when the node of `current` has no quorum and another node has one, which the next [`Self::connect`]
    /// returns. Looks each time that the node is suspected.
    pub(crate) async fn wait_for_better_node(&self, current: &RegistryConnection) {
        let mut backoff = ExponentialBackoff::new(SEARCH_PAUSE.0, SEARCH_PAUSE.1);
        loop {
            current.suspected.notified().await;
            if Box::pin(self.move_to_quorum(current)).await == Ok(true) {
                return;
            }
            tokio::time::sleep(backoff.next_wait()).await;
        }
    }

    /// Like [`Self::wait_for_better_node`], for a daemon that has no lease to carry the report, or has handed it over.
    pub(crate) async fn poll_for_better_node(&self, current: &RegistryConnection) {
        tokio::time::sleep(QUORUM_POLL_INTERVAL).await;
        loop {
            if *current.leased.borrow() > 0 {
                HANDOVER.replaced.triggered().await;
            }
            match Box::pin(self.move_to_quorum(current)).await {
                Ok(true) => return,
                Err(Code::Unimplemented) => break,
                _ => tokio::time::sleep(QUORUM_POLL_INTERVAL).await,
            }
        }
        std::future::pending().await
    }

    /// Returns whether it has replaced `current`.
    async fn move_to_quorum(&self, current: &RegistryConnection) -> Result<bool, Code> {
        match check_quorum(current.channel()).await.map_err(|status| status.code()) {
            Ok(false) | Err(Code::DeadlineExceeded) => {}
            checked => return checked.map(|_| false),
        }

        let (addresses, credentials) = (self.addresses_to_dial(), current.identity.clone().into());
        let expect = ExpectedPeer::System(SystemRole::Registry, current.identity.trust_domain());
        let Some(channel) = find_quorum(&addresses, &credentials, &expect, ChannelTimeouts::default()).await else {
            return Ok(false);
        };

        let mut dialed = self.connection.dialed.lock().await;
        *dialed += 1;
        let found = self.share_connection(channel, &current.identity, *dialed, Duration::ZERO);
        *self.connection.found.lock() = Some(found);
        Ok(true)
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
            Code::ResourceExhausted => RefusalReason::of(status) == RefusalReason::RateLimited,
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
