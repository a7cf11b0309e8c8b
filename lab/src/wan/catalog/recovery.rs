//! How soon traffic returns after a failure, and that it does not leave without one.

use std::time::Duration;

use super::{applications::two_regions, failing, hanging};
use crate::wan::{
    behavior::Behavior,
    check::Metric::{FailedPercent, PercentOutside},
    scenario::{Event::Behave, Replicas::In, Scenario},
    topology::Region::Eu,
};

pub(super) fn scenarios() -> Vec<Scenario> {
    let cold = Behavior {
        cold_delay_ms: 400,
        ..Behavior::HEALTHY
    };
    let with_reports = Behavior {
        report_delay_ms: Some(17_500),
        jitter: 0.71,
        ..Behavior::HEALTHY
    };
    vec![
        two_regions(
            "cold-cache",
            "eu fails for 10 s, and is then slow until it has had traffic",
            140,
        )
        .with(|s| s.clients[0].rate = 40.0)
        .at(0, Behave(In(Eu), failing(1.0)))
        .at(10, Behave(In(Eu), cold))
        .check(PercentOutside(Eu).at_most(5.0).after(130))
        .check(FailedPercent.at_most(0.0).after(11)),
        two_regions("quiet-return", "eu hangs for 10 s; the client sends 5/s", 50)
            .with(|s| s.clients[0].rate = 5.0)
            .at(0, Behave(In(Eu), hanging()))
            .at(10, Behave(In(Eu), Behavior::HEALTHY))
            .check(PercentOutside(Eu).at_most(5.0).after(40)),
        two_regions("long-reports", "2 of 17 requests per second take 5 to 30 s", 60)
            .with(|s| (s.behaviors, s.warm_up_seconds) = ([with_reports; 3], 0))
            .with(|s| (s.clients[0].rate, s.clients[0].report_share) = (17.0, 2.0 / 17.0))
            .with(|s| s.clients[0].timeout = Duration::from_secs(40))
            .check(PercentOutside(Eu).at_most(1.0)),
    ]
}
