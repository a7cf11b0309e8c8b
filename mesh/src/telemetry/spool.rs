//! A bounded byte buffer of log lines or spans waiting to be sent. Requests make no allocation that outlives them, and
//! the consumer is woken only by a batch's first record and when it is full. Records that do not fit are dropped and
//! counted.

use std::time::Duration;

use metrics::Counter;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::runtime::Shutdown;

/// Buffer limit: a few thousand records, and below the 4 MiB message limit of collectors.
const BUFFER_BYTES_MAX: usize = 3 << 20;
/// A batch of this size is sent without further delay.
const BATCH_BYTES: usize = 256 << 10;

/// Concatenated encoded records.
#[derive(Default)]
pub(super) struct TelemetryBatch {
    pub(super) bytes: Vec<u8>,
    pub(super) records: u64,
}

pub struct TelemetryBuffer {
    /// Locked to append one record or to swap out the batch.
    waiting: Mutex<TelemetryBatch>,
    grown: Notify,
    pub(super) lost: Counter,
}

impl TelemetryBuffer {
    pub fn new(lost: Counter) -> Self {
        Self {
            waiting: Mutex::default(),
            grown: Notify::new(),
            lost,
        }
    }

    pub fn add(&self, write: impl FnOnce(&mut Vec<u8>)) {
        let mut waiting = self.waiting.lock();
        let before = waiting.bytes.len();
        if before >= BUFFER_BYTES_MAX {
            return self.lost.increment(1);
        }
        write(&mut waiting.bytes);
        waiting.records += 1;
        if before == 0 || before < BATCH_BYTES && waiting.bytes.len() >= BATCH_BYTES {
            self.grown.notify_one();
        }
    }

    /// Swaps the sent `batch` for the next one, waiting at most `max_delay` after its first record. Does not wait
    /// during shutdown, and then returns `false` once the buffer is empty.
    pub(super) async fn next_batch(&self, batch: &mut TelemetryBatch, max_delay: Duration, stop: &Shutdown) -> bool {
        batch.records = 0;
        batch.bytes.clear();
        // Release the capacity left over from a burst.
        batch.bytes.shrink_to(2 * BATCH_BYTES);
        let gathered = async {
            self.wait_for_bytes(1).await;
            // On timeout, send the partial batch.
            let _ = tokio::time::timeout(max_delay, self.wait_for_bytes(BATCH_BYTES)).await;
        };
        stop.run_until_triggered(gathered).await;
        std::mem::swap(batch, &mut self.waiting.lock());
        batch.records > 0
    }

    async fn wait_for_bytes(&self, bytes: usize) {
        while self.waiting.lock().bytes.len() < bytes {
            self.grown.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    };

    use super::*;
    use crate::runtime::clock;

    #[tokio::test(start_paused = true)]
    async fn batch_is_sent_on_delay_or_size_and_overflow_is_counted() {
        let (lost, stop, max_delay) = (Arc::new(AtomicU64::new(0)), Shutdown::default(), Duration::from_secs(5));
        let (spool, mut batch) = (
            TelemetryBuffer::new(Counter::from_arc(lost.clone())),
            TelemetryBatch::default(),
        );
        for (added, taken, waited) in [(2, 2, max_delay), (4_000, 3_072, Duration::ZERO), (1, 1, max_delay)] {
            let begun = clock::now();
            let adding = async { (0..added).for_each(|_| spool.add(|bytes| bytes.extend([0; 1_024]))) };
            assert!(tokio::join!(spool.next_batch(&mut batch, max_delay, &stop), adding).0);
            assert_eq!((batch.records, begun.elapsed()), (taken, waited));
        }
        assert_eq!(lost.load(Ordering::Relaxed), 928);
        spool.add(|bytes| bytes.push(0));
        stop.trigger();
        assert!(spool.next_batch(&mut batch, max_delay, &stop).await);
        assert!(!spool.next_batch(&mut batch, max_delay, &stop).await);
    }
}
