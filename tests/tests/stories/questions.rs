//! The questions of `docs/operating/questions.md`: something breaks, and the command or page named there has the answer. The numbers that are
//! missing here have stories elsewhere:
//!
//! * 4: `autonomy::cut_federation_link_withdraws_nothing_and_traffic_goes_on`
//! * 6: `access::web_may_read_and_not_write_and_nobody_else_may_do_anything`
//! * 7: `doctor::what_keeps_an_operator_out_is_told_apart`
//! * 10: `taps::an_owner_sees_what_callers_of_another_region_meet_with`

use http::Request;
use http_body_util::Empty;
use serde_json::{Value, json};
use tests::{Plan, Region, Sidecar, World, eventually, isthmus};

use super::{dashboard::Dashboard, drill::two_regions};

fn run(region: &Region, command: &str) -> String {
    let output = isthmus(command.split(' ').map(str::to_owned).chain(region.connection(0)));
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

/// Whether the command prints a line with all these parts.
#[expect(clippy::print_stdout, reason = "shown when the story fails")]
pub(super) fn says(region: &Region, command: &str, parts: &[&str]) -> Result<(), String> {
    let text = run(region, command);
    if !text.lines().any(|line| parts.iter().all(|part| line.contains(part))) {
        return Err(text);
    }
    println!("$ isthmus {command}\n{text}");
    Ok(())
}

async fn get(web: &Sidecar, path: &str, id: &str) -> u16 {
    let request = Request::get(path).header("host", "pay.shop").header("x-request-id", id);
    web.exchange(request.body(Empty::new()).unwrap()).await.unwrap().status
}

/// Gives requests for one path a rule with this field, and waits until the caller goes by it.
async fn rule(region: &Region, web: &Sidecar, path: &str, field: &str, value: Value) {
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
    region.admin().await.apply(&[object]).await;
    eventually("the rule holds", async || get(web, "/ruled", "probe").await == 202).await;
}

async fn one_region() -> (World, Sidecar, Sidecar) {
    let world = World::registry("west", 1).await;
    let pay = world.west().workload(Plan::http("pay-1")).await;
    let web = world.west().caller(Plan::new("web")).await;
    web.reaches("pay.shop", "the only one", |_| true).await;
    (world, pay, web)
}

/// Question 1.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_another_region_serves_is_shown_with_the_reason_and_its_live_share() {
    let (world, [here, _there, web]) = two_regions().await;
    here.stop().await;
    web.reaches("pay.shop", "the other region", |name| name == "east-pay-1")
        .await;
    web.names("pay.shop", 20).await;
    let dashboard = Dashboard::open(world.west()).await;
    dashboard
        .shows(
            "",
            &["pay.shop</a></td><td>east ", "no healthy endpoint in the own region"],
        )
        .await;
    eventually(
        "what went to west is shown, though nothing is planned for it",
        async || says(world.west(), "why west pay.shop", &["   0.0%  ", "pay.shop", "  west"]),
    )
    .await;
    let peer = run(world.west(), "why east pay.shop");
    assert!(peer.contains("SHARE") && !peer.contains("LIVE"), "{peer}");
}

/// Question 2.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_that_lost_its_second_region_is_named() {
    let (world, [_here, there, _web]) = two_regions().await;
    let ask = |parts: &[&str]| says(world.west(), "drill evacuate --region west --dry-run", parts);
    eventually("all is well", async || ask(&["can take over all services"])).await;
    there.stop().await;
    eventually("it is named", async || {
        ask(&["pay.shop", "only west has ready endpoints"])
    })
    .await;
}

/// Question 3.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_trace_tells_a_slow_service_from_a_slow_way_to_it() {
    let (world, _pay, web) = one_region().await;
    let delay = json!({"delay": {"fixedDelay": "3s", "percentage": {"value": 100}}});
    rule(world.west(), &web, "/status/500", "fault", delay).await;
    tokio::join!(get(&web, "/after/3", "service"), get(&web, "/status/500", "way"));
    for (id, slow) in [("service", [true, true]), ("way", [true, false])] {
        eventually("both proxies tell how long it took", async || {
            let text = run(world.west(), &format!("trace {id} --output=json"));
            let trace: Value = serde_json::from_str(&text).unwrap_or_default();
            let hops = trace["hops"].as_array().into_iter().flatten();
            let found = hops.map(|hop| hop["took_us"].as_u64().unwrap() >= 2_900_000);
            if found.eq(slow) { Ok(()) } else { Err(text) }
        })
        .await;
    }
}

/// Question 5.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_show_a_bad_rule_beside_the_failures_that_it_caused() {
    let (world, _pay, web) = one_region().await;
    let abort = json!({"abort": {"httpStatus": 503, "percentage": {"value": 100}}});
    rule(world.west(), &web, "/pay", "fault", abort).await;
    for _ in 0..20 {
        assert_eq!(get(&web, "/pay", "lost").await, 503);
    }
    eventually("both are listed", async || {
        says(world.west(), "events pay.shop", &["requests", "fault-injected"])?;
        says(
            world.west(),
            "events pay.shop",
            &["VirtualService shop/pay", "created", "operator"],
        )
    })
    .await;
}

/// Question 8.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_stand_under_the_caller_that_sent_them() {
    let (world, pay, web) = one_region().await;
    let cart = world.west().caller(Plan::new("cart")).await;
    cart.reaches("pay.shop", "the only one", |_| true).await;
    let retries = json!({"attempts": 2, "retryOn": "5xx"});
    rule(world.west(), &web, "/status/500", "retries", retries).await;
    let application = pay.application.as_ref().unwrap();
    let before = application.requests();
    assert_eq!(get(&web, "/status/500", "again").await, 500);
    assert!(application.requests() >= before + 3);
    let ask = |parts: &[&str]| says(world.west(), "top pay.shop --edges", parts);
    eventually("both callers are shown", async || {
        ask(&["shop/web", " 2 (+"])?;
        ask(&["shop/cart"])
    })
    .await;
    assert!(ask(&["shop/cart", "(+"]).is_err());
}

/// Question 9.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_tenant_that_is_over_its_limit_is_named_with_the_region() {
    let (world, _pay, _web) = one_region().await;
    let greedy = world.west().caller(Plan::new("greedy").in_namespace("acme")).await;
    world.west().admin().await.tenant("acme", 1.0, 1.0).await.unwrap();
    eventually("its refusals are shown", async || {
        for _ in 0..20 {
            get(&greedy, "/", "more").await;
        }
        let text = run(world.west(), "tenants --output=json");
        let list: Value = serde_json::from_str(&text).unwrap_or_default();
        let (tenant, used) = (&list["tenants"][0]["tenant"], &list["tenants"][0]["uses"][0]);
        let is_named = tenant["id"] == "acme" && used["region"] == "west" && used["refused"].as_f64() > Some(0.0);
        if is_named { Ok(()) } else { Err(text) }
    })
    .await;
}
