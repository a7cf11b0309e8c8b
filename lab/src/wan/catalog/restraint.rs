//! Failures in which an ejection or a trial can cost more than it saves.

use super::{applications::two_regions, delayed, failing, hanging};
use crate::wan::{
    behavior::{Behavior, Overload},
    check::Metric::{AddedFailures, CapacityUsed, PercentOutside, ReceivedOutside},
    scenario::{
        Event::{Behave, StopListening},
        Replicas::{First, In},
        Scenario,
    },
    topology::Region::{Eu, Us},
};

pub(super) fn scenarios() -> Vec<Scenario> {
    let rarely_missing = Behavior {
        not_found_share: 0.02,
        ..Behavior::HEALTHY
    };
    let rate_limited = |delay_ms| Behavior {
        workers: Some(9),
        overload: Overload::RateLimit,
        delay_ms,
        jitter: 0.5,
        ..rarely_missing
    };
    vec![
        two_regions(
            "rare-404",
            "2 % get 404 everywhere; the client's zone dies before it has had one",
            40,
        )
        .with(|s| (s.zones, s.behaviors, s.clients[0].rate) = (3, [rarely_missing; 3], 10.0))
        .at(0, StopListening(First(1, Eu)))
        .check(ReceivedOutside(Eu).at_most(0.0)),
        two_regions("brief-errors", "one of two replicas fails for a second", 30)
            .with(|s| (s.replica_counts[Eu.index()], s.behaviors) = (2, [delayed(200); 3]))
            .at(0, Behave(First(1, Eu), failing(1.0)))
            .at(1, Behave(First(1, Eu), delayed(200)))
            .check(PercentOutside(Eu).at_most(0.0).after(20)),
        two_regions(
            "shedding-no-standby",
            "eu serves 67 of 80 requests per second; us denies its clients",
            60,
        )
        .with(|s| (s.behaviors, s.denies_guests[Us.index()]) = ([rate_limited(200); 3], true))
        .with(|s| (s.clients[0].rate, s.clients[0].is_random, s.clients[0].write_share) = (80.0, true, 0.0))
        .reseeded(21)
        .at(0, Behave(In(Eu), rate_limited(400)))
        .check(CapacityUsed(Eu, 67.5).at_least(95.0)),
        Scenario::new(
            "first-standby-denies",
            "eu fails; us denies its clients, and ap serves them",
            30,
        )
        .with(|s| s.denies_guests[Us.index()] = true)
        .at(0, Behave(In(Eu), failing(1.0)))
        .check(AddedFailures.at_most(0.0).after(3)),
        two_regions("quiet-rare-errors", "eu fails 4 %; us hangs; the client sends 1/s", 120)
            .with(|s| (s.clients[0].rate, s.clients[0].write_share, s.behaviors[Us.index()]) = (1.0, 1.0, hanging()))
            .at(0, Behave(In(Eu), failing(0.04)))
            .check(AddedFailures.at_most(4.0)),
    ]
}
