//! A replica's injectable dependencies, and the internal state that simulations inspect.

use std::sync::Arc;

use mesh::runtime::WallClock;

use super::{RaftTransport, storage::ReplicaStorage};

/// A replica's external dependencies, which simulations replace.
pub struct ReplicaEnv {
    pub storage: ReplicaStorage,
    pub transport: Arc<dyn RaftTransport>,
    pub clock: WallClock,
}

/// A node's internal Raft state, for tests. Leaders are ordered by term, then by node ID.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RaftDebugState {
    /// The last vote cast: term, node ID, and whether that node was elected.
    pub vote: (u64, u64, bool),
    pub leads: bool,
    /// The index of the newest entry in the node's log.
    pub last: Option<u64>,
    /// The newest applied entry: term and node of the leader that wrote it, and its index.
    pub applied: Option<(u64, u64, u64)>,
    /// The last purged index.
    pub purged: Option<u64>,
    /// The last index in the newest snapshot.
    pub snapshot: Option<u64>,
}
