//! Failures in which no region is both healthy and large enough, so that every working replica is needed.

use std::time::Duration;

use super::{applications::two_regions, delayed, failing, hanging};
use crate::wan::{
    behavior::{Behavior, Overload},
    check::Metric::{CapacityUsed, FailedPercent},
    load::ClientSpec,
    scenario::{
        Event::{Behave, Rate},
        Replicas::{First, In},
        Scenario,
    },
    topology::Region::{Eu, Us},
};

pub(super) const WRITER: ClientSpec = ClientSpec {
    rate: 40.0,
    is_random: true,
    write_share: 1.0,
    ..ClientSpec::DEFAULT
};

fn with_workers(workers: usize, delay_ms: u64, overload: Overload) -> Behavior {
    Behavior {
        workers: Some(workers),
        overload,
        ..delayed(delay_ms)
    }
}

fn refusing() -> Behavior {
    Behavior {
        http_status: 403,
        ..failing(1.0)
    }
}

pub(super) fn scenarios() -> Vec<Scenario> {
    let rate_limited = |workers, delay_ms| with_workers(workers, delay_ms, Overload::RateLimit);
    let patient = ClientSpec {
        timeout: Duration::from_secs(30),
        ..WRITER
    };
    let with_reports = |behavior| Behavior {
        report_delay_ms: Some(300),
        ..behavior
    };
    vec![
        two_regions(
            "returns-into-hang",
            "an ejected replica returns while all hang; then all are needed",
            35,
        )
        .with(|s| (s.clients[0], s.behaviors) = (WRITER, [rate_limited(4, 100), refusing(), refusing()]))
        .at(0, Behave(First(1, Eu), hanging()))
        .at(5, Behave(In(Eu), hanging()))
        .at(20, Behave(In(Eu), rate_limited(4, 100)))
        .at(20, Rate(100.0))
        .check(FailedPercent.at_most(2.0).after(22)),
        two_regions(
            "deep-overload",
            "eu serves 27 of 40 requests per second; us refuses everything",
            90,
        )
        .with(|s| (s.clients[0], s.behaviors) = (WRITER, [with_reports(rate_limited(2, 100)), refusing(), refusing()]))
        .with(|s| s.clients[0].report_share = 0.3)
        .at(0, Behave(In(Eu), with_reports(rate_limited(2, 400))))
        .check(CapacityUsed(Eu, 27.0).at_least(93.0)),
        Scenario::new(
            "full-and-refusing",
            "eu hangs for 20 s; us is full; ap refuses everything",
            25,
        )
        .with(|s| s.behaviors = [delayed(100), with_workers(1, 100, Overload::Queue), refusing()])
        .with(|s| {
            s.clients = vec![
                patient,
                ClientSpec {
                    region: Us,
                    rate: 15.0,
                    ..patient
                },
            ]
        })
        .at(0, Behave(In(Eu), hanging()))
        .at(20, Behave(In(Eu), delayed(100)))
        .check(FailedPercent.at_most(3.0).after(5)),
        slowing_refuge(),
    ]
}

fn slowing_refuge() -> Scenario {
    let client = ClientSpec {
        timeout: Duration::from_secs(1),
        report_share: 0.3,
        ..WRITER
    };
    let rejecting = |delay_ms| Behavior {
        jitter: 0.5,
        ..with_workers(10, delay_ms, Overload::Reject)
    };
    two_regions(
        "refuge-rejects",
        "eu fails; us slows down, and has room for its own client",
        40,
    )
    .with(|s| s.clients = vec![client, ClientSpec { region: Us, ..client }])
    .with(|s| s.behaviors = [rejecting(100); 3])
    .at(0, Behave(In(Eu), failing(1.0)))
    .at(15, Behave(In(Us), rejecting(400)))
    .check(FailedPercent.at_most(5.0).after(25).of_client(1))
}
