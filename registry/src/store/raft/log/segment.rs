//! One file of the log. Its header is durable before the file gets its final name, and appends are durable when they
//! return.

use std::{io, sync::Arc};

use super::{
    EncodedEntry,
    frame::{self, FRAME_HEADER_BYTES, FrameHeader, HEADER_BYTES},
};
use crate::store::raft::{
    storage::{FileSystem, StorageFile},
    type_config::LogId,
};

/// The directory of the log segments, relative to the data directory.
pub(super) const LOG_DIR: &str = "log";
/// Temporary name of a segment under construction.
const UNFINISHED: &str = "log/unfinished";
const SUFFIX: &str = ".log";
/// How far an append that lengthens the file fills it with zeros. The appends that overwrite them change no metadata, so
/// their flush writes only data and takes about a third less time.
const ZERO_FILL_BYTES: u64 = 256 * 1024;

pub(super) struct LogSegment {
    /// Index of the segment's first entry.
    pub(super) first: u64,
    file: Arc<dyn StorageFile>,
    offsets: Vec<u32>,
    end: u64,
    /// How far the file is known to have zeros after `end`.
    length: u64,
    reserved: u64,
}

/// The segment's path, relative to the data directory.
pub(super) fn segment_path(first: u64) -> String {
    format!("{LOG_DIR}/{first:020}{SUFFIX}")
}

/// Parses the first index from a segment's file name. Returns `None` for other files.
pub(super) fn parse_first_index(file: &str) -> Option<u64> {
    file.strip_suffix(SUFFIX)?.parse().ok()
}

impl LogSegment {
    /// Creates a segment and syncs both the file and its directory entry.
    pub(super) fn create(files: &dyn FileSystem, first: u64, reserve: u64) -> io::Result<Self> {
        let header = frame::encode_segment_header(first);
        let file = files.create(UNFINISHED)?;
        let prepared = file.reserve(reserve).and_then(|()| file.write_at(0, &header));
        if let Err(error) = prepared.and_then(|()| file.sync()) {
            // Remove the unfinished file, which may occupy the last free disk space. If that fails, recovery deletes
            // it.
            let _ = files.remove(UNFINISHED);
            return Err(error);
        }
        files.rename(UNFINISHED, &segment_path(first))?;
        files.sync_directory(LOG_DIR)?;
        Ok(Self {
            reserved: reserve,
            ..Self::from_scan(first, file, Vec::new(), HEADER_BYTES as u64)
        })
    }

    pub(super) fn from_scan(first: u64, file: Arc<dyn StorageFile>, offsets: Vec<u32>, end: u64) -> Self {
        Self {
            first,
            file,
            offsets,
            end,
            length: end,
            reserved: end,
        }
    }

    pub(super) fn next_index(&self) -> u64 {
        self.first + self.offsets.len() as u64
    }

    pub(super) fn bytes(&self) -> u64 {
        self.end
    }

    /// Ensures that at least `ahead` bytes are preallocated past the end.
    pub(super) fn preallocate_ahead(&mut self, ahead: u64) -> io::Result<()> {
        let upto = self.end + ahead;
        if upto > self.reserved {
            self.file.reserve(upto + ahead)?;
            self.reserved = upto + ahead;
        }
        Ok(())
    }

    /// Releases the preallocated space of a full segment.
    pub(super) fn seal(&mut self) -> io::Result<()> {
        self.reserved = self.end;
        self.file.set_length(self.end)
    }

    /// Appends entries with one write and one flush. After an error, the segment must not be used again. Zeros never pass
    /// `full_bytes`: recovery takes them for damage in an older segment, and `seal` is not durable.
    pub(super) fn append(&mut self, entries: &[EncodedEntry], committed: u64, full_bytes: u64) -> io::Result<()> {
        let sizes = entries.iter().map(|entry| FRAME_HEADER_BYTES + entry.payload.len());
        let (mut out, mut offsets) = (Vec::with_capacity(sizes.sum()), Vec::with_capacity(entries.len()));
        for entry in entries {
            if entry.payload.len() > frame::PAYLOAD_BYTES_MAX {
                return Err(io::Error::other("entry exceeds the maximum frame size"));
            }
            offsets.push(u32::try_from(self.end + out.len() as u64).map_err(io::Error::other)?);
            let head = FrameHeader {
                log_id: entry.log_id,
                durable: self.end,
                committed,
            };
            frame::encode_frame(&mut out, &head, &entry.payload);
        }
        let end = self.end + out.len() as u64;
        if end > self.length {
            // Only preallocated space is filled.
            self.length = (end + ZERO_FILL_BYTES).min(full_bytes).min(self.reserved).max(end);
            out.resize((self.length - self.end) as usize, 0);
        }
        self.file.write_at(self.end, &out)?;
        self.file.sync()?;
        self.end = end;
        self.offsets.append(&mut offsets);
        Ok(())
    }

    /// Best-effort cleanup after a failed append, which was never acknowledged.
    pub(super) fn discard_partial_append(&self) {
        // If this fails too, recovery truncates the torn tail.
        let _ = self.file.set_length(self.end);
    }

    /// The offset and length of an entry's frame.
    fn frame_span(&self, index: u64) -> Option<(u64, usize)> {
        let at = usize::try_from(index.checked_sub(self.first)?).ok()?;
        let begin = u64::from(*self.offsets.get(at)?);
        let end = self.offsets.get(at + 1).map_or(self.end, |next| u64::from(*next));
        Some((begin, usize::try_from(end - begin).ok()?))
    }

    pub(super) fn frame_len(&self, index: u64) -> usize {
        self.frame_span(index).map_or(0, |(_, length)| length)
    }

    pub(super) fn read(&self, index: u64) -> io::Result<EncodedEntry> {
        let (at, length) = self.frame_span(index).ok_or(io::ErrorKind::NotFound)?;
        let mut bytes = vec![0; length];
        let read = self.file.read_at(at, &mut bytes)?;
        match frame::decode_frame(&bytes[..read]) {
            Some((FrameHeader { log_id, .. }, payload)) if log_id.index == index => {
                let payload = payload.to_vec();
                Ok(EncodedEntry { log_id, payload })
            }
            _ => {
                let text = format!("entry {index} at byte {at} is damaged");
                Err(io::Error::new(io::ErrorKind::InvalidData, text))
            }
        }
    }

    /// Durably removes all entries with an index of `from` or higher.
    pub(super) fn truncate(&mut self, from: u64) -> io::Result<()> {
        let Some((at, _)) = self.frame_span(from) else {
            return Ok(());
        };
        self.file.set_length(at)?;
        self.file.sync()?;
        self.offsets
            .truncate(usize::try_from(from - self.first).unwrap_or(usize::MAX));
        (self.end, self.length, self.reserved) = (at, at, at);
        Ok(())
    }

    pub(super) fn last_entry_id(&self) -> io::Result<Option<LogId>> {
        match self.offsets.len() {
            0 => Ok(None),
            _ => self.read(self.next_index() - 1).map(|entry| Some(entry.log_id)),
        }
    }
}
