//! Estimates how many requests a tier loses now, and how sure that is. Deterministic, no I/O.
//!
//! The estimate is a probability for each of a few rates. Every period of the history updates it by Bayes' rule, and
//! between two periods the rate may have changed. So three failures in a row are enough to show a hang, a hundred
//! requests show 3 % of errors, and a tier that gets no requests slowly becomes worth trying again.

use std::{array, sync::LazyLock, time::Duration};

use super::history::{OutcomeCounts, OutcomeHistory, PERIODS, period_ages, period_of};

const LEVELS: usize = 16;
/// The rates that are told apart.
const RATES: [f64; LEVELS] = [
    0.001, 0.005, 0.01, 0.02, 0.03, 0.045, 0.07, 0.1, 0.15, 0.22, 0.32, 0.45, 0.6, 0.75, 0.9, 0.998,
];
/// The logarithms of each rate and of its complement.
static LOGARITHMS: LazyLock<[(f64, f64); LEVELS]> = LazyLock::new(|| RATES.map(|rate| (rate.ln(), (-rate).ln_1p())));
/// How likely each rate is for a tier of which nothing is known: it is healthy, or else most likely down.
const PRIOR: [f64; LEVELS] = [
    0.88, 0.04, 0.02, 0.003, 0.003, 0.003, 0.003, 0.003, 0.003, 0.003, 0.003, 0.003, 0.003, 0.003, 0.003, 0.024,
];
/// How likely it is that a common cause hits a tier to any other degree, relative to sparing it.
const OTHER_DEGREE: f64 = 0.3;
/// A smaller difference between two loss rates is not worth a longer way.
const LOSS_MARGIN: f64 = 0.015;
/// A tier that loses this much is down, not overloaded. Failing fast does not make it a better place.
const OUTAGE_LOSS: f64 = 0.8;
/// A tier is slow if this many of its responses are late. It is high, because many services have some slow requests.
const SLOW_RATE: f64 = 0.7;

/// A probability for each of [`RATES`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct RateEstimate([f64; LEVELS]);

impl Default for RateEstimate {
    fn default() -> Self {
        Self(PRIOR)
    }
}

impl RateEstimate {
    fn observe(&mut self, bad: f32, good: f32) {
        if bad + good > 0.0 {
            let likelihoods = LOGARITHMS.map(|(rate, rest)| f64::from(bad) * rate + f64::from(good) * rest);
            let best = likelihoods.into_iter().fold(f64::MIN, f64::max);
            let weights: [f64; LEVELS] = array::from_fn(|level| self.0[level] * (likelihoods[level] - best).exp());
            let sum: f64 = weights.iter().sum();
            self.0 = weights.map(|weight| weight / sum);
        }
    }

    /// Allows that the rate has changed to one of `other`, with this probability.
    fn blend(&mut self, other: &[f64; LEVELS], probability: f64) {
        self.0 = array::from_fn(|level| self.0[level] + (other[level] - self.0[level]) * probability);
    }

    /// Assumes that the rate has become at least that of `other`.
    fn raise_to(&mut self, other: &Self) {
        let (mut own, mut others) = (0.0, 0.0);
        for level in 0..LEVELS {
            let below = own * others;
            (own, others) = (own + self.0[level], others + other.0[level]);
            self.0[level] = own * others - below;
        }
    }

    pub(super) fn probability(&self, matches: impl Fn(f64) -> bool) -> f64 {
        let levels = RATES.into_iter().zip(self.0);
        levels.filter(|(rate, _)| matches(*rate)).map(|(_, it)| it).sum()
    }

    /// The probability that `holds` is true of this rate and the other.
    fn compare(&self, other: &Self, holds: impl Fn(f64, f64) -> bool) -> f64 {
        let levels = RATES.into_iter().zip(self.0);
        levels
            .map(|(own, it)| it * other.probability(|other| holds(own, other)))
            .sum()
    }

    pub(super) fn mean(&self) -> f64 {
        RATES.iter().zip(self.0).map(|(rate, it)| rate * it).sum()
    }
}

/// The failure of a tier, which may have hit the others too.
#[derive(Clone, Copy, Debug)]
pub(super) struct CommonCause {
    pub(super) age: Duration,
    pub(super) failing: TierEstimate,
    /// The probability that another tier is healthy all the same.
    pub(super) spared: f64,
}

/// How many of a tier's requests are lost, and how many are late.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct TierEstimate {
    pub(super) loss: RateEstimate,
    pub(super) lateness: RateEstimate,
}

impl TierEstimate {
    /// `change_rate` maps an age to how many times per second the tier's health may have changed then.
    pub(super) fn new(
        history: &OutcomeHistory,
        change_rate: impl Fn(Duration) -> f64,
        cause: Option<&CommonCause>,
    ) -> Self {
        let mut estimate = Self::default();
        let cause_period = cause.map(|cause| period_of(cause.age).min(PERIODS - 1));
        // The prior does not fade.
        let oldest = history.0.iter().rposition(|counts| *counts != OutcomeCounts::default());
        let periods = oldest.max(cause_period).map_or(0, |oldest| oldest + 1);
        for (period, counts) in history.0[..periods].iter().enumerate().rev() {
            let ages = period_ages(period);
            let changes = change_rate(ages.start) * (ages.end - ages.start).as_secs_f64();
            let changed = -(-changes).exp_m1();
            let cause = cause.filter(|_| cause_period == Some(period));
            let OutcomeCounts { late, prompt, .. } = *counts;
            for (rate, failing, bad, good) in [
                (
                    &mut estimate.loss,
                    cause.map(|it| &it.failing.loss),
                    counts.lost(),
                    counts.succeeded,
                ),
                (
                    &mut estimate.lateness,
                    cause.map(|it| &it.failing.lateness),
                    late,
                    prompt,
                ),
            ] {
                if let Some((cause, failing)) = cause.zip(failing) {
                    rate.raise_to(failing);
                    rate.blend(&[1.0 / LEVELS as f64; LEVELS], cause.spared * OTHER_DEGREE);
                    rate.blend(&PRIOR, cause.spared);
                }
                rate.blend(&PRIOR, changed);
                rate.observe(bad, good);
            }
        }
        estimate
    }

    /// The probability that the tier loses clearly more requests than a healthy one.
    pub(super) fn failing(&self) -> f64 {
        self.loss.probability(|rate| rate > RATES[0] + LOSS_MARGIN)
    }

    pub(super) fn is_down(&self) -> bool {
        self.loss.mean() > OUTAGE_LOSS
    }

    /// The probability that most of its responses are late.
    pub(super) fn slow(&self) -> f64 {
        self.lateness.probability(|rate| rate >= SLOW_RATE)
    }

    /// The probability that `other` loses clearly fewer requests or, if latency counts, is faster and loses no more.
    pub(super) fn worse_than(&self, other: &Self, counts_latency: bool) -> f64 {
        // Neighboring rates are not told apart, because a true rate between them would look like either.
        let is_clearly_lower = |own: f64, other: f64| other < own - LOSS_MARGIN && other < (own * 0.6).max(own - 0.2);
        let fewer = self.loss.compare(&other.loss, is_clearly_lower);
        if !counts_latency || self.is_down() && other.is_down() {
            return fewer;
        }
        let no_more = self
            .loss
            .compare(&other.loss, |own, other| other < own + LOSS_MARGIN / 2.0);
        fewer + (no_more - fewer) * self.slow() * (1.0 - other.slow())
    }
}
