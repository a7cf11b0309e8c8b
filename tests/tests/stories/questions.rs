//! Tests the questions in `docs/guides/questions.md`: something breaks, and the documented command or page explains
//! it. The remaining questions are covered elsewhere:
//!
//! * 4: `autonomy::federation_outage_keeps_endpoints_and_traffic`
//! * 6: `access::allow_policy_permits_only_matching_caller_and_method`
//! * 7: `doctor::distinguishes_causes_of_connection_failure`
//! * 10: `taps::service_owner_sees_failures_of_remote_clients`

use http::Request;
use http_body_util::Empty;
use serde_json::{Value, json};
use tests::{InProcessRegion, TestFederation, TestSidecar, TestSidecarSpec, eventually, run_isthmus};

use super::{dashboard::DashboardProcess, drill::start_two_regions};

fn run_region_cli(region: &InProcessRegion, command: &str) -> String {
    let output = run_isthmus(command.split(' ').map(str::to_owned).chain(region.cli_flags(0)));
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

/// Checks that the command prints a line containing all of `parts`.
pub(super) fn check_output_line(region: &InProcessRegion, command: &str, parts: &[&str]) -> Result<(), String> {
    let text = run_region_cli(region, command);
    if !text.lines().any(|line| parts.iter().all(|part| line.contains(part))) {
        return Err(text);
    }
    println!("$ isthmus {command}\n{text}");
    Ok(())
}

async fn send_get(web: &TestSidecar, path: &str, id: &str) -> u16 {
    let request = Request::get(path).header("host", "pay.shop").header("x-request-id", id);
    web.send_request(request.body(Empty::new()).unwrap())
        .await
        .unwrap()
        .status
}

/// Applies a route for `path` with one extra field, and waits until the client's proxy uses it.
async fn apply_route(region: &InProcessRegion, web: &TestSidecar, path: &str, field: &str, value: Value) {
    let route = json!([{"destination": {"host": "pay"}}]);
    let object = json!({
        "apiVersion": "networking.istio.io/v1", "kind": "VirtualService",
        "metadata": {"name": "pay", "namespace": "shop"},
        "spec": {"hosts": ["pay"], "http": [
            {"match": [{"uri": {"exact": "/ruled"}}], "directResponse": {"status": 202}},
            {"match": [{"uri": {"exact": path}}], "route": route, field: value},
            {"route": route},
        ]},
    });
    region.connect_admin().await.apply_objects(&[object]).await;
    eventually("the route is in effect", async || {
        send_get(web, "/ruled", "probe").await == 202
    })
    .await;
}

async fn start_one_region() -> (TestFederation, TestSidecar, TestSidecar) {
    let world = TestFederation::start_registry("west", 1).await;
    let pay = world
        .west_region()
        .start_workload(TestSidecarSpec::http_server("pay-1"))
        .await;
    let web = world
        .west_region()
        .start_client_sidecar(TestSidecarSpec::new("web"))
        .await;
    web.wait_until_served_by("pay.shop", "the only one", |_| true).await;
    (world, pay, web)
}

/// Checks that an operator can tell which services have failed over to another region, and why.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_is_shown_with_reason_and_measured_traffic_share() {
    let (world, [here, _there, web]) = start_two_regions().await;
    here.stop().await;
    web.wait_until_served_by("pay.shop", "the other region", |name| name == "east-pay-1")
        .await;
    web.responder_names("pay.shop", 20).await;
    let dashboard = DashboardProcess::open(world.west_region()).await;
    dashboard
        .wait_for_text("", &["pay.shop</a> in <b>west", "no-endpoints", "west → east: "])
        .await;
    eventually(
        "what went to west is shown, though nothing is planned for it",
        async || {
            check_output_line(
                world.west_region(),
                "why west pay.shop",
                &["   0.0%  ", "pay.shop", "  west"],
            )
        },
    )
    .await;
    let peer = run_region_cli(world.west_region(), "why east pay.shop");
    assert!(peer.contains("SHARE") && !peer.contains("LIVE"), "{peer}");
}

/// Checks that an operator can tell whether the other regions could take over if this one failed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_drill_dry_run_lists_service_that_runs_in_one_region() {
    let (world, [_here, there, _web]) = start_two_regions().await;
    let check =
        |parts: &[&str]| check_output_line(world.west_region(), "drill evacuate --region west --dry-run", parts);
    eventually("all is well", async || check(&["the drill would start"])).await;
    there.stop().await;
    eventually("it is named", async || {
        check(&["pay.shop", "only west has ready endpoints"])
    })
    .await;
}

/// Checks that an operator can tell whether the service or the network is slow.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trace_distinguishes_slow_service_from_slow_path() {
    let (world, _pay, web) = start_one_region().await;
    let delay = json!({"delay": {"fixedDelay": "3s", "percentage": {"value": 100}}});
    apply_route(world.west_region(), &web, "/status/500", "fault", delay).await;
    tokio::join!(
        send_get(&web, "/after/3", "service"),
        send_get(&web, "/status/500", "way")
    );
    for (id, slow) in [("service", [true, true]), ("way", [true, false])] {
        eventually("both proxies report their latency", async || {
            let text = run_region_cli(world.west_region(), &format!("trace {id} --output=json"));
            let trace: Value = serde_json::from_str(&text).unwrap_or_default();
            let hops = trace["hops"].as_array().into_iter().flatten();
            let found = hops.map(|hop| hop["took_us"].as_u64().unwrap() >= 2_900_000);
            if found.eq(slow) { Ok(()) } else { Err(text) }
        })
        .await;
    }
}

/// Checks that an operator can tell what changed just before failures began.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_show_a_bad_rule_beside_the_failures_that_it_caused() {
    let (world, _pay, web) = start_one_region().await;
    let abort = json!({"abort": {"httpStatus": 503, "percentage": {"value": 100}}});
    apply_route(world.west_region(), &web, "/pay", "fault", abort).await;
    for _ in 0..20 {
        assert_eq!(send_get(&web, "/pay", "lost").await, 503);
    }
    eventually("both are listed", async || {
        check_output_line(world.west_region(), "events pay.shop", &["requests", "fault-injected"])?;
        check_output_line(
            world.west_region(),
            "events pay.shop",
            &["VirtualService shop/pay", "created", "operator"],
        )
    })
    .await;
}

/// Checks that an operator can tell whether retries add load, and from which callers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_are_attributed_to_their_caller() {
    let (world, pay, web) = start_one_region().await;
    let cart = world
        .west_region()
        .start_client_sidecar(TestSidecarSpec::new("cart"))
        .await;
    cart.wait_until_served_by("pay.shop", "the only one", |_| true).await;
    let retries = json!({"attempts": 2, "retryOn": "5xx"});
    apply_route(world.west_region(), &web, "/status/500", "retries", retries).await;
    let application = pay.application.as_ref().unwrap();
    let before = application.request_count();
    assert_eq!(send_get(&web, "/status/500", "again").await, 500);
    assert!(application.request_count() >= before + 3);
    let check = |parts: &[&str]| check_output_line(world.west_region(), "top pay.shop --edges", parts);
    eventually("both callers are shown", async || {
        check(&["shop/web", " 2 (+"])?;
        check(&["shop/cart"])
    })
    .await;
    assert!(check(&["shop/cart", "(+"]).is_err());
}

/// Checks that an operator can tell which tenant is exhausting its quota, and where.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn over_limit_tenant_is_shown_with_region() {
    let (world, _pay, _web) = start_one_region().await;
    let greedy = world
        .west_region()
        .start_client_sidecar(TestSidecarSpec::new("greedy").in_namespace("acme"))
        .await;
    world
        .west_region()
        .connect_admin()
        .await
        .set_tenant("acme", 1.0, 1.0)
        .await
        .unwrap();
    eventually("its refusals are shown", async || {
        for _ in 0..20 {
            send_get(&greedy, "/", "more").await;
        }
        let text = run_region_cli(world.west_region(), "tenants --output=json");
        let list: Value = serde_json::from_str(&text).unwrap_or_default();
        let (tenant, used) = (&list["tenants"][0]["tenant"], &list["tenants"][0]["uses"][0]);
        let is_named = tenant["id"] == "acme" && used["region"] == "west" && used["refused"].as_f64() > Some(0.0);
        if is_named { Ok(()) } else { Err(text) }
    })
    .await;
}
