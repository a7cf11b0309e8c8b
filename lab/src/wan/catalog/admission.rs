//! Cases in which a server's limit is too loose, or holds back the wrong requests.

use std::time::Duration;

use super::{applications::two_regions, delayed, hanging, scarcity::WRITER};
use crate::wan::{
    behavior::{Behavior, Overload},
    check::Metric::FailedPercent,
    load::{Bursts, ClientSpec},
    scenario::{
        Event::{Behave, Rate},
        Replicas::In,
        Scenario,
    },
    topology::Region::{Eu, Us},
};

pub(super) fn scenarios() -> Vec<Scenario> {
    let with_workers = |delay_ms| Behavior {
        workers: Some(13),
        ..delayed(delay_ms)
    };
    let with_jitter = |delay_ms| Behavior {
        jitter: 0.5,
        ..delayed(delay_ms)
    };
    vec![
        slowing_to_timeout(
            "queue-times-out",
            "eu slows down until any request that queues times out; three zones have just enough workers",
            with_workers,
        )
        .with(|s| s.zones = 3)
        .check(FailedPercent.at_most(15.0).after(10)),
        slowing_to_timeout(
            "slow-times-out",
            "eu slows down until a quarter of its responses are too late, but has no queue",
            with_jitter,
        )
        .check(FailedPercent.at_most(30.0).after(5)),
        unlimited_reports(),
        guests_in_a_chain(),
    ]
}

fn slowing_to_timeout(name: &'static str, summary: &'static str, behavior: impl Fn(u64) -> Behavior) -> Scenario {
    let client = ClientSpec {
        timeout: Duration::from_secs(1),
        ..WRITER
    };
    two_regions(name, summary, 40)
        .with(|s| (s.clients[0], s.replica_counts, s.behaviors) = (client, [3, 0, 0], [behavior(200); 3]))
        .at(0, Behave(In(Eu), behavior(800)))
}

/// Each replica serves 20 requests per second.
fn rate_limited() -> Behavior {
    Behavior {
        workers: Some(1),
        overload: Overload::RateLimit,
        ..delayed(50)
    }
}

fn unlimited_reports() -> Scenario {
    let behavior = Behavior {
        report_delay_ms: Some(2_000),
        ..rate_limited()
    };
    let reader = ClientSpec {
        rate: 1.0,
        report_share: 1.0,
        write_share: 0.0,
        timeout: Duration::from_secs(4),
        bursts: Some(Bursts {
            requests: 30,
            every_seconds: 13,
        }),
        ..ClientSpec::DEFAULT
    };
    two_regions(
        "unlimited-reports",
        "eu is at its rate limit, which does not cover reports; us hangs",
        30,
    )
    .with(|s| (s.clients, s.behaviors) = (vec![WRITER, reader], [behavior, hanging(), hanging()]))
    .at(0, Rate(100.0))
    .check(FailedPercent.at_most(0.0).of_client(1))
}

fn guests_in_a_chain() -> Scenario {
    let local = ClientSpec {
        region: Us,
        rate: 15.0,
        ..WRITER
    };
    two_regions(
        "chain-guests",
        "the last of three services hangs in eu; us has room for half of the guests",
        40,
    )
    .with(|s| (s.relays, s.replica_counts, s.clients) = (2, [3, 3, 0], vec![WRITER, local]))
    .with(|s| s.behaviors = [delayed(50), rate_limited(), rate_limited()])
    .at(0, Behave(In(Eu), hanging()))
    .at(0, Rate(80.0))
    .check(FailedPercent.at_most(1.0).after(5).of_client(1))
}
