//! What a client knows about one tier of a route, and how much of its traffic the tier keeps. Deterministic, no I/O.

use std::time::Duration;

use super::{
    estimate::TierEstimate,
    history::{OutcomeHistory, period_of},
};
use crate::{
    model::EndpointId,
    route::{
        DegradedCause, FailoverPlan, RampConfig, RankReason, RouteCandidate, TierKey, TierSteering,
        eject::{FailureKind, MonotonicTime},
    },
    view::View,
};

use crate::traffic::client_errors::ClientErrorRate;

/// A tier is diverted once another is this likely to be better, and restored once none is likelier than that.
const DIVERT_PROBABILITY: f64 = 0.99;
const RESTORE_PROBABILITY: f64 = 0.1;
const RESTORE_SHARE: f64 = 0.5;
/// It takes more if only some requests are lost. Where all tiers have such errors or long polls, some trial is lucky.
const PARTIAL_FAILURE_PROBABILITY: f64 = 0.999;
/// Slow responses and rejections may be overload. They move nothing for this long, in which the servers' proxies
/// begin to return the excess. That keeps the tier's capacity in use.
const OVERLOAD_PATIENCE: Duration = Duration::from_millis(2_500);
/// At a low rate, it takes them this many rejections.
const OVERLOAD_REJECTIONS: f32 = 12.0;
/// For this long after a request was returned, a tier's latency is left to the servers' proxies.
const SHEDDING_TIME: Duration = Duration::from_secs(5);

/// A problem is reported once it has lasted this long, and until this long after its last bad request.
const REPORT_DELAY: Duration = Duration::from_secs(3);
pub(super) const REPORT_TIME: Duration = Duration::from_secs(15);
/// A diversion this soon after the end of the last one continues it.
const RELAPSE_TIME: Duration = Duration::from_secs(60);
const HOLD_MAX: Duration = Duration::from_secs(300);
const RAMP_MIN: Duration = Duration::from_secs(1);
/// A tier that is slow and loses nothing may have cold caches. It gets this share for so long, ever more rarely.
const WARM_UP_SHARE: f64 = 0.4;
const WARM_UP_TIME: Duration = Duration::from_secs(30);

/// The time of an update, and how long ago the previous one was.
#[derive(Clone, Copy, Debug)]
pub(super) struct UpdateTime {
    pub(super) elapsed: Duration,
    pub(super) now: MonotonicTime,
}

/// A tier as the plan has it.
#[derive(Clone, Debug)]
pub(crate) struct PlannedTier {
    pub(crate) key: TierKey,
    /// Zero within the region.
    pub(crate) round_trip: Duration,
    /// Whether it could take more traffic: it has a usable endpoint, and no drill or policy forbids that.
    pub(crate) is_available: bool,
    /// Its share without trial requests.
    pub(crate) share: f64,
    /// Its endpoints, each with the cause of its ejection.
    pub(crate) endpoints: Vec<(EndpointId, Option<FailureKind>)>,
}

impl PlannedTier {
    /// Describes the tiers of `plan`, in order of preference. `steered` maps tiers that are steered together to one key.
    pub(super) fn from_plan(plan: &FailoverPlan, view: &View, steered: impl Fn(&TierKey) -> &TierKey) -> Vec<Self> {
        let mut keys: Vec<_> = plan.order.iter().map(&steered).collect();
        keys.dedup();
        let describe = |key: &TierKey| {
            let planned = || plan.tiers.iter().filter(|tier| steered(&tier.key) == key);
            let describe_endpoint = |candidate: &RouteCandidate| match candidate.reason {
                RankReason::Ejected(failure, _) => (candidate.endpoint.id.clone(), Some(failure)),
                _ => (candidate.endpoint.id.clone(), None),
            };
            let candidates = plan.candidates().filter(|candidate| steered(&candidate.tier) == key);
            let endpoints: Vec<_> = candidates.map(describe_endpoint).collect();
            // Consecutive errors can eject a whole tier before its outcomes have been compared.
            let is_ejected = planned().next().is_none() && endpoints.iter().any(|it| it.1 == Some(FailureKind::Errors));
            let status = match key {
                TierKey::Peer(region) => view.region_status(region),
                TierKey::Zone | TierKey::Region => None,
            };
            Self {
                key: key.clone(),
                round_trip: status.and_then(|status| status.round_trip).unwrap_or_default(),
                is_available: !plan.evidence.is_report_only && (is_ejected || planned().any(|tier| tier.keep > 0.0)),
                share: planned().map(|tier| tier.planned_share).sum(),
                endpoints,
            }
        };
        keys.into_iter().map(describe).collect()
    }
}

/// The time in which a tier was diverted, with its relapses.
#[derive(Clone, Copy, Debug)]
struct Diversion {
    began: MonotonicTime,
    /// When it was last clearly worse than another tier.
    confirmed: MonotonicTime,
    relapses: u32,
    held_until: MonotonicTime,
    lossless_since: MonotonicTime,
}

/// What a client has observed of a tier, and concluded from it.
#[derive(Clone, Debug, Default)]
pub(super) struct TierState {
    pub(super) steering: TierSteering,
    pub(super) history: OutcomeHistory,
    pub(super) estimate: TierEstimate,
    pub(super) usual_refusals: [ClientErrorRate; 2],
    /// Several of its endpoints fail requests, or its only one does. Ejecting them would only move the errors.
    pub(super) has_shared_errors: bool,
    /// One of its endpoints serves requests and loses none.
    pub(super) has_healthy_endpoint: bool,
    /// The latest success of any of its endpoints.
    pub(super) responded_at: MonotonicTime,
    pub(super) shed_at: Option<MonotonicTime>,
    /// Since when it has lost requests, and since when it has been slow.
    pub(super) failing_since: Option<MonotonicTime>,
    slow_since: Option<MonotonicTime>,
    /// When its latest outage was noticed, in which it lost nearly everything.
    down_since: Option<MonotonicTime>,
    /// Its problem has been compared with the alternatives, and keeps its traffic.
    pub(super) has_no_alternative: bool,
    diversion: Option<Diversion>,
}

impl TierState {
    /// Leaves out the successes from before an outage. As they age into one period with its losses, it would look like
    /// a partial failure, which takes many more probes to disprove.
    pub(super) fn set_history(&mut self, history: OutcomeHistory, now: MonotonicTime) {
        self.history = history;
        if self.history.within(REPORT_DELAY).lost() >= 1.0 {
            self.postpone_warm_up(now);
        }
        if let Some(since) = self.down_since {
            let earlier = self.history.0.iter_mut().skip(period_of(now.saturating_sub(since)));
            earlier.for_each(|counts| counts.succeeded = 0.0);
        }
    }

    /// Takes the estimate from the tier's own outcomes, and notes when a problem begins or ends.
    pub(super) fn set_estimate(&mut self, estimate: TierEstimate, now: MonotonicTime) {
        self.estimate = estimate;
        let track = |since: Option<MonotonicTime>, probability: f64| match since {
            Some(_) => since.filter(|_| probability > RESTORE_PROBABILITY),
            None => (probability > 0.5).then_some(now),
        };
        self.failing_since = track(self.failing_since, estimate.failing());
        self.down_since = self.failing_since.filter(|_| estimate.is_down()).or(self.down_since);
        self.slow_since =
            track(self.slow_since, estimate.slow()).filter(|_| !self.is_shedding(now) && !estimate.is_down());
    }

    pub(super) fn is_shedding(&self, now: MonotonicTime) -> bool {
        self.shed_at.is_some_and(|at| now < at + SHEDDING_TIME)
    }

    /// Whether several attempts have just become late, and none has succeeded since.
    pub(super) fn is_silent(&self) -> bool {
        let latest = self.history.cumulative().take(period_of(OVERLOAD_PATIENCE));
        latest.take_while(|sum| sum.succeeded <= 0.0).any(|sum| sum.late >= 3.0)
    }

    /// Whether it has been slow for too long to be overloaded.
    pub(super) fn is_slow(&self, now: MonotonicTime) -> bool {
        self.slow_since.is_some_and(|since| now >= since + OVERLOAD_PATIENCE)
    }

    /// When its problem began, if it has one that justifies moving traffic.
    pub(super) fn problem_since(&self, now: MonotonicTime) -> Option<MonotonicTime> {
        let failing = self.failing_since.filter(|since| {
            let recent = self.history.within(now.saturating_sub(*since) + OVERLOAD_PATIENCE);
            let may_be_overloaded = recent.is_mostly_rejected() && !self.estimate.is_down();
            !may_be_overloaded || now >= *since + OVERLOAD_PATIENCE && recent.rejected >= OVERLOAD_REJECTIONS
        });
        failing.or(self.slow_since.filter(|_| self.is_slow(now)))
    }

    /// What is wrong with the tier, according to its latest bad requests.
    pub(super) fn cause(&self) -> DegradedCause {
        let mut sums = self.history.cumulative();
        let latest = sums.find(|sum| sum.lost() >= 5.0);
        match self.failing_since {
            Some(_) => latest.unwrap_or_else(|| self.history.total()).cause(),
            None => DegradedCause::Slow,
        }
    }

    /// The cause of a problem that has lasted for a while.
    pub(super) fn lasting_cause(&self, now: MonotonicTime) -> Option<DegradedCause> {
        self.problem_since(now)
            .filter(|since| now >= *since + REPORT_DELAY)
            .map(|_| self.cause())
    }

    /// The cause of a lasting problem that does not move its traffic.
    pub(super) fn degraded_cause(&self, now: MonotonicTime) -> Option<DegradedCause> {
        let (recent, cause) = (self.history.within(REPORT_TIME), self.lasting_cause(now)?);
        let is_current = match cause {
            DegradedCause::Errors => recent.lost() > 0.0,
            // A few requests without a response may be long polls.
            DegradedCause::Stalled => recent.stalled > 0.0 && self.estimate.loss.mean() > 0.3,
            DegradedCause::Slow => recent.late > 0.0,
        };
        (is_current && self.has_no_alternative).then_some(cause)
    }

    /// When its diversion began, until all of its traffic has returned.
    pub(super) fn diverted_since(&self) -> Option<MonotonicTime> {
        Some(self.diversion.filter(|_| self.steering.keep < 1.0)?.began)
    }

    /// How much longer it stays diverted at least. `None` if it is not diverted.
    pub(super) fn hold_left(&self, now: MonotonicTime) -> Option<Duration> {
        let diversion = self.steering.diverted.and(self.diversion)?;
        Some(diversion.held_until.saturating_sub(now))
    }

    /// Diverts the tier if `worse`, the probability that another tier is better, is high enough.
    pub(super) fn try_divert(&mut self, worse: f64, pace: &RampConfig, now: MonotonicTime) -> Option<DegradedCause> {
        let is_partial = self.failing_since.is_some() && !self.estimate.is_down();
        let needed = match is_partial && self.steering.diverted.is_none() {
            true => PARTIAL_FAILURE_PROBABILITY,
            false => DIVERT_PROBABILITY,
        };
        let since = self.problem_since(now).filter(|_| worse >= needed)?;
        if let Some(diversion) = self.diversion.as_mut().filter(|_| self.steering.diverted.is_some()) {
            diversion.confirmed = now;
            self.steering.diverted = Some(self.cause());
            return None;
        }
        let earlier = self
            .diversion
            .filter(|it| now < it.confirmed.max(it.held_until) + RELAPSE_TIME);
        let relapses = earlier.map_or(0, |earlier| earlier.relapses + 1);
        // The hold-down starts with the second relapse, and doubles with each further one.
        let hold = pace.hold.saturating_mul((1 << relapses.min(16)) / 4 * 2);
        self.diversion = Some(Diversion {
            began: earlier.map_or(since, |earlier| earlier.began),
            confirmed: now,
            lossless_since: now,
            relapses,
            held_until: now + hold.min(HOLD_MAX.max(pace.hold)),
        });
        (self.steering.keep, self.steering.diverted) = (0.0, Some(self.cause()));
        self.steering.diverted
    }

    pub(super) fn postpone_warm_up(&mut self, now: MonotonicTime) {
        self.diversion.iter_mut().for_each(|it| it.lossless_since = now);
    }

    /// Positive in the periods 1, 4, 16 and so on since the last loss.
    fn warm_up_share(&self, now: MonotonicTime) -> f64 {
        let since = self
            .diversion
            .map(|it| it.lossless_since)
            .filter(|since| self.responded_at > *since && self.failing_since.is_none());
        let period = since.map_or(0, |since| {
            now.saturating_sub(since).div_duration_f64(WARM_UP_TIME) as u64
        });
        let is_due = period.is_power_of_two() && period.ilog2().is_multiple_of(2);
        if is_due { WARM_UP_SHARE } else { 0.0 }
    }

    /// Gives a diverted tier the share of requests for which it is the best place. The share rises gradually, unless
    /// the tiers in use do no better. Returns `true` when the diversion ends.
    pub(super) fn adjust_share(
        &mut self,
        worse: f64,
        is_needed: bool,
        pace: &RampConfig,
        UpdateTime { elapsed, now }: UpdateTime,
    ) -> bool {
        let Some(diversion) = self.diversion.filter(|_| self.steering.keep < 1.0) else {
            return false;
        };
        let is_held = now < diversion.held_until && !is_needed;

        let ramp = (diversion.confirmed - diversion.began).max(RAMP_MIN).min(pace.ramp);
        let reachable = match is_needed || ramp.is_zero() {
            true => 1.0,
            false if is_held => 1.0 - DIVERT_PROBABILITY,
            false => self.steering.keep.max(1.0 - DIVERT_PROBABILITY) + elapsed.div_duration_f64(ramp),
        };
        // A few probes can be lucky, so the first part of the ramp has to confirm them.
        let has_recovered = worse < RESTORE_PROBABILITY && reachable >= RESTORE_SHARE;
        self.steering.keep = reachable.min(if has_recovered {
            1.0
        } else {
            (1.0 - worse).max(self.warm_up_share(now))
        });
        has_recovered && self.steering.diverted.take().is_some()
    }
}
