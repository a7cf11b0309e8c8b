//! Traffic metrics match what was sent, and they drive rollouts: a good version is promoted step by step, even across a
//! leader loss, and a bad one is rolled back early.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use proto::admin::v1::ListObjectsRequest;
use serde_json::{Value, json};
use tests::{
    InProcessRegion, TEST_TIMEOUT, TestFederation, TestSidecar, TestSidecarSpec, eventually, eventually_within,
    run_isthmus,
};

/// Response counts by application and status.
type ResponseCounts = BTreeMap<(String, u16), u64>;

fn run_top_command(region: &InProcessRegion, node: usize) -> Value {
    let top = ["top", "pay.shop", "--edges", "--last=10m", "--output=json"].map(str::to_owned);
    let output = run_isthmus(top.iter().chain(&region.cli_flags(node)));
    let text = String::from_utf8(output.stdout).unwrap();
    serde_json::from_str(&text).unwrap_or_else(|_| panic!("{text}{}", String::from_utf8_lossy(&output.stderr)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn top_command_reports_sent_requests() {
    let world = TestFederation::start_registry("west", 3).await;
    let region = world.west_region();
    let _old = region
        .start_workload(TestSidecarSpec::http_server("pay-1").with_version("v1"))
        .await;
    let new = region
        .start_workload(TestSidecarSpec::http_server("pay-2").with_version("v2"))
        .await;
    new.application.as_ref().unwrap().fail_every_nth(10);
    // Each client's proxy connects to an arbitrary registry node.
    let callers = [
        region.start_client_sidecar(TestSidecarSpec::new("web")).await,
        region.start_client_sidecar(TestSidecarSpec::new("app")).await,
    ];
    let mut sent: BTreeMap<(String, String), (u64, u64)> = BTreeMap::new();
    for web in &callers {
        for _ in 0..200 {
            let reply = web.send_get("pay.shop").await.unwrap();
            let version = match reply.text().as_str() {
                "west-pay-1" => "v1",
                "west-pay-2" => "v2",
                // Skip error responses, which can occur during startup.
                _ => continue,
            };
            let caller = format!("shop/{}", web.id.trim_start_matches("west-"));
            let counts = sent.entry((caller, version.to_owned())).or_default();
            *counts = (counts.0 + 1, counts.1 + u64::from(reply.status == 500));
        }
    }
    assert_eq!(sent.len(), 4, "{sent:?}");
    eventually("everything that was sent is shown", async || {
        let top = run_top_command(region, 0);
        let rows = top["rows"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|row| row["regions"]["west"].is_u64());
        let shown = rows.map(|row| {
            let version = row["versions"].as_object().unwrap().keys().next().unwrap().clone();
            let failed = row["failed"]["500"].as_u64().unwrap_or_default();
            (
                (row["caller"].as_str().unwrap().to_owned(), version),
                (row["requests"].as_u64().unwrap(), failed),
            )
        });
        let shown: BTreeMap<_, _> = shown.collect();
        if shown == sent {
            Ok(())
        } else {
            Err(format!("{shown:?} instead of {sent:?}"))
        }
    })
    .await;

    let lost = region.node(3);
    lost.part.kill().await;
    assert_eq!(run_top_command(region, 0)["unanswered"], json!([lost.api.to_string()]));
}

/// Sends about 10,000 requests per minute until `over` is set.
async fn send_steady_load(web: &TestSidecar, over: &AtomicBool, responses: &Mutex<ResponseCounts>) {
    let caller = async || {
        let mut tick = tokio::time::interval(Duration::from_millis(24));
        while !over.load(Ordering::Relaxed) {
            tick.tick().await;
            let reply = web.send_get("pay.shop").await.unwrap();
            *responses
                .lock()
                .unwrap()
                .entry((reply.text(), reply.status))
                .or_default() += 1;
        }
    };
    futures_util::future::join_all([caller(), caller(), caller(), caller()]).await;
}

/// Whether the application `name` serves 20 requests in a row.
async fn serves_all_requests(web: &TestSidecar, name: &str) -> bool {
    for _ in 0..20 {
        if web.send_get("pay.shop").await.unwrap().text() != name {
            return false;
        }
    }
    true
}

fn build_rollout(from: &str, to: &str, steps: &Value) -> Value {
    json!({
        "apiVersion": "isthmus.dev/v1",
        "kind": "Rollout",
        "metadata": { "name": "pay", "namespace": "shop" },
        "spec": {
            "from": from,
            "to": to,
            "steps": steps,
            "objectives": { "successRate": 99, "minimumRequests": 100 },
        },
    })
}

/// Fetches the rollout's current state.
async fn fetch_rollout_state(region: &InProcessRegion) -> Result<Value, String> {
    let request = ListObjectsRequest {
        kind: "RolloutState".to_owned(),
        ..ListObjectsRequest::default()
    };
    let admin = region.connect_admin().await;
    let listed = admin.call_rpc(|mut admin| async move { admin.list_objects(request).await });
    let listed = listed.await?;
    let own = listed.position.unwrap_or_default().region;
    let row = listed.objects.iter().find(|row| row.region == own).ok_or("none")?;
    let object: Value = serde_json::from_str(&row.body).unwrap();
    Ok(object["spec"].clone())
}

async fn wait_for_rollout_state(region: &InProcessRegion, what: &str, is: impl Fn(&Value) -> bool) {
    eventually_within(TEST_TIMEOUT * 2, what, async || {
        let state = fetch_rollout_state(region).await?;
        if is(&state) { Ok(()) } else { Err(state.to_string()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "real time"]
async fn good_version_is_promoted_across_leader_loss_and_bad_one_is_rolled_back() {
    let world = TestFederation::start_registry("west", 3).await;
    let region = world.west_region();
    let _one = region
        .start_workload(TestSidecarSpec::http_server("pay-1").with_version("v1"))
        .await;
    let _two = region
        .start_workload(TestSidecarSpec::http_server("pay-2").with_version("v2"))
        .await;
    let web = region.start_client_sidecar(TestSidecarSpec::new("web")).await;
    web.wait_until_served_by("pay.shop", "it", |_| true).await;
    let (over, responses) = (AtomicBool::new(false), Mutex::new(ResponseCounts::new()));

    let steering = async {
        let steps = json!([{ "weight": 20, "hold": "8s" }, { "weight": 60, "hold": "8s" }]);
        let applied = region
            .connect_admin()
            .await
            .apply_objects(&[build_rollout("v1", "v2", &steps)])
            .await;
        assert_eq!(applied, (vec!["created".to_owned()], Vec::new()));
        wait_for_rollout_state(region, "the first step begins", |state| state["weight"] == 20).await;
        let leader = region.connect_admin().await.wait_for_leader().await;
        region.node(leader.id).part.kill().await;
        wait_for_rollout_state(region, "it is done", |state| state["phase"] == "done").await;
        eventually("the new version has everything", async || {
            serves_all_requests(&web, "west-pay-2").await
        })
        .await;

        let three = region
            .start_workload(TestSidecarSpec::http_server("pay-3").with_version("v3"))
            .await;
        three.application.as_ref().unwrap().fail_every_nth(20);
        let steps = json!([{ "weight": 20, "hold": "10m" }]);
        let applied = region
            .connect_admin()
            .await
            .apply_objects(&[build_rollout("v2", "v3", &steps)])
            .await;
        assert_eq!(applied, (vec!["changed".to_owned()], Vec::new()));
        web.wait_until_served_by("pay.shop", "the bad version", |name| name == "west-pay-3")
            .await;
        // The rollback must happen long before the rollout step's configured duration ends.
        wait_for_rollout_state(region, "the bad version is given up", |state| {
            state["phase"] == "rolled-back"
        })
        .await;
        eventually("nobody gets it", async || serves_all_requests(&web, "west-pay-2").await).await;
        over.store(true, Ordering::Relaxed);
    };
    futures_util::future::join(steering, send_steady_load(&web, &over, &responses)).await;
    let responses = responses.into_inner().unwrap();
    let failed: Vec<_> = responses.keys().filter(|(_, status)| *status != 200).collect();
    assert_eq!(
        failed,
        [&("west-pay-3".to_owned(), 500)],
        "callers of the old version see nothing: {responses:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rollout_proceeds_region_by_region() {
    let world = TestFederation::start_peered(["west", "east"]).await;
    let mut plan = build_rollout("v1", "v2", &json!([{ "weight": 50, "hold": "1s" }]));
    plan["spec"]["regions"] = json!(["west", "east"]);
    let mut workloads = Vec::new();
    for region in [world.west_region(), world.east_region()] {
        workloads.push(
            region
                .start_workload(TestSidecarSpec::http_server("pay-1").with_version("v1"))
                .await,
        );
        workloads.push(
            region
                .start_workload(TestSidecarSpec::http_server("pay-2").with_version("v2"))
                .await,
        );
        let admin = region.connect_admin().await;
        admin.export_service("pay.shop", &[]).await;
        assert_eq!(admin.apply_objects(std::slice::from_ref(&plan)).await.0, ["created"]);
    }
    wait_for_rollout_state(world.east_region(), "east waits", |state| {
        state["reason"]
            .as_str()
            .unwrap()
            .contains("west, where the rollout is progressing")
    })
    .await;
    let far = world
        .east_region()
        .start_client_sidecar(TestSidecarSpec::new("web"))
        .await;
    eventually("its callers get the old version", async || {
        serves_all_requests(&far, "east-pay-1").await
    })
    .await;

    let web = world
        .west_region()
        .start_client_sidecar(TestSidecarSpec::new("web"))
        .await;
    let (over, responses) = (AtomicBool::new(false), Mutex::default());
    let waiting = async {
        wait_for_rollout_state(world.east_region(), "east begins", |state| state["weight"] == 50).await;
        over.store(true, Ordering::Relaxed);
    };
    futures_util::future::join(waiting, send_steady_load(&web, &over, &responses)).await;
    assert_eq!(fetch_rollout_state(world.west_region()).await.unwrap()["phase"], "done");
    let status = ["rollout", "status"].map(str::to_owned);
    let status = run_isthmus(status.iter().chain(&world.east_region().cli_flags(0)));
    assert!(
        String::from_utf8_lossy(&status.stdout).contains("progressing"),
        "{status:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operator_can_promote_pause_abort_and_resume() {
    let world = TestFederation::start_registry("west", 1).await;
    let region = world.west_region();
    let _one = region
        .start_workload(TestSidecarSpec::http_server("pay-1").with_version("v1"))
        .await;
    let _two = region
        .start_workload(TestSidecarSpec::http_server("pay-2").with_version("v2"))
        .await;
    let steps = json!([{ "weight": 20, "hold": "10m" }, { "weight": 60, "hold": "10m" }]);
    // The service's own routes do not keep the rollout from starting.
    let routes = json!({
        "apiVersion": "networking.istio.io/v1",
        "kind": "VirtualService",
        "metadata": { "name": "pay", "namespace": "shop" },
        "spec": { "hosts": ["pay"], "http": [{ "timeout": "5s", "route": [{ "destination": { "host": "pay" } }] }] },
    });
    region
        .connect_admin()
        .await
        .apply_objects(&[routes, build_rollout("v1", "v2", &steps)])
        .await;
    wait_for_rollout_state(region, "it begins", |state| state["weight"] == 20).await;
    for (order, key, value) in [
        ("promote", "weight", json!(60)),
        ("pause", "phase", json!("paused")),
        ("abort", "phase", json!("rolled-back")),
        ("resume", "weight", json!(20)),
    ] {
        let command = ["rollout", order, "shop/pay"].map(str::to_owned);
        let output = run_isthmus(command.iter().chain(&region.cli_flags(0)));
        assert!(output.status.success(), "{output:?}");
        wait_for_rollout_state(region, order, |state| state[key] == value).await;
    }
}
