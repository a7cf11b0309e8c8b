//! Results of consistency checks between nodes and with peers. Stored in the catalog so that any node can report them,
//! even after a leader change. Deterministic, no I/O.

use std::fmt;

use mesh::model::{NodeId, RegionId, Revision, Timestamp};
use serde::{Deserialize, Serialize};

use super::part::DigestCategory;

/// What a consistency check compares. Variants sort like their record keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DivergenceSubject {
    /// A node's catalog, compared with the leader's.
    Node(NodeId),
    /// This region's imports from a peer, compared with the peer's exports.
    Peer(RegionId),
}

impl fmt::Display for DivergenceSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Peer(region) => write!(f, "peer/{region}"),
            Self::Node(node) => write!(f, "node/{node}"),
        }
    }
}

/// A digest mismatch between a replica and its source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DivergenceFinding {
    /// The source's revision at the time of the comparison.
    pub revision: Revision,
    /// When the mismatch was found.
    pub at: Timestamp,
    /// The categories that differ; empty if unknown.
    pub parts: Vec<DigestCategory>,
}

/// The leader's catalog digest at one revision, for other nodes to compare with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DigestCheckpoint {
    pub revision: Revision,
    /// The digest of all catalog records; see [`super::CatalogState::digest`].
    pub sum: u128,
    /// The version of the leader's digest algorithm; see [`super::digest::SCHEME`].
    pub scheme: u32,
}
