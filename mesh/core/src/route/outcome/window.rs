//! A sliding window of the attempts sent to one endpoint, including those still in flight. Deterministic, no I/O.

use std::{collections::VecDeque, time::Duration};

use super::kind::RequestKind;
use crate::{
    route::eject::MonotonicTime,
    traffic::{AttemptOutcome, Reason, RequestResult},
};

const SAMPLES_MAX: usize = 512;

/// What an attempt in flight waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttemptPhase {
    /// The response, or the rest of a body of known length.
    Response,
    /// More of a body that may be a stream.
    Stream,
    /// The client, which has not taken the last part yet.
    Client,
    /// Its turn at an endpoint that is known to be full. That wait says nothing about the application.
    Queue,
}

/// One sampled attempt. It is timed by how long the endpoint is silent, so a large body is not slow while it flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sample {
    pub(crate) kind: RequestKind,
    pub(crate) outcome: AttemptOutcome,
    /// The last progress while it is in flight; afterwards its end.
    pub(crate) updated: MonotonicTime,
    /// The longest wait for the endpoint that has ended.
    pub(crate) wait: Duration,
    pub(crate) phase: AttemptPhase,
    /// Its kind's usual latency has learned from it, or must not.
    pub(crate) is_learned: bool,
    /// The application responded with a client error, or its proxy denied the request.
    pub(crate) is_refused: bool,
    pub(crate) is_redirect: bool,
    /// The server's proxy returned it because the application is frozen. It is stalled, however short its wait was.
    pub(crate) is_frozen: bool,
    /// It serves a guest of this region, and gets only the room that the services below have to spare.
    pub(crate) is_guest: bool,
}

impl Sample {
    /// When its wait began, and how long that has lasted.
    pub(crate) fn waiting(&self, now: MonotonicTime) -> (MonotonicTime, Duration) {
        match self.outcome {
            AttemptOutcome::InFlight if matches!(self.phase, AttemptPhase::Client | AttemptPhase::Queue) => {
                (now, Duration::ZERO)
            }
            AttemptOutcome::InFlight => (self.updated, now.saturating_sub(self.updated)),
            _ => (self.updated.saturating_sub(self.wait), self.wait),
        }
    }
}

/// Identifies a sample in its [`OutcomeWindow`]. It holds a copy, because an attempt can outlast the window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SampleId {
    position: u64,
    sample: Sample,
}

impl SampleId {
    /// Keeps its wait from becoming the yardstick for its kind, as for the pause between two events of a stream.
    pub fn exclude_from_usual_latency(&mut self) {
        self.sample.is_learned = true;
    }

    /// Notes what the outcome leaves out: a frozen application, or a client error, a redirect or a denial, which counts only
    /// in comparison with other endpoints.
    #[doc(hidden)]
    pub fn record_result(&mut self, result: RequestResult) {
        self.sample.is_refused = result.is_client_error() || result.reason.is_some_and(Reason::is_denial);
        self.sample.is_redirect = result.is_redirect();
        self.sample.is_frozen = result.reason == Some(Reason::ApplicationFrozen);
    }

    fn end_wait(&mut self, now: MonotonicTime) {
        let sample = &mut self.sample;
        (sample.wait, sample.updated) = (sample.wait.max(sample.waiting(now).1), now);
    }
}

/// The latest attempts to one endpoint.
#[derive(Clone, Debug, Default)]
pub struct OutcomeWindow {
    pub(crate) samples: VecDeque<Sample>,
    /// How many samples have been dropped from the front.
    pub(crate) dropped: u64,
}

impl OutcomeWindow {
    /// Adds an attempt that is now in flight.
    pub fn begin_kind(&mut self, kind: RequestKind, now: MonotonicTime) -> SampleId {
        self.push(Sample {
            kind,
            outcome: AttemptOutcome::InFlight,
            updated: now,
            wait: Duration::ZERO,
            phase: AttemptPhase::Response,
            is_learned: false,
            is_refused: false,
            is_redirect: false,
            is_frozen: false,
            is_guest: false,
        })
    }

    /// Records that a part of the request or the response has moved, which starts a new wait.
    pub fn record_progress(&mut self, id: &mut SampleId, phase: AttemptPhase, now: MonotonicTime) {
        id.end_wait(now);
        id.sample.phase = phase;
        id.sample.is_learned |= phase == AttemptPhase::Queue;
        if let Some(sample) = self.find(id) {
            *sample = id.sample;
        }
    }

    /// Records that an attempt is made for a guest.
    #[doc(hidden)]
    pub fn mark_guest(&mut self, id: &mut SampleId) {
        id.sample.is_guest = true;
        if let Some(sample) = self.find(id) {
            *sample = id.sample;
        }
    }

    /// Ends an attempt.
    pub fn finish(&mut self, mut id: SampleId, outcome: AttemptOutcome, now: MonotonicTime) {
        if outcome == AttemptOutcome::Abandoned {
            // The client gave up on the last wait, however long an earlier one was.
            id.sample.wait = Duration::ZERO;
        }
        id.end_wait(now);
        id.sample.outcome = outcome;
        match self.find(&id) {
            Some(sample) => *sample = id.sample,
            None => drop(self.push(id.sample)),
        }
    }

    /// Whether an attempt has succeeded after `time`.
    #[doc(hidden)]
    #[must_use]
    pub fn has_succeeded_since(&self, time: MonotonicTime) -> bool {
        let mut latest_first = self.samples.iter().rev();
        latest_first.any(|sample| sample.outcome == AttemptOutcome::Succeeded && sample.updated > time)
    }

    fn push(&mut self, sample: Sample) -> SampleId {
        if self.samples.len() >= SAMPLES_MAX {
            self.samples.pop_front();
            self.dropped += 1;
        }
        let position = self.dropped + self.samples.len() as u64;
        self.samples.push_back(sample);
        SampleId { position, sample }
    }

    fn find(&mut self, id: &SampleId) -> Option<&mut Sample> {
        let index = id.position.checked_sub(self.dropped)?;
        self.samples.get_mut(usize::try_from(index).ok()?)
    }
}
