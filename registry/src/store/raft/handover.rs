//! Leadership transfer on shutdown. Writes pause briefly instead of for a whole election, the old leader writes nothing
//! meanwhile, and a failed transfer is no worse than a plain stop.
//!
//! The successor starts an election immediately. Other followers reject it because they recently heard from the leader,
//! but the old leader's vote makes a majority of three. With five nodes the successor retries once their leader leases
//! expire, which is still sooner than a normal election.

use std::{sync::atomic::Ordering, time::Duration};

use mesh::runtime::clock;
use tokio::time::Instant;
use tracing::{info, warn};

use super::{
    NodeAddresses,
    core::ReplicaCore,
    wire::{NodeRequestRef, NodeResponse},
};

/// Time limit for the transfer: long enough for an election, without delaying shutdown much.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(1500);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const ELECTION_REQUEST_INTERVAL: Duration = Duration::from_millis(300);

impl ReplicaCore {
    /// Transfers leadership to another voter. Returns false if this node is not the leader or no voter took over in
    /// time.
    pub(crate) async fn transfer_leadership(&self) -> bool {
        let is_live_peer = |id| id != self.id() && self.is_live(id);
        if !self.is_leader() || !self.members().voter_ids().any(is_live_peer) {
            return false;
        }
        // A newly elected leader would reject the successor's vote request, so wait out its lease first.
        while self.leader_since.lock().elapsed() <= self.settings.election_max + ELECTION_REQUEST_INTERVAL {
            tokio::time::sleep(POLL_INTERVAL * 10).await;
            if !self.is_leader() {
                return false;
            }
        }
        let begun = clock::now();
        // From here on proposals and reads wait for the next leader.
        self.leaving.store(true, Ordering::Release);
        let done = self.wait_for_successor(begun + HANDOVER_TIMEOUT).await;
        self.leaving.store(false, Ordering::Release);
        if done {
            info!(node = self.id(), took = ?begun.elapsed(), "leadership handed over");
        } else {
            warn!(node = self.id(), waited = ?begun.elapsed(), "leadership transfer timed out; an election follows");
        }
        done
    }

    async fn wait_for_successor(&self, until: Instant) -> bool {
        let mut invited: Option<Instant> = None;
        while clock::now() < until {
            let other = self.metrics.borrow().current_leader;
            if other.is_some_and(|leader| leader != self.id()) {
                return true;
            }
            if invited.is_none_or(|at| at.elapsed() >= ELECTION_REQUEST_INTERVAL)
                && let Some((id, node)) = self.pick_successor()
            {
                invited = Some(clock::now());
                self.request_election(id, &node, until).await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        false
    }

    /// A live voter whose log is up to date.
    fn pick_successor(&self) -> Option<(u64, NodeAddresses)> {
        let metrics = self.metrics.borrow();
        let last = metrics.last_log_index;
        let matched = metrics.replication.as_ref()?;
        let mut voters = metrics.membership_config.voter_ids();
        let id = voters.find(|id| {
            let has_all = matched.get(id).is_some_and(|at| at.map(|log_id| log_id.index) == last);
            *id != self.id() && has_all && self.is_live(*id)
        })?;
        let node = metrics.membership_config.membership().get_node(&id)?;
        Some((id, node.clone()))
    }

    async fn request_election(&self, id: u64, node: &NodeAddresses, until: Instant) {
        let call = self.peers.request(id, node, &NodeRequestRef::Elect);
        match tokio::time::timeout_at(until, call).await {
            Ok(Ok(NodeResponse::Standing)) => {}
            // Older releases do not support this request; the next attempt may pick another successor.
            other => info!(heir = id, ?other, "chosen successor did not start an election"),
        }
    }
}
