//! File system interface for a node's data directory. Paths are relative to it and use `/`. All methods block.
//!
//! Durability follows POSIX: creations, renames and removals are durable after [`FileSystem::sync_directory`], contents
//! and length after [`StorageFile::sync`]. Until then, power loss may keep any part of a change.

use std::{
    io::{self, Read, Write},
    sync::Arc,
};

/// The files of a data directory.
pub trait FileSystem: Send + Sync + 'static {
    /// Lists the file names in a directory, unordered. Empty if the directory does not exist.
    fn list(&self, dir: &str) -> io::Result<Vec<String>>;
    /// Durably creates a directory if it does not exist. An empty path means the data directory itself.
    fn make_folder(&self, dir: &str) -> io::Result<()>;
    /// Creates a file, truncating it if it exists.
    fn create(&self, name: &str) -> io::Result<Arc<dyn StorageFile>>;
    /// Opens an existing file for reading and writing. Fails with [`io::ErrorKind::NotFound`] if it does not exist.
    fn open(&self, name: &str) -> io::Result<Arc<dyn StorageFile>>;
    /// Renames a file, replacing any file at `to`.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Unlinks a file; open handles stay valid. Fails with [`io::ErrorKind::NotFound`] if it does not exist.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Makes the directory's entries durable.
    fn sync_directory(&self, dir: &str) -> io::Result<()>;
    /// Free disk space available to this process.
    fn free_bytes(&self) -> io::Result<u64>;
    /// The full path of a file, for messages.
    fn display(&self, name: &str) -> String;
}

pub trait StorageFile: Send + Sync + 'static {
    fn length(&self) -> io::Result<u64>;
    /// Reads from offset `at`. Reads are short only at the end of the file.
    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<usize>;
    /// Writes all bytes at offset `at`, extending the file. A failed write may be partial. Fails with
    /// [`io::ErrorKind::StorageFull`] if the disk is full.
    fn write_at(&self, at: u64, bytes: &[u8]) -> io::Result<()>;
    /// Truncates or zero-extends the file to `length`, releasing preallocated space beyond it.
    fn set_length(&self, length: u64) -> io::Result<()>;
    /// Preallocates space up to `upto` without changing the length, where supported. Fails with
    /// [`io::ErrorKind::StorageFull`] if the disk is full.
    fn reserve(&self, upto: u64) -> io::Result<()> {
        let _ = upto;
        Ok(())
    }
    /// Makes contents and length durable. After an error, unsynced writes may be lost even if a later call succeeds.
    fn sync(&self) -> io::Result<()>;
}

/// Whether the disk is full or the user's quota is exceeded.
pub(crate) fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Adapts a file to `Read` and `Write`.
pub(crate) struct FileCursor {
    file: Arc<dyn StorageFile>,
    at: u64,
}

impl FileCursor {
    pub(crate) fn new(file: Arc<dyn StorageFile>) -> Self {
        Self { file, at: 0 }
    }
}

impl Read for FileCursor {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(self.at, into)?;
        self.at += read as u64;
        Ok(read)
    }
}

impl Write for FileCursor {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_at(self.at, bytes)?;
        self.at += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
