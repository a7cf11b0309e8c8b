use std::sync::Arc;

use serde_json::{Value, json};

use super::{DrillScheduleSpec, describe_drill, parse_drill_spec};
use crate::{
    model::Timestamp,
    rules::{
        Spec,
        testing::{assert_finding, build_test_object, parse_valid},
    },
};

#[test]
fn every_kind_of_drill_is_parsed_and_described() {
    for (spec, summary) in [
        (json!({"region": "eu"}), "evacuate eu"),
        (
            json!({"region": "eu", "zone": "a", "percent": 50}),
            "evacuate 50 % of zone a in eu",
        ),
        (
            json!({"region": "eu", "service": "pay.shop", "steps": [10, 100]}),
            "evacuate pay.shop in eu in 2 steps",
        ),
        (json!({"cutLink": {"peer": "us"}}), "cut the registry link to us"),
        (
            json!({"gateway": {"id": "gw-1", "drain": true}}),
            "take gateway gw-1 out",
        ),
        (
            json!({"fault": {"service": "pay.shop", "delay": "1.5s"}}),
            "delay requests to pay.shop by 1500 ms",
        ),
    ] {
        assert_eq!(describe_drill(&parse_drill_spec(&spec).unwrap()), summary);
    }
    let spec = json!({"region": "eu", "for": "1500ms", "minSuccess": 99.5, "maxP99": "300ms"});
    let spec = parse_drill_spec(&spec).unwrap();
    let guards = spec.guards.unwrap();
    assert_eq!(
        (spec.for_seconds, guards.min_success, guards.max_p99_ms),
        (2, 99.5, 300)
    );
}

#[test]
fn invalid_drills_are_rejected_by_field() {
    for (spec, start) in [
        (json!({}), "spec.region: is missing"),
        (
            json!({"region": "eu", "cutLink": {"peer": "us"}}),
            "spec.cutLink: cannot be combined with region",
        ),
        (
            json!({"region": "eu", "steps": [50, 50]}),
            "spec.steps: must be ascending",
        ),
        (
            json!({"region": "eu", "steps": [50], "percent": 10}),
            "spec.percent: cannot be combined",
        ),
        (json!({"region": "eu", "for": "25h"}), "spec.for: is longer"),
        (json!({"region": "eu", "zones": "a"}), "spec.zones: unknown field"),
        (
            json!({"gateway": {"id": "gw-1"}, "zone": "a"}),
            "spec.zone: applies only",
        ),
        (
            json!({"fault": {"service": "pay.shop"}}),
            "spec.fault.delay: is missing",
        ),
    ] {
        let error = parse_drill_spec(&spec).unwrap_err();
        assert!(error.starts_with(start), "{error}");
    }
}

/// A daily schedule for a drill of 30 minutes, with these further fields.
fn build_schedule(fields: &Value) -> Value {
    let mut spec = json!({"every": "24h", "drill": {"region": "eu", "for": "30m"}});
    spec.as_object_mut()
        .unwrap()
        .extend(fields.as_object().unwrap().clone());
    let mut object = build_test_object("isthmus.dev/v1", "DrillSchedule", &spec);
    object["metadata"]["namespace"] = json!("isthmus-system");
    object
}

fn parse_schedule(fields: &Value) -> Arc<DrillScheduleSpec> {
    match parse_valid(&build_schedule(fields)) {
        Spec::DrillSchedule(schedule) => schedule,
        other => panic!("{other:?}"),
    }
}

/// A time in June 2026, whose first day is a Monday.
fn in_june(day: u8, utc: &str) -> Timestamp {
    Timestamp::parse_rfc3339(&format!("2026-06-{day:02}T{utc}:00Z")).unwrap()
}

#[test]
fn scheduled_drill_must_fit_wholly_into_a_window() {
    let schedule = parse_schedule(&json!({"utcOffset": "+02:00", "windows": [
        {"days": ["Tue"], "from": "10:00", "to": "16:00"},
        {"days": ["Sun"], "from": "23:00", "to": "03:00"},
    ]}));
    for (day, utc, is_due) in [
        (2, "07:59", false),
        (2, "08:00", true),
        (2, "13:30", true),
        (2, "13:31", false),
        (3, "09:00", false),
        (7, "20:59", false),
        (8, "00:30", true),
        (8, "00:31", false),
    ] {
        assert_eq!(schedule.is_due(in_june(day, utc), None, None), is_due, "{day} {utc}");
    }
}

#[test]
fn schedule_waits_its_interval_after_a_run_and_a_tenth_after_a_skip() {
    let (schedule, last) = (parse_schedule(&json!({})), Some(in_june(1, "10:00")));
    assert!(!schedule.is_due(in_june(2, "09:59"), last, None));
    assert!(schedule.is_due(in_june(2, "10:00"), last, None));
    assert!(!schedule.is_due(in_june(1, "12:23"), None, last));
    assert!(schedule.is_due(in_june(1, "12:24"), None, last));
}

#[test]
fn invalid_schedules_are_rejected_by_field() {
    let window = |window: Value| json!({"windows": [window]});
    for (fields, path, fix) in [
        (json!({"every": "30m"}), "spec.every", "longer than the drill"),
        (json!({"utcOffset": "CET"}), "spec.utcOffset", "+02:00"),
        (json!({"windows": null}), "spec.windows", "has no value"),
        (
            window(json!({"from": "10:00", "to": "10:15"})),
            "spec.windows[0].to",
            "no time",
        ),
        (
            window(json!({"from": "25:00", "to": "10:15"})),
            "spec.windows[0].from",
            "not a time",
        ),
        (
            window(json!({"days": ["Monday"], "from": "10:00", "to": "12:00"})),
            "spec.windows[0].days[0]",
            "Mon, Tue",
        ),
    ] {
        assert_finding(&build_schedule(&fields), "refused", path, fix);
    }
    let mut elsewhere = build_schedule(&json!({}));
    elsewhere["metadata"]["namespace"] = json!("shop");
    assert_finding(&elsewhere, "refused", "metadata.namespace", "isthmus-system");
}
