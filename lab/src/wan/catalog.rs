//! The scenarios of the scoreboard, with their bars.

mod admission;
mod applications;
mod drills;
mod recovery;
mod refusals;
mod restraint;
mod scarcity;
mod shrunk;
mod tcp;
mod tools;

use std::time::Duration;

pub use self::{drills::drill_scenarios, tools::with_tool_checks};
use super::{
    behavior::{Behavior, FAILING_PATH, Hang},
    check::Metric::{
        AddedFailures, Amplification, CapacityUsed, FailedGets, FailedPercent, FailedRequests, MedianRatio,
        PercentOutside, ReceivedIn, ReceivedOutside, SecondsToDisconnect, SecondsToRecover, SecondsToReturn,
        SessionsMoved, ShareError, Swings,
    },
    link::{Cut, Impairment},
    load::ClientSpec,
    scenario::{
        Event::{Behave, Impair, ImpairOneWay, Kill, PowerOff, Rate, Replace, Restart, StopListening},
        Replicas::{All, First, In},
        RoutingRule, Scenario,
    },
    topology::{
        FEDERATION_PORT, Protocol,
        Region::{Ap, Eu, Us},
    },
};

/// All scenarios, in the order of the scoreboard.
#[must_use]
pub fn scenarios() -> Vec<Scenario> {
    let groups = [
        healthy(),
        application_failures(),
        quiet_clients(),
        overload(),
        sudden_overload(),
        nothing_to_gain(),
        poor_links(),
        connections_and_rules(),
        policies(),
        outages(),
        applications::scenarios(),
        admission::scenarios(),
        refusals::scenarios(),
        restraint::scenarios(),
        scarcity::scenarios(),
        tcp::scenarios(),
        recovery::scenarios(),
        shrunk::scenarios(),
    ];
    groups.concat()
}

fn healthy() -> Vec<Scenario> {
    let stays_local = |scenario: Scenario| {
        scenario
            .check(ReceivedOutside(Eu).at_most(0.0))
            .check(FailedRequests.at_most(0.0))
    };
    vec![
        stays_local(Scenario::new("healthy", "nothing fails", 15)),
        stays_local(Scenario::new("healthy-zones", "nothing fails; three zones", 15).with(|s| s.zones = 3)),
        stays_local(Scenario::new("healthy-busy", "two thirds of the capacity are in use", 15).with(limit_capacity)),
    ]
}

fn application_failures() -> Vec<Scenario> {
    let hang = |scenario: Scenario| {
        scenario
            .at(0, Behave(In(Eu), hanging()))
            .check(SecondsToRecover.at_most(3.0))
            .check(FailedPercent.at_most(1.0).after(3))
    };
    let errors = |share: f64, scenario: Scenario| {
        scenario
            .at(0, Behave(In(Eu), failing(share)))
            .check(FailedPercent.at_most(1.0).after(10))
            .check(Swings(Eu).at_most(0.0))
    };
    let grpc = Scenario::new("grpc-unavailable", "eu fails all gRPC calls with UNAVAILABLE", 25);
    vec![
        hang(Scenario::new("hang", "the application hangs in eu", 20)),
        hang(Scenario::new("hang-zones", "the application hangs in eu; three zones", 20).with(|s| s.zones = 3)),
        errors(0.15, Scenario::new("errors-15", "eu fails 15 % of requests", 30)),
        errors(0.3, Scenario::new("errors-30", "eu fails 30 % of requests", 30)),
        errors(1.0, grpc.with(|s| s.protocol = Protocol::Grpc)),
        Scenario::new("slow", "eu becomes 100 times slower", 20)
            .with(|s| s.behaviors = [delayed(5); 3])
            .at(0, Behave(In(Eu), delayed(500)))
            .check(MedianRatio(Us).at_most(1.2).after(10))
            .check(FailedPercent.at_most(1.0)),
    ]
}

/// The second client sends too little to find the failure soon by itself.
fn quiet_clients() -> Vec<Scenario> {
    let quiet_client = ClientSpec {
        rate: 1.0,
        ..ClientSpec::DEFAULT
    };
    let follows = |name, summary, behavior| {
        Scenario::new(name, summary, 30)
            .with(|s| s.clients.push(quiet_client))
            .at(0, Behave(In(Eu), behavior))
            .check(FailedRequests.at_most(1.0).after(8).of_client(1))
    };
    vec![
        follows("hang-quiet-client", "eu hangs; a second client sends 1/s", hanging()),
        follows(
            "errors-quiet-client",
            "eu fails everything; a second client sends 1/s",
            failing(1.0),
        ),
    ]
}

fn overload() -> Vec<Scenario> {
    let spills = |local_capacity: f64, scenario: Scenario| {
        scenario
            .check(FailedPercent.at_most(1.0).after(5))
            .check(CapacityUsed(Eu, local_capacity).at_least(80.0).after(5))
    };
    let limited = |name, summary, seconds| Scenario::new(name, summary, seconds).with(limit_capacity);
    let lost = limited("replicas-lost", "two of three machines in eu die", 30).at(0, PowerOff(First(2, Eu)));
    let moderate = limited("overload-1.5x", "225/s arrive where eu handles 150/s", 20).at(0, Rate(225.0));
    let heavy = limited("overload-3x", "450/s arrive; eu and us handle 150/s each, ap 300/s", 20)
        .with(|s| s.behaviors[Ap.index()].workers = Some(10))
        .at(0, Rate(450.0));
    let broken_neighbor = limited(
        "overload-broken-neighbor",
        "eu overflows; us fails everything at once",
        20,
    )
    .with(|s| s.behaviors[Us.index()] = failing(1.0))
    .with(|s| s.behaviors[Us.index()].delay_ms = 0)
    .at(0, Rate(225.0));
    let us_client = ClientSpec {
        region: Us,
        ..ClientSpec::DEFAULT
    };
    let cascade = limited("overload-cascade", "eu overflows by 120/s; us has 100/s of its own", 20)
        .with(|s| s.clients.push(us_client))
        .at(0, Rate(270.0));
    vec![
        spills(50.0, lost),
        spills(150.0, moderate),
        spills(150.0, heavy),
        spills(150.0, broken_neighbor),
        spills(150.0, cascade)
            .check(FailedPercent.at_most(1.0).of_client(1))
            .check(PercentOutside(Us).at_most(5.0).after(5).of_client(1)),
        limited("overload-zone", "100/s arrive in a zone that handles 50/s", 20)
            .with(|s| (s.zones, s.clients[0].rate) = (3, 30.0))
            .at(0, Rate(100.0))
            .check(FailedPercent.at_most(1.0).after(5))
            .check(PercentOutside(Eu).at_most(5.0).after(5)),
        Scenario::new("declared-full", "eu and us declare 30/s each; 200/s arrive", 15)
            .with(|s| (s.declared_capacity, s.clients[0].rate) = ([10, 10, 0], 20.0))
            .with(|s| s.applies_to_envoy = false)
            .at(0, Rate(200.0))
            .check(FailedRequests.at_most(0.0)),
    ]
}

/// At four times the capacity, the application's queue outgrows the client's timeout within a third of a second.
fn sudden_overload() -> Vec<Scenario> {
    let spills = |name, summary| {
        Scenario::new(name, summary, 20)
            .with(|s| (s.replica_counts, s.behaviors) = ([2; 3], [delayed(100); 3]))
            .with(|s| s.behaviors[Eu.index()].workers = Some(2))
            .with(|s| s.clients[0].timeout = Duration::from_secs(1))
            .check(FailedPercent.at_most(1.0).after(5))
            .check(CapacityUsed(Eu, 40.0).at_least(80.0).after(5))
    };
    vec![
        spills("overload-sudden", "160/s arrive where eu handles 40/s; timeout of 1 s")
            .with(|s| s.clients[0].rate = 20.0)
            .at(0, Rate(160.0)),
        spills(
            "overload-at-start",
            "160/s from the start where eu handles 40/s; timeout of 1 s",
        )
        .with(|s| (s.warm_up_seconds, s.clients[0].rate) = (0, 160.0)),
    ]
}

fn nothing_to_gain() -> Vec<Scenario> {
    let long_polls = Behavior {
        long_poll_share: 0.2,
        ..Behavior::HEALTHY
    };
    let bad_client = ClientSpec {
        path: FAILING_PATH,
        rate: 50.0,
        ..ClientSpec::DEFAULT
    };
    let scenarios = [
        Scenario::new("everywhere-errors", "every region fails 15 %", 20).at(0, Behave(All, failing(0.15))),
        Scenario::new("everywhere-broken", "every region fails everything", 20).at(0, Behave(All, failing(1.0))),
        Scenario::new("everywhere-slow", "every region takes 500 ms", 20).at(0, Behave(All, delayed(500))),
        Scenario::new("long-polls", "20 % of requests are held for 8 s", 15)
            .with(|s| s.clients[0].timeout = Duration::from_secs(30))
            .at(0, Behave(All, long_polls)),
        Scenario::new("bad-client", "all requests of a second client fail", 15).with(|s| s.clients.push(bad_client)),
    ];
    let stays = |scenario: Scenario| {
        scenario
            .check(PercentOutside(Eu).at_most(5.0))
            .check(AddedFailures.at_most(0.0))
            .check(Amplification.at_most(1.05))
    };
    scenarios.into_iter().map(stays).collect()
}

fn poor_links() -> Vec<Scenario> {
    let lossy = Impairment {
        loss_share: 0.05,
        ..Impairment::default()
    };
    let congested = Impairment {
        extra_delay: Duration::from_millis(2),
        jitter: Duration::from_millis(10),
        bits_per_second: Some(2_000_000),
        ..Impairment::default()
    };
    let stays = |scenario: Scenario| {
        scenario
            .with(serve_from_us)
            .check(PercentOutside(Us).at_most(5.0))
            .check(FailedRequests.at_most(0.0))
    };
    let registry_cut = Impair(Eu, Us, cut(Cut::Port(FEDERATION_PORT)));
    let stall = Scenario::new("registry-stall", "the registry link to us stalls for 2 s", 25)
        .with(|s| s.applies_to_envoy = false)
        .at(0, registry_cut)
        .at(2, Impair(Eu, Us, cut(Cut::Nothing)));
    vec![
        stays(Scenario::new("packet-loss", "the link to us loses 5 % of packets", 20).at(0, Impair(Eu, Us, lossy))),
        stays(Scenario::new("jitter", "the link to us has jitter and 2 Mbit/s", 15).at(0, Impair(Eu, Us, congested))),
        stays(stall),
        Scenario::new(
            "stale-endpoints",
            "us replaces its replicas while the registry link is cut",
            20,
        )
        .with(|s| (s.replica_counts, s.applies_to_envoy) = ([0, 3, 0], false))
        .at(0, registry_cut)
        .at(1, Replace(Us))
        .check(FailedRequests.at_most(0.0)),
    ]
}

fn connections_and_rules() -> Vec<Scenario> {
    vec![
        Scenario::new(
            "tcp-application-dies",
            "a TCP application dies in eu; its proxy lives",
            15,
        )
        // Each request opens a connection, which costs far more CPU than a request does.
        .with(|s| (s.protocol, s.clients[0].rate) = (Protocol::Tcp, 20.0))
        .at(0, StopListening(In(Eu)))
        .check(SecondsToRecover.at_most(1.0))
        .check(FailedRequests.at_most(0.0).after(1)),
        Scenario::new("tcp-black-hole", "the path of open TCP connections goes dark", 25)
            .with(serve_from_us)
            .with(|s| (s.protocol, s.clients[0].long_lived_connections) = (Protocol::Tcp, Some(10)))
            .at(0, Impair(Eu, Us, cut(Cut::Everything)))
            .check(SecondsToDisconnect.at_most(20.0)),
        Scenario::new(
            "sticky-sessions",
            "one of two replicas in eu dies; consistent hashing",
            20,
        )
        .with(|s| (s.replica_counts, s.rule) = ([2, 3, 3], Some(RoutingRule::StickySessions)))
        .with(|s| s.clients[0].sessions = Some(99))
        .at(0, PowerOff(First(1, Eu)))
        .check(SessionsMoved(1).at_most(0.0))
        .check(FailedPercent.at_most(1.0).after(3)),
        // Twice the usual rate keeps the error of random choice well below two points.
        Scenario::new("distribute", "a DestinationRule asks for 70 % in eu and 30 % in us", 25)
            .with(|s| (s.rule, s.clients[0].rate) = (Some(RoutingRule::Distribute([70, 30, 0])), 200.0))
            .check(ShareError(Eu, 70.0).at_most(2.0))
            .check(ShareError(Us, 30.0).at_most(2.0))
            .check(FailedRequests.at_most(0.0)),
    ]
}

fn policies() -> Vec<Scenario> {
    let isthmus_only =
        |name, summary, seconds| Scenario::new(name, summary, seconds).with(|s| s.applies_to_envoy = false);
    // Shows that the policy is enforced, also after the failover.
    let denied_client = ClientSpec {
        service_account: "guest",
        rate: 5.0,
        ..ClientSpec::DEFAULT
    };
    vec![
        isthmus_only(
            "same-mesh",
            "eu is killed; policies allow client 1 as cluster.local, not client 2",
            10,
        )
        .with(|s| (s.has_policy, s.same_mesh) = (true, true))
        .with(|s| s.clients.push(denied_client))
        .at(0, Kill(In(Eu)))
        .check(FailedGets.at_most(0.0))
        .check(FailedRequests.at_most(0.0).after(1))
        .check(FailedPercent.at_least(100.0).of_client(1)),
        isthmus_only(
            "residency",
            "the application hangs in eu; a FailoverPolicy excludes us",
            20,
        )
        .with(|s| s.rule = Some(RoutingRule::DenyRegion(Us)))
        .at(0, Behave(In(Eu), hanging()))
        .check(ReceivedIn(Us).at_most(0.0))
        .check(FailedPercent.at_most(1.0).after(3))
        .check(PercentOutside(Ap).at_most(1.0).after(3)),
        isthmus_only(
            "policy-weights",
            "a FailoverPolicy asks for 30 % in us and 70 % in ap",
            25,
        )
        .with(serve_from_us)
        .with(|s| (s.rule, s.clients[0].rate) = (Some(RoutingRule::RegionWeights([0, 30, 70])), 200.0))
        .check(ShareError(Us, 30.0).at_most(2.0))
        .check(ShareError(Ap, 70.0).at_most(2.0))
        .check(FailedRequests.at_most(0.0)),
    ]
}

fn outages() -> Vec<Scenario> {
    let (dark, restored) = (cut(Cut::Everything), cut(Cut::Nothing));
    let recovers = |seconds: f64, scenario: Scenario| {
        scenario
            .check(SecondsToRecover.at_most(seconds))
            .check(FailedGets.at_most(0.0))
            .check(FailedRequests.at_most(0.0).after(3))
    };
    let remote = |name, summary, seconds| Scenario::new(name, summary, seconds).with(serve_from_us);
    let black_hole = remote("black-hole", "us goes dark", 15)
        .at(0, Impair(Eu, Us, dark))
        .at(0, Impair(Us, Ap, dark));
    let one_way = remote("black-hole-one-way", "packets from us to eu are lost", 15).at(0, ImpairOneWay(Us, Eu, dark));
    let power_off = Scenario::new("power-off", "all machines of the service in eu die", 15).at(0, PowerOff(In(Eu)));
    let kill = Scenario::new("kill-9", "all replicas in eu are killed", 15).at(0, Kill(In(Eu)));
    let mut flapping = remote("flapping", "the link to us is down for 2 s of every 4 s", 24);
    for second in (0..24).step_by(4) {
        flapping = flapping
            .at(second, Impair(Eu, Us, dark))
            .at(second + 2, Impair(Eu, Us, restored));
    }
    vec![
        recovers(1.5, black_hole),
        recovers(1.5, one_way),
        recovers(1.5, power_off),
        recovers(0.5, kill),
        Scenario::new("failback", "the replicas in eu are killed, and restart after 4 s", 30)
            .at(0, Kill(In(Eu)))
            .at(4, Restart(In(Eu)))
            .check(SecondsToReturn(Eu).at_most(15.0).after(4))
            .check(FailedRequests.at_most(0.0).after(1))
            .check(Swings(Eu).at_most(0.0).after(1)),
        flapping
            .check(FailedGets.at_most(0.0))
            .check(FailedPercent.at_most(1.0))
            .check(Swings(Us).at_most(0.0)),
    ]
}

/// Five workers of 100 ms: each replica handles 50 requests per second.
fn limit_capacity(scenario: &mut Scenario) {
    let limited = Behavior {
        workers: Some(5),
        ..delayed(100)
    };
    scenario.behaviors = [limited; 3];
}

/// Removes the replicas in `eu`, so that requests cross the WAN.
fn serve_from_us(scenario: &mut Scenario) {
    scenario.replica_counts[Eu.index()] = 0;
}

fn delayed(delay_ms: u64) -> Behavior {
    Behavior {
        delay_ms,
        ..Behavior::HEALTHY
    }
}

fn hanging() -> Behavior {
    Behavior {
        hang: Hang::Everything,
        ..Behavior::HEALTHY
    }
}

fn failing(error_share: f64) -> Behavior {
    Behavior {
        error_share,
        ..Behavior::HEALTHY
    }
}

fn cut(cut: Cut) -> Impairment {
    Impairment {
        cut,
        ..Impairment::default()
    }
}
