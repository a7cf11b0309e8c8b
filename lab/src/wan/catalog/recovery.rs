//! How soon traffic returns after a failure, and that it does not leave without one.

use std::time::Duration;

use super::{applications::two_regions, failing, hanging};
use crate::wan::{
    behavior::Behavior,
    check::Metric::{Executions, FailedPercent, P99, PercentOutside},
    scenario::{
        Event::Behave,
        Replicas::{All, In},
        Scenario,
    },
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
    let rejecting = Behavior {
        delay_ms: 5,
        http_status: 503,
        ..failing(0.1)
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
        two_regions(
            "quiet-writer-return",
            "eu hangs for 10 s; the client sends 5 writes/s",
            50,
        )
        .with(|s| (s.clients[0].rate, s.clients[0].write_share) = (5.0, 1.0))
        .at(0, Behave(In(Eu), hanging()))
        .at(10, Behave(In(Eu), Behavior::HEALTHY))
        .check(PercentOutside(Eu).at_most(5.0).after(40)),
        two_regions("quieter-return", "eu hangs for 10 s; the client sends 1/s", 60)
            .with(|s| s.clients[0].rate = 1.0)
            .at(0, Behave(In(Eu), hanging()))
            .at(10, Behave(In(Eu), Behavior::HEALTHY))
            .check(PercentOutside(Eu).at_most(5.0).after(40)),
        two_regions(
            "crash-and-restart",
            "a request crashes eu's only replica now and then; us fails half",
            120,
        )
        .with(|s| (s.replica_counts[0], s.clients[0].rate, s.clients[0].write_share) = (1, 20.0, 1.0))
        .with(|s| (s.behaviors[0].crash_share, s.behaviors[1]) = (0.002, failing(0.5)))
        .check(FailedPercent.at_most(7.0)),
        two_regions(
            "idle-503",
            "every replica has room, and rejects a tenth of the requests at random",
            60,
        )
        .with(|s| {
            (s.behaviors, s.clients[0].is_random) = (
                [Behavior {
                    error_share: 0.0,
                    ..rejecting
                }; 3],
                true,
            )
        })
        .with(|s| s.clients[0].write_share = 1.0)
        .at(0, Behave(All, rejecting))
        .check(PercentOutside(Eu).at_most(3.0).after(10))
        .check(P99.at_most(60.0).after(10)),
        two_regions(
            "empty-queue",
            "a shared queue runs empty, so that polls wait 15 s everywhere",
            60,
        )
        .with(|s| (s.clients[0].rate, s.clients[0].report_share) = (20.0, 0.25))
        .with(|s| (s.clients[0].timeout, s.clients[0].write_share) = (Duration::from_secs(40), 0.0))
        .at(
            0,
            Behave(
                All,
                Behavior {
                    report_delay_ms: Some(15_000),
                    ..Behavior::HEALTHY
                },
            ),
        )
        .check(Executions.at_most(1.0))
        .check(PercentOutside(Eu).at_most(1.0).after(20)),
        two_regions("only-polls", "the same, and the client sends nothing else", 60)
            .with(|s| (s.clients[0].rate, s.clients[0].report_share) = (5.0, 1.0))
            .with(|s| (s.clients[0].timeout, s.clients[0].write_share) = (Duration::from_secs(40), 0.0))
            .at(
                0,
                Behave(
                    All,
                    Behavior {
                        report_delay_ms: Some(15_000),
                        ..Behavior::HEALTHY
                    },
                ),
            )
            .check(Executions.at_most(1.0))
            .check(PercentOutside(Eu).at_most(1.0).after(20)),
        two_regions("long-reports", "2 of 17 requests per second take 5 to 30 s", 60)
            .with(|s| (s.behaviors, s.warm_up_seconds) = ([with_reports; 3], 0))
            .with(|s| (s.clients[0].rate, s.clients[0].report_share) = (17.0, 2.0 / 17.0))
            .with(|s| s.clients[0].timeout = Duration::from_secs(40))
            .check(PercentOutside(Eu).at_most(1.0)),
    ]
}
