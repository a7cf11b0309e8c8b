//! Storage engine on sled 0.34, with workarounds for its undocumented behavior:
//!
//! * On Linux, `flush` uses `sync_file_range`, which skips metadata and the device cache. Each flush is followed by
//!   `fdatasync`, and directories are synced after creation.
//!
//! * Pages over a quarter of a segment go to separate files that are never synced, and a leaf holds up to 16 values. So
//!   segments have the maximum size and large values are split: see `parts`.
//!
//! * A crash can leave `snap.*.generating` files that make the next open fail. They are deleted first.
//!
//! * Calls block, sometimes for garbage collection, so they run on a dedicated thread: see `disk`.
//!
//! * The cache exceeds its configured capacity: see `cache_limit`.
//!
//! * One failed write requires a reopen, so disk space is preallocated. Opening needs space too: see `spares`.

mod cache_limit;
mod parts;
mod spares;

use std::{
    cell::Cell,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use self::{
    cache_limit::{LEAF_ENTRIES_MIN, SledCacheLimiter},
    parts::LargeValueTree,
};
use super::{
    directory::{preallocate_file, sync_directory},
    engine::{DatabaseTable, EngineError, ScanVisitor, StorageEngine, WriteBatch},
    files::is_disk_full,
};

/// The largest segment size that sled allows; cannot change once a database exists.
const SEGMENT_BYTES: usize = 16 << 20;
/// Capacity of sled's page cache. Actual memory use is several times this: see `cache_limit`.
const CACHE_BYTES: u64 = 8 << 20;
/// Background flushing stays enabled because it also drives sled's garbage collection.
const FLUSH_EVERY_MS: u64 = 1000;
/// Space preallocated past the end of sled's file.
const RESERVE_BYTES: u64 = 2 * SEGMENT_BYTES as u64;

pub struct SledEngine {
    path: PathBuf,
    database: sled::Db,
    meta: LargeValueTree,
    catalogue: LargeValueTree,
    cache_limiter: SledCacheLimiter,
    /// A separate handle to sled's file, for `fdatasync`.
    file: File,
    /// Offset up to which space is preallocated.
    reserved: Cell<u64>,
}

/// sled's background threads hold its file lock for a moment after the database is closed, so this waits up to 3 s for the lock.
fn open_when_unlocked(config: &sled::Config) -> sled::Result<sled::Db> {
    const RETRIES: u32 = 60;
    const PAUSE: Duration = Duration::from_millis(50);
    for _ in 0..RETRIES {
        match config.open() {
            // sled has no error kind for a locked database, so match the message.
            Err(sled::Error::Io(error)) if error.to_string().starts_with("could not acquire lock") => {
                std::thread::sleep(PAUSE);
            }
            opened => return opened,
        }
    }
    config.open()
}

impl SledEngine {
    /// Opens or creates the database in `path`. Blocks. Fails if the directory is inaccessible or locked by another
    /// process.
    pub fn open(path: &Path) -> Result<Self, EngineError> {
        fs::create_dir_all(path).map_err(wrap_file_error(path))?;
        spares::delete_unfinished_snapshots(path).map_err(wrap_file_error(path))?;
        let failed = wrap_database_error(path);
        let config = sled::Config::default()
            .path(path)
            .segment_size(SEGMENT_BYTES)
            .cache_capacity(CACHE_BYTES)
            .flush_every_ms(Some(FLUSH_EVERY_MS));

        let mut opened = open_when_unlocked(&config);
        for find_space in [spares::use_spare, spares::release_reserve] {
            if matches!(&opened, Err(sled::Error::Io(error)) if is_disk_full(error)) && find_space(path).is_ok() {
                opened = open_when_unlocked(&config);
            }
        }
        let database = opened.map_err(failed)?;

        let tree = |name: &str| database.open_tree(name).map_err(failed);
        let split = |name: &str| LargeValueTree::open(tree(name)?).map_err(failed);
        let (meta, catalogue, cache_limiter) = (
            split("meta")?,
            split("catalogue")?,
            SledCacheLimiter::new(tree("bound")?),
        );
        let name = path.join("db");
        let file = File::options().read(true).write(true).open(&name);
        let file = file.map_err(wrap_file_error(&name))?;
        let engine = Self {
            path: path.to_owned(),
            meta,
            catalogue,
            cache_limiter,
            file,
            reserved: Cell::new(0),
            database,
        };
        engine.sync()?;
        for directory in [Some(path), path.parent()].into_iter().flatten() {
            sync_directory(directory).map_err(wrap_file_error(directory))?;
        }
        Ok(engine)
    }

    fn tree(&self, space: DatabaseTable) -> &LargeValueTree {
        match space {
            DatabaseTable::Meta => &self.meta,
            DatabaseTable::Catalogue => &self.catalogue,
        }
    }

    fn with_path_context<T>(&self, result: sled::Result<T>) -> Result<T, EngineError> {
        result.map_err(wrap_database_error(&self.path))
    }
}

/// sled panics when dropped on a failed disk. If panics abort, leak the database instead so the process can shut down
/// cleanly.
impl Drop for SledEngine {
    fn drop(&mut self) {
        if cfg!(panic = "abort") && self.sync().is_err() {
            std::mem::forget(self.database.clone());
        }
    }
}

impl StorageEngine for SledEngine {
    fn get(&self, space: DatabaseTable, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        let value = self.with_path_context(self.tree(space).get(key))?;
        Ok(value.map(|value| value.to_vec()))
    }

    fn scan(&self, space: DatabaseTable, from: &[u8], each: &mut ScanVisitor<'_>) -> Result<(), EngineError> {
        for (number, item) in self.tree(space).range(from).enumerate() {
            let (key, value) = self.with_path_context(item)?;
            if number % LEAF_ENTRIES_MIN == 0 {
                self.cache_limiter.record_access(&key);
                self.with_path_context(self.cache_limiter.evict_if_due())?;
            }
            if each(&key, &value).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn write(&self, space: DatabaseTable, writes: WriteBatch) -> Result<(), EngineError> {
        let changes = writes.into_changes();
        for (key, _) in &changes {
            self.cache_limiter.record_access(key);
        }
        self.with_path_context(self.tree(space).write(changes))?;
        self.with_path_context(self.cache_limiter.evict_if_due())
    }

    fn sync(&self) -> Result<(), EngineError> {
        self.with_path_context(self.database.flush())?;
        self.file.sync_data().map_err(wrap_file_error(&self.path.join("db")))
    }

    fn clear(&self, space: DatabaseTable) -> Result<(), EngineError> {
        self.with_path_context(self.tree(space).clear())
    }

    fn reserve(&self) -> Result<(), EngineError> {
        let path = self.path.join("db");
        let upto = self.file.metadata().map_err(wrap_file_error(&path))?.len() + RESERVE_BYTES;
        if self.reserved.get() != upto {
            spares::preallocate_spares(&self.path).map_err(wrap_file_error(&self.path))?;
            preallocate_file(&self.file, upto).map_err(wrap_file_error(&path))?;
            self.reserved.set(upto);
        }
        Ok(())
    }
}

fn wrap_file_error(path: &Path) -> impl Fn(io::Error) -> EngineError {
    |source| EngineError::File {
        path: path.to_owned(),
        source,
    }
}

fn wrap_database_error(path: &Path) -> impl Fn(sled::Error) -> EngineError + Copy {
    |source| EngineError::Database {
        path: path.to_owned(),
        source: source.into(),
    }
}

#[cfg(test)]
mod tests {
    use std::ops::ControlFlow;

    use super::{parts::PART_BYTES, *};

    fn read_all_entries(engine: &SledEngine, space: DatabaseTable) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut found = Vec::new();
        engine
            .scan(space, &[], &mut |key, value| {
                found.push((key.to_vec(), value.to_vec()));
                ControlFlow::Continue(())
            })
            .expect("scan");
        found
    }

    #[test]
    fn writes_survive_reopening() {
        let dir = tempfile::tempdir().expect("folder");
        let path = dir.path().join("db");
        let engine = SledEngine::open(&path).expect("open");
        let mut writes = WriteBatch::default();
        writes.put(vec![1], vec![9]);
        writes.put(vec![2], vec![8]);
        engine.write(DatabaseTable::Catalogue, writes).expect("write");
        let mut writes = WriteBatch::default();
        writes.delete(vec![1]);
        engine.write(DatabaseTable::Catalogue, writes).expect("write");
        engine.sync().expect("sync");
        drop(engine);
        let engine = SledEngine::open(&path).expect("open again");
        assert_eq!(
            read_all_entries(&engine, DatabaseTable::Catalogue),
            [(vec![2], vec![8])]
        );
        assert!(read_all_entries(&engine, DatabaseTable::Meta).is_empty());
    }

    #[test]
    fn opens_despite_unfinished_sled_snapshot() {
        let dir = tempfile::tempdir().expect("folder");
        let path = dir.path().join("db");
        drop(SledEngine::open(&path).expect("open"));
        fs::write(path.join("snap.0000000000001234.generating"), b"torn").expect("plant");
        SledEngine::open(&path).expect("open beside the torn file");
    }

    #[test]
    fn large_values_stay_in_the_synced_file() {
        let dir = tempfile::tempdir().expect("folder");
        let path = dir.path().join("db");
        let engine = SledEngine::open(&path).expect("open");
        for key in 0..64_u8 {
            let mut writes = WriteBatch::default();
            writes.put(vec![key], vec![key; PART_BYTES]);
            engine.write(DatabaseTable::Catalogue, writes).expect("write");
        }
        let mut writes = WriteBatch::default();
        writes.put(vec![64], vec![7; 5 << 20]);
        engine.write(DatabaseTable::Catalogue, writes).expect("write");
        engine.sync().expect("sync");
        let blobs = fs::read_dir(path.join("blobs")).map_or(0, Iterator::count);
        assert_eq!(blobs, 0, "blobs are never synced");
    }

    #[test]
    fn value_of_any_size_survives_reopening_and_leaves_no_parts_behind() {
        let dir = tempfile::tempdir().expect("folder");
        let path = dir.path().join("db");
        let value = |bytes: usize| (0..bytes).map(|at| (at % 251) as u8).collect::<Vec<_>>();
        let mut engine = SledEngine::open(&path).expect("open");
        for bytes in [3 * PART_BYTES + 1, PART_BYTES + 1, PART_BYTES, 0, 2 * PART_BYTES] {
            let mut writes = WriteBatch::default();
            writes.put(b"a".to_vec(), value(5 * PART_BYTES));
            writes.put(b"a".to_vec(), value(bytes));
            writes.put(b"ab".to_vec(), value(bytes + 1));
            engine.write(DatabaseTable::Catalogue, writes).expect("write");
            engine.sync().expect("sync");
            drop(engine);
            engine = SledEngine::open(&path).expect("open again");
            let expected = [(b"a".to_vec(), value(bytes)), (b"ab".to_vec(), value(bytes + 1))];
            assert!(
                read_all_entries(&engine, DatabaseTable::Catalogue) == expected,
                "{bytes} bytes"
            );
            assert!(engine.get(DatabaseTable::Catalogue, b"a").expect("get") == Some(value(bytes)));
        }
        let mut writes = WriteBatch::default();
        writes.delete(b"a".to_vec());
        writes.delete(b"ab".to_vec());
        engine.write(DatabaseTable::Catalogue, writes).expect("write");
        assert!(engine.database.open_tree("catalogue").expect("tree").is_empty());
    }
}
