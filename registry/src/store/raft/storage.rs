//! Storage abstractions for a replica: data directory files, an embedded database, and I/O scheduling. The daemon uses
//! the file system, sled and dedicated threads; simulations replace all three.

mod blob;
mod directory;
mod engine;
mod files;
mod hint;
mod sled;

use std::{path::PathBuf, sync::Arc};

use futures_util::future::BoxFuture;

pub(crate) use blob::SnapshotFile;
pub use directory::DataDirectory;
pub use engine::{DatabaseTable, EngineError, KeyValue, ScanVisitor, StorageEngine, WriteBatch};
pub(crate) use files::{FileCursor, is_disk_full};
pub use files::{FileSystem, StorageFile};
pub(crate) use hint::HintFile;
pub use sled::SledEngine;

#[doc(hidden)]
pub use crate::compat::raft_storage::*;

/// Format version of the data directory. Version 2 stores the log in separate files.
pub(super) const FORMAT: u32 = 2;

/// Opens the database; called once, before anything is read.
pub type OpenEngine = Box<dyn FnOnce() -> Result<Box<dyn StorageEngine>, EngineError> + Send>;

/// Decides when disk jobs run if the storage has no I/O threads, as in simulations.
pub trait DiskScheduler: Send + Sync + 'static {
    /// Completes when the next job may run. Jobs run one at a time, in order.
    fn wait(&self) -> BoxFuture<'static, ()>;
}

/// A replica's files and database.
///
/// Any failed disk job stops the node, which must then be reopened from its durable state.
pub struct ReplicaStorage {
    pub files: Arc<dyn FileSystem>,
    pub engine: OpenEngine,
    /// If set, jobs run on the async runtime when the scheduler allows. Otherwise they run on dedicated threads.
    pub pace: Option<Arc<dyn DiskScheduler>>,
}

impl ReplicaStorage {
    /// Storage in a directory of the real file system.
    #[must_use]
    pub fn directory(path: PathBuf) -> Self {
        let database = path.join("db");
        Self {
            files: Arc::new(DataDirectory::new(path)),
            engine: Box::new(move || Ok(Box::new(SledEngine::open(&database)?))),
            pace: None,
        }
    }
}
