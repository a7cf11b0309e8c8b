//! `what-if`, `doctor` and the checks before a drill agree with what clients get.

use std::time::Duration;

use futures_util::{StreamExt, stream::FuturesUnordered};
use serde_json::{Value, json};
use tests::{InProcessRegion, TestFederation, TestSidecar, TestSidecarSpec, eventually, http::fetch_admin_page};

use super::drill::{run_command, start_two_regions};

/// Calls `pay.shop` 40 times a second while `story` runs, also if the responses hang.
async fn run_under_load(web: &TestSidecar, story: impl Future<Output = ()>) {
    let (mut story, mut requests) = (Box::pin(story), FuturesUnordered::new());
    let mut ticks = tokio::time::interval(Duration::from_millis(25));
    loop {
        tokio::select! {
            () = &mut story => break,
            _ = ticks.tick() => requests.push(Box::pin(web.send_get("pay.shop"))),
            Some(_) = requests.next() => {}
        }
    }
}

/// Waits until a command exits with `code` and prints `text`, and returns its output.
async fn wait_for_output(region: &InProcessRegion, command: &str, code: i32, text: &str) -> String {
    let mut output = String::new();
    eventually(text, async || {
        let (exit, report, notes) = run_command(region, command).await;
        output = report + &notes;
        let is_expected = exit == code && output.contains(text);
        is_expected
            .then_some(())
            .ok_or_else(|| format!("exit {exit}: {output}"))
    })
    .await;
    output
}

fn build_object(group: &str, kind: &str, spec: &Value) -> Value {
    let metadata = json!({"name": "pay", "namespace": "shop"});
    json!({"apiVersion": format!("{group}/v1"), "kind": kind, "metadata": metadata, "spec": spec})
}

/// Runs v1 in both regions and v2 in west. East defines the service first. Returns both v1, then v2 and a client.
async fn start_two_versions() -> (TestFederation, [TestSidecar; 4]) {
    let world = TestFederation::start_peered(["west", "east"]).await;
    let (west, east) = (world.west_region(), world.east_region());
    let version = |id, version| TestSidecarSpec::http_server(id).with_version(version);
    let there = east.start_workload(version("pay-1", "v1")).await;
    east.connect_admin().await.export_service("pay.shop", &[]).await;
    let web = west.start_client_sidecar(TestSidecarSpec::new("web")).await;
    web.wait_until_served_by("pay.shop", "east", |name| name == "east-pay-1")
        .await;
    let old = west.start_workload(version("pay-1", "v1")).await;
    let new = west.start_workload(version("pay-2", "v2")).await;
    (world, [there, old, new, web])
}

async fn start_rollout(west: &InProcessRegion) {
    let spec = json!({"from": "v1", "to": "v2", "steps": [{"weight": 50, "hold": "10m"}]});
    let rollout = build_object("isthmus.dev", "Rollout", &spec);
    west.connect_admin().await.apply_objects(&[rollout]).await;
    wait_for_output(west, "rollout status", 0, "step 1 of 1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finished_rollout_fails_over_to_a_region_with_the_old_version() {
    let (world, [there, _old, new, web]) = start_two_versions().await;
    let west = world.west_region();
    start_rollout(west).await;
    run_command(west, "rollout promote shop/pay").await;
    wait_for_output(west, "why west pay.shop", 0, "shop/pay, done").await;
    let story = async {
        wait_for_output(west, "what-if --region west down", 0, "east 100 %").await;
        new.application.as_ref().unwrap().set_hung(true);
        let requests_in_east = || there.application.as_ref().unwrap().request_count();
        let before = requests_in_east();
        eventually("east takes over from the hanging version", async || {
            requests_in_east() > before + 100
        })
        .await;
    };
    run_under_load(&web, story).await;
    new.stop().await;
    web.wait_until_served_by("pay.shop", "east", |name| name == "east-pay-1")
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_does_not_hide_a_failing_canary() {
    let (world, [_there, _old, new, web]) = start_two_versions().await;
    start_rollout(world.west_region()).await;
    new.application.as_ref().unwrap().fail_every_nth(1);
    let story = async {
        wait_for_output(world.west_region(), "rollout status", 0, "v1 has all requests again").await;
    };
    run_under_load(&web, story).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn route_that_ends_failover_is_named_beforehand() {
    let (world, [_there, old, _new, web]) = start_two_versions().await;
    let west = world.west_region();
    let subsets = ["v1", "v2"].map(|name| json!({"name": name, "labels": {"version": name}}));
    let split = [("v1", 75), ("v2", 25)]
        .map(|(subset, weight)| json!({"destination": {"host": "pay", "subset": subset}, "weight": weight}));
    let objects = [
        ("DestinationRule", json!({"host": "pay", "subsets": subsets})),
        ("VirtualService", json!({"hosts": ["pay"], "http": [{"route": split}]})),
    ];
    let objects = objects.map(|(kind, spec)| build_object("networking.istio.io", kind, &spec));
    west.connect_admin().await.apply_objects(&objects).await;
    let story = async {
        let named = "VirtualService shop/pay, rule 1: only west has ready endpoints of pay.shop v2";
        let prediction = wait_for_output(west, "what-if --region west down", 1, "east 75 %, nowhere 25 %").await;
        assert!(prediction.contains(named), "{prediction}");
        wait_for_output(west, "drill evacuate --region west --dry-run", 4, named).await;
        wait_for_output(west, "drill fault pay.shop --errors 100 --dry-run", 0, named).await;
        let report = wait_for_output(west, "doctor", 0, named).await;
        assert!(report.contains("failover-blocked"), "{report}");
        assert!(!report.contains("rules-differ"), "a canary in one region: {report}");

        let mut to_east = objects[1].clone();
        to_east["spec"]["http"][0]["route"] = json!([{"destination": {"host": "pay", "subset": "v1"}}]);
        west.connect_admin().await.apply_objects(&[to_east]).await;
        wait_for_output(west, "what-if --region west down", 0, "east 100 %").await;
        assert!(!run_command(west, "doctor").await.1.contains("failover-blocked"));

        old.stop().await;
        let needs_peer = "the clients in west can use only east for pay.shop";
        wait_for_output(west, "drill cut-link east --data --dry-run", 4, needs_peer).await;
    };
    run_under_load(&web, story).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "real time"]
async fn diversion_of_an_idle_proxy_is_no_finding() {
    let (world, [here, _there, web]) = start_two_regions().await;
    let (west, application) = (world.west_region(), here.application.as_ref().unwrap());
    let hang = async {
        wait_for_output(west, "doctor", 0, "1 healthy").await;
        application.set_hung(true);
        wait_for_output(west, "doctor", 0, "hanging in west").await;
    };
    run_under_load(&web, hang).await;
    application.set_hung(false);
    let other = west.start_client_sidecar(TestSidecarSpec::new("app")).await;
    let recovery = async {
        wait_for_output(west, "doctor", 0, "1 healthy").await;
        let route = wait_for_output(west, "why west pay.shop", 0, "served by west").await;
        assert!(!route.contains("diverted"), "{route}");
        wait_for_output(west, "why pay.shop", 0, "served by west").await;
        wait_for_output(west, "why west --path / pay.shop", 0, "served by west").await;
        for command in ["status", "doctor", "top", "slo", "events", "why pay.shop"] {
            wait_for_output(west, command, 0, "next: ").await;
        }
        let prediction = run_command(west, "what-if --region west down -o json").await.1;
        let prediction: Value = serde_json::from_str(&prediction).unwrap();
        assert!(prediction["services"][0]["affected_requests_per_second"].as_f64() > Some(1.0));
    };
    run_under_load(&other, recovery).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rate_limit_is_shown_but_is_no_fault() {
    let (world, [_here, _there, web]) = start_two_regions().await;
    let west = world.west_region();
    let descriptor = json!({"key": "caller", "rate_limit": {"unit": "second", "requests_per_unit": 5}});
    let objects = [
        ("RequestLimit", json!({"descriptors": [descriptor]})),
        ("ServiceLevelObjective", json!({"successRate": 99.9})),
    ];
    let objects = objects.map(|(kind, spec)| build_object("isthmus.dev", kind, &spec));
    west.connect_admin().await.apply_objects(&objects).await;
    let story = async {
        wait_for_output(west, "doctor", 0, "rate-limited in west").await;
        let read_counter = async |name: &str| -> Option<u64> {
            let (_, page) = fetch_admin_page(west.first_node().http, "/metrics").await.ok()?;
            let line = page.lines().find(|line| line.starts_with(name))?;
            line.rsplit(' ').next()?.parse().ok()
        };
        eventually("the objective counts requests", async || {
            read_counter("isthmus_objective_requests_total").await > Some(50)
        })
        .await;
        assert_eq!(read_counter("isthmus_objective_missed_total").await, Some(0));
    };
    run_under_load(&web, story).await;
}
