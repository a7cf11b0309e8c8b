//! The payload of one Raft log entry, and its conversion to and from the encoding of feature level 2.
//! Deterministic, no I/O.

use std::sync::Arc;

use mesh::model::Timestamp;
use serde::{Deserialize, Serialize};

use super::{CatalogCommand, level_2};

/// One Raft log entry, grouping many proposals into one flush. `at` is the only time source available while applying
/// it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct CommandBatch {
    /// The leader's clock when it proposed the batch.
    pub at: Timestamp,
    /// The commands, applied in order; each has its own reply.
    pub commands: Vec<CatalogCommand>,
    /// If the batch was decoded from the older encoding of feature level 2, its original form.
    #[serde(skip)]
    pub(crate) level_2: Option<Arc<level_2::Level2Batch>>,
}

impl CommandBatch {
    #[must_use]
    pub fn new(at: Timestamp, commands: Vec<CatalogCommand>) -> Self {
        Self {
            at,
            commands,
            level_2: None,
        }
    }
}

impl level_2::Level2Batch {
    /// Returns `None` if the batch has a command of a later feature level.
    pub(crate) fn from_current(batch: &CommandBatch) -> Option<Self> {
        if let Some(original) = &batch.level_2 {
            return Some(Self::clone(original));
        }
        let commands = batch.commands.iter().map(level_2::Level2Command::from_current);
        Some(Self {
            at: batch.at,
            commands: commands.collect::<Option<_>>()?,
        })
    }

    pub(crate) fn into_current(self) -> CommandBatch {
        let commands = self.commands.iter().cloned();
        CommandBatch {
            at: self.at,
            commands: commands.map(level_2::Level2Command::into_current).collect(),
            level_2: Some(Arc::new(self)),
        }
    }
}
