//! The simplest forms of generated and reported scenarios that have found a fault.

use std::time::Duration;

use super::{applications::two_regions, delayed, failing, hanging};
use crate::wan::{
    behavior::{Behavior, Overload},
    check::Metric::{CapacityUsed, Executions, FailedPercent, FailedRequests, P99, PercentOutside},
    load::{Bursts, ClientSpec},
    scenario::{
        Event::{Behave, Rate},
        Replicas::{First, In},
        Scenario,
    },
    topology::Region::{Eu, Us},
};

fn workers(count: usize, delay_ms: u64) -> Behavior {
    Behavior {
        workers: Some(count),
        ..delayed(delay_ms)
    }
}

pub(super) fn scenarios() -> Vec<Scenario> {
    let client = |region, rate| ClientSpec {
        region,
        rate,
        is_random: true,
        write_share: 1.0,
        ..ClientSpec::DEFAULT
    };
    let bursts = Some(Bursts {
        requests: 30,
        every_seconds: 13,
    });
    let with_reports = |behavior| Behavior {
        report_delay_ms: Some(2_000),
        ..behavior
    };
    let reporting = ClientSpec {
        report_share: 0.05,
        bursts,
        timeout: Duration::from_secs(4),
        ..client(Eu, 80.0)
    };
    let rejecting = Behavior {
        overload: Overload::Reject,
        ..workers(8, 50)
    };
    vec![
        two_regions(
            "zone-busy",
            "the client's zone is 75 % busy, and the others are idle",
            25,
        )
        .with(|s| (s.zones, s.behaviors, s.clients) = (3, [workers(4, 100); 3], vec![client(Eu, 30.0)]))
        .check(P99.at_most(120.0).after(5))
        .check(Executions.at_most(1.0))
        .check(PercentOutside(Eu).at_most(1.0)),
        two_regions("zone-hangs", "the only replica in the client's zone hangs", 10)
            .with(|s| (s.zones, s.clients[0].write_share) = (3, 1.0))
            .at(0, Behave(First(1, Eu), hanging()))
            .check(FailedRequests.at_most(65.0)),
        two_regions(
            "no-room-chain",
            "behind a relay, eu slows down to 30/s of 80/s; then us fails",
            30,
        )
        .with(|s| (s.relays, s.behaviors, s.clients) = (1, [with_reports(workers(2, 50)); 3], vec![reporting]))
        .at(0, Behave(In(Eu), with_reports(workers(2, 200))))
        .at(8, Behave(In(Us), failing(1.0)))
        .check(CapacityUsed(Eu, 30.0).at_least(80.0).after(18).until(26)),
        two_regions("refuge-after-burst", "us rejects a part of a burst; then eu hangs", 12)
            .with(|s| (s.behaviors, s.replica_counts) = ([rejecting; 3], [2, 2, 0]))
            .with(|s| {
                s.clients = vec![
                    client(Eu, 80.0),
                    ClientSpec {
                        bursts,
                        ..client(Us, 15.0)
                    },
                ]
            })
            .at(2, Behave(In(Eu), hanging()))
            .check(FailedPercent.at_most(2.0).after(5)),
        two_regions(
            "overload-cached",
            "28/s arrive where eu has a cache for 30 % and workers for 10/s",
            25,
        )
        .with(|s| (s.replica_counts, s.clients) = ([1, 1, 0], vec![client(Eu, 8.0)]))
        .with(|s| {
            s.behaviors = [workers(2, 200), delayed(200), delayed(200)].map(|it| Behavior {
                cached_share: 0.3,
                jitter: 0.2,
                ..it
            })
        })
        .at(0, Rate(28.0))
        .check(FailedPercent.at_most(1.0).after(5))
        .check(CapacityUsed(Eu, 10.0 / 0.7).at_least(80.0).after(10)),
        two_regions("shedding-window", "15/s arrive where eu accepts 10 in each second", 35)
            .with(|s| (s.replica_counts, s.clients) = ([1, 1, 0], vec![client(Eu, 4.0)]))
            .with(|s| {
                s.behaviors[0] = Behavior {
                    overload: Overload::FixedWindow,
                    ..workers(1, 100)
                }
            })
            .at(0, Rate(15.0))
            .check(FailedPercent.at_most(2.0).after(10))
            .check(CapacityUsed(Eu, 10.0).at_least(60.0).after(10)),
        two_regions(
            "shedding-quiet",
            "3/s arrive at random where eu rejects what exceeds two workers for 8/s",
            60,
        )
        .with(|s| (s.replica_counts, s.clients) = ([1, 1, 0], vec![client(Eu, 3.0)]))
        .with(|s| {
            s.behaviors = [
                Behavior {
                    overload: Overload::Reject,
                    ..workers(2, 250)
                },
                delayed(250),
                delayed(250),
            ]
        })
        .check(PercentOutside(Eu).at_most(25.0).after(20)),
    ]
}
