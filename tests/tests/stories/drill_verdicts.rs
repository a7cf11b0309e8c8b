//! A drill succeeds only if traffic really moved and was served. The cases share one pair of regions.

use std::time::Duration;

use futures_util::{StreamExt, stream::FuturesUnordered};
use serde_json::{Value, json};
use tests::{InProcessRegion, TestFederation, TestSidecar, TestSidecarSpec, eventually};

use super::drill::{run_command, start_two_regions};

/// Calls each host 40 times a second while `story` runs, also if the responses hang.
async fn run_under_open_load(web: &TestSidecar, hosts: &[&str], story: impl Future<Output = ()>) {
    let (mut story, mut requests) = (Box::pin(story), FuturesUnordered::new());
    let mut ticks = tokio::time::interval(Duration::from_millis(25));
    loop {
        tokio::select! {
            () = &mut story => break,
            _ = ticks.tick() => requests.extend(hosts.iter().map(|host| Box::pin(web.send_get(host)))),
            Some(_) = requests.next() => {}
        }
    }
}

/// Runs `drill evacuate` for west, and returns its exit code and its JSON.
async fn evacuate_west(west: &InProcessRegion, flags: &str) -> (i32, Value) {
    let (code, report, _) = run_command(west, &format!("drill evacuate --region west --output=json {flags}")).await;
    (code, serde_json::from_str(&report).unwrap())
}

/// Expects a drill to exit with 1 and this outcome, and returns its JSON.
async fn expect_outcome(west: &InProcessRegion, flags: &str, outcome: &str) -> Value {
    let (code, report) = evacuate_west(west, flags).await;
    assert_eq!((code, &report["outcome"]), (1, &json!(outcome)));
    report
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "real time"]
async fn drill_succeeds_only_if_traffic_moved_and_was_served() {
    let (world, [_here, _there, web]) = start_two_regions().await;
    let west = world.west_region();

    let idle = expect_outcome(west, "--for 1s", "INCONCLUSIVE").await;
    assert_eq!(idle["cause"]["kind"], "no-traffic");

    let _cart = west.start_workload(TestSidecarSpec::http_server("cart-1")).await;
    web.wait_until_served_by("cart.shop", "its only region", |name| name == "west-cart-1")
        .await;
    let story = async {
        wait_for_rejected_dry_run(west).await;
        check_detached_drill_succeeds(west).await;
        let stuck = expect_outcome(west, "--for 3s --force", "FAILED").await;
        assert_eq!(
            [&stuck["cause"]["kind"], &stuck["cause"]["service"]],
            ["not-moved", "cart.shop"]
        );
        check_evacuation_holds_until_undone(west, &web).await;
    };
    run_under_open_load(&web, &["pay.shop", "cart.shop"], story).await;

    Box::pin(check_denied_requests_fail_the_drill(&world, &web)).await;
    Box::pin(check_hanging_requests_fail_the_drill(&world, &web)).await;
}

/// Waits until the load on both services is measured, and only `cart.shop` is predicted to stay.
async fn wait_for_rejected_dry_run(west: &InProcessRegion) {
    eventually("the dry run knows the load and names cart.shop", async || {
        let (code, report) = evacuate_west(west, "--dry-run").await;
        let services = report["prediction"]["services"].as_array().into_iter().flatten();
        let loaded = services.filter(|service| service["affected_requests_per_second"].as_f64() > Some(1.0));
        let is_named = report["stuck"][0]["service"] == "cart.shop" && report["stuck"][1].is_null();
        (code == 4 && is_named && loaded.count() == 2)
            .then_some(())
            .ok_or_else(|| report.to_string())
    })
    .await;
}

async fn check_detached_drill_succeeds(west: &InProcessRegion) {
    let (code, id, _) = run_command(
        west,
        "drill evacuate --region west --service pay.shop --for 3s --detach",
    )
    .await;
    let id = id.trim();
    assert_eq!(code, 0);
    let (code, report, _) = run_command(west, &format!("drill watch {id}")).await;
    assert!(code == 0 && report.contains("SUCCEEDED") && report.contains("time to shift"));
    let file = west.node_dir(1).with_file_name("report.html");
    let (code, ..) = run_command(west, &format!("drill report --html {}", file.display())).await;
    let page = std::fs::read_to_string(file).unwrap();
    assert!(code == 0 && page.contains(id) && page.contains("<svg"));
    let (_, history, _) = run_command(west, "drill history").await;
    assert!(history.contains(id) && history.contains("INCONCLUSIVE") && history.contains("never"));
}

async fn check_evacuation_holds_until_undone(west: &InProcessRegion, web: &TestSidecar) {
    assert_eq!(run_command(west, "evacuate west --force").await.0, 0);
    web.wait_until_served_by("pay.shop", "the other region", |name| name == "east-pay-1")
        .await;
    assert!(run_command(west, "drill list").await.1.contains("until undone"));
    assert_eq!(run_command(west, "evacuate --undo").await.0, 0);
    web.wait_until_served_by("pay.shop", "its own region", |name| name == "west-pay-1")
        .await;
}

/// In east, `cluster.local` does not match the workloads of west.
async fn check_denied_requests_fail_the_drill(world: &TestFederation, web: &TestSidecar) {
    let policy = json!({
        "apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy",
        "metadata": {"name": "web", "namespace": "shop"},
        "spec": {"rules": [{"from": [{"source": {"principals": ["cluster.local/ns/shop/sa/web"]}}]}]},
    });
    world.east_region().connect_admin().await.apply_objects(&[policy]).await;
    eventually("east denies the client", async || {
        let status = web.send_get("pay.shop.svc.east.region.isthmus").await.unwrap().status;
        (status == 403).then_some(()).ok_or_else(|| status.to_string())
    })
    .await;
    let story = async {
        let report = expect_outcome(world.west_region(), "--service pay.shop --for 2s --force", "FAILED").await;
        assert_eq!(report["cause"]["service"], "pay.shop");
        assert!(report["run"]["measurements"]["outcomes"]["denied"].as_u64() >= Some(5));
    };
    run_under_open_load(web, &["pay.shop"], story).await;
}

/// Uses a service of its own, which has no earlier failures and no policy.
async fn check_hanging_requests_fail_the_drill(world: &TestFederation, web: &TestSidecar) {
    let (west, east) = (world.west_region(), world.east_region());
    let stock = || TestSidecarSpec::http_server("stock-1").in_namespace("depot");
    let _here = west.start_workload(stock()).await;
    let there = east.start_workload(stock()).await;
    east.connect_admin().await.export_service("stock.depot", &[]).await;
    web.wait_until_served_by("stock.depot.svc.east.region.isthmus", "east", |name| {
        name == "east-stock-1"
    })
    .await;
    there.application.as_ref().unwrap().set_hung(true);
    let story = async {
        let flags = "--service stock.depot --for 30s --min-success 99 --max-p99 300ms --force";
        let report = expect_outcome(west, flags, "FAILED").await;
        assert_eq!(
            [&report["cause"]["kind"], &report["cause"]["service"]],
            ["breach", "stock.depot"]
        );
    };
    run_under_open_load(web, &["stock.depot"], story).await;
}
