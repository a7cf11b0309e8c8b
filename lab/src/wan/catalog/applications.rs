//! Scenarios with what real applications do: busy neighbors, chains, routes that differ, and many quiet clients.

use std::time::Duration;

use super::{delayed, failing, hanging, limit_capacity, serve_from_us};
use crate::wan::{
    behavior::{Behavior, FAILING_PATH, Hang, Overload},
    check::Metric::{
        CapacityUsed, Executions, FailedPercent, FailedRequests, Imbalance, P99Ratio, PercentOutside, SecondsToRecover,
        SecondsToReturn, Swings,
    },
    load::{Bursts, ClientSpec},
    scenario::{
        Event::{Behave, Rate},
        Replicas::{All, In},
        Scenario,
    },
    topology::{
        Protocol,
        Region::{Eu, Us},
    },
};

pub(super) fn scenarios() -> Vec<Scenario> {
    let groups = [
        busy_refuge(),
        changing_failures(),
        partial_failures(),
        chains(),
        healthy_but_uneven(),
        pooled_evidence(),
        load_shedding(),
    ];
    groups.concat()
}

/// A scenario without `ap`, so that `us` is the only refuge.
pub(super) fn two_regions(name: &'static str, summary: &'static str, seconds: u32) -> Scenario {
    Scenario::new(name, summary, seconds).with(|s| (s.replica_counts[2], s.applies_to_envoy) = (0, false))
}

fn busy_refuge() -> Vec<Scenario> {
    let busy = |name, summary, overload, fault: Behavior| {
        let scenario = two_regions(name, summary, 30).with(limit_capacity);
        let healthy = Behavior {
            overload,
            ..scenario.behaviors[0]
        };
        let Behavior { error_share, hang, .. } = fault;
        let client = |region| ClientSpec {
            region,
            rate: 105.0,
            ..ClientSpec::DEFAULT
        };
        scenario
            .with(|s| (s.behaviors, s.clients) = ([healthy; 3], vec![client(Eu), client(Us)]))
            .at(
                0,
                Behave(
                    In(Eu),
                    Behavior {
                        error_share,
                        hang,
                        ..healthy
                    },
                ),
            )
    };
    vec![
        busy(
            "busy-errors",
            "both regions are 70 % busy; eu fails 20 %",
            Overload::Queue,
            failing(0.2),
        )
        .check(FailedPercent.at_most(13.5).after(10))
        .check(FailedRequests.at_most(0.0).of_client(1)),
        busy(
            "busy-hang",
            "both regions are 70 % busy; eu hangs",
            Overload::Queue,
            hanging(),
        )
        .with(|s| s.clients[1].timeout = Duration::from_secs(1))
        .check(FailedPercent.at_most(61.0).after(10))
        .check(FailedRequests.at_most(0.0).of_client(1)),
        busy(
            "busy-shedding",
            "the same, and us sheds load with its own 503",
            Overload::Reject,
            hanging(),
        )
        // So few workers reject about 1 % without any failover.
        .check(FailedPercent.at_most(3.0).of_client(1)),
    ]
}

fn changing_failures() -> Vec<Scenario> {
    let healthy = Behavior::HEALTHY;
    let short = |scenario: Scenario| {
        scenario
            .check(SecondsToReturn(Eu).at_most(5.0).after(2))
            .check(PercentOutside(Eu).at_most(1.0).after(8))
    };
    vec![
        two_regions("hang-moves", "eu hangs for 10 s and recovers; then us hangs", 25)
            .at(0, Behave(In(Eu), hanging()))
            .at(10, Behave(In(Eu), healthy))
            .at(11, Behave(In(Us), hanging()))
            .check(SecondsToRecover.at_most(3.0).after(11))
            .check(FailedPercent.at_most(1.0).after(14)),
        short(two_regions("short-outage", "all regions fail everything for 1 s", 15))
            .at(0, Behave(All, failing(1.0)))
            .at(1, Behave(All, healthy)),
        short(two_regions("short-pause", "the only replica in eu pauses for 2 s", 15))
            .with(|s| s.replica_counts[0] = 1)
            .at(0, Behave(In(Eu), hanging()))
            .at(2, Behave(In(Eu), healthy)),
    ]
}

fn partial_failures() -> Vec<Scenario> {
    let leaves = |name, summary, behavior| {
        two_regions(name, summary, 20)
            .at(0, Behave(In(Eu), behavior))
            .check(SecondsToRecover.at_most(3.0))
            .check(FailedPercent.at_most(1.0).after(5))
    };
    let hangs = |hang| Behavior {
        hang,
        ..Behavior::HEALTHY
    };
    let cut = Behavior {
        http_status: 200,
        ..failing(1.0)
    };
    let patient = |s: &mut Scenario| (s.clients[0].report_share, s.clients[0].timeout) = (0.4, Duration::from_secs(15));
    vec![
        leaves(
            "body-hangs",
            "eu sends the headers, then the body hangs",
            hangs(Hang::Body),
        ),
        leaves("body-hangs-grpc", "the same with gRPC", hangs(Hang::Body)).with(|s| s.protocol = Protocol::Grpc),
        leaves("body-cut", "eu sends the headers, then cuts the body", cut),
        leaves("body-cut-grpc", "the same with gRPC, whose stream is reset", cut).with(|s| s.protocol = Protocol::Grpc),
        leaves(
            "route-hangs",
            "40 % of the requests hang in eu; clients wait 15 s",
            hangs(Hang::Reports),
        )
        .with(patient),
        two_regions(
            "route-hangs-at-start",
            "the same, and that route has never responded",
            20,
        )
        .with(patient)
        .with(|s| (s.behaviors[0], s.warm_up_seconds) = (hangs(Hang::Reports), 0))
        .check(FailedPercent.at_most(1.0).after(8)),
        two_regions("errors-3", "eu fails 3 % of requests", 75)
            .at(0, Behave(In(Eu), failing(0.03)))
            .check(PercentOutside(Us).at_most(20.0).after(60))
            .check(FailedPercent.at_most(1.0).after(60)),
    ]
}

fn chains() -> Vec<Scenario> {
    let unavailable = Behavior {
        http_status: 503,
        ..failing(1.0)
    };
    let chain = |name, summary, relays| {
        two_regions(name, summary, 15)
            .with(|s| (s.relays, s.clients[0].rate, s.clients[0].write_share) = (relays, 3.0, 0.0))
            .at(0, Behave(All, unavailable))
            .check(Executions.at_most(3.0))
    };
    vec![
        chain("chain-1", "the only service responds with 503 everywhere", 0),
        chain("chain-2", "the last of two services responds with 503 everywhere", 1),
        chain("chain-3", "the last of three services responds with 503 everywhere", 2),
        chain("chain-4", "the last of four services responds with 503 everywhere", 3),
        chain("chain-5", "the last of five services responds with 503 everywhere", 4),
    ]
}

fn healthy_but_uneven() -> Vec<Scenario> {
    let reports = |name, summary, delay_ms, requests, every_seconds| {
        let behavior = Behavior {
            report_delay_ms: Some(delay_ms),
            ..delayed(20)
        };
        two_regions(name, summary, 24)
            .with(|s| (s.behaviors, s.clients[0].timeout) = ([behavior; 3], Duration::from_secs(15)))
            .with(|s| {
                (s.clients[0].rate, s.clients[0].bursts) = (
                    30.0,
                    Some(Bursts {
                        requests,
                        every_seconds,
                    }),
                )
            })
            .check(Executions.at_most(1.0))
            .check(PercentOutside(Eu).at_most(1.0))
    };
    let busy = |s: &mut Scenario| {
        let behavior = Behavior {
            jitter: 0.5,
            ..delayed(50)
        };
        let client = ClientSpec {
            rate: 60.0,
            is_random: true,
            ..ClientSpec::DEFAULT
        };
        (s.behaviors, s.clients) = (
            [behavior; 3],
            vec![
                client,
                ClientSpec {
                    is_direct: true,
                    ..client
                },
            ],
        );
    };
    let dependency = two_regions("slow-dependency", "the only replica slows down from 20 ms to 1 s", 20)
        .with(|s| {
            (s.replica_counts, s.clients[0].rate, s.clients[0].timeout) = ([1, 0, 0], 15.0, Duration::from_secs(2))
        })
        .check(FailedRequests.at_most(0.0));
    let slows_down =
        |scenario: Scenario, second: u32| scenario.at(second - 1, Behave(All, delayed(u64::from(second) * 100)));
    let slower_guests = |s: &mut Scenario| {
        let local = ClientSpec {
            region: Us,
            rate: 1.0,
            ..ClientSpec::DEFAULT
        };
        let guests = ClientSpec {
            rate: 0.5,
            report_share: 1.0,
            ..ClientSpec::DEFAULT
        };
        (s.behaviors[1].delay_ms, s.behaviors[1].report_delay_ms) = (5, Some(500));
        (s.clients, s.replica_counts[1], s.warm_up_seconds) = (vec![guests, local], 1, 12);
        s.events.push((0, Rate(100.0)));
    };
    vec![
        reports(
            "slow-reports",
            "bursts of 30 GETs that take 5 s, beside fast ones",
            5_000,
            30,
            8,
        ),
        reports("one-slow-request", "one request takes 3 s; two replicas", 3_000, 1, 60)
            .with(|s| s.replica_counts[0] = 2)
            .check(Imbalance(Eu, 2).at_most(1.3)),
        two_regions("serial-client", "one request at a time to four replicas in us", 40)
            .with(serve_from_us)
            .with(|s| (s.replica_counts[1], s.clients[0].rate) = (4, 12.0))
            .check(Imbalance(Us, 4).at_most(1.5)),
        (1..=10).fold(dependency, slows_down),
        two_regions(
            "slower-guests",
            "eu's requests to us take 100 times as long as those of a quiet client there",
            15,
        )
        .with(serve_from_us)
        .with(slower_guests)
        .check(FailedRequests.at_most(0.0).of_all_clients()),
        two_regions("cold-refuge", "the same, because us slows down as they arrive", 15)
            .with(serve_from_us)
            .with(slower_guests)
            .with(|s| s.clients[0].report_share = 0.0)
            .at(
                0,
                Behave(
                    All,
                    Behavior {
                        jitter: 0.2,
                        ..delayed(500)
                    },
                ),
            )
            .check(FailedPercent.at_most(1.0).after(5).of_all_clients()),
        two_regions("healthy-latency", "nothing fails; a second client uses no mesh", 20)
            .with(busy)
            .check(P99Ratio(1).at_most(1.2))
            .check(Executions.at_most(1.0))
            .check(PercentOutside(Eu).at_most(1.0)),
    ]
}

fn pooled_evidence() -> Vec<Scenario> {
    let quiet = ClientSpec {
        rate: 0.2,
        ..ClientSpec::DEFAULT
    };
    let fleet =
        |name, summary| two_regions(name, summary, 30).with(|s| (s.clients, s.warm_up_seconds) = (vec![quiet; 10], 10));
    let bad_client = ClientSpec {
        path: FAILING_PATH,
        rate: 50.0,
        ..ClientSpec::DEFAULT
    };
    let alone = fleet(
        "quiet-fleet-bad-client",
        "the same clients, healthy; all requests of another one fail",
    );
    let stays = |scenario: Scenario, client| scenario.check(PercentOutside(Eu).at_most(0.0).of_client(client));
    vec![
        fleet("quiet-fleet", "ten clients send one request in 5 s; eu hangs")
            .at(0, Behave(In(Eu), hanging()))
            .check(FailedRequests.at_most(2.0).after(10).of_all_clients()),
        (0..3).fold(alone.with(|s| s.clients.push(bad_client)), stays),
    ]
}

fn load_shedding() -> Vec<Scenario> {
    let sheds = |name, summary, overload| {
        two_regions(name, summary, 30)
            .with(limit_capacity)
            .with(|s| {
                s.behaviors = [Behavior {
                    overload,
                    ..s.behaviors[0]
                }; 3]
            })
            .at(0, Rate(200.0))
            .check(FailedPercent.at_most(1.0).after(5))
            .check(CapacityUsed(Eu, 150.0).at_least(75.0).after(10))
            .check(Swings(Eu).at_most(0.0).after(5))
    };
    vec![
        sheds(
            "shedding-workers",
            "200/s arrive where eu rejects what exceeds its workers",
            Overload::Reject,
        ),
        sheds(
            "shedding-rate",
            "200/s arrive where eu rejects what exceeds 150/s",
            Overload::RateLimit,
        ),
        two_regions(
            "shedding-small",
            "15/s arrive where eu's only replica has two workers for 10/s",
            40,
        )
        .with(|s| {
            let behavior = Behavior {
                workers: Some(2),
                overload: Overload::Reject,
                ..delayed(200)
            };
            let client = |region, rate| ClientSpec {
                region,
                rate,
                write_share: 1.0,
                timeout: Duration::from_secs(30),
                ..ClientSpec::DEFAULT
            };
            (s.behaviors, s.replica_counts) = ([behavior; 3], [1, 1, 0]);
            s.clients = vec![client(Eu, 4.0), client(Us, 2.0)];
        })
        .at(0, Rate(15.0))
        .check(FailedPercent.at_most(2.0).after(10).of_all_clients()),
    ]
}
