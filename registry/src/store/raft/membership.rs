//! Changes of a Raft group's membership, and why one can fail. The leader carries them out in `reconfigure`.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use thiserror::Error as ThisError;

use super::{NodeAddresses, propose};

#[doc(hidden)]
pub use crate::compat::raft_membership::*;

/// How long to keep retrying the addition of an admitted node.
pub(crate) const JOIN_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a follower waits for a change that it forwarded to the leader.
pub(crate) const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MembershipChange {
    /// Adds a voter.
    Add {
        id: u64,
        node: NodeAddresses,
    },
    Remove {
        id: u64,
    },
    /// Updates a member's addresses or zone.
    Move {
        id: u64,
        node: NodeAddresses,
    },
}

#[derive(Clone, Debug, ThisError, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipError {
    /// The region exists already, or this node belongs to one.
    #[error("node {node} already belongs to a region; use an empty data directory for a new one")]
    Initialised { node: u64 },
    #[error("node {node} is not a member; list the nodes to see the ids")]
    NotFound { node: u64 },
    /// The id or the address belongs to another member.
    #[error("{what} already belongs to node {node}; remove that node first")]
    InUse { what: String, node: u64 },
    #[error("node {node} is the region's last voter; removing it would destroy the region")]
    LastVoter { node: u64 },
    /// The removal would leave no reachable majority.
    #[error(
        "without node {node} only {live} of {voters} voters respond and {majority} are needed; bring {silent:?} back \
         or add a node first"
    )]
    QuorumLost {
        node: u64,
        live: usize,
        /// Number of voters after the removal.
        voters: usize,
        /// Quorum size after the removal.
        majority: usize,
        silent: Vec<u64>,
    },
    /// The learner did not catch up in time and was removed.
    #[error("node {node} is still {lag} entries behind after {waited:?}; check that its Raft address is reachable")]
    NotCaughtUp { node: u64, lag: u64, waited: Duration },
    #[error("another membership change is in progress; try again later")]
    Busy,
    /// The outcome is unknown; list the nodes before retrying.
    #[error("the change was not confirmed within {waited:?}; list the nodes before trying again")]
    Unknown { waited: Duration },
    /// There is no leader, or this node is not serving.
    #[error(transparent)]
    Unavailable(#[from] propose::ProposeError),
}
