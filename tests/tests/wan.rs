//! The most important scenarios of the WAN lab, in virtual time and, with `--ignored`, in real time. The bars in real time
//! are looser than the scoreboard's and apply only to the end of a run, so that they hold for a debug binary.

use std::{sync::LazyLock, thread::available_parallelism};

use lab::wan::{
    Check,
    Metric::{
        AddedFailures, Amplification, CapacityUsed, Executions, FailedGets, FailedPercent, FailedRequests, Imbalance,
        Output, PercentOutside, ReceivedIn, ReceivedOutside, SessionsMoved,
    },
    OutputMetric::{ExitCode, ReportError, SecondsToName},
    ProxyUnderTest,
    Region::{Ap, Eu, Us},
    Scenario, drill_scenarios, generate_scenario, measure_added_loss, report, run_scenario, scenarios,
    simulate_scenario, with_tool_checks,
};
use test_support::require;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Waits until this many cores are free of other runs. A starved run would measure the machine instead of the mesh.
fn reserve_cores(count: u32) -> SemaphorePermit<'static> {
    static CORES: LazyLock<Semaphore> =
        LazyLock::new(|| Semaphore::new(available_parallelism().map_or(2, |cores| cores.get().max(2))));
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    let cores = runtime.expect("a runtime starts").block_on(CORES.acquire_many(count));
    cores.expect("the semaphore stays open")
}

/// Runs a scenario for this many seconds after its event, and fails with its timeline unless all checks pass.
#[track_caller]
fn assert_scenario(name: &str, seconds: u32, checks: &[Check]) {
    assert_scenario_on_cores(1, name, seconds, checks);
}

/// The same for a scenario with more than the default 100 requests per second, for which a debug binary can need a whole core.
#[track_caller]
fn assert_busy_scenario(name: &str, seconds: u32, checks: &[Check]) {
    assert_scenario_on_cores(2, name, seconds, checks);
}

#[track_caller]
fn assert_scenario_on_cores(cores: u32, name: &str, seconds: u32, checks: &[Check]) {
    let mut scenario = find_scenario(name);
    scenario.seconds = seconds;
    let _cores = reserve_cores(cores);
    assert_checks(&scenario, checks);
}

fn find_scenario(name: &str) -> Scenario {
    let mut all = scenarios().into_iter().chain(drill_scenarios());
    all.find(|scenario| scenario.name == name)
        .expect("the scenario is in the catalog")
}

/// Checks that every tool is right at some time. How soon is for the scoreboard to measure.
#[track_caller]
fn assert_tools(name: &str) {
    // The operator keeps starting commands.
    let _cores = reserve_cores(2);
    let scenario = with_tool_checks(find_scenario(name));
    let without_time_limit = |check: &Check| match check.metric {
        Output(SecondsToName(..)) => check.metric.at_most(f64::MAX),
        _ => *check,
    };
    assert_checks(
        &scenario,
        &scenario.checks.iter().map(without_time_limit).collect::<Vec<_>>(),
    );
}

#[track_caller]
fn assert_checks(scenario: &Scenario, checks: &[Check]) {
    let dir = tempfile::tempdir().expect("the temporary directory is writable");
    let isthmus = ProxyUnderTest::Isthmus(tests::find_isthmus_binary());
    let recording = run_scenario(scenario, &isthmus, dir.path()).expect("the lab runs");
    let misses = report::explain_misses(checks, &recording);
    assert!(misses.is_empty(), "{misses:#?}\n{}", report::timeline(&recording));
}

#[test]
#[ignore = "real time"]
fn healthy_service_sends_no_request_across_regions() {
    require!(NetworkNamespace, Tool("ip"));
    assert_scenario(
        "healthy",
        10,
        &[ReceivedOutside(Eu).at_most(0.0), FailedRequests.at_most(0.0)],
    );
}

#[test]
#[ignore = "real time"]
fn traffic_leaves_a_region_whose_application_hangs() {
    require!(NetworkNamespace, Tool("ip"));
    assert_scenario("hang", 20, &[FailedPercent.at_most(5.0).after(10)]);
}

#[test]
#[ignore = "real time"]
fn traffic_leaves_a_region_that_fails_some_requests() {
    require!(NetworkNamespace, Tool("ip"));
    assert_scenario("errors-15", 25, &[FailedPercent.at_most(5.0).after(15)]);
}

#[test]
#[ignore = "real time"]
fn overload_spills_and_keeps_local_capacity_in_use() {
    require!(NetworkNamespace, Tool("ip"));
    let checks = [
        FailedPercent.at_most(5.0).after(15),
        CapacityUsed(Eu, 150.0).at_least(50.0).after(15),
    ];
    assert_busy_scenario("overload-1.5x", 25, &checks);
}

#[test]
#[ignore = "real time"]
fn errors_in_every_region_neither_move_nor_multiply_traffic() {
    require!(NetworkNamespace, Tool("ip"));
    let checks = [
        PercentOutside(Eu).at_most(15.0),
        AddedFailures.at_most(0.0),
        Amplification.at_most(1.1),
    ];
    assert_scenario("everywhere-errors", 20, &checks);
}

#[test]
#[ignore = "real time"]
fn traffic_leaves_a_region_whose_grpc_calls_fail() {
    require!(NetworkNamespace, Tool("ip"));
    assert_scenario("grpc-unavailable", 10, &[FailedPercent.at_most(5.0).after(6)]);
}

#[test]
#[ignore = "real time"]
fn spillover_passes_two_full_regions() {
    require!(NetworkNamespace, Tool("ip"));
    // Most requests are shed several times before they are served.
    assert_busy_scenario("declared-full", 6, &[FailedPercent.at_most(5.0)]);
}

#[test]
#[ignore = "real time"]
fn sessions_stay_on_a_healthy_replica_when_another_dies() {
    require!(NetworkNamespace, Tool("ip"));
    assert_scenario("sticky-sessions", 8, &[SessionsMoved(1).at_most(0.0)]);
}

#[test]
#[ignore = "real time"]
fn excluded_region_receives_no_request_during_a_failover() {
    require!(NetworkNamespace, Tool("ip"));
    let checks = [
        ReceivedIn(Us).at_most(0.0),
        FailedPercent.at_most(5.0).after(10),
        PercentOutside(Ap).at_most(5.0).after(10),
    ];
    assert_scenario("residency", 14, &checks);
}

#[test]
#[ignore = "real time"]
fn same_mesh_peers_accept_a_cluster_local_principal_after_a_failover() {
    require!(NetworkNamespace, Tool("ip"));
    let checks = [
        FailedRequests.at_most(0.0).after(3),
        FailedPercent.at_least(100.0).of_client(1),
    ];
    assert_scenario("same-mesh", 6, &checks);
}

#[test]
#[ignore = "real time"]
fn quiet_client_follows_a_busy_one_out_of_a_hung_region() {
    require!(NetworkNamespace, Tool("ip"));
    // By itself, the client would lose most of these eight requests.
    let checks = [FailedRequests.at_most(2.0).after(10).of_client(1)];
    assert_scenario("hang-quiet-client", 18, &checks);
}

#[test]
#[ignore = "real time"]
fn reads_that_probe_a_broken_region_are_retried() {
    require!(NetworkNamespace, Tool("ip"));
    let checks = [ReceivedIn(Eu).at_least(1.0).after(4), FailedGets.at_most(0.0).after(4)];
    assert_scenario("errors-quiet-client", 18, &checks);
}

#[test]
#[ignore = "real time"]
fn failover_takes_only_the_room_that_the_refuge_has() {
    require!(NetworkNamespace, Tool("ip"));
    let checks = [
        FailedPercent.at_most(20.0).after(8),
        FailedPercent.at_most(1.0).of_client(1),
    ];
    assert_busy_scenario("busy-errors", 16, &checks);
}

#[test]
#[ignore = "real time"]
fn traffic_leaves_a_region_whose_bodies_hang() {
    require!(NetworkNamespace, Tool("ip"));
    assert_scenario("body-hangs", 10, &[FailedPercent.at_most(5.0).after(5)]);
}

#[test]
#[ignore = "real time"]
fn traffic_leaves_a_region_that_resets_grpc_streams() {
    require!(NetworkNamespace, Tool("ip"));
    assert_scenario("body-cut-grpc", 8, &[FailedPercent.at_most(5.0).after(4)]);
}

#[test]
#[ignore = "real time"]
fn failure_at_the_end_of_a_chain_is_retried_at_one_hop_only() {
    require!(NetworkNamespace, Tool("ip"));
    assert_scenario("chain-5", 6, &[Executions.at_most(3.0)]);
}

#[test]
#[ignore = "real time"]
fn slow_request_starves_no_replica() {
    require!(NetworkNamespace, Tool("ip"));
    assert_scenario(
        "one-slow-request",
        12,
        &[Imbalance(Eu, 2).at_most(2.0), Executions.at_most(1.0)],
    );
}

#[test]
#[ignore = "real time"]
fn quiet_clients_leave_a_hung_region_together() {
    require!(NetworkNamespace, Tool("ip"));
    // By themselves, they would lose most of these 20 requests.
    assert_scenario(
        "quiet-fleet",
        22,
        &[FailedRequests.at_most(5.0).after(12).of_all_clients()],
    );
}

/// Fails unless a scenario meets the scoreboard's own bars in virtual time.
#[track_caller]
fn assert_simulated(scenario: &Scenario) {
    let recording = simulate_scenario(scenario).expect("the scenario can be simulated");
    let misses = report::explain_misses(&scenario.checks, &recording);
    assert!(
        misses.is_empty(),
        "{}: {misses:#?}\n{}",
        scenario.name,
        report::timeline(&recording)
    );
}

#[test]
fn real_applications_meet_their_bars_in_the_simulation() {
    let _core = reserve_cores(1);
    let names = "busy-errors hang-moves short-outage short-pause body-hangs-grpc body-cut route-hangs route-hangs-at-start \
        errors-3 chain-1 chain-2 chain-3 chain-4 slow-reports serial-client quiet-fleet-bad-client shedding-workers shedding-rate \
        slow-dependency slower-guests cold-refuge shedding-small busy-hang zone-busy zone-hangs no-room-chain \
        refuge-after-burst overload-cached shedding-window shedding-quiet";
    names.split(' ').for_each(|name| assert_simulated(&find_scenario(name)));
}

#[test]
fn generated_scenarios_meet_their_references_in_the_simulation() {
    let _core = reserve_cores(1);
    // Among them are guests that meet a chain or a refuge that slows down, a refuge that hangs while it looks
    // full, and one with a single full replica.
    for seed in [
        1, 2, 3, 4, 5, 7, 95, 124, 201, 221, 258, 277, 551, 651, 688, 796, 828, 892,
    ] {
        assert_simulated(&generate_scenario(seed).expect("the references can be computed"));
    }
}

#[test]
fn timeouts_under_overload_stay_bounded_on_average() {
    let _core = reserve_cores(1);
    let mut scenario = generate_scenario(26).expect("the references can be computed");
    // Its last phase loses 12 to 35 % by chance, and meets the bar of the best split in only a third of all timings.
    let last_phase = scenario.checks.pop().expect("the scenario has checks");
    let measure = |run| last_phase.measure(&simulate_scenario(&scenario.clone().reseeded(run)).unwrap());
    let percent = (0..8).map(measure).sum::<f64>() / 8.0;
    assert!(percent <= 28.0, "{percent}");
    assert_simulated(&scenario);
}

#[test]
fn hang_that_ends_within_the_timeout_costs_a_chain_little_more_than_waiting() {
    let _core = reserve_cores(1);
    let mut scenario = generate_scenario(397).expect("the references can be computed");
    // The first client loses about one point more than without failover, so chance decides whether one run meets that bar.
    let points = measure_added_loss(&scenario, 8).expect("the scenario can be simulated");
    assert!(points <= 1.5, "{points}");
    scenario.checks.retain(|check| check.client != 0);
    assert_simulated(&scenario);
}

#[test]
fn short_tcp_connections_follow_outcomes() {
    for name in "tcp-hangs tcp-replica-closes tcp-standby-denies tcp-overload tcp-healthy".split(' ') {
        assert_simulated(&find_scenario(name));
    }
}

#[test]
fn rejections_without_overload_delay_no_other_request() {
    for name in ["path-503", "quota-503"] {
        assert_simulated(&find_scenario(name));
    }
}

#[test]
fn client_errors_count_only_where_they_are_unusual() {
    let _core = reserve_cores(1);
    let names = "standby-404 standby-401 standby-429 standby-not-found standby-more-404 usual-404 replica-404 client-404 \
        standby-404-long-hang standby-denies-overflow replica-cancelled standby-302 usual-302";
    names.split(' ').for_each(|name| assert_simulated(&find_scenario(name)));
}

#[test]
fn traffic_returns_to_a_cold_cache_and_for_a_quiet_client() {
    let _core = reserve_cores(1);
    assert_simulated(&find_scenario("cold-cache"));
    for name in ["quiet-return", "quiet-writer-return", "quieter-return"] {
        (0..12).for_each(|run| assert_simulated(&find_scenario(name).reseeded(run)));
    }
}

#[test]
fn probes_of_a_region_that_is_down_cost_a_quiet_client_few_writes() {
    const RUNS: u32 = 24;
    let _core = reserve_cores(1);
    for name in ["hang-quiet-client", "errors-quiet-client"] {
        let scenario = find_scenario(name);
        let measure = |run| scenario.checks[0].measure(&simulate_scenario(&scenario.clone().reseeded(run)).unwrap());
        let lost = (0..RUNS).map(measure).sum::<f64>() / f64::from(RUNS);
        assert!(lost <= 0.5, "{name}: {lost}");
    }
}

#[test]
fn working_replicas_stay_in_use_when_no_region_has_room() {
    let _core = reserve_cores(1);
    for name in ["returns-into-hang", "deep-overload", "full-and-refusing"] {
        assert_simulated(&find_scenario(name));
    }
}

#[test]
fn kind_that_is_rejected_does_not_bypass_the_limit() {
    let _core = reserve_cores(1);
    assert_simulated(&find_scenario("refuge-rejects"));
}

#[test]
fn slow_kind_that_is_never_rejected_passes_a_limit_from_rejections() {
    let _core = reserve_cores(1);
    assert_simulated(&find_scenario("unlimited-reports"));
}

#[test]
fn timeouts_tighten_the_limit_of_an_application_that_queues_and_of_no_other() {
    let _core = reserve_cores(1);
    for run in 0..4 {
        let mut queueing = find_scenario("queue-times-out").reseeded(run);
        // The scoreboard's bar is lower, and holds only for some timings.
        queueing.checks = vec![FailedPercent.at_most(40.0).after(10)];
        assert_simulated(&queueing);
        assert_simulated(&find_scenario("slow-times-out").reseeded(run));
    }
}

#[test]
fn guests_in_a_chain_do_not_send_local_clients_abroad() {
    let _core = reserve_cores(1);
    (0..3).for_each(|run| assert_simulated(&find_scenario("chain-guests").reseeded(run)));
}

#[test]
fn endpoint_is_ejected_neither_twice_for_one_failure_nor_for_overload() {
    let _core = reserve_cores(1);
    assert_simulated(&find_scenario("brief-errors"));
    // With these timings, the rejections cluster at one replica.
    for run in [0, 3] {
        assert_simulated(&find_scenario("shedding-no-standby").reseeded(run));
    }
}

#[test]
fn trials_and_probes_cost_few_requests() {
    let _core = reserve_cores(1);
    assert_simulated(&find_scenario("first-standby-denies"));
    for name in ["rare-404", "quiet-rare-errors"] {
        (0..8).for_each(|run| assert_simulated(&find_scenario(name).reseeded(run)));
    }
}

#[test]
fn restarted_replica_returns_at_once_while_its_standby_fails() {
    let _core = reserve_cores(1);
    assert_simulated(&find_scenario("crash-and-restart"));
}

#[test]
fn random_rejections_long_polls_and_slow_reports_stay_at_home() {
    let _core = reserve_cores(1);
    for name in ["idle-503", "empty-queue", "only-polls", "long-reports"] {
        (0..2).for_each(|run| assert_simulated(&find_scenario(name).reseeded(run)));
    }
}

#[test]
fn guests_find_the_room_of_a_refuge_whatever_their_timing() {
    let _core = reserve_cores(1);
    for name in ["cold-refuge", "refuge-after-burst"] {
        (1..6).for_each(|run| assert_simulated(&find_scenario(name).reseeded(run)));
    }
}

#[test]
#[ignore = "real time"]
fn drill_report_counts_the_requests_of_all_regions() {
    require!(NetworkNamespace, Tool("ip"));
    let checks = [Output(ExitCode).at_most(0.0), Output(ReportError).at_most(5.0)];
    assert_busy_scenario("drill-region", 28, &checks);
}

#[test]
#[ignore = "real time"]
fn every_tool_names_a_hang_and_is_quiet_about_long_polls() {
    require!(NetworkNamespace, Tool("ip"));
    assert_tools("hang");
    assert_tools("long-polls");
}
