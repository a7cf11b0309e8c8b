//! The demo's report as JSON or a table: statistics per scenario, and any violated guarantees. Deterministic, no I/O.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use lab::tally::{LoadStats, quantile};
use serde::Serialize;

use crate::render::{TextTable, format_millis, join_items, saturating_millis};

#[doc(hidden)]
pub use crate::compat::demo_report::*;

/// The results of a demo run. Its JSON form is a stable interface, used to compare runs and versions.
#[derive(Clone, Debug, Default, Serialize)]
pub struct DemoReport {
    /// Requests from the main client, during and between scenarios.
    pub requests: u64,
    /// Requests that failed or timed out.
    pub failed: u64,
    /// Results per scenario.
    pub acts: Vec<ScenarioResult>,
    /// Time from an endpoint's registration until a proxy in another region has applied it.
    pub convergence_ms: LatencyPercentiles,
    /// Memory (PSS) while idle, the largest process of each kind.
    pub memory_mb: BTreeMap<String, f64>,
    /// Violated guarantees; empty if the demo passed.
    pub broken: Vec<String>,
}

/// The results of one demo scenario.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ScenarioResult {
    /// `steady`, `workload-killed`, `region-silent`, `region-killed`, `failback`, `quota`, `leader-killed`,
    /// `replicas-lost` or `application-hangs`.
    pub name: &'static str,
    /// Requests sent during the scenario.
    pub requests: u64,
    /// Requests that failed or timed out.
    pub failed: u64,
    /// How long clients, or registry writes, were affected by the failure.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time_to_shift_ms: Option<u64>,
    /// Rate-limited requests of the limited tenant. Set only in the quota scenario.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refused: Option<u64>,
    /// Percentage of responses per serving region.
    pub share: BTreeMap<String, f64>,
    /// Response latency.
    pub latency_ms: LatencyPercentiles,
    /// Latency of the slowest response.
    pub slowest_ms: f64,
}

/// Median and 99th percentile latency, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct LatencyPercentiles {
    pub p50: f64,
    pub p99: f64,
}

impl LatencyPercentiles {
    pub(crate) fn from_durations(spans: &mut [Duration]) -> Self {
        spans.sort_unstable();
        let at = |q| rounded_millis(quantile(spans, q).unwrap_or_default());
        Self {
            p50: at(0.5),
            p99: at(0.99),
        }
    }
}

/// Converts to milliseconds, rounded to 0.1 ms, the precision of the measurement.
fn rounded_millis(span: Duration) -> f64 {
    (span.as_secs_f64() * 10_000.0).round() / 10.0
}

impl ScenarioResult {
    pub(crate) fn new(name: &'static str, figures: &LoadStats, shift: Option<Duration>) -> Self {
        let share = |region: &Arc<str>| (region.to_string(), (figures.share(region) * 10.0).round() / 10.0);
        Self {
            name,
            requests: figures.requests,
            failed: figures.failed,
            time_to_shift_ms: shift.map(saturating_millis),
            refused: None,
            share: figures.served.keys().map(share).collect(),
            latency_ms: LatencyPercentiles {
                p50: rounded_millis(figures.latency(0.5)),
                p99: rounded_millis(figures.latency(0.99)),
            },
            slowest_ms: rounded_millis(figures.slowest()),
        }
    }
}

impl DemoReport {
    /// Records a violated guarantee unless `ok` is true.
    pub(crate) fn check_guarantee(&mut self, ok: bool, message: impl FnOnce() -> String) {
        if !ok {
            self.broken.push(message());
        }
    }

    /// Formats the final summary table.
    pub(crate) fn render_summary(&self, regions: &[String]) -> String {
        let mut table =
            TextTable::new("SCENARIO | REQUESTS | FAILED | TIME TO SHIFT | P50 | P99 | SLOWEST | SERVED BY");
        for act in &self.acts {
            let shares = regions.iter().filter_map(|region| {
                let share = act.share.get(region)?;
                Some(format!("{region} {share:.0}%"))
            });
            let refused = act.refused.map(|n| format!("; {n} of the limited tenant refused"));
            table.add_row(&[
                &act.name,
                &act.requests,
                &act.failed,
                &act.time_to_shift_ms.map(format_millis).unwrap_or_default(),
                &format!("{:.1}ms", act.latency_ms.p50),
                &format!("{:.1}ms", act.latency_ms.p99),
                &format!("{:.0}ms", act.slowest_ms),
                &(join_items(shares, "  ") + &refused.unwrap_or_default()),
            ]);
        }
        let memory = self.memory_mb.iter().map(|(kind, mb)| format!("{kind} {mb:.1} MB"));
        format!(
            "{}\n{} requests, {} failed\nnew endpoint seen in the other regions: p50 {:.0}ms, p99 {:.0}ms\nmemory, idle: {}",
            table.render_or("no scenarios"),
            self.requests,
            self.failed,
            self.convergence_ms.p50,
            self.convergence_ms.p99,
            join_items(memory, ", "),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn quantiles_are_values_that_occurred() {
        let spans: Vec<_> = (1..=100).map(|ms| MS * ms).collect();
        assert_eq!(quantile(&spans, 0.5), Some(MS * 50));
        assert_eq!(quantile(&spans, 0.99), Some(MS * 99));
        assert_eq!(quantile(&spans[..1], 0.99), Some(MS));
        assert_eq!(quantile(&[], 0.5), None);
    }

    #[test]
    fn json_has_documented_fields_and_omits_absent_failover_time() {
        let mut report = DemoReport {
            requests: 10,
            acts: vec![
                ScenarioResult {
                    name: "steady",
                    requests: 4,
                    ..ScenarioResult::default()
                },
                ScenarioResult {
                    name: "region-killed",
                    requests: 6,
                    failed: 1,
                    time_to_shift_ms: Some(700),
                    ..ScenarioResult::default()
                },
            ],
            ..DemoReport::default()
        };
        report.memory_mb.insert("proxy".into(), 12.5);
        let json = serde_json::to_value(&report).unwrap();
        assert_eq!(json["requests"], 10);
        assert_eq!(json["failed"], 0);
        assert_eq!(json["acts"][0]["name"], "steady");
        assert!(json["acts"][0].get("time_to_shift_ms").is_none());
        assert_eq!(json["acts"][1]["time_to_shift_ms"], 700);
        assert_eq!(json["convergence_ms"]["p99"], 0.0);
        assert_eq!(json["memory_mb"]["proxy"], 12.5);
    }

    #[test]
    fn table_lists_scenarios_and_serving_regions() {
        let act = ScenarioResult {
            name: "failback",
            share: [("eu".to_owned(), 96.0), ("us".to_owned(), 4.0)].into(),
            ..ScenarioResult::default()
        };
        let report = DemoReport {
            acts: vec![act],
            ..DemoReport::default()
        };
        let text = report.render_summary(&["eu".to_owned(), "us".to_owned(), "ap".to_owned()]);
        assert!(text.contains("failback") && text.contains("eu 96%  us 4%"), "{text}");
    }

    #[test]
    fn only_violated_guarantees_are_recorded() {
        let mut report = DemoReport::default();
        report.check_guarantee(true, || "not this".into());
        report.check_guarantee(false, || "2 requests failed".into());
        assert_eq!(report.broken, ["2 requests failed"]);
    }
}
