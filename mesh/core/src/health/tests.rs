//! The inputs that the WAN lab's scenarios produce in the client's region, `eu`.

use std::time::Duration;

use super::{RegionEvidence, ServiceEvidence, assess_service, describe_problem, is_dormant, sort_worst_first};
use crate::{
    route::{
        DegradedCause::{Errors, Slow, Stalled},
        eject::FailureKind,
        report::EndpointCondition::{self, Degraded, Diverted, Ejected, ErrorsEverywhere},
    },
    traffic::bucket_index,
};

/// A fact about one region. By default, `eu`, `us` and `ap` have three ready endpoints each.
#[derive(Clone, Copy)]
enum Fact {
    /// This many requests succeeded, and took this many milliseconds.
    Served(u32, u64),
    Failed(u32, &'static str),
    /// This many of those served were 4xx responses.
    ClientErrors(u32),
    Redirects(u32),
    FailedEarlier(u32),
    FailedForPeers(u32),
    Waiting(u32),
    /// The oldest of those has waited this many seconds.
    Oldest(u64),
    /// An open TCP connection carries this many bytes per second.
    Connected(u32),
    Spilled(u32),
    Reported(usize, EndpointCondition),
    /// Ready and all endpoints.
    Endpoints(u32, u32),
    NeverDefined,
    NoGateway,
    Disconnected,
    Capacity(u64),
    Evacuated,
}
use Fact::*;

/// The name, the facts by region, and the expected state and problems.
type Scenario = (&'static str, &'static [(&'static str, Fact)], &'static str);

const ALL: Fact = Served(1_000, 20);
const REMOTE: Fact = Served(1_000, 100);
const GONE: Fact = Endpoints(0, 0);

fn build_evidence(facts: &[(&str, Fact)]) -> ServiceEvidence {
    let region = |(name, round_trip_ms): (&str, u64)| {
        let evidence = RegionEvidence {
            is_origin: true,
            endpoints: 3,
            ready: 3,
            round_trip: Duration::from_millis(round_trip_ms),
            ..RegionEvidence::default()
        };
        (name.to_owned(), evidence)
    };
    let mut evidence = ServiceEvidence {
        service: "pay.shop".into(),
        own_region: "eu".into(),
        single_active: None,
        lacks_writer: false,
        misconfiguration: None,
        window: Duration::from_secs(10),
        look_back: Duration::from_secs(60),
        regions: [("eu", 0), ("us", 80), ("ap", 150)].map(region).into(),
    };
    for (name, fact) in facts {
        let region = evidence.regions.entry((*name).to_owned()).or_default();
        let fail = |stats: &mut crate::traffic::RequestStats, count, reason: &str| {
            stats.times.add_to_bucket(bucket_index(20_000), count);
            stats.failed.insert(reason.into(), count);
        };
        match *fact {
            Served(count, ms) => region.local.times.add_to_bucket(bucket_index(ms * 1_000), count),
            Failed(count, reason) => fail(&mut region.local, count, reason),
            ClientErrors(count) => region.local.client_errors = count,
            Redirects(count) => region.local.redirects = count,
            FailedEarlier(count) => fail(&mut region.earlier, count, "500"),
            FailedForPeers(count) => fail(&mut region.remote, count, "500"),
            Waiting(count) => region.local.waiting.overdue = count,
            Oldest(seconds) => region.local.waiting.ages.record(Duration::from_secs(seconds)),
            Connected(bytes) => {
                region.local.waiting.tcp.connections = 1;
                region.local.waiting.tcp.bytes_per_second = bytes;
            }
            Spilled(count) => region.local.spilled = count,
            Reported(count, condition) => region.conditions.extend(vec![vec![Some(condition)]; count]),
            Endpoints(ready, all) => (region.ready, region.endpoints) = (ready, all),
            NeverDefined => *region = RegionEvidence::default(),
            NoGateway => region.without_gateway = region.ready,
            Disconnected => region.is_disconnected = true,
            Capacity(rps) => region.capacity_rps = Some(rps),
            Evacuated => region.evacuated_percents = 300,
        }
    }
    evidence
}

fn check_scenarios(scenarios: &[Scenario]) {
    for (name, facts, expected) in scenarios {
        let health = assess_service(build_evidence(facts));
        let mut summary = health.state.clone();
        for problem in &health.problems {
            summary += format!(", {} in {} {}", problem.cause, problem.region, problem.mitigation).trim_end();
        }
        assert_eq!(summary, *expected, "{name}: {:?}", health.problems);
    }
}

#[test]
#[rustfmt::skip]
fn each_fault_is_named_with_its_region_and_cause() {
    const CONNECT: EndpointCondition = Ejected(FailureKind::Connect);
    check_scenarios(&[
        ("hang", &[("eu", Reported(3, Diverted(Stalled))), ("us", REMOTE)], "degraded, hanging in eu failover"),
        ("hang, first report", &[("eu", Served(400, 20)), ("eu", Failed(100, "caller-left")), ("eu", Reported(3, Diverted(Stalled))), ("us", Served(400, 100))],
            "failing, hanging in eu failover"),
        ("hang without an alternative", &[("eu", Served(100, 20)), ("eu", Waiting(800))], "failing, hanging in eu"),
        ("a region in use hangs", &[("eu", ALL), ("us", Waiting(300))], "failing, hanging in us"),
        ("a region with a small share hangs", &[("eu", ALL), ("us", Waiting(4))], "degraded, hanging in us"),
        ("a standby hangs, and a stray waits at home", &[("eu", ALL), ("eu", Waiting(1)), ("us", Waiting(4))], "degraded, hanging in us"),
        ("a standby hangs beside long polls", &[("eu", ALL), ("eu", Waiting(130)), ("eu", Oldest(8)), ("us", Waiting(4)), ("us", Oldest(20))],
            "degraded, hanging in us"),
        ("home and standby hang", &[("eu", Waiting(800)), ("us", Waiting(4))], "failing, hanging in eu, hanging in us"),
        ("trials time out", &[("eu", ALL), ("us", Failed(4, "caller-left"))], "degraded, hanging in us"),
        ("errors-15, before the failover", &[("eu", Served(850, 20)), ("eu", Failed(150, "500"))], "failing, errors in eu"),
        ("errors-15", &[("eu", Reported(3, Diverted(Errors))), ("eu", Failed(2, "500")), ("us", REMOTE)], "degraded, errors in eu failover"),
        ("grpc-unavailable", &[("eu", Reported(3, Ejected(FailureKind::Errors))), ("us", REMOTE)], "degraded, errors in eu failover"),
        ("the live version is down", &[("eu", Endpoints(1, 2)), ("us", REMOTE)], "degraded, no-endpoints in eu failover"),
        ("slow", &[("eu", Reported(3, Diverted(Slow))), ("us", REMOTE)], "degraded, slow in eu failover"),
        ("everywhere-slow", &[("eu", Served(1_000, 500)), ("eu", Reported(3, Degraded(Slow)))], "degraded, slow in eu"),
        ("everywhere-broken", &[("eu", Failed(1_000, "500")), ("eu", Reported(3, ErrorsEverywhere))], "failing, errors in eu"),
        ("bad-client", &[("eu", ALL), ("eu", Failed(500, "500"))], "failing, errors in eu"),
        ("overload-1.5x", &[("eu", Served(1_500, 200)), ("eu", Reported(3, Degraded(Slow))), ("eu", Spilled(750)), ("us", Served(750, 200))],
            "degraded, overloaded in eu spill"),
        ("overload-zone", &[("eu", ALL), ("eu", Spilled(500))], "degraded, overloaded in eu spill"),
        ("overload-sudden", &[("eu", Served(400, 300)), ("eu", Failed(100, "caller-left")), ("eu", Spilled(900)), ("us", Served(900, 200))],
            "failing, overloaded in eu spill"),
        ("declared-full", &[("eu", Capacity(30)), ("eu", Served(300, 20)), ("us", Served(300, 100)), ("ap", Served(1_400, 170))],
            "degraded, overloaded in eu spill"),
        ("replicas-lost", &[("eu", Reported(2, CONNECT)), ("eu", Served(500, 120)), ("eu", Spilled(500)), ("us", Served(500, 200))],
            "degraded, unreachable in eu ejection, overloaded in eu spill"),
        ("power-off", &[("eu", Reported(3, Ejected(FailureKind::Lost))), ("us", REMOTE)], "degraded, unreachable in eu failover"),
        ("kill-9", &[("eu", GONE), ("us", REMOTE)], "degraded, no-endpoints in eu failover"),
        ("tcp-application-dies", &[("eu", Endpoints(0, 3)), ("us", Served(200, 80))], "degraded, no-endpoints in eu failover"),
        ("black-hole", &[("eu", NeverDefined), ("us", NoGateway), ("us", Disconnected), ("us", Reported(3, Diverted(Stalled))), ("ap", REMOTE)],
            "degraded, unreachable in us failover"),
        ("flapping", &[("eu", NeverDefined), ("us", NoGateway), ("ap", REMOTE)], "degraded, unreachable in us failover"),
        ("same-mesh", &[("eu", GONE), ("us", REMOTE), ("us", Failed(50, "denied"))], "failing, denied in us, no-endpoints in eu failover"),
        ("drill", &[("eu", Evacuated), ("us", REMOTE)], "degraded, evacuated in eu failover"),
        ("peers' clients fail", &[("eu", FailedForPeers(100))], "failing, errors in eu"),
        ("only replica stopped", &[("eu", GONE), ("us", NeverDefined), ("ap", NeverDefined)], "degraded, no-endpoints in eu"),
        ("only replica stopped, one call", &[("eu", GONE), ("us", NeverDefined), ("ap", NeverDefined), ("", Failed(1, "unreachable"))],
            "failing, no-endpoints in eu"),
        ("4 of 5 fail", &[("eu", Served(1, 20)), ("eu", Failed(4, "500"))], "failing, errors in eu"),
        ("3 of 6 fail", &[("eu", Served(3, 20)), ("eu", Failed(3, "500"))], "failing, errors in eu"),
        ("the reserve is needed", &[("eu", Reported(3, CONNECT)), ("us", NoGateway), ("ap", REMOTE)], "degraded, unreachable in eu failover, unreachable in us ejection"),
        ("a region with traffic loses its gateway", &[("eu", ALL), ("us", REMOTE), ("us", NoGateway)], "degraded, unreachable in us ejection"),
        ("a pool is silent", &[("eu", Connected(0)), ("eu", FailedEarlier(32))], "failing, errors in eu"),
        ("a pool waits to connect", &[("eu", Connected(20)), ("eu", Oldest(1)), ("eu", FailedEarlier(32))], "failing, errors in eu"),
        ("quiet service fails", &[("eu", Failed(1, "500")), ("eu", FailedEarlier(4))], "failing, errors in eu"),
    ]);
}

#[test]
#[rustfmt::skip]
fn rejections_that_a_rule_asks_for_are_no_failure() {
    check_scenarios(&[
        ("quota", &[("eu", Served(470, 20)), ("", Failed(530, "over-quota"))], "degraded, rate-limited in eu"),
        ("exhausted limit", &[("eu", Failed(500, "over-limit"))], "degraded, rate-limited in eu"),
        ("limit and a stray error", &[("eu", ALL), ("eu", Failed(500, "over-limit")), ("eu", Failed(2, "500"))], "degraded, rate-limited in eu"),
        ("limit and errors", &[("eu", Served(50, 20)), ("eu", Failed(5_000, "over-limit")), ("eu", Failed(50, "500"))], "failing, errors in eu, rate-limited in eu"),
        ("one client is denied", &[("eu", ALL), ("eu", Failed(500, "denied"))], "degraded, denied in eu"),
        ("denied by its only region", &[("eu", NeverDefined), ("us", REMOTE), ("us", Failed(500, "denied"))], "degraded, denied in us"),
        ("all clients are denied", &[("eu", Failed(500, "denied"))], "failing, denied in eu"),
        ("a route injects errors", &[("eu", ALL), ("", Failed(500, "fault-injected"))], "degraded, errors in eu"),
        ("injected and real errors", &[("eu", ALL), ("", Failed(500, "fault-injected")), ("eu", Failed(100, "500"))], "failing, errors in eu"),
    ]);
}

#[test]
#[rustfmt::skip]
fn healthy_scenarios_have_no_problem() {
    check_scenarios(&[
        ("healthy", &[("eu", ALL)], "healthy"),
        ("healthy-busy", &[("eu", Served(1_000, 110)), ("eu", Spilled(4)), ("eu", Capacity(150))], "healthy"),
        ("long-polls", &[("eu", Served(400, 20)), ("eu", Waiting(160)), ("eu", Reported(3, Degraded(Slow)))], "healthy"),
        ("trials are long polls", &[("eu", ALL), ("eu", Waiting(130)), ("us", Served(1, 100)), ("us", Waiting(3))], "healthy"),
        ("empty-queue", &[("eu", Served(150, 20)), ("eu", Waiting(60)), ("eu", Oldest(14)), ("us", Waiting(8)), ("us", Oldest(15))], "healthy"),
        ("polls at home have started over", &[("eu", ALL), ("eu", Served(9, 15_000)), ("eu", Waiting(9)), ("eu", Oldest(2)), ("us", Waiting(3)), ("us", Oldest(14))],
            "healthy"),
        ("distribute", &[("eu", Served(1_400, 20)), ("us", Served(600, 100))], "healthy"),
        ("policy-weights", &[("eu", NeverDefined), ("us", Served(600, 100)), ("ap", Served(1_400, 170))], "healthy"),
        ("jitter, packet-loss", &[("eu", NeverDefined), ("us", Served(1_000, 190)), ("us", Reported(3, Degraded(Slow)))], "healthy"),
        ("stale-endpoints", &[("eu", NeverDefined), ("us", REMOTE), ("us", Disconnected)], "healthy"),
        ("a reserve has no gateway", &[("eu", ALL), ("us", NoGateway), ("us", Disconnected), ("us", Failed(1, "unreachable"))], "healthy"),
        ("3 of 7 fail", &[("eu", Served(4, 20)), ("eu", Failed(3, "500"))], "healthy"),
        ("stray failures", &[("eu", Served(20, 20)), ("eu", Failed(2, "500"))], "healthy"),
        ("some clients cancel", &[("eu", ALL), ("eu", Failed(50, "caller-left"))], "healthy"),
        ("a peer retired its endpoints", &[("eu", ALL), ("us", GONE)], "healthy"),
        ("quiet service has recovered", &[("eu", Served(2, 20)), ("eu", FailedEarlier(10))], "healthy"),
        ("a pool has recovered", &[("eu", Connected(500)), ("eu", FailedEarlier(32))], "healthy"),
        ("idle", &[], "no-data"),
        ("idle, with an old report", &[("eu", Reported(3, Diverted(Errors)))], "no-data"),
        ("failing clients have stopped", &[("eu", FailedEarlier(500))], "no-data"),
        ("one request, which failed", &[("eu", Failed(1, "500"))], "no-data"),
    ]);
}

#[test]
fn problem_has_its_evidence_and_where_the_traffic_is() {
    let facts = [
        ("eu", Served(91, 20)),
        ("eu", Failed(39, "500")),
        ("us", Served(870, 100)),
    ];
    let health = assess_service(build_evidence(&facts));
    assert_eq!(
        describe_problem(&health.problems[0]),
        "errors in eu: 39 of 130 requests (30 %) failed; us serves 87 %"
    );
    let shares: Vec<_> = health.regions.iter().map(|it| (&*it.region, it.percent)).collect();
    assert_eq!(shares, [("us", 87.0), ("eu", 13.0), ("ap", 0.0)]);
    assert_eq!(health.requests_per_second, 100.0);

    let idle = assess_service(build_evidence(&[]));
    assert_eq!(idle.success_percent, None);
    let mut all = [idle, assess_service(build_evidence(&[("eu", ALL)])), health];
    sort_worst_first(&mut all);
    assert_eq!(all.map(|it| it.state), ["failing", "healthy", "no-data"]);
}

#[test]
fn service_is_dormant_only_without_endpoints_and_requests() {
    let check = |fact| {
        let facts = [("eu", GONE), ("us", NeverDefined), ("ap", NeverDefined), fact];
        is_dormant(&assess_service(build_evidence(&facts)))
    };
    assert!(check(("eu", GONE)));
    assert!(!check(("eu", Endpoints(0, 1))));
    assert!(!check(("", Failed(1, "unreachable"))));
}

#[test]
fn client_errors_are_failures_only_where_they_are_unusual() {
    let success = |facts: &[(&str, Fact)]| assess_service(build_evidence(facts)).success_percent;
    let (some, only) = (ClientErrors(300), ClientErrors(1_000));
    assert_eq!(success(&[("eu", ALL), ("us", REMOTE), ("us", only)]), Some(50.0));
    assert_eq!(success(&[("eu", GONE), ("us", REMOTE), ("us", only)]), Some(0.0));
    assert_eq!(success(&[("eu", GONE), ("us", REMOTE), ("us", some)]), Some(100.0));
    assert_eq!(
        success(&[("eu", ALL), ("eu", some), ("us", REMOTE), ("us", some)]),
        Some(100.0)
    );
    assert_eq!(success(&[("eu", ALL), ("eu", only)]), Some(100.0));
    assert_eq!(
        success(&[("eu", NeverDefined), ("us", REMOTE), ("us", only)]),
        Some(100.0)
    );
}

#[test]
fn redirects_are_failures_only_where_they_are_unusual() {
    for (at_home, percent) in [(0, 50.0), (1_000, 100.0)] {
        let (usual, only) = (Fact::Redirects(at_home), Fact::Redirects(1_000));
        let facts = [("eu", ALL), ("eu", usual), ("us", REMOTE), ("us", only)];
        assert_eq!(assess_service(build_evidence(&facts)).success_percent, Some(percent));
    }
}
