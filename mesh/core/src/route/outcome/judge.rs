//! Decides which attempts to an endpoint are late or lost, also while they are in flight. Deterministic, no I/O.
//!
//! An attempt is *late* once it has waited twice as long as is usual for its kind. It is *stalled*, which counts as
//! lost, once it is unlikely to get a response: its client has given up, the endpoint has stopped responding to its
//! kind, or it has waited far longer than any that succeeded.

use std::{cell::OnceCell, collections::BTreeMap, time::Duration};

use super::{
    history::OutcomeHistory,
    kind::{RequestKind, UsualLatencies, UsualLatency},
    window::{AttemptPhase, OutcomeWindow, Sample},
};
use crate::{
    route::{
        EvidenceKinds,
        eject::{MonotonicTime, STALL_TIME_MIN},
    },
    traffic::AttemptOutcome,
};

/// No response is late before this, however fast its kind usually is.
const LATE_MIN: Duration = Duration::from_millis(100);
/// An attempt that others of its kind overtake is slow until then.
const OVERTAKEN_WAIT_MIN: Duration = Duration::from_millis(2_500);
/// How long a tier may respond to nothing before attempts of a kind that has never succeeded are stalled.
const UNKNOWN_WAIT: Duration = Duration::from_secs(2);
/// A client that gives up sooner has its own reasons.
const ABANDONED_MIN: Duration = Duration::from_millis(20);
/// This many attempts in a row without a response show a hang, even if their kind has long polls.
const SILENT_ATTEMPTS_MIN: u32 = 3;
/// By chance, about one silence in a thousand has this many times the attempts of an average one.
const USUAL_SILENCE_FACTOR: u32 = 7;
/// Attempts that began to wait within this time are one burst, and count once.
const BURST_TIME: Duration = Duration::from_millis(250);

/// What the judgment of an endpoint depends on, besides its samples.
pub(super) struct Judge<'a> {
    pub(super) latencies: &'a UsualLatencies,
    pub(super) evidence: EvidenceKinds,
    /// The round trip to the endpoint or to the nearest alternative, whichever is longer.
    pub(super) round_trip: Duration,
    /// The latest success of any endpoint in the tier.
    pub(super) tier_responded: MonotonicTime,
    /// The tier is compared with one that has stalled requests. Its own must then show as soon as its successes do.
    pub(super) is_on_trial: bool,
    pub(super) now: MonotonicTime,
}

/// The result for one endpoint.
#[derive(Clone, Debug, Default)]
pub(super) struct Judgment {
    pub(super) history: OutcomeHistory,
    /// The attempts that are waiting and late.
    pub(super) stalls: StallTimeouts,
    /// The kinds that have never succeeded, and whether their attempts have kept coming for a while.
    pub(super) unknown_kinds: Vec<(RequestKind, bool)>,
}

/// The kinds of requests that an endpoint has stopped responding to, and how long they wait before they go elsewhere.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StallTimeouts(Vec<(RequestKind, Duration)>);

impl StallTimeouts {
    #[must_use]
    pub fn get(&self, kind: RequestKind) -> Option<Duration> {
        self.0.iter().find(|(known, _)| *known == kind).map(|(_, time)| *time)
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The attempts of one kind that began to wait between two of its successes, and got no response.
#[derive(Clone, Copy, Debug)]
struct Silence {
    attempts: u32,
    first: MonotonicTime,
    last: MonotonicTime,
    /// It may be chance, because most attempts of its kind wait, as long polls do.
    is_usual: bool,
}

/// The silences of an endpoint, by kind and by the time of the success that ended them.
struct Silences {
    successes: Vec<(RequestKind, MonotonicTime)>,
    silences: BTreeMap<(RequestKind, MonotonicTime), Silence>,
}

impl Silences {
    /// Stands for a success that has not happened yet.
    const OPEN: MonotonicTime = Duration::MAX;

    fn new(window: &OutcomeWindow, judge: &Judge<'_>) -> Self {
        let kind_of = |sample: &Sample| judge.latencies.resolve(sample.kind);
        let succeeded = window.samples.iter();
        let succeeded = succeeded.filter(|sample| sample.outcome == AttemptOutcome::Succeeded);
        let mut all = Self {
            successes: succeeded.map(|sample| (kind_of(sample), sample.updated)).collect(),
            silences: BTreeMap::new(),
        };
        all.successes.sort_unstable();
        for sample in window.samples.iter().filter(|sample| is_unanswered(sample)) {
            let (since, _) = sample.waiting(judge.now);
            let silence = all.silences.entry(all.key(kind_of(sample), since)).or_insert(Silence {
                attempts: 0,
                first: since,
                last: since,
                is_usual: false,
            });
            silence.attempts += 1;
            (silence.first, silence.last) = (silence.first.min(since), silence.last.max(since));
        }
        all.mark_usual();
        all
    }

    /// Compares each silence with the short ones of its kind.
    fn mark_usual(&mut self) {
        let mut by_kind = BTreeMap::<RequestKind, (u32, u32)>::new();
        for ((kind, ended), silence) in &self.silences {
            if *ended < silence.first + STALL_TIME_MIN {
                let (further_attempts, count) = by_kind.entry(*kind).or_default();
                (*further_attempts, *count) = (*further_attempts + silence.attempts - 1, *count + 1);
            }
        }
        for ((kind, _), silence) in &mut self.silences {
            let (further_attempts, count) = by_kind.get(kind).copied().unwrap_or_default();
            silence.is_usual = silence.attempts * count < further_attempts * USUAL_SILENCE_FACTOR;
        }
    }

    fn key(&self, kind: RequestKind, since: MonotonicTime) -> (RequestKind, MonotonicTime) {
        let next = self
            .successes
            .get(self.successes.partition_point(|it| *it <= (kind, since)));
        next.copied()
            .filter(|(other, _)| *other == kind)
            .unwrap_or((kind, Self::OPEN))
    }

    /// Returns the silence of an attempt that began to wait at `since`, and when it ended.
    fn find(&self, kind: RequestKind, since: MonotonicTime) -> (Silence, MonotonicTime) {
        let key = self.key(kind, since);
        (self.silences[&key], key.1)
    }
}

fn is_unanswered(sample: &Sample) -> bool {
    matches!(sample.outcome, AttemptOutcome::InFlight | AttemptOutcome::Abandoned)
}

impl Judge<'_> {
    /// `is_pooled` is whether other clients' attempts show a hang, so that one waiting attempt is enough.
    pub(super) fn judge(&self, window: &OutcomeWindow, is_pooled: bool) -> Judgment {
        let (mut judgment, silences) = (Judgment::default(), OnceCell::new());
        for sample in &window.samples {
            let (since, wait) = sample.waiting(self.now);
            let age = self.now.saturating_sub(sample.updated);
            let mut count = |age, field: fn(&mut _) -> &mut f32| {
                if let Some(counts) = judgment.history.at(age) {
                    *field(counts) += 1.0;
                }
            };
            match sample.outcome {
                AttemptOutcome::Succeeded => count(age, |it| &mut it.succeeded),
                AttemptOutcome::Failed if self.evidence.errors => count(age, |it| &mut it.failed),
                AttemptOutcome::Rejected if self.evidence.errors => count(age, |it| &mut it.rejected),
                _ => {}
            }
            if !self.evidence.latency || sample.outcome != AttemptOutcome::Succeeded && !is_unanswered(sample) {
                continue;
            }
            let usual = (wait > ABANDONED_MIN)
                .then(|| self.latencies.get(sample.kind))
                .flatten();
            match usual.map(|usual| self.late_after(usual)).filter(|limit| wait > *limit) {
                Some(limit) => count(self.now.saturating_sub(since + limit), |it| &mut it.late),
                None if sample.outcome == AttemptOutcome::Succeeded => count(age, |it| &mut it.prompt),
                None => {}
            }
            let may_be_lost = wait > STALL_TIME_MIN || self.is_on_trial || sample.outcome == AttemptOutcome::Abandoned;
            if is_unanswered(sample) && may_be_lost {
                let silences = silences.get_or_init(|| Silences::new(window, self));
                if let Some(limit) = self.stalled_after(sample, usual, silences) {
                    count(self.now.saturating_sub(since + limit), |it| &mut it.stalled);
                }
            }
        }
        if let Some(silences) = silences.get() {
            judgment.stalls = self.find_stalls(window, silences, is_pooled);
        }
        judgment.unknown_kinds = self.find_unknown_kinds(window, silences.get());
        judgment
    }

    fn late_after(&self, usual: &UsualLatency) -> Duration {
        ((usual.typical + self.round_trip) * 2).max(LATE_MIN)
    }

    /// Returns the wait after which an attempt without a response became stalled, if it has.
    fn stalled_after(&self, sample: &Sample, usual: Option<&UsualLatency>, silences: &Silences) -> Option<Duration> {
        let (since, wait) = sample.waiting(self.now);
        let (silence, ended) = silences.find(self.latencies.resolve(sample.kind), since);
        let is_silent = ended > since + STALL_TIME_MIN && !silence.is_usual;
        let (limit, abandoned_min) = match usual {
            None if sample.phase == AttemptPhase::Stream || self.tier_responded > since + LATE_MIN => return None,
            None => (UNKNOWN_WAIT, LATE_MIN),
            Some(usual) => {
                let beyond_tail = (usual.tail + self.round_trip) * 2;
                let limit = match is_silent {
                    true if silence.attempts >= SILENT_ATTEMPTS_MIN && beyond_tail > STALL_TIME_MIN => STALL_TIME_MIN,
                    _ if self.is_on_trial => beyond_tail,
                    true => STALL_TIME_MIN.max(beyond_tail),
                    false => OVERTAKEN_WAIT_MIN.max(beyond_tail),
                };
                (limit.max(self.late_after(usual)), usual.typical.mul_f64(1.25))
            }
        };
        let has_given_up = sample.outcome == AttemptOutcome::Abandoned && wait > abandoned_min;
        let is_rest_of_burst =
            is_silent && !self.is_on_trial && since > silence.first && silence.last < silence.first + BURST_TIME;
        (has_given_up || wait > limit && !is_rest_of_burst).then_some(limit.min(wait))
    }

    fn find_stalls(&self, window: &OutcomeWindow, silences: &Silences, is_pooled: bool) -> StallTimeouts {
        let mut stalls = StallTimeouts::default();
        for sample in window.samples.iter().filter(|sample| is_unanswered(sample)) {
            let key = (self.latencies.resolve(sample.kind), Silences::OPEN);
            if let Some((usual, silence)) = self.latencies.get(sample.kind).zip(silences.silences.get(&key))
                && (is_pooled || silence.last >= silence.first + BURST_TIME)
                && stalls.get(sample.kind).is_none()
            {
                // Rounded, so that the timeouts do not change at every update.
                let timeout = (self.late_after(usual) * 2).as_millis().next_multiple_of(100);
                stalls.0.push((sample.kind, Duration::from_millis(timeout as u64)));
            }
        }
        stalls
    }

    fn find_unknown_kinds(&self, window: &OutcomeWindow, silences: Option<&Silences>) -> Vec<(RequestKind, bool)> {
        let awaits_response = |sample: &&Sample| is_unanswered(sample) && sample.phase == AttemptPhase::Response;
        let waiting = window.samples.iter().filter(awaits_response);
        let mut kinds: Vec<_> = waiting.map(|sample| sample.kind).collect();
        kinds.sort_unstable();
        kinds.dedup();
        kinds.retain(|kind| self.latencies.get(*kind).is_none());
        let keeps_coming = |kind| {
            let silence = silences.and_then(|all| all.silences.get(&(kind, Silences::OPEN)));
            silence.is_some_and(|it| it.first + UNKNOWN_WAIT < it.last && self.now < it.last + UNKNOWN_WAIT)
        };
        kinds.into_iter().map(|kind| (kind, keeps_coming(kind))).collect()
    }
}
