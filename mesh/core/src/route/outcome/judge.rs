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
/// A silence that is likelier than this shows no hang.
const USUAL_SILENCE_PROBABILITY: f64 = 1e-4;
/// Attempts that began to wait within this time are one burst, and count once.
const BURST_TIME: Duration = Duration::from_millis(250);
/// The attempts of this time predict how those in flight end.
const RECENT_TIME: Duration = Duration::from_secs(15);

/// What the judgment of an endpoint depends on, besides its samples.
pub(super) struct Judge<'a> {
    pub(super) latencies: &'a UsualLatencies,
    pub(super) evidence: EvidenceKinds,
    /// The round trip to the endpoint or to the nearest alternative, whichever is longer.
    pub(super) round_trip: Duration,
    pub(super) own_round_trip: Duration,
    /// The tier is in the client's region.
    pub(super) is_local: bool,
    /// The latest success of any endpoint in the tier.
    pub(super) tier_responded: MonotonicTime,
    /// The tier is compared with others. Its stalls must then show as soon as its successes do.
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
}

/// The attempts of one kind that have succeeded, or that wait although later ones have.
#[derive(Clone, Copy, Debug, Default)]
struct KindWaits {
    all: u32,
    long: u32,
    has_overtaken: bool,
}

/// The silences of an endpoint, by kind and by the time of the success that ended them.
struct Silences {
    successes: Vec<(RequestKind, MonotonicTime)>,
    silences: BTreeMap<(RequestKind, MonotonicTime), Silence>,
    waits: BTreeMap<RequestKind, KindWaits>,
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
            waits: BTreeMap::new(),
        };
        all.successes.sort_unstable();
        for sample in window.samples.iter().filter(|sample| is_unanswered(sample)) {
            let (since, _) = sample.waiting(judge.now);
            let silence = all.silences.entry(all.key(kind_of(sample), since)).or_insert(Silence {
                attempts: 0,
                first: since,
                last: since,
            });
            silence.attempts += 1;
            (silence.first, silence.last) = (silence.first.min(since), silence.last.max(since));
        }
        all.count_waits(window, judge);
        all
    }

    /// Finds out how each kind responds when the endpoint is not silent.
    fn count_waits(&mut self, window: &OutcomeWindow, judge: &Judge<'_>) {
        for sample in &window.samples {
            let (kind, (since, wait)) = (judge.latencies.resolve(sample.kind), sample.waiting(judge.now));
            let is_overtaken =
                sample.outcome == AttemptOutcome::InFlight && self.key(kind, since + STALL_TIME_MIN).1 != Self::OPEN;
            let waits = self.waits.entry(kind).or_default();
            waits.has_overtaken |= is_overtaken;
            if is_overtaken || sample.outcome == AttemptOutcome::Succeeded {
                waits.all += 1;
                waits.long += u32::from(wait > STALL_TIME_MIN);
            }
        }
    }

    /// Whether that many attempts of a kind can all wait by chance, as long polls do.
    fn is_usual(&self, kind: RequestKind, silence: Silence) -> bool {
        let KindWaits { long, all, .. } = self.waits[&kind];
        (f64::from(long) / f64::from(all.max(1))).powf(silence.attempts.into()) > USUAL_SILENCE_PROBABILITY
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

/// How long the latest attempts have waited, sorted by kind. Those that stalled wait forever.
struct RecentWaits(Vec<(RequestKind, Duration)>);

impl RecentWaits {
    fn new(window: &OutcomeWindow, stalled: &[&Sample], judge: &Judge<'_>) -> Self {
        let succeeded = window
            .samples
            .iter()
            .filter(|it| it.outcome == AttemptOutcome::Succeeded);
        let all = succeeded
            .map(|it| (it, it.wait))
            .chain(stalled.iter().map(|it| (*it, Duration::MAX)));
        let recent = all.filter(|(it, _)| judge.now < it.updated + RECENT_TIME);
        let mut waits: Vec<_> = recent
            .map(|(it, wait)| (judge.latencies.resolve(it.kind), wait))
            .collect();
        waits.sort_unstable();
        Self(waits)
    }

    /// The share of stalled attempts among those that have waited this long.
    fn stall_probability(&self, kind: RequestKind, wait: Duration) -> f32 {
        let end = self.0.partition_point(|it| it.0 <= kind);
        let [longer, stalled] = [wait, Duration::MAX].map(|wait| end - self.0.partition_point(|it| *it < (kind, wait)));
        stalled as f32 / (longer as f32 + 0.5)
    }
}

fn is_unanswered(sample: &Sample) -> bool {
    matches!(sample.outcome, AttemptOutcome::InFlight | AttemptOutcome::Abandoned)
}

impl Judge<'_> {
    /// `is_pooled` is whether other clients' attempts show a hang, so that one waiting attempt is enough.
    pub(super) fn judge(&self, window: &OutcomeWindow, is_pooled: bool) -> Judgment {
        let (mut judgment, silences) = (Judgment::default(), OnceCell::new());
        let (mut stalled, mut overdue) = (Vec::new(), Vec::new());
        for sample in &window.samples {
            let (since, wait) = sample.waiting(self.now);
            let age = self.now.saturating_sub(sample.updated);
            let mut count = |age, field: fn(&mut _) -> &mut f32| {
                if let Some(counts) = judgment.history.at(age) {
                    *field(counts) += 1.0;
                }
            };
            if sample.outcome == AttemptOutcome::Succeeded {
                count(age, |it| &mut it.succeeded);
            }
            // Guests wait or are turned away so that the region's own clients need not. That must not send those abroad.
            let yields = sample.is_guest && self.is_local && self.tier_responded + STALL_TIME_MIN > since;
            match sample.outcome {
                _ if !self.evidence.errors => {}
                AttemptOutcome::Rejected if yields => {}
                AttemptOutcome::Succeeded if sample.is_refused => count(age, |it| &mut it.client_errors),
                AttemptOutcome::Succeeded if sample.is_redirect => count(age, |it| &mut it.redirects),
                AttemptOutcome::Ignored if sample.is_refused => count(age, |it| &mut it.denied),
                AttemptOutcome::Failed => count(age, |it| &mut it.failed),
                AttemptOutcome::Rejected if self.was_processed(sample) => count(age, |it| &mut it.failed),
                AttemptOutcome::Rejected => count(age, |it| &mut it.rejected),
                _ => {}
            }
            let is_timed = sample.outcome == AttemptOutcome::Succeeded || is_unanswered(sample);
            if !self.evidence.latency || !is_timed || yields {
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
            if !is_unanswered(sample) {
                continue;
            }
            let may_be_lost = wait > STALL_TIME_MIN || self.is_on_trial || sample.outcome == AttemptOutcome::Abandoned;
            let silences = || silences.get_or_init(|| Silences::new(window, self));
            let due = since + usual.map_or(Duration::ZERO, |usual| usual.typical);
            if may_be_lost && (self.is_stalled(sample, usual, silences()) || sample.is_frozen) {
                count(self.now.saturating_sub(due), |it| &mut it.stalled);
                stalled.push(sample);
            } else if sample.outcome == AttemptOutcome::InFlight && self.now > due && !wait.is_zero() {
                overdue.push((sample, due));
            }
        }
        // A stall shows seconds after the successes that began with it. Without this, the latest period would look healthy.
        if !stalled.is_empty() {
            let waits = RecentWaits::new(window, &stalled, self);
            for (sample, due) in overdue {
                let probability =
                    waits.stall_probability(self.latencies.resolve(sample.kind), sample.waiting(self.now).1);
                judgment
                    .history
                    .at(self.now - due)
                    .into_iter()
                    .for_each(|it| it.stalled += probability);
            }
        }
        if let Some(silences) = silences.get() {
            judgment.stalls = self.find_stalls(window, silences, is_pooled);
        }
        judgment.unknown_kinds = self.find_unknown_kinds(window, silences.get());
        judgment
    }

    /// An application sheds load at once. A 503 after the usual work is an error.
    fn was_processed(&self, sample: &Sample) -> bool {
        let usual = self.latencies.get(sample.kind);
        usual.is_some_and(|usual| sample.wait >= self.own_round_trip + ABANDONED_MIN.max(usual.typical / 2))
    }

    fn late_after(&self, usual: &UsualLatency) -> Duration {
        ((usual.typical + self.round_trip) * 2).max(LATE_MIN)
    }

    /// Whether an attempt without a response is unlikely to get one.
    fn is_stalled(&self, sample: &Sample, usual: Option<&UsualLatency>, silences: &Silences) -> bool {
        let (since, wait) = sample.waiting(self.now);
        let kind = self.latencies.resolve(sample.kind);
        let (silence, ended) = silences.find(kind, since);
        let is_silent = ended > since + STALL_TIME_MIN && !silences.is_usual(kind, silence);
        let (limit, abandoned_min) = match usual {
            None if sample.phase == AttemptPhase::Stream || self.tier_responded > since + LATE_MIN => return false,
            None => (UNKNOWN_WAIT, LATE_MIN),
            Some(usual) => {
                let beyond_tail = (usual.tail + self.round_trip) * 2;
                let limit = match is_silent {
                    true if silence.attempts >= SILENT_ATTEMPTS_MIN && beyond_tail > STALL_TIME_MIN => STALL_TIME_MIN,
                    _ if self.is_on_trial => beyond_tail,
                    true => STALL_TIME_MIN.max(beyond_tail),
                    false => OVERTAKEN_WAIT_MIN.max(beyond_tail),
                };
                let expected = usual.typical + self.own_round_trip;
                (
                    limit.max(self.late_after(usual)),
                    usual.tail.clamp(
                        expected + ABANDONED_MIN.min(usual.typical / 4),
                        expected + usual.typical / 4,
                    ),
                )
            }
        };
        let has_given_up = sample.outcome == AttemptOutcome::Abandoned && wait > abandoned_min;
        let is_rest_of_burst =
            is_silent && !self.is_on_trial && since > silence.first && silence.last < silence.first + BURST_TIME;
        has_given_up || wait > limit && !is_rest_of_burst
    }

    fn find_stalls(&self, window: &OutcomeWindow, silences: &Silences, is_pooled: bool) -> StallTimeouts {
        let mut stalls = StallTimeouts::default();
        for sample in window.samples.iter().filter(|sample| is_unanswered(sample)) {
            let key = (self.latencies.resolve(sample.kind), Silences::OPEN);
            if let Some((usual, silence)) = self.latencies.get(sample.kind).zip(silences.silences.get(&key))
                && (is_pooled || silence.last >= silence.first + BURST_TIME)
                // Those that wait may be long polls, which must not run twice.
                && !(silences.waits[&key.0].has_overtaken || silences.is_usual(key.0, *silence))
                && stalls.get(sample.kind).is_none()
            {
                // An endpoint that is only slow gets the time that it last needed.
                let is_success = |it: &&Sample| it.kind == sample.kind && it.outcome == AttemptOutcome::Succeeded;
                let needed = window
                    .samples
                    .iter()
                    .rfind(is_success)
                    .map_or(Duration::ZERO, |it| it.wait.min(STALL_TIME_MIN));
                // Rounded, so that the timeouts do not change at every update.
                let timeout = (self.late_after(usual).max(needed) * 2)
                    .as_millis()
                    .next_multiple_of(100);
                stalls.0.push((sample.kind, Duration::from_millis(timeout as u64)));
            }
        }
        stalls
    }

    fn find_unknown_kinds(&self, window: &OutcomeWindow, silences: Option<&Silences>) -> Vec<(RequestKind, bool)> {
        let awaits_response = |sample: &&Sample| is_unanswered(sample) && sample.phase == AttemptPhase::Response;
        let waiting = window.samples.iter().filter(awaits_response);
        let has_failed =
            |it: &&Sample| it.is_refused || matches!(it.outcome, AttemptOutcome::Failed | AttemptOutcome::Rejected);
        let tried = window.samples.iter().filter(|it| awaits_response(it) || has_failed(it));
        let mut kinds: Vec<_> = tried.map(|sample| sample.kind).collect();
        kinds.sort_unstable();
        kinds.dedup();
        kinds.retain(|kind| self.latencies.get(*kind).is_none());
        let keeps_coming = |kind| {
            let silence = silences.and_then(|all| all.silences.get(&(kind, Silences::OPEN)));
            silence.is_some_and(|it| {
                // A silence includes idle streams, which have their response.
                let mut starts = waiting
                    .clone()
                    .filter(|sample| sample.kind == kind)
                    .map(|sample| sample.waiting(self.now).0);
                self.now < it.last + UNKNOWN_WAIT
                    && starts.any(|since| it.first <= since && since + UNKNOWN_WAIT < it.last)
            })
        };
        kinds.into_iter().map(|kind| (kind, keeps_coming(kind))).collect()
    }
}
