//! Disconnects subscribers that stop reading. A stalled stream is never polled, so it cannot time itself out; one task
//! scans all streams periodically instead.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use mesh::{
    net::grpc::CallAbortHandle,
    runtime::{ExitPolicy, TaskSupervisor, clock},
};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::store::watch::WatchHub;

/// Scans per timeout period. A slow reader is disconnected at most one scan interval late.
const SCANS_PER_TIMEOUT: u32 = 8;

/// Tracks the read progress of all watch streams.
#[derive(Default)]
pub(super) struct SlowReaderMonitor {
    /// Each scan removes the streams that have ended.
    readers: Mutex<Vec<Weak<ReaderProgress>>>,
}

/// The read progress of one stream, which owns it.
pub(super) struct ReaderProgress {
    hangup: CallAbortHandle,
    /// When the pending update was handed over, if there is one.
    pending_since: Mutex<Option<Instant>>,
}

impl SlowReaderMonitor {
    /// Spawns the task that disconnects readers that take longer than `slow_max` to read an update.
    pub(super) fn spawn(hub: Arc<WatchHub>, tasks: &TaskSupervisor, slow_max: Duration) -> Arc<Self> {
        let monitor = Arc::new(Self::default());
        let (watched, stop) = (Arc::clone(&monitor), tasks.shutdown().clone());
        tasks.spawn("watch-readers", ExitPolicy::StopProcess, async move {
            let pause = || tokio::time::sleep(slow_max / SCANS_PER_TIMEOUT);
            while stop.run_until_triggered(pause()).await.is_some() {
                for reader in watched.slow_readers(slow_max) {
                    hub.subscribers().count_slow_disconnect();
                    reader.hangup.abort();
                    // Do not disconnect the same reader again on the next scan.
                    reader.update_finished();
                }
            }
        });
        monitor
    }

    /// Tracks a stream until the result is dropped. `hangup` aborts its call.
    pub(super) fn register(&self, hangup: CallAbortHandle) -> Arc<ReaderProgress> {
        let pending_since = Mutex::new(None);
        let reader = Arc::new(ReaderProgress { hangup, pending_since });
        self.readers.lock().push(Arc::downgrade(&reader));
        reader
    }

    fn slow_readers(&self, slow_max: Duration) -> Vec<Arc<ReaderProgress>> {
        let is_slow = |it: &Arc<ReaderProgress>| it.pending_since.lock().is_some_and(|at| at.elapsed() > slow_max);
        let mut readers = self.readers.lock();
        readers.retain(|reader| reader.strong_count() > 0);
        readers.iter().filter_map(Weak::upgrade).filter(is_slow).collect()
    }
}

impl ReaderProgress {
    /// Starts the timeout for an update.
    pub(super) fn update_started(&self) {
        *self.pending_since.lock() = Some(clock::now());
    }

    /// Clears the timeout once the whole update has been read.
    pub(super) fn update_finished(&self) {
        *self.pending_since.lock() = None;
    }
}
