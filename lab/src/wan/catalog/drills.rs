//! Scenarios that compare drills and predictions with what the clients really got.

use std::time::Duration;

use super::{delayed, failing, hanging, limit_capacity};
use crate::wan::{
    behavior::Behavior,
    check::Metric::{FailedPercent, Output, PercentOutside, SecondsToReturn},
    load::ClientSpec,
    operation::Operation::Run,
    operator::OutputMetric::{ExitCode, Predicted, PredictionError, ReportError, SecondsToAbort},
    scenario::{
        Event::{Behave, Kill, Rate},
        Replicas::In,
        RoutingRule, Scenario,
    },
    topology::Region::{Ap, Eu, Us},
};

const US_CLIENT: ClientSpec = ClientSpec {
    region: Us,
    rate: 50.0,
    ..ClientSpec::DEFAULT
};

/// The scenarios with a drill or a prediction.
#[must_use]
pub fn drill_scenarios() -> Vec<Scenario> {
    let mut all = [drills(), predictions()].concat();
    all.iter_mut().for_each(|scenario| scenario.applies_to_envoy = false);
    all
}

fn drills() -> Vec<Scenario> {
    let succeeds = |name, summary, command| {
        Scenario::new(name, summary, 28)
            .operate(3, Run(command))
            .check(Output(ExitCode).at_most(0.0))
            .check(Output(ReportError).at_most(1.0))
            .check(FailedPercent.at_most(0.0))
    };
    let aborts = |name, summary, command, behavior| {
        Scenario::new(name, summary, 26)
            .with(|s| s.clients[0].timeout = Duration::from_secs(10))
            .operate(0, Run(command))
            .at(15, Behave(In(Us), behavior))
            .at(15, Behave(In(Ap), behavior))
            .check(Output(ExitCode).at_least(1.0))
            .check(Output(SecondsToAbort).at_most(5.0).after(15))
            .check(SecondsToReturn(Eu).at_most(5.0).after(15))
    };
    let (success, latency) = (
        "drill evacuate --region=eu --for=60s --min-success=99",
        "drill evacuate --region=eu --for=60s --max-p99=300ms",
    );
    vec![
        succeeds(
            "drill-region",
            "eu is evacuated; us has clients too",
            "drill evacuate --region=eu --for=20s",
        )
        .with(|s| s.clients.push(US_CLIENT)),
        succeeds(
            "drill-steps",
            "eu is evacuated in two steps",
            "drill evacuate --region=eu --for=20s --steps=50,100",
        ),
        succeeds(
            "drill-zone",
            "the client's zone is evacuated",
            "drill evacuate --region=eu --zone=a --for=20s",
        )
        .with(|s| s.zones = 3)
        .check(PercentOutside(Eu).at_most(0.0)),
        succeeds(
            "drill-peer",
            "us is evacuated from eu",
            "drill evacuate --region=us --for=20s",
        )
        .with(|s| s.clients.push(US_CLIENT)),
        succeeds(
            "drill-link",
            "the link from eu to ap is cut",
            "drill cut-link ap --data --for=20s",
        ),
        aborts(
            "drill-hang",
            "the other regions hang during a drill",
            success,
            hanging(),
        ),
        aborts(
            "drill-errors",
            "the other regions fail 30 % during a drill",
            success,
            failing(0.3),
        ),
        aborts(
            "drill-slow",
            "the other regions take 500 ms during a drill",
            latency,
            delayed(500),
        ),
    ]
}

fn predictions() -> Vec<Scenario> {
    // The prediction comes first, then the failure that it describes.
    let predicts = |name, summary| {
        Scenario::new(name, summary, 45)
            .operate(22, Run("what-if --region=eu down"))
            .at(25, Kill(In(Eu)))
    };
    let shares = |scenario: Scenario| {
        scenario
            .check(Output(PredictionError).at_most(5.0).after(33))
            .check(Output(Predicted("")).at_most(0.0))
            .check(FailedPercent.at_most(1.0).after(33))
    };
    let fails = |cause, scenario: Scenario| {
        scenario
            .check(Output(Predicted(cause)).at_least(1.0))
            .check(FailedPercent.at_least(5.0).after(33))
    };
    let only_survivors_limited = |scenario: &mut Scenario| {
        limit_capacity(scenario);
        scenario.behaviors[Eu.index()] = Behavior::HEALTHY;
        scenario.replica_counts = [3, 1, 1];
    };
    let mut learned = predicts(
        "what-if-learned",
        "eu dies; us was overloaded earlier, and handles 50/s",
    )
    .with(only_survivors_limited)
    .with(|s| s.behaviors[Ap.index()] = Behavior::HEALTHY)
    .with(|s| {
        s.clients = vec![
            ClientSpec {
                rate: 80.0,
                ..US_CLIENT
            },
            ClientSpec {
                rate: 70.0,
                ..ClientSpec::DEFAULT
            },
        ]
    });
    learned.events.insert(0, (3, Rate(20.0)));
    vec![
        shares(predicts("what-if-nearest", "eu dies; us has clients too").with(|s| s.clients.push(US_CLIENT))),
        shares(
            predicts("what-if-residency", "eu dies; us is excluded")
                .with(|s| s.rule = Some(RoutingRule::DenyRegion(Us))),
        ),
        shares(
            predicts("what-if-declared", "eu dies; us declares 90/s and has 50/s of its own")
                .with(|s| s.declared_capacity = [0, 30, 0])
                .with(|s| s.clients.push(US_CLIENT)),
        ),
        shares(learned),
        fails(
            "overloaded",
            predicts("what-if-overload", "eu dies with 150/s; the others handle 50/s each")
                .with(only_survivors_limited)
                .with(|s| (s.declared_capacity, s.clients[0].rate) = ([0, 50, 50], 150.0)),
        ),
        fails(
            "denied",
            predicts("what-if-denied", "eu dies; the others allow only their own clients")
                .with(|s| s.has_policy = true),
        ),
    ]
}
