//! Raft membership changes, made by the leader one at a time. A node becomes a voter only after catching up, and a
//! change that would leave no reachable majority is rejected.

use std::{collections::BTreeSet, time::Duration};

use mesh::{model::NodeId, runtime::clock};
use openraft::{
    ChangeMembers,
    error::{ChangeMembershipError, ClientWriteError, RaftError},
};
use tracing::info;

use super::{
    NodeAddresses, NodeStatus,
    core::ReplicaCore,
    membership::{MembershipChange, MembershipError},
    propose::ProposeError,
    type_config::{Membership, RaftMetrics},
    wire::{NodeRequestRef, NodeResponse},
};

/// How long a new node may take to catch up: enough to transfer a large catalog over a slow link.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// A joining node that is unresponsive for this long is considered dead. Allows time for it to start.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(10);
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Lag at which a learner counts as caught up. Not zero, because a batch is usually in flight.
const LAG_MAX: u64 = 10;
/// How long to wait for a membership entry to commit.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
const NODE_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

type RaftWriteError = RaftError<u64, ClientWriteError<u64, NodeAddresses>>;

pub(crate) type ReconfigureResult<T = ()> = Result<T, ReconfigureError>;

pub(crate) enum ReconfigureError {
    /// Nothing was changed: this node is not the leader.
    NotLeader,
    Failed(MembershipError),
}

impl ReconfigureError {
    /// The leader's answer to a membership change, or `None` if the request did not reach the leader.
    pub(crate) fn into_leader_answer(result: ReconfigureResult) -> Option<Result<(), MembershipError>> {
        match result {
            Ok(()) => Some(Ok(())),
            Err(Self::Failed(error)) => Some(Err(error)),
            Err(Self::NotLeader) => None,
        }
    }
}

impl From<MembershipError> for ReconfigureError {
    fn from(error: MembershipError) -> Self {
        Self::Failed(error)
    }
}

impl ReplicaCore {
    /// Applies a membership change if this node is the leader.
    pub(crate) async fn try_change_membership(&self, change: &MembershipChange) -> ReconfigureResult {
        match change {
            _ if !self.is_leader() => Err(ReconfigureError::NotLeader),
            MembershipChange::Add { id, node } => self.add_voter(*id, node.clone()).await,
            MembershipChange::Remove { id } => self.remove_member(*id).await,
            MembershipChange::Move { id, node } => self.update_member(*id, node.clone()).await,
        }
    }

    /// Adds the node as a learner and promotes it once it has caught up. Other changes may run in between.
    async fn add_voter(&self, id: u64, node: NodeAddresses) -> ReconfigureResult {
        if self.add_learner(id, node).await? {
            return Ok(()); // a repeated request
        }
        let caught_up = self.wait_for_catch_up(id).await;
        if let Err(ReconfigureError::Failed(_)) = caught_up {
            self.remove_failed_learner(id).await?;
        }
        caught_up?;
        let _guard = self.lock_membership().await?;
        wait_for_commit(
            self.raft
                .change_membership(ChangeMembers::AddVoterIds([id].into()), true),
        )
        .await?;
        info!(node = id, "node promoted to voter");
        Ok(())
    }

    /// Returns `true` if the node is already a voter.
    async fn add_learner(&self, id: u64, node: NodeAddresses) -> ReconfigureResult<bool> {
        let _guard = self.lock_membership().await?;
        let members = self.members();
        let known = members.membership().get_node(&id);
        if members.voter_ids().any(|voter| voter == id) && known == Some(&node) {
            return Ok(true);
        }
        if known.is_some_and(|taken| *taken != node) {
            let what = format!("id {id}");
            return Err(MembershipError::InUse { what, node: id }.into());
        }
        check_address_unused(id, &node, &members)?;
        info!(node = id, address = node.raft_address, "adding a node");
        wait_for_commit(self.raft.add_learner(id, node, false)).await?;
        Ok(false)
    }

    /// Removes a learner that failed to catch up, unless another request has promoted it.
    async fn remove_failed_learner(&self, id: u64) -> ReconfigureResult {
        let _guard = self.lock_membership().await?;
        let members = self.members();
        if members.voter_ids().any(|voter| voter == id) || members.nodes().all(|(member, _)| *member != id) {
            return Ok(());
        }
        wait_for_commit(
            self.raft
                .change_membership(ChangeMembers::RemoveNodes([id].into()), false),
        )
        .await
    }

    /// Serializes membership changes. Each holds the lock for a few round trips.
    async fn lock_membership(&self) -> ReconfigureResult<tokio::sync::MutexGuard<'_, ()>> {
        let turn = tokio::time::timeout(COMMIT_TIMEOUT, self.change.lock()).await;
        turn.map_err(|_| MembershipError::Busy.into())
    }

    /// Waits until a learner is within `LAG_MAX` entries. Fails early if it is unresponsive.
    async fn wait_for_catch_up(&self, id: u64) -> ReconfigureResult {
        let (begun, mut metrics) = (clock::now(), self.metrics.clone());
        loop {
            if !self.is_leader() {
                return Err(ReconfigureError::NotLeader);
            }
            let lacks = replication_lag(&metrics.borrow_and_update(), id);
            // With a short log, even a node that never responded has little lag. Do not promote it.
            let answers = has_acknowledged_entry(&metrics.borrow(), id) && self.is_live(id);
            if answers && lacks.is_some_and(|lag| lag <= LAG_MAX) {
                return Ok(());
            }
            let waited = begun.elapsed();
            let silent = self.peers.time_since_response(id).unwrap_or(waited).min(waited);
            if waited >= CATCH_UP_TIMEOUT || silent >= UNRESPONSIVE_TIMEOUT {
                let lag = lacks.unwrap_or_else(|| metrics.borrow().last_log_index.unwrap_or(0));
                return Err(MembershipError::NotCaughtUp { node: id, lag, waited }.into());
            }
            tokio::select! {
                changed = metrics.changed() => {
                    if changed.is_err() {
                        // Raft has stopped. Its last metrics would show this node as leader forever.
                        return Err(MembershipError::Unavailable(ProposeError::Stopped).into());
                    }
                    tokio::task::yield_now().await;
                }
                () = tokio::time::sleep(CATCH_UP_POLL_INTERVAL) => {}
            }
        }
    }

    async fn remove_member(&self, id: u64) -> ReconfigureResult {
        let _guard = self.lock_membership().await?;
        let members = self.members();
        let voters: BTreeSet<u64> = members.voter_ids().collect();
        if members.membership().get_node(&id).is_none() {
            return Err(MembershipError::NotFound { node: id }.into());
        }
        let removal = if voters.contains(&id) {
            check_removal_quorum(id, &voters, |voter| self.is_live(voter))?;
            info!(node = id, "removing a voter");
            ChangeMembers::RemoveVoters([id].into())
        } else {
            info!(node = id, "removing a non-voting node");
            ChangeMembers::RemoveNodes([id].into())
        };
        wait_for_commit(self.raft.change_membership(removal, false)).await
    }

    /// Updates a member that restarted with a new address or zone.
    async fn update_member(&self, id: u64, node: NodeAddresses) -> ReconfigureResult {
        let _guard = self.lock_membership().await?;
        let members = self.members();
        let before = members.membership().get_node(&id);
        let before = before.ok_or(MembershipError::NotFound { node: id })?;
        if *before == node {
            return Ok(()); // a repeated request
        }
        check_address_unused(id, &node, &members)?;
        let (from, to) = (&before.raft_address, &node.raft_address);
        info!(node = id, from, to, "node has moved");
        wait_for_commit(
            self.raft
                .change_membership(ChangeMembers::SetNodes([(id, node)].into()), true),
        )
        .await
    }

    /// Whether a node responded recently. Meaningful only on the leader.
    pub(crate) fn is_live(&self, id: u64) -> bool {
        let heard = self.peers.time_since_response(id);
        id == self.id() || heard.is_some_and(|heard| heard <= self.settings.election_max)
    }

    pub(crate) fn nodes(&self) -> Vec<NodeStatus> {
        let metrics = self.metrics.borrow().clone();
        let voters: BTreeSet<u64> = metrics.membership_config.voter_ids().collect();
        let leads = self.is_leader();
        let status = |(id, node): (&u64, &NodeAddresses)| {
            let me = *id == self.id();
            NodeStatus {
                id: NodeId(*id),
                node: node.clone(),
                voter: voters.contains(id),
                leader: metrics.current_leader == Some(*id),
                lag: match (leads, me) {
                    (true, true) => Some(0),
                    (true, false) => replication_lag(&metrics, *id),
                    (false, _) => None,
                },
                reachable: (leads || me).then(|| self.is_live(*id)),
            }
        };
        metrics.membership_config.nodes().map(status).collect()
    }

    /// Returns a node's supported feature level, or `None` if it is unreachable or too old to report one.
    pub(crate) async fn fetch_feature_level(&self, id: u64, node: &NodeAddresses) -> Option<u32> {
        let call = self.peers.request(id, node, &NodeRequestRef::Level);
        match tokio::time::timeout(NODE_QUERY_TIMEOUT, call).await {
            Ok(Ok(NodeResponse::Level(level))) => Some(level),
            _ => None,
        }
    }
}

/// Rejects duplicate Raft addresses: one node could be counted as two, allowing two leaders.
fn check_address_unused(id: u64, node: &NodeAddresses, members: &Membership) -> Result<(), MembershipError> {
    let mut others = members.nodes().filter(|(other, _)| **other != id);
    let Some((&owner, _)) = others.find(|(_, taken)| taken.raft_address == node.raft_address) else {
        return Ok(());
    };
    let what = format!("address {}", node.raft_address);
    Err(MembershipError::InUse { what, node: owner })
}

/// How many entries a node is behind. Known only on the leader.
fn replication_lag(metrics: &RaftMetrics, id: u64) -> Option<u64> {
    let matched = metrics.replication.as_ref()?.get(&id)?;
    let matched = matched.map_or(0, |log_id| log_id.index + 1);
    Some((metrics.last_log_index.unwrap_or(0) + 1).saturating_sub(matched))
}

fn has_acknowledged_entry(metrics: &RaftMetrics, id: u64) -> bool {
    let replication = metrics.replication.as_ref();
    replication.is_some_and(|nodes| nodes.get(&id).is_some_and(Option::is_some))
}

/// Rejects removing a voter if the remaining voters would have no reachable majority.
fn check_removal_quorum(id: u64, voters: &BTreeSet<u64>, is_live: impl Fn(u64) -> bool) -> Result<(), MembershipError> {
    let left: Vec<u64> = voters.iter().copied().filter(|voter| *voter != id).collect();
    if left.is_empty() {
        return Err(MembershipError::LastVoter { node: id });
    }
    let (live, silent): (Vec<u64>, Vec<u64>) = left.iter().partition(|voter| is_live(**voter));
    let majority = left.len() / 2 + 1;
    if live.len() < majority {
        return Err(MembershipError::QuorumLost {
            node: id,
            live: live.len(),
            voters: left.len(),
            majority,
            silent,
        });
    }
    Ok(())
}

/// Waits for the log entries of a membership change to be committed.
async fn wait_for_commit<T>(step: impl Future<Output = Result<T, RaftWriteError>>) -> ReconfigureResult {
    let begun = clock::now();
    let done = tokio::time::timeout(COMMIT_TIMEOUT, step).await;
    let waited = begun.elapsed();
    Err(ReconfigureError::Failed(match done {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => return Err(ReconfigureError::NotLeader),
        Ok(Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(error)))) => match error {
            ChangeMembershipError::InProgress(_) => MembershipError::Busy,
            ChangeMembershipError::EmptyMembership(_) => MembershipError::LastVoter { node: 0 },
            ChangeMembershipError::LearnerNotFound(missing) => MembershipError::NotFound { node: missing.node_id },
        },
        Ok(Err(RaftError::Fatal(_))) => ProposeError::Stopped.into(),
        Err(_) => MembershipError::Unknown { waited },
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removal_requires_reachable_majority() {
        for (voters, silent, removed, good) in [
            (vec![1], vec![], 1, false),
            (vec![1, 2], vec![], 2, true),
            (vec![1, 2], vec![2], 2, true),
            (vec![1, 2, 3], vec![], 3, true),
            (vec![1, 2, 3], vec![3], 3, true),
            (vec![1, 2, 3], vec![3], 2, false),
            (vec![1, 2, 3, 4, 5], vec![4, 5], 5, true),
            (vec![1, 2, 3, 4, 5], vec![4, 5], 3, false),
        ] {
            let set: BTreeSet<u64> = voters.iter().copied().collect();
            let checked = check_removal_quorum(removed, &set, |voter| !silent.contains(&voter));
            assert_eq!(
                checked.is_ok(),
                good,
                "{voters:?} without {removed}, silent {silent:?}: {checked:?}"
            );
        }
    }
}
