//! Client errors such as 404, which may be the client's fault or a sign of a broken place.

use std::time::Duration;

use super::{applications::two_regions, delayed, failing, hanging};
use crate::wan::{
    behavior::{Behavior, FAILING_PATH},
    check::Metric::{AddedFailures, FailedPercent, Imbalance, PercentOutside, ReceivedOutside},
    load::ClientSpec,
    scenario::{
        Event::{Behave, StopListening},
        Replicas::{All, First, In},
        Scenario,
    },
    topology::{
        Protocol,
        Region::{Eu, Us},
    },
};

fn refusing(http_status: u16, grpc_status: u16) -> Behavior {
    Behavior {
        http_status,
        grpc_status,
        delay_ms: 0,
        ..failing(1.0)
    }
}

fn with_not_found(not_found_share: f64, behavior: Behavior) -> Behavior {
    Behavior {
        not_found_share,
        ..behavior
    }
}

pub(super) fn scenarios() -> Vec<Scenario> {
    let stays = |name, summary, home, standby, percent| {
        two_regions(name, summary, 30)
            .with(|s| s.behaviors[Us.index()] = standby)
            .at(0, Behave(In(Eu), home))
            .check(FailedPercent.at_most(percent))
    };
    let usual = |behavior| with_not_found(0.3, behavior);
    let redirecting = |delay_ms| Behavior {
        delay_ms,
        ..refusing(302, 2)
    };
    let rejecting = Behavior {
        http_status: 503,
        fails_at_once: true,
        ..delayed(200)
    };
    let hurried = ClientSpec {
        rate: 8.0,
        is_random: true,
        timeout: Duration::from_millis(500),
        ..ClientSpec::DEFAULT
    };
    vec![
        stays(
            "standby-404",
            "eu slows to 400 ms; us has only 404",
            delayed(400),
            refusing(404, 5),
            1.0,
        ),
        stays(
            "standby-401",
            "eu fails 15 %; us has only 401",
            failing(0.15),
            refusing(401, 16),
            17.0,
        ),
        stays(
            "standby-302",
            "eu fails 15 %; us has only 302",
            failing(0.15),
            refusing(302, 2),
            17.0,
        ),
        two_regions("usual-302", "eu has only 302, and slows to 400 ms; us has only 404", 30)
            .with(|s| s.behaviors = [redirecting(20), refusing(404, 5), Behavior::HEALTHY])
            .at(0, Behave(In(Eu), redirecting(400)))
            .check(PercentOutside(Eu).at_most(1.0)),
        stays(
            "standby-429",
            "eu fails 15 %; us has only 429",
            failing(0.15),
            refusing(429, 8),
            17.0,
        ),
        stays(
            "standby-not-found",
            "eu slows to 400 ms; us has only NOT_FOUND",
            delayed(400),
            refusing(404, 5),
            1.0,
        )
        .with(|s| s.protocol = Protocol::Grpc),
        stays(
            "standby-more-404",
            "30 % get 404; eu slows down, and us has only 404",
            usual(delayed(400)),
            refusing(404, 5),
            33.0,
        )
        .with(|s| s.behaviors[Eu.index()] = usual(Behavior::HEALTHY)),
        two_regions("standby-404-long-hang", "eu hangs for 25 s; us has only 404", 35)
            .with(|s| (s.replica_counts[Eu.index()], s.behaviors[Us.index()]) = (1, refusing(404, 5)))
            .at(0, Behave(In(Eu), hanging()))
            .at(25, Behave(In(Eu), Behavior::HEALTHY))
            .check(FailedPercent.at_most(3.0).after(24)),
        two_regions(
            "standby-denies-overflow",
            "one of two replicas in eu dies; us denies its clients",
            20,
        )
        .with(|s| (s.replica_counts[Eu.index()], s.denies_guests[Us.index()]) = (2, true))
        .at(0, StopListening(First(1, Eu)))
        .check(FailedPercent.at_most(0.0)),
        two_regions("path-503", "every replica has room, and rejects one path at once", 40)
            .with(|s| {
                (s.behaviors, s.clients) = (
                    [rejecting; 3],
                    vec![
                        hurried,
                        ClientSpec {
                            path: FAILING_PATH,
                            ..hurried
                        },
                    ],
                )
            })
            .check(FailedPercent.at_most(0.0))
            .check(PercentOutside(Eu).at_most(1.0)),
        two_regions(
            "quota-503",
            "every replica has room, and rejects half of the requests at once",
            60,
        )
        .with(|s| (s.behaviors, s.clients) = ([rejecting; 3], vec![hurried]))
        .at(
            0,
            Behave(
                All,
                Behavior {
                    error_share: 0.5,
                    ..rejecting
                },
            ),
        )
        .check(AddedFailures.at_most(5.0)),
        two_regions("replica-cancelled", "one replica responds with CANCELLED at once", 20)
            .with(|s| s.protocol = Protocol::Grpc)
            .at(0, Behave(First(1, Eu), refusing(499, 1)))
            .check(FailedPercent.at_most(10.0)),
        two_regions("usual-404", "30 % get 404 everywhere; eu hangs", 30)
            .with(|s| s.behaviors = [usual(Behavior::HEALTHY); 3])
            .at(0, Behave(In(Eu), hanging()))
            .check(FailedPercent.at_most(33.0).after(3)),
        two_regions("replica-404", "one of four replicas responds with 404 at once", 20)
            .with(|s| s.replica_counts[Eu.index()] = 4)
            .at(0, Behave(First(1, Eu), refusing(404, 5)))
            .check(FailedPercent.at_most(25.0))
            .check(ReceivedOutside(Eu).at_most(0.0)),
        two_regions(
            "client-404",
            "for 10 s, the client asks only for what does not exist",
            20,
        )
        .at(0, Behave(All, with_not_found(1.0, Behavior::HEALTHY)))
        .at(10, Behave(All, Behavior::HEALTHY))
        .check(ReceivedOutside(Eu).at_most(0.0))
        .check(Imbalance(Eu, 3).at_most(1.3)),
    ]
}
