//! Compares this node's history with that of the processes at its region's present and former addresses, and with what
//! peers follow. A node that is a clone, or was replaced by a restore, stops. A peer's word never stops one.

mod findings;
mod progress;
mod takeover;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::{Arc, OnceLock, atomic::Ordering},
    time::Duration,
};

use futures_util::future::join_all;
use mesh::{
    identity::{ExpectedPeer, LocalIdentity, SystemRole, TrustDomain, write_private_file},
    model::{Incarnation, NodeId},
    net::grpc::{ChannelTimeouts, dial_grpc},
    runtime::clock,
};
use parking_lot::Mutex;
use proto::federation::v1::{HistoryCard, histories_client::HistoriesClient};
use tokio::time::{Instant, timeout};
use tonic::Code;
use tracing::warn;

use crate::{
    config::Config,
    store::{raft::RaftReplica, watch::WatchHub},
};

/// Says why the node must not start again.
const FENCE_FILE: &str = "fenced";
/// Covers a handshake with a distant peer. A node that does not respond delays startup by this much.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// A region that a peer has heard from within this time is running. Pings are sent every second.
pub(crate) const HEARD_WITHIN: Duration = Duration::from_secs(3);
/// After this long in use, a node that moved is no longer the clone of what starts at its old address.
const ESTABLISHED_SECONDS: u64 = 60;

/// One node's view of the other registries that claim to be its region.
pub(crate) struct HistoryMonitor {
    replica: RaftReplica,
    hub: Arc<WatchHub>,
    identity: LocalIdentity,
    identity_dir: PathBuf,
    node: NodeId,
    process: u64,
    address: String,
    raft_address: String,
    /// The API address in the membership at startup, if the node advertises other addresses now.
    moved_from: Option<String>,
    started: Instant,
    /// Why this node must stop.
    fenced: OnceLock<String>,
    /// Descriptions of copies, and when each was last seen. A leaf lock.
    copies: Mutex<BTreeMap<String, Instant>>,
}

/// The result of one round of probes.
#[derive(Default)]
pub(crate) struct HistorySurvey {
    /// The evidence that another registry serves this region. Meaningful only while this one has no peer streams.
    pub(crate) rival: Option<String>,
    /// This history responds at an address of the snapshot's nodes, which a test on a spare machine does not.
    has_former_address: bool,
    /// The incarnations of this region that peers last imported from.
    followed: BTreeSet<Incarnation>,
    /// The time since any peer heard from this region; `None` if none responded.
    silence: Option<Duration>,
}

impl HistoryMonitor {
    /// Call before the node listens. Fails, with the reason, if it must not serve.
    pub(crate) async fn start(
        config: &Config,
        node: NodeId,
        identity_dir: PathBuf,
        identity: &LocalIdentity,
        replica: &RaftReplica,
        hub: &Arc<WatchHub>,
    ) -> Result<Arc<Self>, String> {
        // Waits until Raft has loaded the membership. If it has stopped instead, so does the node.
        let _ = replica.is_initialised().await;
        let known = replica.nodes().into_iter().find(|it| it.id == node).map(|it| it.node);
        // A clone of one of several nodes cannot lead.
        let is_alone = known.is_some() && replica.other_nodes().next().is_none();
        hub.gate.is_suspect.store(is_alone, Ordering::Relaxed);

        let own = &config.advertise;
        let moved = known.filter(|it| it.api_address != own.api || it.raft_address != own.raft);
        let monitor = Self {
            replica: replica.clone(),
            hub: Arc::clone(hub),
            identity: identity.clone(),
            identity_dir,
            node,
            process: fastrand::u64(..),
            address: own.api.clone(),
            raft_address: own.raft.clone(),
            moved_from: moved.map(|it| it.api_address),
            started: clock::now(),
            fenced: OnceLock::new(),
            copies: Mutex::default(),
        };

        monitor.probe_nodes().await;
        let saved = mesh::input::read_credential(monitor.identity_dir.join(FENCE_FILE));
        let reason = monitor.fenced.get().cloned().or(saved.ok());
        reason.map_or(Ok(Arc::new(monitor)), Err)
    }

    /// The time since a machine, a peer or the rest of the Raft group first reached this process.
    fn time_in_use(&self) -> Option<Duration> {
        if self.replica.other_nodes().any(|it| it.voter) && self.replica.position().age.is_some() {
            self.hub.gate.mark_used();
        }
        self.hub.gate.time_in_use()
    }

    /// Whether nothing has reached this node, and it has either moved or has no leader.
    pub(crate) fn may_be_clone(&self) -> bool {
        self.time_in_use().is_none() && (self.moved_from.is_some() || self.replica.position().age.is_none())
    }

    fn card(&self) -> HistoryCard {
        let state = self.replica.state();
        let history = state.own_history();
        // A node that has lost its quorum still names the last leader.
        let has_leader = self.replica.position().age.is_some_and(|age| age < HEARD_WITHIN);
        HistoryCard {
            incarnation: state.incarnation().0,
            replaced: history
                .replaced()
                .filter(|_| !state.is_unclaimed_restore())
                .map(|it| it.0)
                .collect(),
            node: self.node.0,
            process: self.process,
            api_address: self.address.clone(),
            is_serving: has_leader && history.has_taken_over(),
            in_use_seconds: self.time_in_use().map_or(0, |it| it.as_secs()),
            silent_ms: None,
        }
    }

    /// Responds to a probe by a node of this region.
    pub(crate) fn respond(&self, caller: &HistoryCard, from: &str) -> HistoryCard {
        let own = self.card();
        if caller.replaced.contains(&own.incarnation) {
            self.fence_replaced(caller);
        } else if are_twins(caller, &own) && has_moved_for_good(caller, &own) {
            // Not saved, so that this node can return once the other is off.
            self.fenced
                .get_or_init(|| format!("node {} has moved to {from}; stop one of the two", self.node));
        } else if are_twins(caller, &own) {
            self.record_copy(format!("a clone of node {} was started at {from}", self.node));
        } else if are_different_histories(caller, &own) {
            self.record_copy(format!("another registry of this region was started at {from}"));
        }
        own
    }

    pub(crate) async fn survey(&self) -> HistorySurvey {
        let (state, own) = (self.replica.state(), self.card());
        let mut probes = Vec::new();
        for peer in state.peers().map(|it| &it.record) {
            for address in &peer.addresses {
                let probe = self.probe(address, peer.bundle.trust_domain().clone(), &own);
                probes.push(async move { Some((&peer.region, probe.await.ok()?)) });
            }
        }
        let (mut survey, cards) = tokio::join!(self.probe_nodes(), join_all(probes));

        for (peer, card) in cards.into_iter().flatten() {
            let Some(silence) = card.silent_ms.map(Duration::from_millis) else {
                continue;
            };
            survey.followed.insert(Incarnation(card.incarnation));
            survey.silence = Some(survey.silence.map_or(silence, |known| known.min(silence)));
            // An earlier message may have come from this node, before it restarted.
            if silence + PROBE_TIMEOUT < self.started.elapsed() && silence < HEARD_WITHIN {
                survey
                    .rival
                    .get_or_insert(format!("region {peer} is connected to another registry of this region"));
            }
        }
        survey
    }

    async fn probe_nodes(&self) -> HistorySurvey {
        let (history, own) = (self.replica.state().own_history(), self.card());
        let mut addresses: BTreeSet<_> = history.former_nodes.iter().chain(&self.moved_from).cloned().collect();
        // Nodes can share an API address, but not this one.
        addresses.insert(self.raft_address.clone());
        if own.incarnation != 0 {
            addresses.extend(self.replica.api_addresses());
        }
        let probes: Vec<_> = addresses
            .iter()
            .map(|it| self.probe(it, self.identity.trust_domain(), &own))
            .collect();
        let responses = join_all(probes).await;

        let mut survey = HistorySurvey::default();
        for (address, response) in addresses.iter().zip(responses) {
            let is_former = history.former_nodes.contains(address);
            match response {
                Ok(card) if card.replaced.contains(&own.incarnation) => self.fence_replaced(&card),
                Ok(card) if are_twins(&own, &card) && !has_moved_for_good(&own, &card) => {
                    self.fence(&format!(
                        "this is a clone of node {}, which runs at {address}",
                        card.node
                    ));
                }
                Ok(card) if !are_different_histories(&own, &card) => survey.has_former_address |= is_former,
                Ok(_) | Err(Code::Unimplemented) if is_former && history.has_taken_over() => {
                    self.record_copy(format!("another registry of this region was started at {address}"));
                }
                Ok(card) if !card.is_serving || history.ancestors.contains(&Incarnation(card.incarnation)) => {}
                // An older release cannot describe itself, and cannot be a member of this restore.
                Ok(_) | Err(Code::Unimplemented) => {
                    survey.rival = Some(format!("the original registry runs at {address}"))
                }
                Err(_) => {}
            }
        }
        survey
    }

    async fn probe(&self, address: &str, domain: TrustDomain, own: &HistoryCard) -> Result<HistoryCard, Code> {
        let call = async {
            let expect = ExpectedPeer::System(SystemRole::Registry, domain);
            let channel = dial_grpc(
                address,
                &self.identity.clone().into(),
                &expect,
                ChannelTimeouts::default(),
            )
            .await;
            let mut client = HistoriesClient::new(channel.map_err(|_| Code::Unavailable)?);
            let response = client.compare(own.clone()).await;
            response
                .map(tonic::Response::into_inner)
                .map_err(|status| status.code())
        };
        timeout(PROBE_TIMEOUT, Box::pin(call))
            .await
            .unwrap_or(Err(Code::DeadlineExceeded))
    }

    fn fence_replaced(&self, by: &HistoryCard) {
        self.fence(&format!(
            "the region was restored at {}, which replaced this node's data",
            by.api_address
        ));
    }

    fn fence(&self, reason: &str) {
        self.fenced.get_or_init(|| {
            let text = format!(
                "{reason}; join again with an empty data_dir, or stop that registry and delete {} to read this data",
                self.identity_dir.join(FENCE_FILE).display()
            );
            if let Err(error) = write_private_file(&self.identity_dir, FENCE_FILE, &text) {
                warn!(%error, "cannot record that this node must not start again");
            }
            text
        });
    }
}

/// A clone that took its old disk for damage has a new ID and no catalog, and finds the original at its Raft address.
fn are_twins(caller: &HistoryCard, called: &HistoryCard) -> bool {
    let is_rebuilding = caller.incarnation == 0 && caller.api_address == called.api_address;
    let is_same_node = (caller.incarnation, caller.node) == (called.incarnation, called.node);
    (is_same_node || is_rebuilding) && caller.process != called.process
}

/// A node that is joining has no incarnation yet.
fn are_different_histories(a: &HistoryCard, b: &HistoryCard) -> bool {
    a.incarnation != b.incarnation && a.incarnation != 0 && b.incarnation != 0
}

/// Of two twins, the caller found the other at its own former address, so it is the clone unless this holds.
fn has_moved_for_good(caller: &HistoryCard, called: &HistoryCard) -> bool {
    caller.in_use_seconds > called.in_use_seconds + ESTABLISHED_SECONDS
}
