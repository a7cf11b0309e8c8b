//! Region membership and node status types. Deterministic, no I/O.

use std::time::Duration;

use mesh::model::{NodeId, Revision};
use serde::{Deserialize, Serialize};

/// How a node is reached; part of the replicated membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAddresses {
    /// `host:port` of the node's Raft listener.
    pub raft_address: String,
    /// `host:port` of the node's API listener.
    pub api_address: String,
    /// `host:port` of the node's federation listener.
    pub federation_address: String,
    /// The node's failure domain.
    pub zone: String,
}

/// A node's status as seen by the responding node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    pub id: NodeId,
    pub node: NodeAddresses,
    /// False for a learner that is still catching up.
    pub voter: bool,
    pub leader: bool,
    /// Number of entries the node is behind. Known only on the leader.
    pub lag: Option<u64>,
    /// Whether the node responded within the maximum election timeout. The leader always knows; a follower has to
    /// probe.
    pub reachable: Option<bool>,
}

/// A node's applied revision, staleness and view of leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaPosition {
    /// The newest revision that the node has applied.
    pub revision: Revision,
    /// Time since the node last confirmed it was up to date; `None` if it has not since startup.
    pub age: Option<Duration>,
    pub is_leader: bool,
    /// The current leader, if known.
    pub leader: Option<NodeId>,
    pub term: u64,
}

/// What a node knows about the majority of its region.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum QuorumState {
    /// This node belongs to it, or did a moment ago.
    #[default]
    Member,
    /// There is none.
    NoQuorum,
    /// The nodes that do not respond could form one.
    Isolated,
    /// It works without this node.
    CutOff,
}

impl QuorumState {
    pub(crate) const fn may_be_elsewhere(self) -> bool {
        matches!(self, Self::Isolated | Self::CutOff)
    }
}
