//! Persists traffic history across restarts. A corrupt file is logged and replaced.

use std::{
    fs::File,
    io::{self, BufReader},
    ops::Bound::{Excluded, Unbounded},
    path::Path,
    time::Duration,
};

use mesh::{identity::replace_private_file, traffic::TrafficEdge};
use parking_lot::Mutex;
use tracing::warn;

use super::{HistoryCoverage, TrafficHistory, TrafficReporter, slots::PackedBuckets};
use crate::measurements::record_file::{
    check_file_version, read_chunk, read_chunked_list, write_chunk, write_chunked_list,
};

/// Names of the traffic history files in the node's data directory.
pub(crate) const CALLERS: &str = "traffic";
pub(crate) const VISITORS: &str = "traffic-of-visitors";
/// File format version. A file of any other version is treated as corrupt.
const VERSION: u8 = 1;
/// Edges are copied and written in chunks of about this size, to avoid stalling proxies and Raft log flushes.
const CHUNK_BYTES: usize = 512 << 10;

/// A caller-callee pair and its request counts at each time resolution.
type EdgeHistory = (TrafficEdge, [PackedBuckets; 3]);

/// Loads a history, or starts an empty one if the file is missing or unreadable.
pub(crate) fn load_history(path: &Path, new: fn(Duration) -> TrafficHistory, now: Duration) -> Mutex<TrafficHistory> {
    let history = read_history_file(path, new, now).unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            let path = path.display();
            warn!(%path, %error, "traffic history file is damaged; isthmus top starts with empty history");
        }
        new(now)
    });
    Mutex::new(history)
}

fn read_history_file(path: &Path, new: fn(Duration) -> TrafficHistory, now: Duration) -> io::Result<TrafficHistory> {
    let mut file = BufReader::new(File::open(path)?);
    let (version, saved_at, reach): (u8, Duration, HistoryCoverage) = read_chunk(&mut file)?;
    check_file_version(version, VERSION)?;
    // Buckets dated in the future would absorb all new counts until then.
    if saved_at > now + Duration::from_secs(3_600) {
        return Err(io::Error::other("it was written when the clock was ahead"));
    }
    let mut history = new(now);
    history.reach = reach;
    read_chunked_list(&mut file, |(scale, slot, sum): (usize, _, _)| {
        if let Some(slots) = history.totals.get_mut(scale) {
            slots.insert(slot, sum);
        }
    })?;
    read_chunked_list(&mut file, |(edge, scales): EdgeHistory| {
        let reporter = TrafficReporter::for_edge(&edge, history.is_external);
        let used = history.reporters.entry(reporter).or_default();
        used.edges += 1;
        for (scale, slots) in scales.iter().enumerate() {
            used.bytes += slots.size_bytes();
            history.bytes[scale] += slots.size_bytes();
        }
        history.edges.insert(edge, scales);
    })?;
    Ok(history)
}

/// Writes the history if it changed, and returns the number of bytes written. Blocks.
pub(crate) fn save_history(
    directory: &Path,
    name: &str,
    record: &Mutex<TrafficHistory>,
    now: Duration,
) -> io::Result<u64> {
    if !std::mem::take(&mut record.lock().has_changed) {
        return Ok(0);
    }
    let reach = record.lock().reach;
    let mut written = 0;
    replace_private_file(directory, name, |file| {
        written += write_chunk(file, &(VERSION, now, reach))?;
        let mut sums = Vec::new();
        for (scale, slots) in record.lock().totals.iter().enumerate() {
            sums.extend(slots.iter().map(|(slot, sum)| (scale, *slot, sum.clone())));
        }
        written += write_chunked_list(file, &sums)?;
        let mut last = None;
        loop {
            let edges = copy_edges_after(&record.lock(), last.as_ref());
            written += write_chunk(file, &edges)?;
            // Sync each chunk, or the Raft log's next flush would wait for the whole file.
            file.sync_data()?;
            match edges.into_iter().next_back() {
                Some((edge, _)) => last = Some(edge),
                None => return Ok(()),
            }
        }
    })?;
    Ok(written)
}

/// Copies about [`CHUNK_BYTES`] of the edges after `last`, and at least one edge if any remain.
fn copy_edges_after(history: &TrafficHistory, last: Option<&TrafficEdge>) -> Vec<EdgeHistory> {
    let mut bytes = 0;
    let rest = history.edges.range((last.map_or(Unbounded, Excluded), Unbounded));
    let chunk = rest.take_while(|(_, scales)| {
        let has_room = bytes < CHUNK_BYTES;
        bytes += scales.iter().map(PackedBuckets::size_bytes).sum::<usize>();
        has_room
    });
    chunk.map(|(edge, scales)| (edge.clone(), scales.clone())).collect()
}

#[cfg(test)]
mod tests {
    use mesh::traffic::{RequestStats, TrafficCallee, TrafficCaller, TrafficEdge};

    use super::*;

    const NOW: Duration = Duration::from_secs(1_800_000_000);

    fn build_test_edge(number: u32) -> TrafficEdge {
        TrafficEdge {
            callee: TrafficCallee::new(format!("pay-{number}.shop").parse().unwrap(), "v1", "eu"),
            caller: TrafficCaller::Plain,
        }
    }

    #[test]
    fn history_round_trips_and_truncated_file_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let record = Mutex::new(TrafficHistory::new(NOW));
        let mut counts = RequestStats::default();
        // Record enough data for the file to need several chunks.
        (0..400).for_each(|class| counts.times.add_to_bucket(class, 100_000));
        for number in 0..900 {
            record.lock().record(
                build_test_edge(number),
                &counts,
                NOW + Duration::from_secs(number.into()),
            );
        }
        let now = NOW + Duration::from_secs(1_000);
        let written = save_history(dir.path(), CALLERS, &record, now).unwrap();
        assert_eq!(
            save_history(dir.path(), CALLERS, &record, now).unwrap(),
            0,
            "nothing is new"
        );
        let path = dir.path().join(CALLERS);
        assert_eq!(std::fs::metadata(&path).unwrap().len(), written);
        assert!(written > 2 * CHUNK_BYTES as u64, "{written}");

        let kept = load_history(&path, TrafficHistory::new, now);
        for span in [60, 3_000].map(Duration::from_secs) {
            let (before, after) = (
                record.lock().copy_time_window(span, None, now).sum(),
                kept.lock().copy_time_window(span, None, now).sum(),
            );
            assert_eq!(before, after);
            assert_eq!(
                record.lock().time_series(span, None, now),
                kept.lock().time_series(span, None, now)
            );
        }
        assert!(
            read_history_file(&path, TrafficHistory::new, NOW - Duration::from_secs(86_400)).is_err(),
            "the clock was ahead"
        );

        let silent = Mutex::new(TrafficHistory::for_external_callers(NOW));
        save_history(dir.path(), VISITORS, &silent, now).unwrap();
        let silent = load_history(&dir.path().join(VISITORS), TrafficHistory::for_external_callers, now);
        let (over, _) = silent
            .lock()
            .copy_time_window(Duration::from_secs(3_000), None, now)
            .sum();
        assert_eq!(over.as_secs(), 1_000, "an empty history keeps its start time");

        let bytes = std::fs::read(&path).unwrap();
        for cut in [0, 5, bytes.len() / 2, bytes.len() - 9] {
            std::fs::write(&path, &bytes[..cut]).unwrap();
            assert!(
                read_history_file(&path, TrafficHistory::new, now).is_err(),
                "{cut} of {}",
                bytes.len()
            );
            assert!(
                load_history(&path, TrafficHistory::new, now)
                    .lock()
                    .copy_time_window(now, None, now)
                    .sum()
                    .1
                    .is_empty()
            );
        }
    }
}
