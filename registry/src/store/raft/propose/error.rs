//! Errors for proposals and linearizable reads. Each variant calls for a different reaction from the caller.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use thiserror::Error as ThisError;

/// A proposal was not committed, or its outcome is unknown.
#[derive(Clone, Debug, ThisError, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProposeError {
    /// Nothing was changed; try later.
    #[error("no leader within {waited:?}; check that {majority} voters are running")]
    NoLeader { waited: Duration, majority: usize },
    /// Nothing was changed; try later.
    #[error("too many changes are waiting ({bound}); try again later")]
    Full { bound: usize },
    /// The command is too large. Nothing was changed; send it in smaller parts.
    #[error("command of {bytes} bytes exceeds the limit of {max}; split it")]
    TooLarge { bytes: usize, max: usize },
    /// A node's disk is full. Nothing was changed; an operator must free space.
    #[error(
        "disk of node {node} is full: {free_mib} MiB free in its data directory, {reserve_mib} MiB are reserved; free some space"
    )]
    DiskFull { node: u64, free_mib: u64, reserve_mib: u64 },
    /// The proposal may or may not be committed; read before retrying.
    #[error("the leader did not respond within {waited:?}: the outcome is unknown; read before trying again")]
    Unknown { waited: Duration },
    #[error("this node was removed from the region; use another one")]
    Removed,
    /// This node is shutting down or its disk failed; see its log.
    #[error("this node has stopped; use another one")]
    Stopped,
    /// A node's version is too old for the command. Nothing was changed; upgrade all nodes first.
    #[error(
        "this needs feature level {needs} and the region is at {level}: at least one node runs an older version; \
         upgrade it"
    )]
    Level { needs: u32, level: u32 },
}
