//! TCP servers that accept connections and do not serve them.

use super::{applications::two_regions, delayed, failing, hanging};
use crate::wan::{
    behavior::Behavior,
    check::Metric::{FailedPercent, PercentOutside, ReceivedOutside},
    scenario::{
        Event::{Behave, Rate},
        Replicas::{First, In},
        Scenario,
    },
    topology::{
        Protocol,
        Region::{Eu, Us},
    },
};

pub(super) fn scenarios() -> Vec<Scenario> {
    let tcp = |name, summary| {
        two_regions(name, summary, 20).with(|s| (s.protocol, s.clients[0].rate) = (Protocol::Tcp, 20.0))
    };
    vec![
        tcp("tcp-hangs", "eu accepts connections and never responds")
            .at(0, Behave(In(Eu), hanging()))
            .check(FailedPercent.at_most(3.0).after(5)),
        tcp(
            "tcp-replica-closes",
            "one replica closes every connection without a response",
        )
        .at(0, Behave(First(1, Eu), failing(1.0)))
        .check(FailedPercent.at_most(5.0)),
        tcp("tcp-standby-denies", "eu slows to 400 ms; us denies its clients")
            .with(|s| s.denies_guests[Us.index()] = true)
            .at(0, Behave(In(Eu), delayed(400)))
            .check(FailedPercent.at_most(0.0)),
        tcp("tcp-overload", "eu gets 25 connections per second, and can serve 15")
            .with(|s| s.behaviors = [delayed(200); 3])
            .with(|s| (s.behaviors[Eu.index()].workers, s.clients[0].rate) = (Some(1), 10.0))
            .at(0, Rate(25.0))
            .check(FailedPercent.at_most(1.0))
            .check(PercentOutside(Eu).at_most(55.0).after(10)),
        tcp("tcp-healthy", "nothing fails")
            .with(|s| {
                s.behaviors = [Behavior {
                    jitter: 0.5,
                    ..delayed(200)
                }; 3]
            })
            .check(ReceivedOutside(Eu).at_most(0.0)),
    ]
}
