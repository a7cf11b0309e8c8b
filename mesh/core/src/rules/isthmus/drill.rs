//! Parses and describes what a drill does, as the kinds Drill and DrillSchedule write it. Deterministic, no I/O.

mod schedule;
#[cfg(test)]
mod tests;

use std::{fmt::Write as _, ops::RangeInclusive, time::Duration};

use proto::admin::v1 as pb;
use serde_json::{Value, json};

pub use self::schedule::DrillScheduleSpec;
pub(in crate::rules) use self::schedule::read_drill_schedule;
use crate::{
    model::{ClusterId, GatewayId, RegionId, ServiceName, Zone},
    rules::{FindingCollector, SpecField},
};

/// Maximum duration of a drill.
pub const LENGTH_MAX: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of steps of an evacuation.
pub const STEPS_MAX: usize = 10;
/// Maximum injected delay.
pub const DELAY_MAX: Duration = Duration::from_secs(60);
/// The statuses that an injected error may have. Others would not count as the application's failures.
pub const FAULT_STATUSES: RangeInclusive<u32> = 500..=599;
const LENGTH_DEFAULT: Duration = Duration::from_secs(300);

/// Parses the `spec` of a Drill object.
///
/// # Errors
/// Names each invalid field and its fix.
pub fn parse_drill_spec(spec: &Value) -> Result<pb::DrillSpec, String> {
    let (object, collector) = (json!({"spec": spec}), FindingCollector::strict());
    let parsed = read_drill_spec(&collector.root(&object).get("spec"));
    let findings = collector.finish(&object);
    let errors = findings.iter().filter(|finding| finding.is_error());
    let errors: Vec<_> = errors.map(|error| format!("{}: {}", error.path, error.text)).collect();
    if errors.is_empty() {
        Ok(parsed)
    } else {
        Err(errors.join("; "))
    }
}

/// Reads a drill. The result is meaningful only if no error was recorded.
pub(super) fn read_drill_spec(spec: &SpecField<'_>) -> pb::DrillSpec {
    let kinds = ["region", "cutLink", "gateway", "fault"].map(|key| spec.get(key));
    let [region, link, gateway, fault] = &kinds;
    let mut present = kinds.iter().filter(|kind| kind.is_some());
    match present.next() {
        Some(first) => present.for_each(|other| other.reject_if_combined(first)),
        None => region.reject("is missing; name the region to evacuate, or write cutLink, gateway or fault"),
    }
    if !region.is_some() {
        for key in ["cluster", "zone", "service", "percent", "steps", "drain"] {
            spec.get(key)
                .reject_if_present("applies only to an evacuation; add region, or remove it");
        }
    }
    let length = spec.get("for");
    let duration = length.nonzero_duration().unwrap_or_default();
    if duration > LENGTH_MAX {
        length.reject("is longer than 24h");
    }
    pb::DrillSpec {
        evacuate: region.optional(|_| read_evacuation(spec)),
        cut_link: link.optional(|link| pb::LinkCut {
            peer: read_name::<RegionId>(&link.get("peer").required()),
            data: link.get("data").flag(),
        }),
        gateway: gateway.optional(|gateway| pb::GatewayOutage {
            id: read_name::<GatewayId>(&gateway.get("id").required()),
            drain: gateway.get("drain").flag(),
        }),
        fault: fault.optional(read_fault),
        for_seconds: whole_millis(duration).div_ceil(1_000),
        reason: spec.get("reason").text().unwrap_or_default().to_owned(),
        force: spec.get("force").flag(),
        guards: Some(read_guards(spec)),
    }
}

/// Reads a name that must be a valid `T`; empty if the field is absent.
fn read_name<T: std::str::FromStr<Err: std::fmt::Display> + ToString>(field: &SpecField<'_>) -> String {
    field.parse::<T>().map(|name| name.to_string()).unwrap_or_default()
}

fn whole_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn read_evacuation(spec: &SpecField<'_>) -> pb::Evacuation {
    let (percent, listed) = (spec.get("percent"), spec.get("steps"));
    percent.reject_if_combined(&listed);
    let items = listed.items_up_to(STEPS_MAX);
    let fields = items.iter().chain([&percent]);
    let steps: Vec<u32> = fields.filter_map(|step| step.integer_in(1..=100)).collect();
    if !percent.is_some() && !steps.is_sorted_by(|earlier, later| earlier < later) {
        listed.reject("must be ascending, such as [10, 50, 100]");
    }
    pb::Evacuation {
        scope: Some(pb::EndpointScope {
            region: read_name::<RegionId>(&spec.get("region")),
            cluster: read_name::<ClusterId>(&spec.get("cluster")),
            zone: read_name::<Zone>(&spec.get("zone")),
            service: read_name::<ServiceName>(&spec.get("service")),
        }),
        steps,
        drain: spec.get("drain").flag(),
    }
}

fn read_fault(fault: &SpecField<'_>) -> pb::FaultInjection {
    let (delay, errors, status) = (fault.get("delay"), fault.get("errorPercent"), fault.get("status"));
    let duration = delay.nonzero_duration().unwrap_or_default();
    if duration > DELAY_MAX {
        delay.reject("is longer than 1m");
    }
    if !errors.is_some() {
        delay.reject_if_absent("is missing, and so is errorPercent; write at least one");
        status.reject_if_present("has no effect without errorPercent; add it, or remove status");
    }
    pb::FaultInjection {
        service: read_name::<ServiceName>(&fault.get("service").required()),
        delay_ms: whole_millis(duration),
        error_percent: errors.integer_in(1..=100).unwrap_or(0),
        status: status.integer_in(FAULT_STATUSES).unwrap_or(0),
    }
}

fn read_guards(spec: &SpecField<'_>) -> pb::DrillGuards {
    let (success, no_guards) = (spec.get("minSuccess"), spec.get("noGuards"));
    let (min_success, max_p99) = (success.number(), spec.get("maxP99").duration());
    if min_success.is_some_and(|percent| !(1.0..=100.0).contains(&percent)) {
        success.reject("is not between 1 and 100");
    }
    if no_guards.flag() && (max_p99.is_some() || success.is_some()) {
        no_guards.reject("cannot be combined with minSuccess or maxP99; remove one");
    }
    pb::DrillGuards {
        min_success: min_success.unwrap_or(0.0),
        max_p99_ms: max_p99.map_or(0, whole_millis),
        disabled: no_guards.flag(),
    }
}

/// The planned duration of a drill.
#[must_use]
pub fn drill_length(spec: &pb::DrillSpec) -> Duration {
    match spec.for_seconds {
        0 => LENGTH_DEFAULT,
        seconds => Duration::from_secs(seconds),
    }
}

/// Says what a drill does, such as `evacuate 50 % of zone a in eu`.
#[must_use]
pub fn describe_drill(spec: &pb::DrillSpec) -> String {
    if let Some(evacuation) = &spec.evacuate {
        describe_evacuation(evacuation)
    } else if let Some(link) = &spec.cut_link {
        let what = if link.data {
            "registry and data links"
        } else {
            "registry link"
        };
        format!("cut the {what} to {}", link.peer)
    } else if let Some(gateway) = &spec.gateway {
        format!("take gateway {} out", gateway.id)
    } else if let Some(fault) = &spec.fault {
        let (service, delay, percent) = (&fault.service, fault.delay_ms, fault.error_percent);
        match (delay, percent) {
            (_, 0) => format!("delay requests to {service} by {delay} ms"),
            (0, _) => format!("fail {percent} % of requests to {service}"),
            _ => format!("delay requests to {service} by {delay} ms and fail {percent} %"),
        }
    } else {
        "unknown kind of drill".to_owned()
    }
}

fn describe_evacuation(evacuation: &pb::Evacuation) -> String {
    let scope = evacuation.scope.clone().unwrap_or_default();
    let mut text = match evacuation.steps.last() {
        None | Some(100) => "evacuate ".to_owned(),
        Some(percent) => format!("evacuate {percent} % of "),
    };
    let parts = [
        ("", &scope.service),
        ("zone ", &scope.zone),
        ("cluster ", &scope.cluster),
    ];
    for (label, name) in parts.into_iter().filter(|(_, name)| !name.is_empty()) {
        // Writing to a string cannot fail.
        let _ = write!(text, "{label}{name} in ");
    }
    text += &scope.region;
    match evacuation.steps.len() {
        0 | 1 => text,
        steps => format!("{text} in {steps} steps"),
    }
}
