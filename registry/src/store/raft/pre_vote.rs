//! Pre-vote, which openraft lacks: a node may start an election only while a majority has no working leader. A node that
//! is cut off or paused therefore keeps its term, and deposes no leader when it returns.
//!
//! A pre-vote is a vote request for term 0, which changes nothing. An error refuses it, and any response grants it, so
//! older nodes grant all.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use mesh::runtime::clock;
use openraft::{
    error::RaftError,
    raft::{VoteRequest, VoteResponse},
};
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::{
    core::{LeaderState, ReplicaCore},
    transport::RaftMethod,
    type_config::Vote,
    wire::NodeRequestRef,
};

const PRE_VOTE_TERM: u64 = 0;

type VoteReply = Result<VoteResponse<u64>, RaftError<u64>>;

pub(super) async fn gate_elections(core: Arc<ReplicaCore>) {
    loop {
        core.ping_leader().await;

        // A higher term would depose the leader that adds a removed node again.
        let is_removed = *core.peers.removed.borrow();
        let may_elect = !is_removed && core.is_voter() && !core.has_working_leader() && core.win_pre_vote().await;
        core.raft.runtime_config().elect(may_elect);

        // A leader that can send but not be called would prevent the election with its heartbeats.
        let term = core.metrics.borrow().current_term;
        let is_deposed = may_elect && core.is_leader_unreachable();
        *core.refused_term.lock() = is_deposed.then_some(term);

        sleep(core.settings.heartbeat).await;
    }
}

impl ReplicaCore {
    pub(super) async fn handle_vote(&self, request: VoteRequest<u64>) -> Result<VoteReply, Status> {
        if request.vote.leader_id.term == PRE_VOTE_TERM && self.has_working_leader() {
            return Err(Status::failed_precondition("this node has a leader"));
        }
        Ok(self.raft.vote(request).await)
    }

    /// Records an append from the leader of `vote`. Fails if a majority cannot reach that leader.
    pub(super) fn admit_leader(&self, vote: &Vote) -> Result<(), Status> {
        let (term, current) = (vote.leader_id.term, self.metrics.borrow().current_term);
        if term == current && *self.refused_term.lock() == Some(term) {
            return Err(Status::unavailable("a majority cannot reach this leader"));
        }
        if term >= current {
            *self.leader_heard_at.lock() = Some(clock::now());
        }
        Ok(())
    }

    pub(super) fn has_working_leader(&self) -> bool {
        let position = self.position();
        if position.is_leader {
            return position.age.is_some_and(|age| age < self.settings.election_max);
        }
        self.hears_leader() && !self.is_leader_unreachable()
    }

    fn hears_leader(&self) -> bool {
        let heard_at = *self.leader_heard_at.lock();
        heard_at.is_some_and(|at| at.elapsed() < self.settings.election_min)
    }

    fn is_leader_unreachable(&self) -> bool {
        let limit = self.settings.election_max * 2;
        matches!(self.leader_state(), LeaderState::Other(id, _) if self.leader_silence(id) > limit)
    }

    /// How long the leader has responded to no call of this node.
    fn leader_silence(&self, leader: u64) -> Duration {
        let silence = self.peers.time_since_response(leader).unwrap_or(Duration::MAX);
        silence.min(self.leader_since.lock().elapsed())
    }

    async fn ping_leader(&self) {
        if let LeaderState::Other(id, node) = self.leader_state()
            && (self.hears_leader() || self.refused_term.lock().is_some())
            && self.leader_silence(id) > self.settings.election_max
        {
            let ping = self.peers.request(id, &node, &NodeRequestRef::Level);
            let _ = timeout(self.settings.election_min, ping).await; // `peers` records a response
        }
    }

    async fn win_pre_vote(&self) -> bool {
        let members = self.members();
        let request = &VoteRequest::new(Vote::new(PRE_VOTE_TERM, self.id()), None);
        let mut calls = FuturesUnordered::new();
        for id in members.voter_ids().filter(|id| *id != self.id()) {
            let Some(node) = members.membership().get_node(&id) else {
                continue;
            };
            let peer = self.peers.peer(id, node);
            calls.push(async move {
                let call = self.peers.call::<_, VoteReply>(&peer, RaftMethod::Vote, request);
                matches!(timeout(self.settings.election_min, call).await, Ok(Ok(_))).then_some(id)
            });
        }

        let (configs, mut granted) = (members.membership().get_joint_config(), BTreeSet::from([self.id()]));
        while configs
            .iter()
            .any(|voters| voters.intersection(&granted).count() <= voters.len() / 2)
        {
            let Some(grant) = calls.next().await else { return false };
            granted.extend(grant);
        }
        true
    }
}
