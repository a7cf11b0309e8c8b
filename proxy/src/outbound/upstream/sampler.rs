//! Samples the attempts to one endpoint for outcome-based failover. Above the sampling rate, an attempt costs one
//! atomic load.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use mesh::route::{
    eject::MonotonicTime,
    outcome::{AttemptOutcome, OutcomeWindow, SampleId},
};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{health::HealthTracker, stall::StallSignal};

/// 50 samples per second, so that a full window still spans several seconds.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
/// Allows bursts of ten samples.
const BURST: Duration = Duration::from_millis(200);

/// The outcome window of one endpoint of one route.
#[derive(Debug, Default)]
pub(crate) struct OutcomeSampler {
    /// When the next sample is due, in microseconds since the proxy started. A lost update costs one extra sample.
    due_us: AtomicU64,
    /// A leaf lock.
    pub(crate) window: Mutex<OutcomeWindow>,
    pub(crate) stall: StallSignal,
}

impl OutcomeSampler {
    /// Starts a sample, unless the attempt that began at `began` is above the sampling rate.
    pub(crate) fn begin(self: &Arc<Self>, health: &HealthTracker, began: MonotonicTime) -> Option<SampledAttempt> {
        let due = Duration::from_micros(self.due_us.load(Ordering::Relaxed));
        if began < due {
            return None;
        }
        let next = due.max(began.saturating_sub(BURST)) + SAMPLE_INTERVAL;
        self.due_us
            .store(u64::try_from(next.as_micros()).unwrap_or(u64::MAX), Ordering::Relaxed);
        health.sampled.notify_one();
        // Reading the clock under the lock keeps the samples in order, and leaves out the time spent connecting.
        let id = self.window.lock().begin(health.started.elapsed());
        Some(SampledAttempt {
            sampler: Arc::clone(self),
            origin: health.started,
            id,
            is_finished: false,
        })
    }
}

/// An attempt whose outcome is being recorded. It counts as abandoned if it is dropped without one.
#[derive(Debug)]
pub(crate) struct SampledAttempt {
    sampler: Arc<OutcomeSampler>,
    origin: Instant,
    id: SampleId,
    is_finished: bool,
}

impl SampledAttempt {
    pub(crate) fn finish(&mut self, outcome: AttemptOutcome) {
        self.is_finished = true;
        self.sampler
            .window
            .lock()
            .finish(self.id, outcome, self.origin.elapsed());
    }
}

impl Drop for SampledAttempt {
    fn drop(&mut self) {
        if !self.is_finished {
            self.finish(AttemptOutcome::Abandoned);
        }
    }
}
