//! Converts an OpenSLO `SLO` to a service level objective. Its queries are not run; the proxies' measurements are used
//! instead. Deterministic, no I/O.

use std::time::Duration;

use super::{
    objective::{SloSpec, SloTarget},
    rollout::{read_percent, read_service},
};
use crate::rules::{ObjectMetadata, SpecField};

/// Maximum targets per SLO, since every registry node tracks each one.
const PROMISES_MAX: usize = 8;

/// Parses an OpenSLO `SLO` object.
pub(in crate::rules) fn read_open_slo(object: &SpecField<'_>, metadata: &ObjectMetadata) -> Option<SloSpec> {
    let spec = object.get("spec");
    object.get("metadata").get("displayName").mark_all_read();
    spec.get("description").mark_all_read();
    let _ = spec.get("budgetingMethod").one_of(&["Occurrences"]);
    spec.get("alertPolicies")
        .warn_if_present("has no effect: `isthmus doctor` and the Prometheus alert warn when the error budget burns");
    let queries = spec.get("indicator").raw().map(ToString::to_string).unwrap_or_default();
    let text = "is not queried: the proxies count the requests that fail, and for an objective with a value those that take longer";
    spec.warn_keys(&["indicator", "indicatorRef"], text);
    let objectives = spec.get("objectives");
    let items = objectives.items_up_to(PROMISES_MAX);
    if items.is_empty() {
        objectives.reject("is missing; write for example [{target: 0.999}]");
    }
    let mut targets: Vec<SloTarget> = Vec::new();
    for item in &items {
        match read_target(item, &queries) {
            Some(promise) if targets.iter().any(|other| other.limit == promise.limit) => {
                item.reject("counts the same requests as an earlier objective; keep the stricter one");
            }
            promise => targets.extend(promise),
        }
    }
    let days = read_window_days(&spec.get("timeWindow"));
    Some(SloSpec {
        service: read_service(&spec.get("service").required(), metadata)?,
        promises: targets,
        days: days?,
    })
}

/// Parses one objective. `value` is in seconds if the queried metric ends in `_seconds`, and otherwise in milliseconds
/// like Istio's metrics.
fn read_target(item: &SpecField<'_>, queries: &str) -> Option<SloTarget> {
    item.get("displayName").mark_all_read();
    let _ = item.get("op").one_of(&["lte", "lt"]);
    let value = item.get("value");
    let unit = if queries.contains("_seconds") { 1e3 } else { 1.0 };
    let to_duration = |value: f64| Duration::from_millis((value * unit).round() as u64);
    let limit = value.number().map(to_duration);
    if limit.is_some_and(|limit| limit.is_zero() || limit > Duration::from_secs(3_600)) {
        value.reject("is not a time from 1 ms to 1 h; write milliseconds, or seconds where the indicator's metric ends in _seconds");
    }
    if !value.is_some() && (queries.contains("_bucket") || queries.contains("thresholdMetric")) {
        value.reject("is missing, and the indicator is about latency; write how long a good request may take");
    }
    let (target, percent) = (item.get("target"), item.get("targetPercent"));
    if target.is_some() == percent.is_some() {
        item.reject("needs one of target and targetPercent");
    }
    let part = target.number();
    if part.is_some_and(|part| !(0.0..1.0).contains(&part)) {
        target.reject("is not from 0 to below 1; write for example 0.999");
    }
    let part = part.or(read_percent(&percent))?;
    Some(SloTarget { part, limit })
}

fn read_window_days(field: &SpecField<'_>) -> Option<u32> {
    let Some(window) = field.items_up_to(1).pop() else {
        return Some(super::objective::DEFAULT_WINDOW_DAYS);
    };
    window.get("calendar").mark_all_read();
    if !window.get("isRolling").flag() {
        window.warn_keep_checking("is treated as a rolling window; the budget does not reset with the calendar");
    }
    let duration = window.get("duration").required();
    let text = duration.text()?;
    let read = |(unit, days)| text.strip_suffix(unit)?.parse::<u32>().ok()?.checked_mul(days);
    let days = [('d', 1), ('w', 7), ('M', 30), ('Q', 90)].into_iter().find_map(read);
    let days = days.filter(|days| (7..=90).contains(days));
    days.or_else(|| duration.reject_as_none("is not from 7 to 90 days; write for example 28d or 4w"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::rules::{
        Spec,
        testing::{assert_finding, build_test_object, parse_valid},
    };

    fn build_open_slo(metric: &str, objectives: Value) -> Value {
        let indicator = json!({"spec": {"ratioMetric": {"good": {"metricSource": {"spec": {"query": metric}}}}}});
        let spec = json!({"service": "pay", "budgetingMethod": "Occurrences", "indicator": indicator,
            "timeWindow": [{"duration": "4w", "isRolling": true}], "objectives": objectives});
        build_test_object("openslo/v1", "SLO", &spec)
    }

    #[test]
    fn openslo_objectives_become_targets() {
        for (metric, objective, limit) in [
            ("requests_total", json!({"target": 0.5}), None),
            (
                "duration_seconds_bucket",
                json!({"op": "lte", "value": 0.3, "targetPercent": 50}),
                Some(300),
            ),
            (
                "duration_milliseconds_bucket",
                json!({"value": 300, "target": 0.5}),
                Some(300),
            ),
        ] {
            let Spec::Objective(read) = parse_valid(&build_open_slo(metric, json!([objective]))) else {
                panic!("{metric}")
            };
            assert_eq!((read.service.name(), read.days), ("pay", 28));
            assert_eq!(
                read.promises,
                [SloTarget {
                    part: 0.5,
                    limit: limit.map(Duration::from_millis)
                }]
            );
        }
    }

    #[test]
    fn objectives_that_would_be_misread_are_rejected() {
        for (metric, objectives, path) in [
            ("duration_bucket", json!([{"target": 0.9}]), "spec.objectives[0].value"),
            (
                "duration",
                json!([{"target": 0.9, "value": 0.3}]),
                "spec.objectives[0].value",
            ),
            ("requests", json!([{"target": 99.9}]), "spec.objectives[0].target"),
            (
                "requests",
                json!([{"target": 0.9, "op": "gt", "value": 5}]),
                "spec.objectives[0].op",
            ),
            (
                "requests",
                json!([{"target": 0.9}, {"target": 0.99}]),
                "spec.objectives[1]",
            ),
        ] {
            assert_finding(&build_open_slo(metric, objectives), "refused", path, "");
        }
    }
}
