//! A region's replicated log: openraft for consensus, files and sled for storage, and gRPC or a simulated transport. No
//! other module uses these directly.
//!
//! [`propose`] batches a command, `log` persists it, `network` replicates it, and `state_machine` applies it to the
//! catalog and publishes the result. Nothing here interprets commands.

mod applied;
mod autopilot;
mod batcher;
mod channels;
mod clock_guard;
mod core;
mod disk;
mod encoding;
mod error;
mod flush_tracker;
mod forward_change;
mod handler;
mod handover;
mod log;
pub mod membership;
mod monitor;
mod network;
mod node;
mod open;
mod owner;
mod peers;
mod pre_vote;
pub mod propose;
mod read;
mod reconfigure;
mod records;
mod replace;
mod replica;
mod reports;
mod restore;
mod rpc;
mod runtime;
mod salvage;
mod seams;
mod service;
mod settings;
mod snapshot;
mod state_machine;
pub mod storage;
#[cfg(test)]
mod tests;
mod transport;
mod type_config;
mod wire;
mod witness;

pub(crate) use self::core::LeaderState;
pub use channels::GrpcTransport;
pub(crate) use encoding::fuzz_requests;
pub use error::ReplicaOpenError;
pub(crate) use node::QuorumState;
pub use node::{NodeAddresses, NodeStatus, ReplicaPosition};
pub(crate) use open::ReplicaCheck;
pub use replica::RaftReplica;
pub(crate) use restore::restore_edited_snapshot;
pub use restore::{RestoreSummary, SnapshotSummary, inspect_snapshot, restore_snapshot, restore_snapshot_on};
pub(crate) use salvage::salvage_replica;

pub use seams::{RaftDebugState, ReplicaEnv};
pub use service::{JoinHandler, RaftGrpcService};
pub use settings::RaftConfig;
pub use snapshot::{SnapshotError, read_snapshot_roots};
pub use transport::{RaftMethod, RaftTransport, RaftTransportError, TargetNode};
pub(crate) use wire::{NodeRequestRef, NodeResponse};

#[doc(hidden)]
pub use crate::compat::raft::*;
