//! Evaluates a version against a rollout's objectives, using measurements from its clients' proxies. A small sample
//! cannot pass, but it fails as soon as the minimum sample could no longer meet the objective. Deterministic, no I/O.

use std::time::Duration;

use crate::{
    rules::isthmus::rollout::{LatencyObjective, ObjectiveResult, analysis::RolloutObjectives},
    traffic::RequestStats,
};

impl RolloutObjectives {
    #[must_use]
    pub fn evaluate(&self, counts: &RequestStats) -> ObjectiveResult {
        let requests = counts.slo_total(None);
        // Assume that the requests still missing from the minimum sample all succeed, so that a small sample fails only
        // if it cannot recover.
        let is_too_many = |limit: Option<Duration>, part: f64| {
            let sample = counts.slo_total(limit).max(self.requests_min);
            counts.slo_misses(limit) as f64 > (1.0 - part) * sample as f64 + 1e-6
        };
        if is_too_many(None, self.success) {
            let worst = match counts.failed.iter().max_by_key(|(_, count)| **count) {
                Some((reason, count)) if *count >= counts.waiting.overdue => format!(", most with {reason}"),
                _ => ", most still without a response".to_owned(),
            };
            return ObjectiveResult::Breached(format!(
                "{} of {requests} requests failed{worst}; {} % allowed",
                counts.slo_misses(None),
                round_for_display((1.0 - self.success) * 100.0),
            ));
        }
        if let Some(LatencyObjective { part, limit }) = &self.latency
            && is_too_many(Some(*limit), *part)
        {
            return ObjectiveResult::Breached(format!(
                "{} of {} requests took longer than {} ms; {} % allowed",
                counts.slo_misses(Some(*limit)),
                counts.slo_total(Some(*limit)),
                limit.as_millis(),
                round_for_display((1.0 - part) * 100.0),
            ));
        }
        if requests < self.requests_min {
            ObjectiveResult::Few
        } else {
            ObjectiveResult::Good
        }
    }
}

/// Rounds to four decimals, to hide floating-point noise.
fn round_for_display(value: f64) -> f64 {
    (value * 1e4).round() / 1e4
}
