//! The Raft log, stored in append-only segment files. An acknowledged entry survives power loss. Recovery finds all
//! acknowledged entries, plus possibly part of the last unacknowledged append, and fails if durable bytes are corrupt.
//!
//! Each append is one write and one `fdatasync`. Crash safety:
//!
//! * **New segment:** written under a temporary name, synced and renamed, and its directory synced, before first use.
//!
//! * **Torn tail:** possible only in the newest segment. Recovery truncates it at the last complete frame and syncs.
//!   A tail of zeros stays, for later appends to overwrite.
//!
//! * **Lost tail:** looks like a torn one. So a separate file names the last synced entry. It is not synced itself, and
//!   can be behind the log but never ahead of it.
//!
//! * **Purge:** the catalog records, then the purge marker, are made durable before files are deleted. Recovery deletes
//!   leftovers.
//!
//! * **Purge past the end:** waits until the snapshot is durably installed. The empty log then continues after the
//!   marker.
//!
//! * **Truncation:** deletes segments newest first, syncing each deletion, so a crash always leaves a prefix of the
//!   log.
//!
//! * **Failed write or sync:** the node stops appending and exits, because the kernel may have dropped the dirty pages.
//!
//! Each frame records the commit index, so a restarted node can apply up to it without a leader. Space is preallocated,
//! so a full disk rejects proposals before it fails an append.

pub(crate) mod frame;
mod recent;
mod recovery;
mod segment;
mod store;

use std::{
    collections::VecDeque,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use parking_lot::Mutex;
use thiserror::Error;

pub(crate) use recovery::{read_durable_mark, read_segment_files, recover_log};
use segment::{LOG_DIR, LogSegment, segment_path};
pub(crate) use store::{LogStore, write_purge_marker};

use super::{
    disk::DiskError,
    storage::{FileSystem, HintFile, is_disk_full},
    type_config::LogId,
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EncodedEntry {
    pub(crate) log_id: LogId,
    pub(crate) payload: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct SegmentLimits {
    /// Size at which a new segment is started.
    pub(crate) segment_bytes: u64,
    /// Space preallocated beyond the end of the log.
    pub(crate) preallocate_bytes: u64,
}

impl SegmentLimits {
    /// Splits a log of `log_bytes` into several segments, because only whole segments can be purged.
    pub(crate) fn for_log_size(log_bytes: u64) -> Self {
        let segment_bytes = (log_bytes / 8).clamp(64 << 10, 16 << 20);
        Self {
            segment_bytes,
            preallocate_bytes: (segment_bytes / 4).max(64 << 10),
        }
    }
}

#[derive(Debug, Error)]
pub(crate) enum LogError {
    #[error("cannot read or write {file}")]
    File { file: String, source: io::Error },
    #[error("{file} is damaged at byte {offset}, which had been synced")]
    Damaged { file: String, offset: u64 },
    #[error(
        "{file} has log format {found}, but this binary supports {}; use the newer version that wrote it",
        frame::VERSION
    )]
    Newer { file: String, found: u32 },
    #[error("entry {missing} of the log is missing before {file}")]
    Gap { file: String, missing: u64 },
    #[error("the log failed earlier; restart this node")]
    Broken,
    #[error("entry {found} cannot follow entry {last} of the log")]
    Order { found: u64, last: u64 },
    #[error(transparent)]
    Disk(#[from] DiskError),
}

impl LogError {
    fn in_file(files: &dyn FileSystem, path: &str, source: io::Error) -> Self {
        let file = files.display(path);
        Self::File { file, source }
    }
}

/// Segment sizes and disk space status, readable from other threads.
#[derive(Default)]
pub(crate) struct LogUsage {
    /// First index and size in bytes of each segment.
    segments: Mutex<Vec<(u64, u64)>>,
    /// Set when preallocation fails because the disk is full.
    disk_full: AtomicBool,
}

impl LogUsage {
    /// Total size of all segments.
    pub(crate) fn bytes(&self) -> u64 {
        self.segments.lock().iter().map(|(_, bytes)| bytes).sum()
    }

    pub(crate) fn segment_count(&self) -> usize {
        self.segments.lock().len()
    }

    /// Total size of the segments that start after `index`.
    pub(crate) fn bytes_after(&self, index: u64) -> u64 {
        let segments = self.segments.lock();
        let behind = segments.iter().filter(|(first, _)| *first > index);
        behind.map(|(_, bytes)| bytes).sum()
    }

    /// Returns the index to purge up to so that at most `bytes` remain, or `None` if no purge is needed.
    pub(crate) fn purge_index_for_size(&self, bytes: u64) -> Option<u64> {
        let segments = self.segments.lock();
        let mut left: u64 = segments.iter().map(|(_, bytes)| bytes).sum();
        let mut upto = None;
        for pair in segments.windows(2) {
            if left <= bytes {
                break;
            }
            left -= pair[0].1;
            upto = pair[1].0.checked_sub(1);
        }
        upto
    }

    pub(crate) fn has_disk_space(&self) -> bool {
        !self.disk_full.load(Ordering::Relaxed)
    }
}

/// The open Raft log. Accessed only through its disk queue.
pub(crate) struct SegmentedLog {
    files: Arc<dyn FileSystem>,
    limits: SegmentLimits,
    segments: VecDeque<LogSegment>,
    purged: Option<LogId>,
    last: Option<LogId>,
    committed: u64,
    /// The last entry that was synced.
    durable_mark: HintFile,
    broken: bool,
    usage: Arc<LogUsage>,
}

impl SegmentedLog {
    pub(crate) fn usage(&self) -> &Arc<LogUsage> {
        &self.usage
    }

    /// The ID of the newest entry, or of the last purged entry if the log is empty.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.last.max(self.purged)
    }

    /// The last entry known to be committed when the log was recovered.
    pub(crate) fn committed(&self) -> Result<Option<LogId>, LogError> {
        let index = self.committed.min(self.last().map_or(0, |last| last.index));
        match self.segment(index).filter(|_| index > 0) {
            Some(segment) => Ok(Some(self.read_entry(segment, index)?.log_id)),
            None => Ok(self.purged),
        }
    }

    fn read_entry(&self, segment: &LogSegment, index: u64) -> Result<EncodedEntry, LogError> {
        self.with_segment_context(segment.first, segment.read(index))
    }

    fn with_segment_context<T>(&self, first: u64, result: io::Result<T>) -> Result<T, LogError> {
        result.map_err(|source| LogError::in_file(&*self.files, &segment_path(first), source))
    }

    fn with_directory_context<T>(&self, result: io::Result<T>) -> Result<T, LogError> {
        result.map_err(|source| LogError::in_file(&*self.files, LOG_DIR, source))
    }

    fn segment(&self, index: u64) -> Option<&LogSegment> {
        let at = self.segments.partition_point(|segment| segment.first <= index);
        let segment = self.segments.get(at.checked_sub(1)?)?;
        (index < segment.next_index()).then_some(segment)
    }

    /// Whether the log has segments, and all their entries come before `index`.
    fn ends_before(&self, index: u64) -> bool {
        self.segments.back().is_some_and(|active| active.next_index() <= index)
    }

    fn publish_usage(&self) {
        let segments = self.segments.iter().map(|segment| (segment.first, segment.bytes()));
        *self.usage.segments.lock() = segments.collect();
    }

    /// Durably appends consecutive entries, recording the commit index with them.
    pub(crate) fn append(&mut self, entries: &[EncodedEntry], committed: u64) -> Result<(), LogError> {
        let (Some(begin), Some(end)) = (entries.first(), entries.last()) else {
            return Ok(());
        };
        if self.broken {
            return Err(LogError::Broken);
        }
        let found = begin.log_id.index;
        // Segments that end before the purge marker are obsolete, so the new entries need not be contiguous with them.
        if let Some(purged) = self.purged
            && purged.index + 1 == found
            && self.ends_before(purged.index)
        {
            self.purge(purged)?;
        }
        if let Some(active) = self.segments.back().filter(|active| active.next_index() != found) {
            let last = active.next_index().saturating_sub(1);
            return Err(LogError::Order { found, last });
        }
        // Mark the log as broken until the append is durable, so that it stays marked after an error.
        self.broken = true;
        self.rotate_if_full(found)?;
        let Some(active) = self.segments.back_mut() else {
            return Err(LogError::Broken);
        };
        let (first, result) = (
            active.first,
            active.append(entries, committed, self.limits.segment_bytes),
        );
        if result.is_err() {
            active.discard_partial_append();
        }
        self.with_segment_context(first, result)?;
        self.broken = false;
        self.last = Some(end.log_id);
        self.durable_mark.write(&end.log_id);
        self.preallocate();
        self.publish_usage();
        Ok(())
    }

    /// Starts a new segment at `first` if there is none or the active one is full.
    fn rotate_if_full(&mut self, first: u64) -> Result<(), LogError> {
        let (limits, active) = (self.limits, self.segments.back());
        if active.is_some_and(|active| active.bytes() < limits.segment_bytes) {
            return Ok(());
        }
        match LogSegment::create(&*self.files, first, limits.segment_bytes + limits.preallocate_bytes) {
            Ok(next) => {
                if let Some(full) = self.segments.back_mut() {
                    let (at, result) = (full.first, full.seal());
                    self.with_segment_context(at, result)?;
                }
                self.segments.push_back(next);
                Ok(())
            }
            // Keep writing to the preallocated space. Proposals are rejected while the disk is full.
            Err(error) if is_disk_full(&error) && !self.segments.is_empty() => {
                self.usage.disk_full.store(true, Ordering::Relaxed);
                Ok(())
            }
            Err(error) => self.with_directory_context(Err(error)),
        }
    }

    /// Preallocates space for future appends and records whether the disk is full.
    pub(crate) fn preallocate(&mut self) {
        if let Some(active) = self.segments.back_mut() {
            // Other errors surface on the next append.
            let reserved = active.preallocate_ahead(self.limits.preallocate_bytes);
            let is_full = reserved.is_err_and(|error| is_disk_full(&error));
            self.usage.disk_full.store(is_full, Ordering::Relaxed);
        }
    }

    /// Reads entries in `start..end`, up to `bytes_max` but at least one.
    pub(crate) fn read(&self, start: u64, end: u64, bytes_max: usize) -> Result<Vec<Vec<u8>>, LogError> {
        let (mut found, mut bytes) = (Vec::new(), 0);
        let first = self.segments.front().map_or(u64::MAX, |segment| segment.first);
        for index in start.max(first)..end {
            let Some(segment) = self.segment(index) else { break };
            bytes += segment.frame_len(index);
            if !found.is_empty() && bytes > bytes_max {
                break;
            }
            found.push(self.read_entry(segment, index)?.payload);
        }
        Ok(found)
    }

    /// Durably removes all entries with an index of `from` or higher.
    pub(crate) fn truncate(&mut self, from: u64) -> Result<(), LogError> {
        if self.broken {
            return Err(LogError::Broken);
        }
        self.broken = true;
        self.with_directory_context(self.durable_mark.clear())?;
        while let Some(newest) = self.segments.back().filter(|newest| newest.first >= from) {
            let removed = self.files.remove(&segment_path(newest.first));
            self.with_segment_context(newest.first, removed)?;
            self.with_directory_context(self.files.sync_directory(LOG_DIR))?;
            self.segments.pop_back();
        }
        if let Some(active) = self.segments.back_mut() {
            let (first, result) = (active.first, active.truncate(from));
            self.with_segment_context(first, result)?;
        }
        self.broken = false;
        self.last = None;
        for segment in self.segments.iter().rev() {
            self.last = self.with_segment_context(segment.first, segment.last_entry_id())?;
            if self.last.is_some() {
                break;
            }
        }
        self.publish_usage();
        Ok(())
    }

    /// Deletes fully purged segments. The purge marker must already be durable.
    pub(crate) fn purge(&mut self, upto: LogId) -> Result<(), LogError> {
        self.purged = self.purged.max(Some(upto));
        let keep = if self.ends_before(upto.index) { 0 } else { 1 };
        let mut removed = false;
        while self.segments.len() > keep
            && let Some(oldest) = self.segments.front()
            && oldest.next_index() <= upto.index + 1
        {
            let result = self.files.remove(&segment_path(oldest.first));
            self.with_segment_context(oldest.first, result)?;
            self.segments.pop_front();
            removed = true;
        }
        if removed {
            self.with_directory_context(self.files.sync_directory(LOG_DIR))?;
        }
        self.publish_usage();
        Ok(())
    }
}
