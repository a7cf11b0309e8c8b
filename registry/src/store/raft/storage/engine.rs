//! Interface to the embedded database. Writes made before [`StorageEngine::sync`] returns survive power loss, and each
//! [`WriteBatch`] is atomic.

use std::{error::Error as StdError, io, ops::ControlFlow, path::PathBuf};

use thiserror::Error;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DatabaseTable {
    /// The Raft vote, the last purged log ID, the format version and the node ID.
    Meta,
    /// The catalog's records and the ID of the last log entry applied to them.
    Catalogue,
}

/// Atomic set of changes to one table.
#[derive(Debug, Default)]
pub struct WriteBatch {
    changes: Vec<(Vec<u8>, Option<Vec<u8>>)>,
}

impl WriteBatch {
    pub fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.changes.push((key, Some(value)));
    }

    pub fn delete(&mut self, key: Vec<u8>) {
        self.changes.push((key, None));
    }

    /// Keys with their new values; `None` is a deletion. The last change to a key wins.
    #[must_use]
    pub fn into_changes(self) -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
        self.changes
    }
}

#[derive(Debug, Error)]
pub enum EngineError {
    #[error("database in {} failed", path.display())]
    Database {
        path: PathBuf,
        source: Box<dyn StdError + Send + Sync>,
    },
    #[error("cannot read or write {}", path.display())]
    File { path: PathBuf, source: io::Error },
    /// An earlier failure left the database in an unknown state.
    #[error("the database failed earlier; restart this node")]
    Broken,
    /// A value could not be encoded. Not expected to happen.
    #[error("cannot encode a record")]
    Encode { source: Box<dyn StdError + Send + Sync> },
}

pub type KeyValue = (Vec<u8>, Vec<u8>);
/// Callback for each key and value of a scan. Returns `Break` to stop.
pub type ScanVisitor<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// An embedded key-value database. Every method blocks. Values may have any size; keys must not start with the byte
/// 0xff.
pub trait StorageEngine: Send + 'static {
    fn get(&self, space: DatabaseTable, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError>;
    /// Visits entries in key order, starting at `from`, until the visitor breaks.
    fn scan(&self, space: DatabaseTable, from: &[u8], each: &mut ScanVisitor<'_>) -> Result<(), EngineError>;
    /// Applies a batch atomically. Batches become durable in call order at the next `sync`. After an error the database
    /// must be reopened.
    fn write(&self, space: DatabaseTable, writes: WriteBatch) -> Result<(), EngineError>;
    /// Makes all earlier writes durable. After an error the database must be reopened.
    fn sync(&self) -> Result<(), EngineError>;
    /// Empties a table. Not atomic. After an error the database must be reopened.
    fn clear(&self, space: DatabaseTable) -> Result<(), EngineError>;
    /// Preallocates space so that upcoming writes succeed on a full disk. Failure leaves the database usable.
    fn reserve(&self) -> Result<(), EngineError> {
        Ok(())
    }
}

impl dyn StorageEngine {
    /// Applies a batch and makes it durable.
    pub(crate) fn write_and_sync(&self, table: DatabaseTable, writes: WriteBatch) -> Result<(), EngineError> {
        self.write(table, writes)?;
        self.sync()
    }
}
