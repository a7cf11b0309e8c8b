//! Counts of judged attempts by age, in periods that grow with it. Histories of endpoints and of clients can be added.
//! Deterministic, no I/O.

use std::{
    collections::BTreeMap,
    ops::{AddAssign, Range},
    time::Duration,
};

use proto::registry::v1 as pb;

use crate::{model::EndpointId, traffic::client_errors::ClientErrorRate};

/// Each period ends 1.4 times as far back as the one before, from [`FIRST_PERIOD`] to about six minutes.
pub(super) const PERIODS: usize = 27;
const FIRST_PERIOD: Duration = Duration::from_millis(32);
/// The most periods in one report, of all its endpoints together.
const REPORT_PERIODS_MAX: usize = 512;

/// The attempts of one period. An attempt counts once for whether it succeeded, and once for whether it was late.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct OutcomeCounts {
    pub(super) succeeded: f32,
    pub(super) failed: f32,
    /// The application said that it is overloaded.
    pub(super) rejected: f32,
    /// No response came, or not the whole one.
    pub(super) stalled: f32,
    pub(super) prompt: f32,
    pub(super) late: f32,
    /// The successes that were client errors and redirects. Only those that come to count as failed are pooled.
    pub(super) client_errors: f32,
    pub(super) redirects: f32,
    /// The attempts that the server's proxy denied. They are neither successes nor losses by themselves.
    pub(super) denied: f32,
}

impl OutcomeCounts {
    pub(super) fn lost(&self) -> f32 {
        self.failed + self.rejected + self.stalled
    }

    pub(super) fn total(&self) -> f32 {
        self.succeeded + self.lost()
    }

    /// Whether most of the lost attempts were rejections, as under overload.
    pub(super) fn is_mostly_rejected(&self) -> bool {
        self.rejected * 2.0 > self.lost()
    }

    pub(super) fn combine(self, other: Self, operation: impl Fn(f32, f32) -> f32) -> Self {
        Self {
            succeeded: operation(self.succeeded, other.succeeded),
            failed: operation(self.failed, other.failed),
            rejected: operation(self.rejected, other.rejected),
            stalled: operation(self.stalled, other.stalled),
            prompt: operation(self.prompt, other.prompt),
            late: operation(self.late, other.late),
            client_errors: operation(self.client_errors, other.client_errors),
            redirects: operation(self.redirects, other.redirects),
            denied: operation(self.denied, other.denied),
        }
    }
}

impl AddAssign for OutcomeCounts {
    fn add_assign(&mut self, other: Self) {
        *self = self.combine(other, |one, other| one + other);
    }
}

/// Counts by period, newest first.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct OutcomeHistory(pub(super) [OutcomeCounts; PERIODS]);

/// The ages that a period covers.
pub(super) fn period_ages(period: usize) -> Range<Duration> {
    let start = |period: usize| FIRST_PERIOD.mul_f64((period as f64 / 2.0).exp2() - 1.0);
    start(period)..start(period + 1)
}

/// The period of an age. It is [`PERIODS`] or more if no history goes back that far.
pub(super) fn period_of(age: Duration) -> usize {
    let [age, first] = [age, FIRST_PERIOD].map(|time| time.as_millis().min(1 << 30) as u64);
    ((age + first).pow(2) / first.pow(2)).ilog2() as usize
}

impl OutcomeHistory {
    pub(super) fn at(&mut self, age: Duration) -> Option<&mut OutcomeCounts> {
        self.0.get_mut(period_of(age))
    }

    /// Forgets the period of `age` and all older ones.
    pub(super) fn clear_from(&mut self, age: Duration) {
        self.0[period_of(age).min(PERIODS)..].fill(OutcomeCounts::default());
    }

    pub(super) fn total(&self) -> OutcomeCounts {
        self.cumulative().last().unwrap_or_default()
    }

    /// Sums the periods up to the one of `age`.
    pub(super) fn within(&self, age: Duration) -> OutcomeCounts {
        self.cumulative().take(period_of(age) + 1).last().unwrap_or_default()
    }

    /// Whether attempts within `age` were late, and not clearly less often than those of `other` have stalled in the same time.
    pub(super) fn explains_stalls_of(&self, other: &Self, age: Duration) -> bool {
        let rate = |bad: f32, good: f32| ClientErrorRate {
            errors: bad.into(),
            responses: (bad + good).into(),
        };
        let mut spans = self.cumulative().zip(other.cumulative()).zip(other.0);
        let is_excess = spans.any(|((own, other), oldest)| {
            oldest.stalled > 0.0 && rate(other.stalled, other.succeeded).exceeds(rate(own.late, own.prompt), 1.0)
        });
        self.within(age).late > 0.0 && !is_excess
    }

    /// Sums the newest periods that have this many attempts, or else those of half a minute.
    pub(super) fn latest(&self, attempts: f32) -> OutcomeCounts {
        let enough = self.cumulative().find(|sum| sum.total() >= attempts);
        enough.unwrap_or_else(|| self.within(Duration::from_secs(30)))
    }

    /// The sums of the newest period, the newest two, and so on.
    pub(super) fn cumulative(&self) -> impl Iterator<Item = OutcomeCounts> {
        self.0.iter().scan(OutcomeCounts::default(), |sum, counts| {
            *sum += *counts;
            Some(*sum)
        })
    }

    pub(super) fn sum<'a>(histories: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut sum = Self::default();
        for history in histories {
            sum.0.iter_mut().zip(history.0).for_each(|(sum, counts)| *sum += counts);
        }
        sum
    }
}

/// The history of each endpoint of one service port, as proxies and the registry exchange it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EndpointHistories(pub(super) BTreeMap<EndpointId, OutcomeHistory>);

impl EndpointHistories {
    /// Adds a report that was made `elapsed` ago.
    pub fn add_report(&mut self, report: &[pb::EndpointOutcomes], elapsed: Duration) {
        self.add_weighted(report, elapsed, |_| 1.0);
    }

    /// `weight` maps an age to the factor for its counts.
    pub(super) fn add_weighted(
        &mut self,
        report: &[pb::EndpointOutcomes],
        elapsed: Duration,
        weight: impl Fn(Duration) -> f32,
    ) {
        for endpoint in report {
            let Ok(id) = EndpointId::parse(&endpoint.id) else {
                continue;
            };
            let history = self.0.entry(id).or_default();
            for (age, counts) in endpoint.periods.iter().map(|period| decode_period(period, elapsed)) {
                if let Some(sum) = history.at(age) {
                    *sum = sum.combine(counts, |sum, count| sum + count * weight(age));
                }
            }
        }
    }

    /// Encodes the histories. If they are too long, their oldest periods are left out.
    #[must_use]
    pub fn to_report(&self) -> Vec<pb::EndpointOutcomes> {
        let is_used = |history: &OutcomeHistory, period: usize| history.0[period] != OutcomeCounts::default();
        let mut used = 0;
        let fits = |period: &usize| {
            used += self.0.values().filter(|history| is_used(history, *period)).count();
            used <= REPORT_PERIODS_MAX
        };
        let periods = 0..(0..PERIODS).take_while(fits).count();
        let encode = |(id, history): (&EndpointId, &OutcomeHistory)| {
            let periods = periods.clone().filter(|period| is_used(history, *period));
            pb::EndpointOutcomes {
                id: id.to_string(),
                periods: periods.map(|period| encode_period(period, history.0[period])).collect(),
            }
        };
        let endpoints = self.0.iter().map(encode);
        endpoints.filter(|endpoint| !endpoint.periods.is_empty()).collect()
    }
}

/// Whether a report is no longer than a proxy makes it.
pub(super) fn is_valid_report(report: &[pb::EndpointOutcomes]) -> bool {
    let periods: usize = report.iter().map(|endpoint| endpoint.periods.len().max(1)).sum();
    periods <= REPORT_PERIODS_MAX && report.iter().all(|endpoint| EndpointId::parse(&endpoint.id).is_ok())
}

fn encode_period(period: usize, counts: OutcomeCounts) -> pb::OutcomePeriod {
    let ages = period_ages(period);
    pb::OutcomePeriod {
        age_ms: ((ages.start + ages.end) / 2).as_millis() as u32,
        succeeded: counts.succeeded,
        failed: counts.failed,
        rejected: counts.rejected,
        stalled: counts.stalled,
        prompt: counts.prompt,
        late: counts.late,
    }
}

/// Returns the age and counts of a period that was reported `elapsed` ago. An impossible count becomes 0.
pub(super) fn decode_period(period: &pb::OutcomePeriod, elapsed: Duration) -> (Duration, OutcomeCounts) {
    let read = |count: f32| if (0.0..1e9).contains(&count) { count } else { 0.0 };
    let counts = OutcomeCounts {
        succeeded: read(period.succeeded),
        failed: read(period.failed),
        rejected: read(period.rejected),
        stalled: read(period.stalled),
        prompt: read(period.prompt),
        late: read(period.late),
        ..OutcomeCounts::default()
    };
    (Duration::from_millis(period.age_ms.into()) + elapsed, counts)
}
