//! A failover drill moves traffic out of a region, and moves it back on request, when the drill's lease expires, or
//! when an SLO guard is violated.

use std::time::Duration;

use serde_json::{Value, json};
use tests::{InProcessRegion, TestFederation, TestSidecar, TestSidecarSpec, eventually, find_isthmus_binary};

use super::{dashboard::DashboardProcess, questions::check_output_line};

/// Starts two regions, with `pay.shop` in both and its client in west.
pub(super) async fn start_two_regions() -> (TestFederation, [TestSidecar; 3]) {
    let world = TestFederation::start_peered(["west", "east"]).await;
    let here = world
        .west_region()
        .start_workload(TestSidecarSpec::http_server("pay-1"))
        .await;
    let there = world
        .east_region()
        .start_workload(TestSidecarSpec::http_server("pay-1"))
        .await;
    world
        .east_region()
        .connect_admin()
        .await
        .export_service("pay.shop", &[])
        .await;
    let web = world
        .west_region()
        .start_client_sidecar(TestSidecarSpec::new("web"))
        .await;
    web.wait_until_served_by("pay.shop", "its own region", |name| name == "west-pay-1")
        .await;
    eventually("both regions' endpoints are known", async || {
        web.call_service("pay.shop.svc.east.region.isthmus").await.map(drop)
    })
    .await;
    (world, [here, there, web])
}

/// Calls `pay.shop` continuously while the test body runs.
pub(super) async fn run_under_load(web: &TestSidecar, story: impl Future<Output = ()>) {
    let load = async {
        loop {
            web.send_get("pay.shop").await.unwrap();
            tokio::time::sleep(Duration::from_millis(25)).await;
        }
    };
    tokio::select! {
        () = Box::pin(story) => {}
        () = load => {}
    }
}

/// Runs a command to completion and returns its exit code, standard output and standard error.
pub(super) async fn run_command(region: &InProcessRegion, line: &str) -> (i32, String, String) {
    let mut command = tokio::process::Command::new(find_isthmus_binary());
    command.args(line.split(' ')).args(region.cli_flags(0));
    let output = command.kill_on_drop(true).output().await.unwrap();
    let [report, notes] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    println!("$ isthmus {line}\n{report}{notes}");
    (output.status.code().unwrap(), report, notes)
}

async fn run_evacuation_drill(region: &InProcessRegion, flags: &str) -> (i32, String, String) {
    run_command(region, &format!("drill evacuate --region {} {flags}", region.name)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slo_violation_aborts_failover_drill() {
    let (world, [_here, there, web]) = start_two_regions().await;
    apply_slo(world.west_region()).await;
    there.application.as_ref().unwrap().fail_every_nth(4);
    run_under_load(&web, async {
        let (code, report, notes) = run_evacuation_drill(world.west_region(), "--for 2m").await;
        assert_eq!(code, 1);
        assert!(report.contains("FAILED after") && !report.contains("after 2min") && report.contains("east"));
        assert!(notes.contains("pay.shop violated the guard ServiceLevelObjective shop/pay"));
        assert!(notes.contains("most with 500") && notes.contains(" tap pay.shop --failed"));
    })
    .await;
    check_output_line(world.west_region(), "drill list", &["no drills running"]).unwrap();
    let dashboard = DashboardProcess::open(world.west_region()).await;
    dashboard
        .wait_for_text("drills", &["FAILED", "violated the guard"])
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn service_that_a_policy_keeps_local_stays_and_proves_nothing() {
    let (world, _sidecars) = start_two_regions().await;
    let west = world.west_region();
    let policy = json!({
        "apiVersion": "isthmus.dev/v1", "kind": "FailoverPolicy",
        "metadata": {"name": "local", "namespace": "shop"}, "spec": {"localOnly": true},
    });
    west.connect_admin().await.apply_objects(&[policy]).await;
    let problem = "FailoverPolicy shop/local excludes the other regions";
    eventually("the dry run names the policy", async || {
        check_output_line(west, "drill evacuate --region west --dry-run", &["pay.shop", problem])
    })
    .await;
    let (code, _, notes) = run_evacuation_drill(west, "--for 1s").await;
    assert!(code == 1 && notes.contains("INCONCLUSIVE") && notes.contains("stayed by policy: pay.shop"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fallback_does_not_hide_failing_target_region() {
    let (world, [_here, there, web]) = start_two_regions().await;
    there.application.as_ref().unwrap().fail_every_nth(1);
    run_under_load(&web, async {
        let (code, _, notes) = run_evacuation_drill(world.west_region(), "--for 90s --min-success 80").await;
        assert!(code == 1 && notes.contains("pay.shop violated the guard"));
    })
    .await;
}

async fn apply_slo(region: &InProcessRegion) {
    let objective = json!({
        "apiVersion": "isthmus.dev/v1", "kind": "ServiceLevelObjective",
        "metadata": {"name": "pay", "namespace": "shop"}, "spec": {"successRate": 99},
    });
    region.connect_admin().await.apply_objects(&[objective]).await;
    eventually("the objective is known", async || {
        check_output_line(region, "slo", &["pay.shop"])
    })
    .await;
}

/// Runs a drill that no guard should end despite failing requests, and returns its standard error.
async fn run_drill_despite_failures(region: &InProcessRegion, flag: &str) -> String {
    let (_, report, notes) = run_evacuation_drill(region, &format!("--for 5s --force --output=json {flag}")).await;
    let report: Value = serde_json::from_str(&report).unwrap();
    assert!(report["held_ms"].as_u64() >= Some(4_500) && report["cause"]["kind"] != "breach");
    assert!(report["traffic"]["failed"].as_u64() >= Some(5));
    assert!(report["traffic"]["regions"]["east"].is_u64());
    notes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "real time"]
async fn failover_drill_continues_without_slo_guards_or_if_slo_was_already_violated() {
    let (world, [here, there, web]) = start_two_regions().await;
    apply_slo(world.west_region()).await;
    for sidecar in [&here, &there] {
        sidecar.application.as_ref().unwrap().fail_every_nth(4);
    }
    run_under_load(&web, async {
        // The baseline must show the failures, and it leaves out earlier drills.
        eventually("top shows 20 failures", async || {
            let (_, report, _) = run_command(world.west_region(), "top pay.shop --output=json").await;
            let top: Value = serde_json::from_str(&report).unwrap();
            let errors = top["rows"][0]["outcomes"]["errors"].as_u64();
            (errors >= Some(20)).then_some(()).ok_or(report)
        })
        .await;
        run_drill_despite_failures(world.west_region(), "--min-success=99").await;
        let notes = run_drill_despite_failures(world.west_region(), "--no-guards").await;
        assert!(notes.contains("no guards"));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "real time"]
async fn slo_guard_set_in_dashboard_aborts_failover_drill() {
    let (world, [_here, there, web]) = start_two_regions().await;
    there.application.as_ref().unwrap().fail_every_nth(4);
    let dashboard = DashboardProcess::open(world.west_region()).await;
    let refused = dashboard
        .start_drill("region=west&percent=100&minutes=5&min_success=0.99")
        .await
        .text();
    assert!(
        refused.contains("not a percentage") && refused.contains("No drills running"),
        "{refused}"
    );
    let started = dashboard
        .start_drill("region=west&percent=100&minutes=5&min_success=99&max_p99=")
        .await;
    assert_eq!(started.status, 303, "{}", started.text());
    let ended = ["FAILED", "violated the guard --min-success 99", "No drills running"];
    run_under_load(&web, dashboard.wait_for_text("drills", &ended)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "real time"]
async fn evacuation_ends_on_request_or_lease_expiry() {
    let (world, [_here, _there, web]) = start_two_regions().await;
    let admin = world.west_region().connect_admin().await;
    let drill = admin.evacuate_region("west", 60).await.unwrap();
    web.wait_until_served_by("pay.shop", "the other region", |name| name == "east-pay-1")
        .await;
    let names = web.responder_names("pay.shop", 30).await;
    assert!(names.iter().all(|name| name == "east-pay-1"), "{names:?}");
    let warnings = admin.region_status().await.unwrap().warnings;
    let next = format!("isthmus drill end {}", drill.id);
    assert!(warnings.iter().any(|warning| warning.contains(&next)), "{warnings:?}");
    admin.end_drill(&drill.id).await.unwrap();
    web.wait_until_served_by("pay.shop", "its own region again", |name| name == "west-pay-1")
        .await;

    let drill = admin.evacuate_region("west", 60).await.unwrap();
    web.wait_until_served_by("pay.shop", "the other region", |name| name == "east-pay-1")
        .await;
    // The failover drill must end when its lease is not renewed, even while the registry is down.
    world.west_region().first_node().part.kill().await;
    assert!(drill.lease_ms <= 15_000, "{drill:?}");
    web.wait_until_served_by("pay.shop", "its own region by itself", |name| name == "west-pay-1")
        .await;
}
