//! Caches the newest entries, so replication and the state machine need not read and decode them again.
//! Deterministic, no I/O.

use std::collections::VecDeque;

use crate::store::raft::type_config::RaftEntry;

const RECENT_BYTES_MAX: usize = 4 << 20;
const RECENT_ENTRIES_MAX: usize = 1024;

/// Consecutive entries up to the newest, with their encoded lengths.
#[derive(Default)]
pub(super) struct EntryCache {
    entries: VecDeque<(RaftEntry, usize)>,
    bytes: usize,
}

impl EntryCache {
    pub(super) fn push(&mut self, entry: RaftEntry, bytes: usize) {
        let last = self.entries.back();
        if last.is_some_and(|(last, _)| last.log_id.index + 1 != entry.log_id.index) {
            *self = Self::default();
        }
        self.bytes += bytes;
        self.entries.push_back((entry, bytes));
        while self.entries.len() > RECENT_ENTRIES_MAX || (self.bytes > RECENT_BYTES_MAX && self.entries.len() > 1) {
            self.bytes -= self.entries.pop_front().map_or(0, |(_, bytes)| bytes);
        }
    }

    pub(super) fn truncate(&mut self, from: u64) {
        let kept = self.entries.partition_point(|(entry, _)| entry.log_id.index < from);
        self.bytes -= self.entries.drain(kept..).map(|(_, bytes)| bytes).sum::<usize>();
    }

    pub(super) fn purge(&mut self, upto: u64) {
        let count = self.entries.partition_point(|(entry, _)| entry.log_id.index <= upto);
        self.bytes -= self.entries.drain(..count).map(|(_, bytes)| bytes).sum::<usize>();
    }

    /// Returns entries in `start..end`, or `None` if `start` precedes the cached range.
    pub(super) fn range(&self, start: u64, end: u64, bytes_max: usize) -> Option<Vec<RaftEntry>> {
        let first = self.entries.front()?.0.log_id.index;
        let skip = usize::try_from(start.checked_sub(first)?).ok()?;
        let mut bytes = 0;
        let take = |(entry, length): &&(RaftEntry, usize)| {
            let first = bytes == 0;
            bytes += length;
            entry.log_id.index < end && (first || bytes <= bytes_max)
        };
        let found = self.entries.iter().skip(skip).take_while(take);
        Some(found.map(|(entry, _)| entry.clone()).collect())
    }
}
