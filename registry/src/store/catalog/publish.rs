//! The interface through which the state machine publishes applied entries.

use std::sync::Arc;

use mesh::model::{Revision, Timestamp};

use super::{CatalogState, ResourceChange};

/// An applied log entry and the resulting catalog.
#[derive(Clone, Debug)]
pub struct PublishedEntry {
    /// The catalog after applying the entry.
    pub state: Arc<CatalogState>,
    pub revision: Revision,
    /// When the leader proposed the entry.
    pub at: Timestamp,
    pub changes: Vec<ResourceChange>,
    /// The state was read from disk or from a snapshot: what changed since the last publication is not known.
    pub reset: bool,
}

/// Receives applied entries from the state machine.
pub trait CatalogPublisher: Send + Sync + 'static {
    /// Called after each applied entry, in order, by one task at a time. Must not block.
    fn publish(&self, published: PublishedEntry);
}

/// Discards all entries.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoopPublisher;

impl CatalogPublisher for NoopPublisher {
    fn publish(&self, _: PublishedEntry) {}
}
