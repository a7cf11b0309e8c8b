//! Rollout, an Isthmus kind that shifts a service from one version to the next in steps, while checking objectives. The
//! registry writes its progress to a separate `RolloutState` object, which proxies route by. Deterministic, no I/O.

pub(crate) mod analysis;
mod progress;

use std::time::Duration;

use http::HeaderName;
use serde_json::Value;

use crate::{
    model::{Namespace, RegionId, ServiceName, Timestamp},
    rules::{
        ObjectMetadata, RuleHost, SpecField, StringMatcher, metadata::wrap_spec, read_host,
        routing::fields::parse_header_name,
    },
};

pub use analysis::{LatencyObjective, ObjectiveResult, RolloutObjectives};
pub(super) use analysis::{read_latency, read_percent};
pub(in crate::rules) use progress::read_rollout_state as read_state;
pub use progress::{RolloutPhase, RolloutProgress, RolloutSplit};
pub(crate) use progress::{rollout_subset, rollout_version};

#[doc(hidden)]
pub use crate::compat::rules_isthmus_rollout::*;

/// Maximum steps per rollout.
const STEPS_MAX: usize = 50;

/// A parsed Rollout.
#[derive(Clone, Debug, PartialEq)]
pub struct RolloutSpec {
    pub service: ServiceName,
    /// The current version: a subset, or a value of the `version` label.
    pub from: Box<str>,
    /// The version to roll out: a subset, or a value of the `version` label.
    pub to: Box<str>,
    /// The steps, in order. Never empty.
    pub steps: Vec<RolloutStep>,
    /// Regions in rollout order; each starts when the previous one is done. If empty, regions proceed independently.
    pub regions: Vec<RegionId>,
    pub objectives: RolloutObjectives,
    /// What to do if an objective is breached.
    pub on_breach: BreachAction,
}

/// One step of a rollout: the traffic that the new version gets, and for how long.
#[derive(Clone, Debug, PartialEq)]
pub struct RolloutStep {
    pub share: CanaryTraffic,
    /// The minimum duration of the step.
    pub hold: Duration,
}

/// The traffic that a step sends to the new version.
#[derive(Clone, Debug, PartialEq)]
pub enum CanaryTraffic {
    /// Requests that match all of these headers, in VirtualService syntax. Also applies in later steps.
    Headers(Value),
    /// A percentage of requests.
    Weight(u32),
}

/// What a rollout does when an objective is breached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BreachAction {
    /// Moves all traffic back to the old version, in one commit.
    Rollback,
    /// Keeps the current split until an operator decides.
    Pause,
}

/// An operator's command to a rollout, stored as a `RolloutOrder` object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RolloutInstruction {
    /// Stops advancing. Breaches are still handled.
    Pause,
    /// Continues, or restarts from the first step after a rollback.
    Resume,
    /// Advances to the next step immediately.
    Promote,
    /// Moves all traffic back to the old version.
    Abort,
}

impl RolloutInstruction {
    /// Each command and its name.
    pub const NAMES: [(&str, Self); 4] = [
        ("pause", Self::Pause),
        ("resume", Self::Resume),
        ("promote", Self::Promote),
        ("abort", Self::Abort),
    ];

    #[must_use]
    pub fn as_str(self) -> &'static str {
        let mut words = Self::NAMES.into_iter();
        words.find(|(_, order)| *order == self).map_or("", |(word, _)| word)
    }
}

/// Reads the `spec` of a Rollout.
pub(in crate::rules) fn read_rollout(spec: &SpecField<'_>, metadata: &ObjectMetadata) -> Option<RolloutSpec> {
    let version = |key| spec.get(key).required().text().map(Box::from);
    let service = read_service(&spec.get("service"), metadata);
    let (from, to) = (version("from"), version("to"));
    if from.is_some() && from == to {
        spec.get("to").reject("is the same as `from`");
    }
    let steps = spec.get("steps").required();
    let items = steps.items_up_to(STEPS_MAX);
    if steps.is_some() && items.is_empty() {
        steps.reject("is empty; write for example [{weight: 10, hold: 10m}]");
    }
    let mut before = 0;
    let steps = items.iter().filter_map(|step| read_step(step, &mut before)).collect();
    let on_breach = spec.get("onBreach").one_of(&["rollback", "pause"]);
    Some(RolloutSpec {
        service: service?,
        from: from?,
        to: to?,
        steps,
        regions: read_regions(&spec.get("regions")),
        objectives: analysis::read_objectives(&spec.get("objectives")),
        on_breach: match on_breach {
            Some("pause") => BreachAction::Pause,
            _ => BreachAction::Rollback,
        },
    })
}

fn read_regions(field: &SpecField<'_>) -> Vec<RegionId> {
    let mut regions = Vec::new();
    for item in field.items_up_to(STEPS_MAX) {
        match item.parse() {
            Some(region) if regions.contains(&region) => item.reject("is listed twice"),
            region => regions.extend(region),
        }
    }
    regions
}

/// Parses the target service, which defaults to the object's name.
pub(super) fn read_service(field: &SpecField<'_>, metadata: &ObjectMetadata) -> Option<ServiceName> {
    let own = &metadata.namespace;
    if !field.is_some() {
        return ServiceName::new(&metadata.name, own.clone()).ok();
    }
    match read_host(field, own)? {
        RuleHost::Service(service) if service.namespace() == own => Some(service),
        RuleHost::Service(service) => {
            field.reject_as_none(format!("is in namespace {}; put the object there", service.namespace()))
        }
        _ => field.reject_as_none("is not a mesh service"),
    }
}

/// Parses one step. `before` is the previous step's weight.
fn read_step(step: &SpecField<'_>, before: &mut u32) -> Option<RolloutStep> {
    let (headers, weight) = (step.get("headers"), step.get("weight"));
    let hold = step.get("hold").required().duration();
    let share = match (headers.is_some(), weight.is_some()) {
        (true, false) => {
            if *before > 0 {
                headers.reject("comes after a step with a weight; put header steps first");
            }
            if read_headers(&headers).is_empty() {
                headers.reject("names no header; write for example {x-canary: {exact: \"true\"}}");
            }
            headers.ignore(&[]);
            CanaryTraffic::Headers(headers.peek()?.clone())
        }
        (false, true) => {
            let weight_of = weight.integer_in(1..=100)?;
            if weight_of <= *before {
                weight.reject(format!("is not above the {before} of the previous step"));
            }
            *before = weight_of;
            CanaryTraffic::Weight(weight_of)
        }
        (false, false) => {
            return weight.reject_as_none("is missing: the step has neither headers nor a weight");
        }
        (true, true) => {
            return step.reject_as_none("has both headers and a weight; split it into two steps");
        }
    };
    Some(RolloutStep { share, hold: hold? })
}

fn read_headers(field: &SpecField<'_>) -> Vec<(HeaderName, StringMatcher)> {
    let read = |(name, value): (&str, SpecField<'_>)| {
        let name = parse_header_name(&value, name)?;
        Some((name, StringMatcher::read(&value)?))
    };
    field.entries().into_iter().filter_map(read).collect()
}

/// Parses a RolloutOrder's `spec`. The `at` timestamp makes a repeated command a distinct object.
pub(in crate::rules) fn read_rollout_order(spec: &SpecField<'_>) -> Option<RolloutInstruction> {
    let words = RolloutInstruction::NAMES.map(|(word, _)| word);
    let word = spec.get("order").required().one_of(&words)?;
    let _: Option<i64> = spec.get("at").integer();
    let mut orders = RolloutInstruction::NAMES.into_iter();
    orders.find(|(known, _)| *known == word).map(|(_, order)| order)
}

/// Builds the `RolloutOrder` object for a command.
#[must_use]
pub fn build_order_object(namespace: &Namespace, name: &str, order: RolloutInstruction, at: Timestamp) -> Value {
    let spec = serde_json::json!({"at": at.0, "order": order.as_str()});
    wrap_spec("RolloutOrder", namespace.as_str(), name, &spec)
}

#[cfg(test)]
mod tests;
