//! Automatic leader duties: removes dead members, and raises the feature level once all nodes support it. Both go
//! through the same checks as an operator's request.

use std::{sync::Arc, time::Duration};

use mesh::runtime::{Shutdown, clock};
use tokio::time::{Instant, MissedTickBehavior};
use tracing::{debug, info, warn};

use super::{
    core::ReplicaCore,
    membership::MembershipChange,
    propose::PROPOSAL_TIMEOUT,
    reconfigure::ReconfigureError,
    replace::{self, MemberLiveness},
};
use crate::store::catalog::{CatalogCommand, LEVEL};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the leader's automatic maintenance. Idle on followers.
pub(crate) struct Autopilot {
    core: Arc<ReplicaCore>,
    /// Nodes last seen without support for the newest level, kept to avoid repeating the log line.
    outdated: Vec<u64>,
}

impl Autopilot {
    pub(crate) async fn run(core: Arc<ReplicaCore>, stop: Shutdown) {
        let outdated = Vec::new();
        tokio::select! {
            biased; // check for shutdown first, so that no change starts after it
            () = stop.triggered() => {}
            () = Self { core, outdated }.run_checks() => {}
        }
    }

    async fn run_checks(mut self) {
        let mut tick = tokio::time::interval(CHECK_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // A member's silence from before this node became leader is not counted.
        let mut leader_since = None;
        loop {
            tick.tick().await;
            if self.core.is_leader() {
                self.remove_dead_member(*leader_since.get_or_insert_with(clock::now))
                    .await;
                self.raise_feature_level().await;
            } else {
                leader_since = None;
            }
        }
    }

    async fn remove_dead_member(&self, since: Instant) {
        let after = self.core.settings.replace_after;
        if after.is_zero() {
            return;
        }
        let seen = self.member_liveness(since.elapsed());
        let Some(id) = replace::select_member_to_remove(&seen, after, self.core.settings.election_max) else {
            return;
        };
        info!(node = id, silent_for = ?after, "removing a dead node that was replaced");
        let removal = MembershipChange::Remove { id };
        if let Err(ReconfigureError::Failed(error)) = Box::pin(self.core.try_change_membership(&removal)).await {
            warn!(node = id, %error, "cannot remove a dead node");
        }
    }

    fn member_liveness(&self, leads_for: Duration) -> Vec<MemberLiveness> {
        let members = self.core.members();
        let seen = |id: u64| {
            let silent = match self.core.peers.time_since_response(id) {
                _ if id == self.core.id() => Duration::ZERO,
                Some(heard) => heard.min(leads_for),
                None => leads_for,
            };
            let voter = members.voter_ids().any(|voter| voter == id);
            MemberLiveness { id, voter, silent }
        };
        members.nodes().map(|(id, _)| seen(*id)).collect()
    }

    /// Proposes the newest feature level once all members support it.
    async fn raise_feature_level(&mut self) {
        let state = Arc::clone(&self.core.applied.load().state);
        if state.level() >= LEVEL || state.region().is_none() {
            return;
        }
        let behind = self.outdated_members().await;
        if !behind.is_empty() {
            if self.outdated != behind {
                info!(nodes = ?behind, level = LEVEL, "some nodes do not support the newest feature level yet; it is raised once all are upgraded");
            }
            self.outdated = behind;
            return;
        }
        // If the queue is full, the next tick retries.
        let Some(committed) = self
            .core
            .try_propose_without_forwarding(CatalogCommand::RaiseLevel(LEVEL), PROPOSAL_TIMEOUT)
        else {
            return;
        };
        match committed.await {
            Ok(Ok(_)) => info!(
                level = LEVEL,
                "feature level of the region raised; older versions are refused from now on"
            ),
            other => debug!(?other, "feature level not raised yet"),
        }
    }

    /// Members that are unreachable or do not support the newest feature level.
    async fn outdated_members(&self) -> Vec<u64> {
        let (members, mut behind) = (self.core.members(), Vec::new());
        for (&id, node) in members.nodes() {
            if id != self.core.id() && self.core.fetch_feature_level(id, node).await.unwrap_or(0) < LEVEL {
                behind.push(id);
            }
        }
        behind
    }
}
