//! Pools the outcomes of a region's clients for one service port, so that many clients that each send little react
//! like one client with their total rate. Deterministic, no I/O.

use std::{collections::BTreeMap, time::Duration};

use proto::registry::v1 as pb;

use super::{
    history::{EndpointHistories, OutcomeCounts, OutcomeHistory, decode_period, is_valid_report},
    outlier::log_likelihood_ratio,
};
use crate::{model::WorkloadId, route::eject::MonotonicTime};

/// A report counts for this long, which spans the longest interval between two heartbeats.
const REPORT_RETENTION: Duration = Duration::from_secs(45);
/// A pool takes no report beyond this many periods, which bounds its cost.
const POOL_PERIODS_MAX: usize = 4_096;
/// The sum is computed at most this often.
const SUM_INTERVAL: Duration = Duration::from_millis(250);
/// A client's influence is limited separately in the spans between these ages, so that old failures of others do not
/// make room for new ones of its own.
const SPAN_ENDS: [Duration; 2] = [Duration::from_secs(3), Duration::from_secs(12)];
/// A client ignores the pool if its own outcomes differ by this log-likelihood ratio.
const CONTRADICTION: f64 = 5.0;

/// The latest report of each client of one service port.
#[derive(Debug, Default)]
pub struct OutcomePool {
    reports: BTreeMap<WorkloadId, (MonotonicTime, Vec<pb::EndpointOutcomes>)>,
    periods: usize,
    /// When a report last showed trouble.
    troubled_at: Option<MonotonicTime>,
    sum: Option<(MonotonicTime, Vec<pb::EndpointOutcomes>)>,
}

impl OutcomePool {
    /// Whether a report has enough lost or late requests to start a pool.
    #[must_use]
    pub fn is_needed_for(report: &[pb::EndpointOutcomes]) -> bool {
        is_valid_report(report) && shows_trouble(&sum_report(report, Duration::ZERO), 1.0)
    }

    /// Whether no client has reported trouble for a while.
    #[must_use]
    pub fn is_expired(&self, now: MonotonicTime) -> bool {
        self.troubled_at.is_none_or(|at| now > at + REPORT_RETENTION)
    }

    /// Replaces a client's report. Returns `false` if it is empty or invalid, or the pool is full.
    pub fn record(&mut self, client: &WorkloadId, report: &[pb::EndpointOutcomes], now: MonotonicTime) -> bool {
        if Self::is_needed_for(report) {
            self.troubled_at = Some(now);
        }
        if report.is_empty() || !is_valid_report(report) {
            return false;
        }
        self.periods -= self.reports.remove(client).map_or(0, |(_, old)| count_periods(&old));
        let has_room = self.periods + count_periods(report) <= POOL_PERIODS_MAX;
        if has_room {
            self.periods += count_periods(report);
            self.reports.insert(client.clone(), (now, report.to_vec()));
        }
        has_room
    }

    /// Returns the outcomes of all clients, or nothing if they show no trouble. No client counts for more requests or
    /// more failures than the next one, so that one client alone cannot move the others.
    pub fn sum(&mut self, now: MonotonicTime) -> Vec<pb::EndpointOutcomes> {
        if let Some((_, sum)) = self.sum.as_ref().filter(|(at, _)| now < *at + SUM_INTERVAL) {
            return sum.clone();
        }
        self.reports.retain(|_, (at, _)| now < *at + REPORT_RETENTION);
        self.periods = self.reports.values().map(|(_, report)| count_periods(report)).sum();
        let reports = || {
            self.reports
                .values()
                .map(|(at, report)| (report, now.saturating_sub(*at)))
        };
        let span_of = |age| SPAN_ENDS.partition_point(|end| *end < age);
        let mut parts = [const { Vec::new() }; SPAN_ENDS.len() + 1];
        for (report, elapsed) in reports() {
            let mut sums = [OutcomeCounts::default(); SPAN_ENDS.len() + 1];
            for (age, counts) in decode_periods(report, elapsed) {
                sums[span_of(age)] += counts;
            }
            parts.iter_mut().zip(sums).for_each(|(part, sum)| part.push(sum));
        }
        let weights = parts.map(|part| limit_influence(&part));
        let mut histories = EndpointHistories::default();
        for (client, (report, elapsed)) in reports().enumerate() {
            histories.add_weighted(report, elapsed, |age| weights[span_of(age)][client]);
        }
        let is_troubled = shows_trouble(&OutcomeHistory::sum(histories.0.values()), 2.0);
        let sum = if is_troubled { histories.to_report() } else { Vec::new() };
        self.sum.insert((now, sum)).1.clone()
    }
}

fn count_periods(report: &[pb::EndpointOutcomes]) -> usize {
    report.iter().map(|endpoint| endpoint.periods.len()).sum::<usize>() + 1
}

fn decode_periods(
    report: &[pb::EndpointOutcomes],
    elapsed: Duration,
) -> impl Iterator<Item = (Duration, OutcomeCounts)> {
    let periods = report.iter().flat_map(|endpoint| &endpoint.periods);
    periods.map(move |period| decode_period(period, elapsed))
}

fn sum_report(report: &[pb::EndpointOutcomes], elapsed: Duration) -> OutcomeHistory {
    let mut history = OutcomeHistory::default();
    for (age, counts) in decode_periods(report, elapsed) {
        history.at(age).into_iter().for_each(|sum| *sum += counts);
    }
    history
}

/// Whether at least `count` of the latest requests were lost or late, and more than a healthy service loses. The bar is
/// low, because only probes are lost while a tier is diverted.
fn shows_trouble(history: &OutcomeHistory, count: f32) -> bool {
    let is_troubled =
        |sum: OutcomeCounts| sum.lost() >= count.max(sum.total() * 0.003) || sum.late >= count.max(sum.prompt * 0.5);
    history.cumulative().any(is_troubled)
}

/// Returns a weight for each client's counts that brings the largest of each kind down to the second largest.
fn limit_influence(clients: &[OutcomeCounts]) -> Vec<f32> {
    let measures: [fn(&OutcomeCounts) -> f32; 4] = [
        OutcomeCounts::lost,
        OutcomeCounts::total,
        |it| it.late,
        |it| it.late + it.prompt,
    ];
    let mut weights = vec![1.0_f32; clients.len()];
    for measure in measures {
        let top_two = |(first, second): (f32, f32), count: f32| (first.max(count), second.max(count.min(first)));
        let (_, limit) = clients.iter().map(measure).fold((0.0, 0.0), top_two);
        for (weight, count) in weights.iter_mut().zip(clients.iter().map(measure)) {
            *weight = weight.min(if count > limit { limit / count } else { 1.0 });
        }
    }
    weights
}

/// Whether a client's own outcomes at a tier differ from the pool's, as when its requests are of another kind.
pub(super) fn contradicts(own: &OutcomeHistory, pooled: &OutcomeHistory) -> bool {
    let (mut sum, mut expected) = (OutcomeCounts::default(), 0.0);
    for (own, pooled) in own.0.iter().zip(&pooled.0).filter(|(_, pooled)| pooled.total() > 0.0) {
        sum += *own;
        expected += own.total() * pooled.lost() / pooled.total();
    }
    let expected = (expected / sum.total()).clamp(0.01, 0.9);
    let loss = sum.lost() / sum.total();
    !(expected / 3.0..expected * 3.0).contains(&loss) && log_likelihood_ratio(&sum, expected) >= CONTRADICTION
}

#[cfg(test)]
mod tests;
