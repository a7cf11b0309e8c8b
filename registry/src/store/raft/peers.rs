//! RPC clients for the other Raft nodes, with the time of each one's last response. Every request carries the group ID
//! and both node IDs. Callers set the timeout.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use mesh::runtime::clock;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use thiserror::Error;
use tokio::{sync::watch, time::Instant};

use super::{
    NodeAddresses,
    applied::AppliedStateReader,
    encoding::{VersionedEncode, encode_for_level},
    transport::{RaftMethod, RaftTransport, RaftTransportError, TargetNode},
    type_config::{Membership, decode_versioned, flatten_error},
    wire::{NodeRequestRef, NodeResponse, RequestEnvelope, ResponseEnvelope},
    witness::LogWitness,
};

#[derive(Debug, Error)]
pub(crate) enum RaftCallError {
    /// The peer did not receive the request.
    #[error("node {id} at {address} is not reachable: {reason}")]
    NotSent { id: u64, address: String, reason: String },
    /// The peer may have processed the request.
    #[error("node {id} at {address} did not respond: {reason}")]
    Lost { id: u64, address: String, reason: String },
    /// The peer responded that this node is not a member.
    #[error("this node was removed from the region, according to node {id}")]
    Removed { id: u64 },
}

type NodeCallResult = Result<NodeResponse, RaftCallError>;

pub(crate) struct RaftPeers {
    me: u64,
    transport: Arc<dyn RaftTransport>,
    applied: AppliedStateReader,
    started_at: Instant,
    /// The RPC client of each peer, by node ID. The lock is never held across an await.
    table: Mutex<BTreeMap<u64, Arc<RaftPeer>>>,
    /// A leaf lock.
    pub(super) witness: Mutex<LogWitness>,
    /// Where an operator says that nodes are, by their ID and their address in the membership. A leaf lock.
    pub(super) moved: Mutex<BTreeMap<(u64, String), String>>,
    pub(super) membership_history: MembershipHistory,
    /// Set to true when a peer reports that this node was removed.
    pub(super) removed: watch::Sender<bool>,
}

/// Whether this node has been a Raft member since startup. A new node replays memberships from before it joined, and
/// its absence from those is not a removal.
pub(super) struct MembershipHistory {
    me: u64,
    was_member: AtomicBool,
}

impl MembershipHistory {
    pub(super) fn has_been_member(&self, applied: &Membership) -> bool {
        if applied.membership().get_node(&self.me).is_some() {
            self.was_member.store(true, Ordering::Relaxed);
        }
        self.was_member.load(Ordering::Relaxed)
    }

    /// Index of the applied membership, which peers use to detect this node's removal. `None` until it has been a
    /// member.
    fn membership_index(&self, applied: &Membership) -> Option<u64> {
        let newest = applied.log_id().map(|log_id| log_id.index);
        newest.filter(|_| self.has_been_member(applied))
    }
}

pub(crate) struct RaftPeer {
    pub(super) id: u64,
    address: String,
    /// Time of the last response, in milliseconds since startup plus one. Zero means never.
    last_response_ms: AtomicU64,
}

impl RaftPeers {
    pub(crate) fn new(me: u64, transport: Arc<dyn RaftTransport>, applied: AppliedStateReader) -> Self {
        Self {
            me,
            transport,
            applied,
            started_at: clock::now(),
            table: Mutex::default(),
            witness: Mutex::default(),
            moved: Mutex::default(),
            membership_history: MembershipHistory {
                me,
                was_member: AtomicBool::new(false),
            },
            removed: watch::Sender::new(false),
        }
    }

    /// Returns the entry for a peer, replacing it if its address changed.
    pub(crate) fn peer(&self, id: u64, node: &NodeAddresses) -> Arc<RaftPeer> {
        let mut table = self.table.lock();
        if let Some(peer) = table.get(&id).filter(|peer| peer.address == node.raft_address) {
            return Arc::clone(peer);
        }
        self.moved
            .lock()
            .retain(|(moved, from), _| *moved != id || *from == node.raft_address);
        let peer = Arc::new(RaftPeer::new(id, node));
        table.insert(id, Arc::clone(&peer));
        peer
    }

    /// Drops peers for which `keep` returns false.
    pub(crate) fn retain(&self, keep: impl Fn(u64) -> bool) {
        self.table.lock().retain(|id, _| keep(*id));
        self.witness.lock().retain(&keep);
        self.transport.retain(&keep);
    }

    pub(crate) fn time_since_response(&self, id: u64) -> Option<Duration> {
        let stored = self.table.lock().get(&id)?.last_response_ms.load(Ordering::Relaxed);
        let at = stored.checked_sub(1)?;
        Some(self.started_at.elapsed().saturating_sub(Duration::from_millis(at)))
    }

    /// Sends a request that is not part of the Raft protocol. The caller must apply a timeout.
    pub(crate) async fn request(&self, id: u64, node: &NodeAddresses, request: &NodeRequestRef<'_>) -> NodeCallResult {
        self.call(&self.peer(id, node), RaftMethod::Propose, request).await
    }

    /// Calls a method of a peer's Raft service. The caller must apply a timeout.
    pub(crate) async fn call<Q, A>(&self, peer: &RaftPeer, method: RaftMethod, body: &Q) -> Result<A, RaftCallError>
    where
        Q: VersionedEncode,
        A: DeserializeOwned,
    {
        let request = self.encode_request(peer, body)?;
        let moved = self.moved.lock().get(&(peer.id, peer.address.clone())).cloned();
        let to = TargetNode {
            id: peer.id,
            address: moved.as_ref().unwrap_or(&peer.address),
        };
        let called = self.transport.call(to, method, request).await;
        let reply = called.map_err(|failed| match failed {
            RaftTransportError::NotSent(reason) => peer.not_sent_error(reason),
            RaftTransportError::Lost(reason) => peer.unknown_outcome_error(reason),
        })?;
        let at = u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX - 1);
        peer.last_response_ms.store(at + 1, Ordering::Relaxed);
        let decoded = decode_versioned("answer", &reply);
        match decoded.map_err(|error| peer.unknown_outcome_error(flatten_error(&error).to_string()))? {
            ResponseEnvelope::Body(body) => Ok(body),
            ResponseEnvelope::Removed => {
                self.removed.send_replace(true);
                Err(RaftCallError::Removed { id: peer.id })
            }
        }
    }

    fn encode_request<Q: VersionedEncode>(&self, peer: &RaftPeer, body: &Q) -> Result<Bytes, RaftCallError> {
        let local = self.applied.load();
        let envelope = RequestEnvelope {
            group: local.state.incarnation(),
            from: self.me,
            to: peer.id,
            members_at: self.membership_history.membership_index(&local.membership),
            body,
        };
        let encoded = encode_for_level("request", &envelope, local.state.level()).map(Bytes::from);
        encoded.map_err(|error| peer.not_sent_error(flatten_error(&error).to_string()))
    }
}

impl RaftPeer {
    pub(super) fn new(id: u64, node: &NodeAddresses) -> Self {
        Self {
            id,
            address: node.raft_address.clone(),
            last_response_ms: AtomicU64::new(0),
        }
    }

    fn not_sent_error(&self, reason: String) -> RaftCallError {
        let (id, address) = (self.id, self.address.clone());
        RaftCallError::NotSent { id, address, reason }
    }

    pub(super) fn unknown_outcome_error(&self, reason: String) -> RaftCallError {
        let (id, address) = (self.id, self.address.clone());
        RaftCallError::Lost { id, address, reason }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::raft::type_config::LogId;

    fn build_membership(index: u64, members: &[u64]) -> Membership {
        let nodes: BTreeMap<u64, NodeAddresses> = members.iter().map(|id| (*id, NodeAddresses::default())).collect();
        let voters = members.iter().copied().collect();
        let at = LogId::new(openraft::CommittedLeaderId::new(1, 1), index);
        Membership::new(Some(at), openraft::Membership::new(vec![voters], nodes))
    }

    #[test]
    fn joining_node_is_not_considered_removed_while_catching_up() {
        let belonging = MembershipHistory {
            me: 4,
            was_member: AtomicBool::new(false),
        };
        assert_eq!(belonging.membership_index(&Membership::default()), None);
        // This membership predates the node's addition; a peer slightly ahead would not list it either.
        assert_eq!(belonging.membership_index(&build_membership(10, &[1, 2, 3])), None);
        assert_eq!(
            belonging.membership_index(&build_membership(20, &[1, 2, 3, 4])),
            Some(20)
        );
        // The node applied its own removal, which any peer with a later membership can confirm.
        assert_eq!(belonging.membership_index(&build_membership(30, &[1, 2, 3])), Some(30));
    }
}
