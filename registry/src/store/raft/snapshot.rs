//! Checksummed snapshots of the catalog at one revision. A file is written under a temporary name and renamed once
//! durable, so a snapshot file is always complete.
//!
//! Layout: magic, version, then frames of `length, crc32, payload`. The first payload is the header and the rest are
//! records. An empty frame and the record count mark the end.

use std::{
    io::{self, BufReader, Read, Write},
    iter,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use mesh::model::{Incarnation, RegionId, Timestamp};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{
    storage::{FileCursor, FileSystem, StorageFile},
    type_config::{LogId, Membership, SnapshotMeta},
};
use crate::store::{
    catalog::{CatalogLoader, CatalogState, RecordError},
    codec::{self, append_encoded, write_frame},
};

const MAGIC: &[u8; 8] = b"ISTHSNAP";
const VERSION: u32 = 1;
/// Size at which a snapshot file starts a new frame of records.
const FRAME_BYTES: usize = 256 * 1024;
const SUFFIX: &str = "snapshot";
/// The directory of snapshots, relative to the data directory.
const SNAPSHOT_DIR: &str = "snapshots";

#[derive(Debug, Error)]
pub enum SnapshotError {
    #[error("cannot read or write the snapshot")]
    Io(#[from] io::Error),
    #[error("this is not a snapshot of an Isthmus registry; give a file made by `registry snapshot save`")]
    NotOurs,
    /// The snapshot was written by a newer version.
    #[error("snapshot has version {found}, but this binary reads {VERSION}; use a newer version")]
    Newer { found: u32 },
    /// The snapshot is corrupt or truncated.
    #[error("snapshot is damaged in part {frame} (0 = header); use another copy")]
    Damaged { frame: u64 },
    #[error("snapshot does not contain a valid catalog")]
    Records(#[source] RecordError),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotHeader {
    /// The last log entry that the snapshot includes.
    pub(crate) last: Option<LogId>,
    /// The membership as of the last included entry.
    pub(crate) membership: Membership,
    pub(crate) id: String,
    /// Timestamp of the last log entry that the snapshot includes.
    pub(crate) at: Timestamp,
    /// The snapshot's region; `None` before it is initialized.
    pub(crate) region: Option<RegionId>,
    pub(crate) incarnation: Incarnation,
}

impl SnapshotHeader {
    pub(crate) fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.last,
            last_membership: self.membership.clone(),
            snapshot_id: self.id.clone(),
        }
    }
}

/// Lazily encodes a snapshot: the header, each frame of records, and the trailer.
pub(crate) fn encode_snapshot(
    header: &SnapshotHeader,
    state: &CatalogState,
) -> impl Iterator<Item = io::Result<Vec<u8>>> + Send {
    let (mut records, mut count, mut is_done) = (state.records().fuse(), 0_u64, false);
    let frames = iter::from_fn(move || {
        (!is_done).then(|| {
            let mut payload = Vec::with_capacity(FRAME_BYTES + 4096);
            while payload.len() < FRAME_BYTES
                && let Some(record) = records.next()
            {
                payload = append_encoded(payload, &record).map_err(io::Error::other)?;
                count += 1;
            }
            let mut out = Vec::with_capacity(payload.len() + 8);
            write_frame(&mut out, &payload)?;
            if payload.is_empty() {
                is_done = true;
                write_frame(&mut out, &count.to_be_bytes())?;
            }
            Ok(out)
        })
    });
    iter::once(encode_header(header)).chain(frames)
}

fn encode_header(header: &SnapshotHeader) -> io::Result<Vec<u8>> {
    let mut out = [MAGIC.as_slice(), &VERSION.to_be_bytes()].concat();
    write_frame(&mut out, &postcard::to_vec(header).map_err(io::Error::other)?)?;
    Ok(out)
}

/// Writes a whole snapshot.
pub(crate) fn write_snapshot(
    out: &mut impl Write,
    header: &SnapshotHeader,
    state: &CatalogState,
) -> Result<(), SnapshotError> {
    for part in encode_snapshot(header, state) {
        out.write_all(&part?)?;
    }
    Ok(())
}

/// Reads a snapshot from the start and verifies all checksums.
pub(crate) fn read_snapshot(from: &mut dyn Read) -> Result<(SnapshotHeader, CatalogState), SnapshotError> {
    let mut loader = CatalogLoader::default();
    let header = scan_snapshot(from, &mut |key, value| loader.add(key, value))?;
    Ok((header, loader.finish().map_err(SnapshotError::Records)?))
}

/// Verifies a whole snapshot, and returns its region's roots. Blocks.
#[doc(hidden)]
pub fn read_snapshot_roots(from: &mut dyn Read) -> Result<Option<mesh::identity::TrustBundle>, SnapshotError> {
    Ok(read_snapshot(from)?.1.own_bundle().map(|bundle| (**bundle).clone()))
}

type SnapshotRecordVisitor<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), RecordError> + 'a;

/// Calls `each` for every record. The snapshot is fully verified only once this returns.
fn scan_snapshot(from: &mut dyn Read, each: &mut SnapshotRecordVisitor<'_>) -> Result<SnapshotHeader, SnapshotError> {
    let header = read_header(from)?;
    let (mut count, mut number) = (0_u64, 1);
    loop {
        let payload = read_frame(from, number)?;
        if payload.is_empty() {
            break;
        }
        let mut rest = payload.as_slice();
        while !rest.is_empty() {
            let damaged = |_| SnapshotError::Damaged { frame: number };
            let ((key, value), left) = postcard::take_from_bytes::<(&[u8], &[u8])>(rest).map_err(damaged)?;
            rest = left;
            each(key, value).map_err(SnapshotError::Records)?;
            count += 1;
        }
        number += 1;
    }
    if read_frame(from, number + 1)? != count.to_be_bytes() {
        return Err(SnapshotError::Damaged { frame: number + 1 });
    }
    Ok(header)
}

fn read_header(from: &mut dyn Read) -> Result<SnapshotHeader, SnapshotError> {
    let mut start = [0; 12];
    from.read_exact(&mut start).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => SnapshotError::NotOurs,
        _ => SnapshotError::Io(error),
    })?;
    let (magic, version) = start.split_at(MAGIC.len());
    if magic != MAGIC {
        return Err(SnapshotError::NotOurs);
    }
    let found = version.try_into().map_or(0, u32::from_be_bytes);
    if found != VERSION {
        return Err(SnapshotError::Newer { found });
    }
    postcard::from_bytes(&read_frame(from, 0)?).map_err(|_| SnapshotError::Damaged { frame: 0 })
}

fn read_frame(mut from: &mut dyn Read, number: u64) -> Result<Vec<u8>, SnapshotError> {
    codec::read_frame(&mut from).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData => SnapshotError::Damaged { frame: number },
        _ => SnapshotError::Io(error),
    })
}

type StoredSnapshot = (SnapshotHeader, Arc<dyn StorageFile>);

/// A node's snapshot directory.
#[derive(Clone)]
pub(crate) struct SnapshotStore {
    files: Arc<dyn FileSystem>,
    /// Whether a snapshot was ever created or found, even a corrupt one.
    had_snapshot: Arc<AtomicBool>,
}

fn snapshot_path(file: &str) -> String {
    format!("{SNAPSHOT_DIR}/{file}")
}

impl SnapshotStore {
    /// Opens the `snapshots` directory and deletes unfinished files. Blocks.
    pub(crate) fn open(files: Arc<dyn FileSystem>) -> io::Result<Self> {
        files.make_folder(SNAPSHOT_DIR)?;
        for file in files.list(SNAPSHOT_DIR)? {
            if !is_snapshot_file(&file) {
                files.remove(&snapshot_path(&file))?;
            }
        }
        let had_snapshot = Arc::new(AtomicBool::new(!files.list(SNAPSHOT_DIR)?.is_empty()));
        Ok(Self { files, had_snapshot })
    }

    /// Whether a snapshot was ever created or found, so that one should exist now.
    pub(crate) fn had_snapshot(&self) -> bool {
        self.had_snapshot.load(Ordering::Relaxed)
    }

    /// Creates an unlinked file for an incoming snapshot, so a failure leaves nothing behind. Blocks.
    pub(crate) fn create_receive_file(&self) -> io::Result<Arc<dyn StorageFile>> {
        let file = self.files.create(&snapshot_path("receiving"))?;
        self.files.remove(&snapshot_path("receiving"))?;
        Ok(file)
    }

    /// Durably saves a snapshot and deletes older ones. Blocks.
    pub(crate) fn save(&self, header: &SnapshotHeader, state: &CatalogState) -> Result<(), SnapshotError> {
        let kept = format!("{}.{SUFFIX}", header.id);
        let unfinished = snapshot_path(&format!("{}.unfinished", header.id));
        let file = self.files.create(&unfinished)?;
        let mut out = FileCursor::new(Arc::clone(&file));
        let written = write_snapshot(&mut out, header, state).and_then(|()| Ok(file.sync()?));
        if let Err(error) = written {
            // Remove the partial file, which may be what filled the disk. If that fails, the next startup deletes it.
            let _ = self.files.remove(&unfinished);
            return Err(error);
        }
        self.files.rename(&unfinished, &snapshot_path(&kept))?;
        self.files.sync_directory(SNAPSHOT_DIR)?;
        self.had_snapshot.store(true, Ordering::Relaxed);
        for other in self.list_snapshot_files()? {
            if other != kept {
                self.files.remove(&snapshot_path(&other))?;
            }
        }
        Ok(())
    }

    /// Returns the newest valid snapshot and its file. Blocks while verifying it.
    pub(crate) fn newest(&self) -> Result<Option<StoredSnapshot>, SnapshotError> {
        let mut found: Option<StoredSnapshot> = None;
        for kept in self.list_snapshot_files()? {
            let file = self.files.open(&snapshot_path(&kept))?;
            match scan_snapshot(&mut buffered_reader(Arc::clone(&file)), &mut |_, _| Ok(())) {
                Ok(header) if found.as_ref().is_some_and(|(best, _)| best.last >= header.last) => {}
                Ok(header) => found = Some((header, file)),
                Err(SnapshotError::Io(error)) => return Err(SnapshotError::Io(error)),
                Err(error) => {
                    let file = self.files.display(&snapshot_path(&kept));
                    tracing::error!(file, %error, "snapshot not usable; creating another");
                }
            }
        }
        Ok(found)
    }

    fn list_snapshot_files(&self) -> io::Result<Vec<String>> {
        let mut names = self.files.list(SNAPSHOT_DIR)?;
        names.retain(|name| is_snapshot_file(name));
        Ok(names)
    }
}

fn is_snapshot_file(name: &str) -> bool {
    name.rsplit_once('.').is_some_and(|(_, suffix)| suffix == SUFFIX)
}

/// Wraps a snapshot file in a frame-sized read buffer.
pub(crate) fn buffered_reader(file: Arc<dyn StorageFile>) -> BufReader<FileCursor> {
    BufReader::with_capacity(FRAME_BYTES, FileCursor::new(file))
}
