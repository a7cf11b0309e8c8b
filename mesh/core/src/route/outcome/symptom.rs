//! Detects that a tier or endpoint has become worse than usual. A symptom only starts a comparison with the
//! alternatives and moves no traffic by itself. Deterministic, no I/O.

use std::time::Duration;

use super::{
    compare::{BadOutcome, Comparison, OutcomeCount, compare_failures, compare_latency},
    window::{AttemptOutcome, AttemptSample, samples_since},
};
use crate::route::{DegradedCause, eject::MonotonicTime};

/// No symptom has fewer bad samples, so that a few slow or failed requests move nothing.
const BAD_SAMPLES_MIN: u32 = 5;
/// Failures are counted among this many of the newest samples, or in [`RECENT`] if that holds more.
const FAILURE_SAMPLES: usize = 100;
/// A failure rate is a symptom if it is significantly above this.
const NORMAL_FAILURE_RATE: f64 = 0.01;
const FAILURE_SIGNIFICANCE: f64 = 8.0;
/// Late responses are counted among this many of the newest samples, or in [`RECENT`] if that holds more.
const LATENCY_SAMPLES: usize = 7;
/// The fraction of late responses that is a symptom. It is high, because many services have some slow requests.
const LATE_RATE_MIN: f64 = 0.7;
const RECENT: Duration = Duration::from_secs(1);
/// Requests are abandoned long after they start, so they are counted over a longer time.
const ABANDONED_WINDOW: Duration = Duration::from_secs(10);
/// For this long after a server's proxy has shed a request, latency is left to its concurrency limit. Diverting the
/// whole tier would waste its capacity.
const SHEDDING_WINDOW: Duration = Duration::from_secs(5);
/// The same for a tier that does not respond at all: its application may be working off requests that clients have
/// abandoned. If it hangs instead, its proxy stops shedding.
const STALLED_SHEDDING_WINDOW: Duration = Duration::from_millis(750);
/// For this long after a request was shed, more are expected to spill over to tiers that have no share.
const SPILLOVER_WINDOW: Duration = Duration::from_secs(15);

/// An unusual number of failed or late requests.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Symptom {
    pub(super) cause: DegradedCause,
    pub(super) bad_rate: f64,
    /// When the first of the bad requests started.
    pub(super) since: MonotonicTime,
}

/// The fraction of requests that get no successful response, given a cause and its rate of bad outcomes.
pub(super) fn loss_rate(cause: DegradedCause, bad_rate: f64) -> f64 {
    match cause {
        DegradedCause::Errors => bad_rate,
        DegradedCause::Slow => 0.0,
        DegradedCause::Stalled => 1.0,
    }
}

impl Symptom {
    /// Compares the samples that show this symptom with those of an alternative.
    pub(super) fn compare(
        &self,
        subject: &[AttemptSample],
        alternative: &[AttemptSample],
        now: MonotonicTime,
    ) -> Option<Comparison> {
        match self.cause {
            DegradedCause::Errors => compare_failures(subject, alternative, now),
            DegradedCause::Slow | DegradedCause::Stalled => compare_latency(subject, alternative, now),
        }
    }
}

pub(super) fn detect_errors(samples: &[AttemptSample], now: MonotonicTime) -> Option<Symptom> {
    let criterion = BadOutcome::Failed;
    let (count, since) =
        count_bad_among_newest(samples, FAILURE_SAMPLES, RECENT, |sample| criterion.is_bad(sample, now))?;
    is_abnormal(count).then_some(Symptom {
        cause: DegradedCause::Errors,
        bad_rate: count.bad_rate(),
        since,
    })
}

/// Detects that most requests take longer than `deadline`, or that clients give up on many that do.
pub(super) fn detect_delay(samples: &[AttemptSample], deadline: Duration, now: MonotonicTime) -> Option<Symptom> {
    let criterion = BadOutcome::LaterThan(deadline);
    let is_late = |sample: &AttemptSample| {
        let is_bad = criterion.is_bad(sample, now)?;
        Some(is_bad && (sample.outcome != AttemptOutcome::Failed || sample.latency > deadline))
    };
    // Clients also cancel for their own reasons, as when a hedged request wins.
    let is_abandoned = |sample: &AttemptSample| {
        Some(is_late(sample)? && sample.outcome == AttemptOutcome::Abandoned && sample.latency > deadline)
    };
    let late = count_bad_among_newest(samples, LATENCY_SAMPLES, RECENT, is_late);
    let (count, since) = late
        .filter(|(count, _)| count.bad_rate() >= LATE_RATE_MIN)
        .or_else(|| {
            count_bad_among_newest(samples, 0, ABANDONED_WINDOW, is_abandoned).filter(|(count, _)| is_abnormal(*count))
        })?;

    let has_responded = samples.iter().any(|sample| {
        sample.outcome == AttemptOutcome::Succeeded && sample.started + sample.latency > since + (now - since) / 2
    });
    let (cause, window) = match has_responded {
        false => (DegradedCause::Stalled, STALLED_SHEDDING_WINDOW),
        true => (DegradedCause::Slow, SHEDDING_WINDOW),
    };
    let recent = samples_since(samples, now.saturating_sub(window));
    let is_shedding = recent.iter().any(|sample| sample.outcome == AttemptOutcome::Shed);
    (!is_shedding).then_some(Symptom {
        cause,
        bad_rate: count.bad_rate(),
        since,
    })
}

/// Whether a server's proxy has recently returned one of these requests, which the client then sent elsewhere.
pub(super) fn has_spillover(samples: &[AttemptSample], now: MonotonicTime) -> bool {
    let recent = samples_since(samples, now.saturating_sub(SPILLOVER_WINDOW));
    recent.iter().any(|sample| sample.outcome == AttemptOutcome::Shed)
}

fn is_abnormal(count: OutcomeCount) -> bool {
    count.bad_rate() > NORMAL_FAILURE_RATE && count.log_likelihood_ratio(NORMAL_FAILURE_RATE) >= FAILURE_SIGNIFICANCE
}

/// Counts the newest samples that `is_bad` classifies: `samples_min` of them, or all within `span` of the newest.
/// Returns the count and the start of the first bad one, or `None` if too few are bad.
fn count_bad_among_newest(
    samples: &[AttemptSample],
    samples_min: usize,
    span: Duration,
    is_bad: impl Fn(&AttemptSample) -> Option<bool>,
) -> Option<(OutcomeCount, MonotonicTime)> {
    let classified = samples.iter().rev();
    let mut classified = classified
        .filter_map(|sample| Some((sample.started, is_bad(sample)?)))
        .peekable();
    let newest = classified.peek()?.0;
    let mut since = newest;
    let count: OutcomeCount = classified
        .enumerate()
        .take_while(|(index, (started, _))| *index < samples_min || *started + span > newest)
        .map(|(_, (started, is_bad))| {
            since = if is_bad { started } else { since };
            is_bad
        })
        .collect();
    (count.bad >= BAD_SAMPLES_MIN).then_some((count, since))
}
