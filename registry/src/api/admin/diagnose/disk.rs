//! Probes the data directory's disk for free space and fsync latency.

use std::{io, sync::Arc, time::Duration};

use mesh::runtime::clock;
use proto::admin::v1 as pb;

use crate::store::raft::storage::FileSystem;

/// Temporary file in the replica's directory, removed after the probe.
const FILE: &str = "diagnose.tmp";
/// Enough writes that one slow write does not move the median.
const WRITES: usize = 5;
const BYTES: usize = 4096;
/// A hung disk is reported instead of waited for.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the probe on the blocking thread pool.
pub(super) async fn probe_disk(files: &Arc<dyn FileSystem>, reserve_mib: u64) -> pb::Disk {
    let mut disk = pb::Disk {
        free_mib: files.free_bytes().unwrap_or(0) >> 20,
        reserve_mib,
        ..pb::Disk::default()
    };
    let files = Arc::clone(files);
    let writing = tokio::task::spawn_blocking(move || measure_fsync_latency(files.as_ref()));
    match tokio::time::timeout(PROBE_TIMEOUT, writing).await {
        Ok(Ok(Ok(median))) => disk.sync_us = u64::try_from(median.as_micros()).unwrap_or(u64::MAX).max(1),
        Ok(Ok(Err(error))) => disk.error = error.to_string(),
        Ok(Err(error)) => disk.error = error.to_string(),
        Err(_) => disk.error = format!("{WRITES} small writes were not synced to disk within {PROBE_TIMEOUT:?}"),
    }
    disk
}

fn measure_fsync_latency(files: &dyn FileSystem) -> io::Result<Duration> {
    let timed = (|| {
        let file = files.create(FILE)?;
        let (mut times, mut at) = ([Duration::ZERO; WRITES], 0);
        for time in &mut times {
            let begun = clock::now();
            file.write_at(at, &[0; BYTES])?;
            file.sync()?;
            *time = begun.elapsed();
            at += BYTES as u64;
        }
        times.sort();
        Ok(times[WRITES / 2])
    })();
    // If removal fails, the next probe overwrites the file.
    let _ = files.remove(FILE);
    timed
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::raft::storage::DataDirectory;

    #[test]
    fn probe_cleans_up_and_fails_on_missing_directory() {
        let directory = tempfile::tempdir().expect("temporary folder");
        let files = DataDirectory::new(directory.path().to_owned());
        assert!(measure_fsync_latency(&files).expect("writable") > Duration::ZERO);
        assert_eq!(std::fs::read_dir(directory.path()).expect("readable").count(), 0);
        assert!(measure_fsync_latency(&DataDirectory::new(directory.path().join("gone"))).is_err());
    }
}
