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
    outcome::{AttemptOutcome, AttemptPhase, OutcomeWindow, RequestKind, SampleId},
};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{health::HealthTracker, stall::StallSignal};

/// 50 samples per second, so that a full window still spans several seconds.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
/// Allows bursts of five samples.
const BURST: Duration = Duration::from_millis(80);

/// How much an attempt says about its endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sampling {
    Full,
    /// It is canceled if another one wins, which does not mean that its client has given up.
    Hedged,
    /// It waits at an endpoint that is known to be full.
    Queued,
}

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
    pub(crate) fn begin(
        self: &Arc<Self>,
        health: &HealthTracker,
        kind: impl FnOnce() -> RequestKind,
        sampling: Sampling,
        began: MonotonicTime,
    ) -> Option<Box<SampledAttempt>> {
        let due = Duration::from_micros(self.due_us.load(Ordering::Relaxed));
        if began < due {
            return None;
        }
        let next = due.max(began.saturating_sub(BURST)) + SAMPLE_INTERVAL;
        self.due_us
            .store(u64::try_from(next.as_micros()).unwrap_or(u64::MAX), Ordering::Relaxed);
        health.sampled.notify_one();
        // Reading the clock again leaves out the time spent connecting.
        let (kind, now) = (kind(), health.started.elapsed());
        let mut sample = Box::new(SampledAttempt {
            id: self.window.lock().begin_kind(kind, now),
            sampler: Arc::clone(self),
            origin: health.started,
            outcome: match sampling {
                Sampling::Hedged => AttemptOutcome::Ignored,
                Sampling::Full | Sampling::Queued => AttemptOutcome::Abandoned,
            },
        });
        if sampling == Sampling::Queued {
            sample.record_progress(AttemptPhase::Queue);
        }
        Some(sample)
    }
}

/// An attempt whose outcome is recorded when this is dropped.
#[derive(Debug)]
pub(crate) struct SampledAttempt {
    sampler: Arc<OutcomeSampler>,
    origin: Instant,
    pub(crate) id: SampleId,
    outcome: AttemptOutcome,
}

impl SampledAttempt {
    pub(crate) fn record_progress(&mut self, phase: AttemptPhase) {
        let now = self.origin.elapsed();
        self.sampler.window.lock().record_progress(&mut self.id, phase, now);
    }

    pub(crate) fn mark_guest(&mut self) {
        self.sampler.window.lock().mark_guest(&mut self.id);
    }

    /// Ends the attempt, if it is sampled.
    pub(crate) fn finish(sample: &mut Option<Box<Self>>, outcome: AttemptOutcome) {
        if let Some(mut sample) = sample.take() {
            sample.outcome = outcome;
        }
    }
}

impl Drop for SampledAttempt {
    fn drop(&mut self) {
        let now = self.origin.elapsed();
        self.sampler.window.lock().finish(self.id, self.outcome, now);
    }
}
