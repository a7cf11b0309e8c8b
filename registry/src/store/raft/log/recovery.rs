//! Recovers the log at startup. See `log` for the states a crash can leave.

use std::{collections::VecDeque, io, sync::Arc};

use tracing::{info, warn};

use super::{
    LogError, SegmentLimits, SegmentedLog,
    frame::{self, SegmentHeaderError, SegmentScan, SegmentTail},
    segment::{self, LOG_DIR, LogSegment, segment_path},
};
use crate::store::raft::{
    storage::{FileSystem, HintFile, StorageFile},
    type_config::LogId,
};

const DURABLE_MARK: &str = "log-end";

/// An entry that the log has synced and not truncated since.
pub(crate) fn read_durable_mark(files: &dyn FileSystem) -> io::Result<Option<LogId>> {
    Ok(HintFile::open(files, DURABLE_MARK)?.read())
}

/// The unchecked contents of all segments, in no order.
pub(crate) fn read_segment_files(files: &dyn FileSystem) -> io::Result<Vec<Vec<u8>>> {
    let read = |name| read_whole_file(&*files.open(&format!("{LOG_DIR}/{name}"))?);
    files.list(LOG_DIR)?.into_iter().map(read).collect()
}

/// Opens the log in a data directory, ignoring entries up to `purged`. Blocks while reading it.
pub(crate) fn recover_log(
    files: Arc<dyn FileSystem>,
    purged: Option<LogId>,
    limits: SegmentLimits,
) -> Result<SegmentedLog, LogError> {
    let in_folder = |source| LogError::in_file(&*files, LOG_DIR, source);
    files.make_folder(LOG_DIR).map_err(in_folder)?;
    let firsts = prune_and_list_segments(&*files, purged).map_err(in_folder)?;
    let mut log = SegmentedLog {
        limits,
        segments: VecDeque::new(),
        purged,
        last: None,
        committed: 0,
        durable_mark: HintFile::open(&*files, DURABLE_MARK).map_err(in_folder)?,
        broken: false,
        usage: Arc::default(),
        files,
    };
    let begins_by = purged.map_or(1, |purged| purged.index + 1);
    for (at, &first) in firsts.iter().enumerate() {
        let expected = log.segments.back().map(LogSegment::next_index);
        if expected.map_or(first > begins_by, |expected| first != expected) {
            return Err(LogError::Gap {
                file: log.files.display(&segment_path(first)),
                missing: expected.unwrap_or(begins_by),
            });
        }
        let is_newest = at + 1 == firsts.len();
        let (segment, found) = recover_segment(&*log.files, first, is_newest, limits)?;
        log.segments.push_back(segment);
        log.last = found.last.map_or(log.last, |head| Some(head.log_id));
        log.committed = log.committed.max(found.committed);
    }
    if let Some(purged) = purged.filter(|purged| log.ends_before(purged.index)) {
        log.last = None;
        log.purge(purged)?;
    }
    log.preallocate();
    log.publish_usage();
    info!(files = log.segments.len(), last = ?log.last().map(|last| last.index), "log loaded");
    Ok(log)
}

/// Deletes purged and unfinished files. Returns the first index of each remaining segment, in order.
fn prune_and_list_segments(files: &dyn FileSystem, purged: Option<LogId>) -> io::Result<Vec<u64>> {
    let mut firsts = Vec::new();
    for file in files.list(LOG_DIR)? {
        match segment::parse_first_index(&file) {
            Some(first) => firsts.push(first),
            None => files.remove(&format!("{LOG_DIR}/{file}"))?,
        }
    }
    firsts.sort_unstable();
    let begin = purged.map_or(0, |purged| {
        let before = firsts.partition_point(|first| *first <= purged.index + 1);
        before.saturating_sub(1)
    });
    for &first in &firsts[..begin] {
        files.remove(&segment_path(first))?;
    }
    files.sync_directory(LOG_DIR)?;
    firsts.drain(..begin);
    Ok(firsts)
}

fn recover_segment(
    files: &dyn FileSystem,
    first: u64,
    is_newest: bool,
    limits: SegmentLimits,
) -> Result<(LogSegment, SegmentScan), LogError> {
    let name = files.display(&segment_path(first));
    let failed = |source| LogError::in_file(files, &segment_path(first), source);
    let file = files.open(&segment_path(first)).map_err(failed)?;
    let bytes = read_whole_file(&*file).map_err(failed)?;
    let damaged = |offset: usize| LogError::Damaged {
        file: name.clone(),
        offset: offset as u64,
    };
    match frame::read_segment_header(&bytes) {
        Ok(found) if found == first => {}
        Ok(_) | Err(SegmentHeaderError::Damaged) => return Err(damaged(0)),
        Err(SegmentHeaderError::Newer(found)) => return Err(LogError::Newer { file: name, found }),
    }
    let mut found = frame::scan_segment(&bytes, first);
    if matches!(
        (found.tail, is_newest),
        (SegmentTail::Damaged, _) | (SegmentTail::Torn, false)
    ) {
        return Err(damaged(found.end));
    }
    let torn = bytes[found.end..].iter().rposition(|byte| *byte != 0);
    if let Some(last) = torn {
        warn!(
            file = name,
            at = found.end,
            bytes = last + 1,
            "dropped unreadable bytes at the end of the log, left by an interrupted write or by damage"
        );
    }
    // Truncating releases the preallocated space, so zeros stay unless they pass a lowered size limit.
    if torn.is_some() || bytes.len() as u64 > limits.segment_bytes.max(found.end as u64) {
        file.set_length(found.end as u64).map_err(failed)?;
    }
    if is_newest {
        // A killed process may have written without syncing.
        file.sync().map_err(failed)?;
    }
    let offsets = std::mem::take(&mut found.offsets);
    Ok((LogSegment::from_scan(first, file, offsets, found.end as u64), found))
}

fn read_whole_file(file: &dyn StorageFile) -> io::Result<Vec<u8>> {
    let length = usize::try_from(file.length()?).map_err(io::Error::other)?;
    let mut bytes = vec![0; length];
    let read = file.read_at(0, &mut bytes)?;
    bytes.truncate(read);
    Ok(bytes)
}
