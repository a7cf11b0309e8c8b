//! The result of applying a batch: replies for the proposers, changes for the watch hub, and records to persist.
//! Deterministic, no I/O.

use mesh::model::{ExportAudience, ResourceKey};

use super::CommandReply;

/// A resource that a batch changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResourceChange {
    pub key: ResourceKey,
    /// The peers that could see the resource before the batch. Only they may be sent its removal.
    pub audience_before: ExportAudience,
}

/// The outcome of one batch.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AppliedBatch {
    /// One reply per command, in order.
    pub replies: Vec<CommandReply>,
    /// The changed resources, each once, in key order.
    pub changes: Vec<ResourceChange>,
    /// Sorted keys of the records to write, or to delete if [`super::CatalogState::record`] returns `None`.
    pub dirty: Vec<Vec<u8>>,
}
