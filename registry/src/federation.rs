//! Federation between regions: exports, imports, and the stream that carries both.
//!
//! Each region's leader keeps one stream to each peer's leader, whichever side dialed it. Incoming updates are proposed
//! like local changes; outgoing ones come from a watch scoped to the peer. A broken stream removes nothing: updates
//! pause until it reconnects.

mod compare;
mod dial;
pub mod export;
pub mod freshness;
pub mod import;
mod join;
mod link;
mod local_region;
mod meters;
mod revocations;
mod round_trip;
mod server;
mod session;
mod slot;
#[cfg(test)]
mod tests;
pub mod trust;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use mesh::{
    identity::{JoinToken, LocalIdentity},
    model::{RegionId, RegionStatus},
    net::grpc::{GrpcCaller, MESSAGE_BYTES_MAX},
    ops::MetricsRegistry,
    phrases::LINK_CUT,
    runtime::{ExitPolicy, TaskSupervisor, WallClock},
};
use proto::federation::v1::{PeerMessage, federation_server::FederationServer, peer_message::Kind};
use tokio::sync::mpsc;
use tonic::Status;

pub use compare::category_names as part_names;
pub use dial::{PeerDialError, PeerDialer, PeerMessageStream};
pub use join::PeerJoinError;
pub use local_region::{LocalRegion, RaftLocalRegion};
pub use server::FederationApi;
pub(crate) use server::authenticate_peer;
pub use slot::PeerStatus;

pub use crate::store::catalog::merge;
use crate::store::{raft::RaftReplica, watch::WatchHub};

#[doc(hidden)]
pub use crate::compat::federation::*;

/// How long to wait when the peer's send queue is full.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// A peer's message that is not part of catalog sync, such as traffic statistics or a tap query, with the sending
/// region.
pub type PeerSideMessage = (RegionId, Kind);

/// The node components that federation depends on.
pub struct FederationDeps {
    /// The local Raft group, which commits commands and reports leadership.
    pub replica: RaftReplica,
    /// Publishes committed changes.
    pub hub: Arc<WatchHub>,
    /// The registry's identity. Its trust bundles are kept in sync with the catalog.
    pub identity: LocalIdentity,
    /// This node's advertised federation addresses, used until the Raft membership lists those of all nodes.
    pub addresses: Vec<String>,
    /// Receives peers' messages that are not part of catalog sync.
    pub words: mpsc::Sender<PeerSideMessage>,
    pub tasks: TaskSupervisor,
    pub metrics: MetricsRegistry,
}

/// Dependencies of the peer streams, as traits that tests can replace.
pub struct PeerLinkDeps {
    /// The local region's Raft group.
    pub home: Arc<dyn LocalRegion>,
    /// Publishes committed changes.
    pub hub: Arc<WatchHub>,
    /// Opens streams to peers.
    pub dial: Arc<dyn PeerDialer>,
    /// The node's wall clock.
    pub clock: WallClock,
    /// Receives peers' messages that are not part of catalog sync. A full queue blocks the stream.
    pub words: mpsc::Sender<PeerSideMessage>,
    pub tasks: TaskSupervisor,
    pub metrics: MetricsRegistry,
}

/// State shared by all federation tasks.
pub(crate) struct FederationContext {
    pub(crate) home: Arc<dyn LocalRegion>,
    pub(crate) hub: Arc<WatchHub>,
    pub(crate) dial: Arc<dyn PeerDialer>,
    pub(crate) clock: WallClock,
    pub(crate) words: mpsc::Sender<PeerSideMessage>,
    pub(crate) slots: slot::PeerStreamSlots,
    pub(crate) tasks: TaskSupervisor,
    reports_silence: AtomicBool,
}

impl FederationContext {
    /// Describes the drill with which this region has cut its link to `peer`. Only the drill's origin refuses the stream:
    /// the peer keeps dialing, because it cannot learn that the drill has ended early.
    fn find_own_link_cut(&self, peer: &RegionId) -> Option<String> {
        self.describe_link_cut(self.hub.state().region()?, peer)
    }

    fn describe_link_cut(&self, origin: &RegionId, peer: &RegionId) -> Option<String> {
        let state = self.hub.state();
        let drill = state.find_link_cut(origin, peer, self.clock.wall())?;
        Some(format!("{LINK_CUT} {drill} of region {origin}"))
    }
}

/// Handle to this region's peer streams. Clones share state.
#[derive(Clone)]
pub struct FederationHandle {
    shared: Arc<FederationContext>,
}

impl FederationHandle {
    /// Spawns the tasks that maintain peer streams and trust bundles. Streams run only while this node is the leader.
    #[must_use]
    pub fn start(deps: FederationDeps) -> Self {
        let clock = deps.replica.clock();
        let home = Arc::new(RaftLocalRegion::new(deps.replica, deps.addresses));
        let links = PeerLinkDeps {
            home,
            hub: Arc::clone(&deps.hub),
            dial: Arc::new(dial::GrpcPeerDialer(deps.identity.clone(), deps.hub)),
            clock,
            words: deps.words,
            tasks: deps.tasks,
            metrics: deps.metrics,
        };
        Self::start_with_trust_sync(links, deps.identity)
    }

    /// Like [`Self::start`] with custom dependencies. Keeps the trust bundles of `identity` in sync with the catalog.
    pub(crate) fn start_with_trust_sync(links: PeerLinkDeps, identity: LocalIdentity) -> Self {
        let follow = trust::sync_trust_bundles(Arc::clone(&links.hub), identity, links.tasks.shutdown().clone());
        links.tasks.spawn("federation-trust", ExitPolicy::StopProcess, follow);
        Self::start_with_links(links)
    }

    /// Spawns only the stream tasks, with custom dependencies. Does not sync trust bundles.
    #[must_use]
    pub fn start_with_links(links: PeerLinkDeps) -> Self {
        let shared = Arc::new(FederationContext {
            home: links.home,
            hub: links.hub,
            dial: links.dial,
            clock: links.clock,
            words: links.words,
            slots: slot::PeerStreamSlots::new(&links.metrics),
            tasks: links.tasks,
            reports_silence: AtomicBool::new(false),
        });
        let keep = link::supervise_links(Arc::clone(&shared));
        shared.tasks.spawn("federation", ExitPolicy::StopProcess, keep);
        Self { shared }
    }

    /// Counts a silent peer as disconnected before its stream times out, which public DNS cannot wait for.
    pub(crate) fn report_silent_peers(&self) {
        self.shared.reports_silence.store(true, Ordering::Relaxed);
    }

    /// The gRPC server for peers. Serve it with optional client certificates: redeeming a token needs none, but all
    /// other calls do.
    #[must_use]
    pub fn server(&self) -> FederationServer<FederationApi> {
        let shared = Arc::clone(&self.shared);
        FederationServer::new(FederationApi { shared })
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Accepts a stream that a peer dialed, over any transport, and returns the outgoing messages.
    ///
    /// # Errors
    /// If the caller is not a peer's registry, or this node is not the leader. The status then names the leader.
    pub fn accept(
        &self,
        caller: Option<&GrpcCaller>,
        incoming: PeerMessageStream,
    ) -> Result<mpsc::Receiver<PeerMessage>, Status> {
        server::accept_peer_stream(&self.shared, caller, incoming)
    }

    /// Redeems a peering token at the region that issued it, making both regions peers.
    ///
    /// # Errors
    /// If peering fails. The token stays valid unless that region redeemed it.
    pub async fn join(&self, token: &JoinToken) -> Result<RegionId, PeerJoinError> {
        join::join_peer_region(&self.shared, token).await
    }

    /// Sends a peer a message outside catalog sync. Returns false if there is no stream or its queue stays full.
    pub(crate) async fn send_to_peer(&self, peer: &RegionId, payload: Kind) -> bool {
        let Some(out) = self.shared.slots.for_peer(peer).sender() else {
            return false;
        };
        let message = PeerMessage { kind: Some(payload) };
        out.send_timeout(message, SEND_TIMEOUT).await.is_ok()
    }

    /// Status of the stream to a peer. Followers report what the leader last committed.
    #[must_use]
    pub fn status(&self, peer: &RegionId) -> PeerStatus {
        let (shared, mut status) = (&self.shared, self.stream_status(peer));
        let by_peer = || shared.describe_link_cut(peer, shared.hub.state().region()?);
        if !status.connected
            && let Some(reason) = shared.find_own_link_cut(peer).or_else(by_peer)
        {
            status.last_error = reason;
        }
        status
    }

    fn stream_status(&self, peer: &RegionId) -> PeerStatus {
        let state = self.shared.hub.state();
        let recorded = state.region_statuses().find(|status| status.region == *peer);
        let recorded = recorded.map_or_else(PeerStatus::default, |status: &Arc<RegionStatus>| PeerStatus {
            connected: status.connected,
            round_trip: status.round_trip,
            // Until the first round trip, `heard_at` holds the time of peering, not of a message.
            heard_at: (status.connected || status.round_trip.is_some()).then_some(status.heard_at),
            ..PeerStatus::default()
        });
        if !self.shared.home.is_leader() {
            return recorded;
        }
        let mut own = self.shared.slots.for_peer(peer).status();
        // A new leader has not observed the stream yet, so fall back to the status in the catalog.
        own.heard_at = own.heard_at.max(recorded.heard_at);
        own.round_trip = own.round_trip.or(recorded.round_trip);
        own
    }
}
