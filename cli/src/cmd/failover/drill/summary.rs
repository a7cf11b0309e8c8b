//! A drill's result for scripts: its JSON and its exit code.

use std::collections::BTreeMap;

use mesh::{
    codes::VerdictCause,
    traffic::{count_failed, count_total, promotion::PromotionProgress},
};
use proto::admin::v1 as pb;
use serde::Serialize;

use super::{INTERRUPTED, RUNNING, SUCCEEDED, report::measure_held_ms};
use crate::failure::{CliError, CliResult};

#[derive(Debug, Default, Serialize)]
pub(super) struct DrillSummary<'a> {
    id: &'a str,
    outcome: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    cause: Option<OutcomeCause<'a>>,
    held_ms: u64,
    /// `None` if the registry reported no measurements.
    #[serde(skip_serializing_if = "Option::is_none")]
    traffic: Option<TrafficTotals>,
    #[serde(skip_serializing_if = "Option::is_none")]
    promotion: Option<PromotionProgress>,
    #[serde(skip_serializing_if = "Option::is_none")]
    run: Option<&'a pb::DrillRun>,
}

/// Why a drill did not succeed.
#[derive(Debug, Serialize)]
struct OutcomeCause<'a> {
    kind: &'a str,
    guard: &'a str,
    service: &'a str,
    /// The evidence.
    measured: &'a str,
    /// The guard's latency limit, if it has one.
    limit_ms: Option<u64>,
}

/// The requests to all services during a drill.
#[derive(Debug, Serialize)]
struct TrafficTotals {
    requests: u64,
    failed: u64,
    p99_ms: Option<f64>,
    /// Requests by the region that served them.
    #[serde(serialize_with = "crate::render::serialize_regions")]
    regions: BTreeMap<String, u64>,
    /// Registry nodes that did not respond at the drill's end. Only the command that ran the drill knows them; a stored
    /// report lists its gaps in `run.measurements.missing`.
    #[serde(skip_serializing_if = "Option::is_none")]
    unanswered: Option<Vec<String>>,
}

impl<'a> DrillSummary<'a> {
    pub(super) fn new(run: &'a pb::DrillRun) -> Self {
        let verdict = run.verdict.as_ref().filter(|verdict| !verdict.cause.is_empty());
        Self {
            id: &run.id,
            outcome: &run.outcome,
            cause: verdict.map(OutcomeCause::new),
            held_ms: measure_held_ms(run),
            traffic: run.measurements.as_ref().map(TrafficTotals::new),
            promotion: PromotionProgress::from_run(run),
            run: Some(run),
        }
    }

    pub(super) fn with_unanswered(mut self, nodes: Option<Vec<String>>) -> Self {
        if let Some(traffic) = &mut self.traffic {
            traffic.unanswered = nodes;
        }
        self
    }

    /// The result of `drill end`, which does not wait for the report.
    pub(super) fn ended(id: &'a str) -> Self {
        Self {
            id,
            outcome: INTERRUPTED,
            ..Self::default()
        }
    }
}

impl<'a> OutcomeCause<'a> {
    fn new(verdict: &'a pb::DrillVerdict) -> Self {
        let evidence = verdict.text.split_once(&format!("guard {}: ", verdict.guard));
        Self {
            kind: &verdict.cause,
            guard: &verdict.guard,
            service: &verdict.service,
            measured: evidence.map_or(&verdict.text, |(_, evidence)| evidence),
            limit_ms: Some(verdict.limit_ms).filter(|limit| *limit > 0),
        }
    }
}

impl TrafficTotals {
    fn new(measured: &pb::DrillMeasurements) -> Self {
        let outcomes = measured.outcomes.unwrap_or_default();
        Self {
            requests: count_total(&outcomes),
            failed: count_failed(&outcomes),
            p99_ms: measured.p99_ms,
            regions: measured.regions.clone().into_iter().collect(),
            unanswered: None,
        }
    }
}

/// Fails with the reason and the next command, unless the drill succeeded.
pub(super) fn require_success(run: &pb::DrillRun) -> CliResult {
    let pb::DrillRun { id, outcome, .. } = run;
    match outcome.as_str() {
        SUCCEEDED => Ok(()),
        RUNNING => Err(
            CliError::failed(format!("drill {id} is still running")).with_hint(format!(
                "`isthmus drill watch {id}` follows it; `isthmus drill end {id}` ends it"
            )),
        ),
        _ => {
            let verdict = run.verdict.clone().unwrap_or_default();
            let error = CliError::failed(format!("drill {id} {outcome}: {}", verdict.text));
            Err(error.with_hint(suggest_next_command(&verdict)))
        }
    }
}

fn suggest_next_command(verdict: &pb::DrillVerdict) -> String {
    match (VerdictCause::from_code(&verdict.cause), verdict.service.as_str()) {
        (VerdictCause::NoTraffic, _) => {
            "run the drill for longer, and under load; `isthmus top` shows the traffic".to_owned()
        }
        (VerdictCause::LeaseExpired | VerdictCause::RegistryUnavailable, _) => {
            "`isthmus drill list` shows whether it is still running, `isthmus status` whether the registry has a leader"
                .to_owned()
        }
        (VerdictCause::Ended, _) => "`isthmus drill list` shows the drills that are still running".to_owned(),
        (VerdictCause::NotMoved, "") => "`isthmus top --regions` shows where requests are served".to_owned(),
        (_, "") | (VerdictCause::NoMeasurements | VerdictCause::NoEffect | VerdictCause::Incident, _) => {
            "isthmus doctor".to_owned()
        }
        (VerdictCause::NotMoved, service) => format!("isthmus why {service}"),
        (_, service) if verdict.limit_ms > 0 => format!("isthmus top {service} --edges --last 10m"),
        (_, service) => format!("isthmus tap {service} --failed --last 10m"),
    }
}

#[cfg(test)]
mod tests {
    use mesh::traffic::verdict::INCONCLUSIVE;
    use serde_json::json;

    use super::{
        super::{FAILED, SKIPPED, testing::build_failed_run},
        *,
    };
    use crate::failure::CliExitCode;

    #[test]
    fn json_keeps_the_fields_of_earlier_releases() {
        let ended = serde_json::to_string(&DrillSummary::ended("d1")).unwrap();
        assert_eq!(ended, r#"{"id":"d1","outcome":"INTERRUPTED","held_ms":0}"#);
        let run = build_failed_run();
        let summary = DrillSummary::new(&run).with_unanswered(Some(vec!["10.0.0.2:15012".into()]));
        let mut json = serde_json::to_value(summary).unwrap();
        assert_eq!(json.as_object_mut().unwrap().remove("run").unwrap()["origin"], "eu");
        let expected = json!({
            "id": "d1", "outcome": "FAILED", "held_ms": 3_000,
            "cause": {"kind": "breach", "guard": "--min-success 99", "service": "pay.shop",
                "measured": "15 of 105 requests failed", "limit_ms": null},
            "traffic": {"requests": 105, "failed": 15, "p99_ms": 46.0, "regions": {"eu": 20, "us": 80},
                "unanswered": ["10.0.0.2:15012"]},
        });
        assert_eq!(json, expected);
    }

    #[test]
    fn only_a_succeeded_drill_exits_with_zero() {
        let mut run = build_failed_run();
        for outcome in [
            FAILED,
            INCONCLUSIVE,
            INTERRUPTED,
            SKIPPED,
            RUNNING,
            "FROM-A-NEWER-RELEASE",
        ] {
            run.outcome = outcome.into();
            let error = require_success(&run).unwrap_err();
            assert_eq!(error.exit, CliExitCode::Failed);
            assert!(error.to_string().contains("\n  next: "), "{error}");
        }
        run.outcome = SUCCEEDED.into();
        assert!(require_success(&run).is_ok());
    }
}
