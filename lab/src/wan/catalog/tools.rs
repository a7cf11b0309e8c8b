//! The matrix of scenarios and tools: what each tool must say about each scenario.

use crate::wan::{
    check::Metric::Output,
    operation::{Operation::Ask, Tool},
    operator::OutputMetric::{Findings, OtherFindings, SecondsToName},
    scenario::Scenario,
    topology::Region::{self, Eu, Us},
};

/// Each tool must name an incident within this many seconds.
const SECONDS_MAX: u32 = 15;
/// The seconds between two uses of each tool.
const INTERVAL_SECONDS: usize = 3;

/// A dead replica is unreachable until its lease ends, and missing after that.
const DEAD: &[&str] = &["unreachable", "no-endpoints"];
/// On open connections, a machine without power looks like an application that hangs.
const POWERED_OFF: &[&str] = &["unreachable", "no-endpoints", "hanging"];

/// In these scenarios, clients are served over an impaired link to `us`. Whether a proxy ejects an endpoint there is
/// chance, so the tools may say so, but nothing else.
const IMPAIRED_LINK: [&str; 3] = ["packet-loss", "registry-stall", "stale-endpoints"];

/// The region and the acceptable causes of a scenario's incident. `None` if its clients notice nothing.
fn expected_incident(scenario: &Scenario) -> Option<(Region, &'static [&'static str])> {
    Some(match scenario.name {
        "hang" | "hang-zones" | "hang-quiet-client" | "residency" => (Eu, &["hanging"]),
        "busy-hang" | "busy-shedding" | "hang-moves" | "quiet-fleet" => (Eu, &["hanging"]),
        name if name.starts_with("body-hangs") || name.starts_with("route-hangs") => (Eu, &["hanging", "errors"]),
        "body-cut" | "body-cut-grpc" | "quiet-fleet-bad-client" => (Eu, &["errors"]),
        name if name.starts_with("chain") => (Eu, &["errors"]),
        "zone-hangs" | "refuge-after-burst" => (Eu, &["hanging"]),
        "no-room-chain" => (Eu, &["overloaded", "slow"]),
        name if name.starts_with("shedding") => (Eu, &["overloaded"]),
        name if name.contains("errors") => (Eu, &["errors"]),
        "grpc-unavailable" | "everywhere-broken" | "bad-client" => (Eu, &["errors"]),
        "slow" | "everywhere-slow" | "slow-dependency" => (Eu, &["slow"]),
        name if name.starts_with("overload") => (Eu, &["overloaded"]),
        "declared-full" => (Eu, &["overloaded"]),
        "tcp-application-dies" | "same-mesh" | "kill-9" | "failback" => (Eu, DEAD),
        "replicas-lost" | "sticky-sessions" | "power-off" => (Eu, POWERED_OFF),
        "black-hole" | "black-hole-one-way" | "tcp-black-hole" | "flapping" => (Us, &["unreachable"]),
        _ => return None,
    })
}

/// Makes an operator use every tool during a scenario, and replaces its checks with checks of their output.
#[must_use]
pub fn with_tool_checks(mut scenario: Scenario) -> Scenario {
    let incident = expected_incident(&scenario);
    scenario.applies_to_envoy = false;
    scenario.seconds = match incident {
        Some(_) => SECONDS_MAX,
        None => scenario.seconds.max(SECONDS_MAX),
    };
    scenario.events.retain(|(second, _)| *second < scenario.seconds);
    let seconds = (0..scenario.seconds - 1).step_by(INTERVAL_SECONDS);
    let operations = seconds.flat_map(|second| Tool::ALL.map(|tool| (second, Ask(tool))));
    scenario.operations = operations.collect();
    let check = |tool| match incident {
        Some((region, causes)) => Output(SecondsToName(tool, region, causes)).at_most(SECONDS_MAX.into()),
        None if IMPAIRED_LINK.contains(&scenario.name) => Output(OtherFindings(tool, Us)).at_most(0.0),
        None => Output(Findings(tool)).at_most(0.0),
    };
    scenario.checks = Tool::ALL.map(check).into();
    scenario
}
