//! A tenant's limit is shared by all its proxies, and a caller's limit by all replicas of a service. Excess requests
//! are rejected; traffic below the limit never is, under any failure.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, future::join_all, stream};
use http::{Request, header};
use http_body_util::Full;
use mesh::runtime::clock;
use serde_json::{Value, json};
use tests::{
    InProcessRegion, TestFederation, TestSidecar, TestSidecarSpec, eventually,
    http::{self as client, ClientHttpVersion},
};
use tokio::time::{Instant, MissedTickBehavior};

/// A rate so low that the bucket does not refill during the test.
const TINY: f64 = 0.02;
/// The rate limit, in requests per second.
const LIMIT: f64 = 60.0;
const BURST: f64 = 20.0;

async fn start_callers(region: &InProcessRegion, count: usize) -> Vec<TestSidecar> {
    let mut callers = Vec::new();
    for number in 0..count {
        let plan = TestSidecarSpec::new(&format!("web-{number}")).in_namespace("acme");
        let web = region.start_client_sidecar(plan).await;
        web.wait_until_served_by("pay.shop", "a workload", |_| true).await;
        callers.push(web);
    }
    callers
}

/// Counts of one client's served and rate-limited requests.
#[derive(Clone, Copy, Debug, Default)]
struct RateLimitCounts {
    served: u64,
    refused: u64,
}

/// Returns the fraction of the `planned` requests that were sent. A stalled client sends none, which leaves that time's
/// quota unused.
fn planned_request_fraction(counts: &[RateLimitCounts], planned: f64) -> f64 {
    let sent: u64 = counts.iter().map(|tally| tally.served + tally.refused).sum();
    assert!(
        counts.iter().any(|tally| tally.refused > 0),
        "the limit was never reached: {counts:?}"
    );
    sent as f64 / planned
}

/// Calls at a constant rate until `until`. Responses other than 200 and 429 are ignored.
async fn call_at_rate(web: &TestSidecar, rate: f64, until: Instant) -> RateLimitCounts {
    let mut tick = tokio::time::interval(Duration::from_secs_f64(1.0 / rate));
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut tally = RateLimitCounts::default();
    let ticks = stream::poll_fn(|cx| tick.poll_tick(cx).map(|due| (due < until).then_some(())));
    // With one request at a time, the latency of a busy machine would keep the rate below the limit.
    let mut replies = ticks.map(|()| web.send_get("pay.shop")).buffer_unordered(4);
    while let Some(reply) = replies.next().await {
        match reply.map(|reply| reply.status) {
            Ok(200) => tally.served += 1,
            Ok(429) => tally.refused += 1,
            _ => {}
        }
    }
    tally
}

/// Three unevenly loaded replicas in two zones, and two callers with a limit each. The leader is killed midway.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "real time"]
async fn replicas_share_a_callers_rate_limit() {
    let world = TestFederation::start_registry("west", 3).await;
    let region = world.west_region();
    let mut replicas = Vec::new();
    for (id, zone) in [("pay-1", "a"), ("pay-2", "a"), ("pay-3", "b")] {
        replicas.push(
            region
                .start_workload(TestSidecarSpec::http_server(id).in_zone(zone))
                .await,
        );
    }
    let admin = region.connect_admin().await;
    let limit = json!({
        "apiVersion": "isthmus.dev/v1", "kind": "RequestLimit", "metadata": {"name": "pay", "namespace": "shop"},
        "spec": {"descriptors": [{"key": "caller", "rate_limit": {"unit": "second", "requests_per_unit": LIMIT as u32}}]},
    });
    admin.apply_objects(&[limit]).await;
    let mut callers = Vec::new();
    for (id, zone) in [("web-1", "a"), ("web-2", "b"), ("greedy-1", "a"), ("greedy-2", "b")] {
        let caller = region
            .start_client_sidecar(TestSidecarSpec::new(id).in_zone(zone))
            .await;
        caller.wait_until_served_by("pay.shop", "a copy", |_| true).await;
        callers.push(caller);
    }
    let begun = clock::now();
    let until = begun + Duration::from_secs(24);
    let rates = [0.1, 0.5, 1.0, 2.0].map(|part| part * LIMIT);
    let calls = join_all(
        callers
            .iter()
            .zip(rates)
            .map(|(caller, rate)| call_at_rate(caller, rate, until)),
    );
    let kill = async {
        tokio::time::sleep_until(begun + Duration::from_secs(12)).await;
        let leader = admin.wait_for_leader().await;
        region.node(leader.id).part.kill().await;
    };
    let (counts, ()) = tokio::join!(calls, kill);
    let [modest, greedy] = [&counts[..2], &counts[2..]];
    assert!(
        modest.iter().all(|tally| tally.served > 0 && tally.refused == 0),
        "{counts:?}"
    );
    let served: u64 = greedy.iter().map(|tally| tally.served).sum();
    let limit = LIMIT * begun.elapsed().as_secs_f64();
    let (part, least) = (
        served as f64 / limit,
        0.85 * planned_request_fraction(greedy, 3.0 * limit),
    );
    // The upper bound allows for the burst, which the new leader grants again.
    assert!((least..1.2).contains(&part), "{part} of the limit: {counts:?}");
}

/// Uses the objects from Istio's rate limit task: one request per minute for a path at the ingress, and ten per minute
/// at each replica.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn istio_envoy_filter_rate_limits_are_enforced() {
    let world = TestFederation::start_registry("west", 1).await;
    let region = world.west_region();
    let mut replicas = Vec::new();
    for id in ["page-1", "page-2"] {
        replicas.push(region.start_workload(TestSidecarSpec::http_server(id)).await);
    }
    for id in ["ingress-1", "ingress-2"] {
        let plan = TestSidecarSpec::http_server(id).with_label("istio", "ingressgateway");
        replicas.push(region.start_workload(plan).await);
    }
    let web = region.start_client_sidecar(TestSidecarSpec::new("web")).await;
    web.wait_until_served_by("page.shop", "a copy", |_| true).await;
    web.wait_until_served_by("ingress.shop", "a copy", |_| true).await;

    let filter = |name: &str, selector: Value, patch: Value| {
        json!({"apiVersion": "networking.istio.io/v1alpha3", "kind": "EnvoyFilter", "metadata": {"name": name, "namespace": "istio-system"},
            "spec": {"workloadSelector": {"labels": selector}, "configPatches": [patch]}})
    };
    let inserts = |context: &str, config: Value| json!({"applyTo": "HTTP_FILTER", "match": {"context": context}, "patch": {"operation": "INSERT_BEFORE", "value": {"typed_config": config}}});
    let kind = |name: &str| format!("type.googleapis.com/envoy.extensions.filters.http.{name}");
    let all = json!({"default_value": {"numerator": 100, "denominator": "HUNDRED"}});
    let local = json!({"@type": "type.googleapis.com/udpa.type.v1.TypedStruct", "type_url": kind("local_ratelimit.v3.LocalRateLimit"), "value": {
        "token_bucket": {"max_tokens": 10, "tokens_per_fill": 10, "fill_interval": "60s"}, "filter_enabled": all, "filter_enforced": all,
        "response_headers_to_add": [{"append": false, "header": {"key": "x-local-rate-limit", "value": "true"}}]}});
    let path = json!({"request_headers": {"header_name": ":path", "descriptor_key": "PATH"}});
    let descriptors = "domain: page\ndescriptors:\n\
        - {key: PATH, value: /page, rate_limit: {unit: minute, requests_per_unit: 1}}\n\
        - {key: PATH, rate_limit: {unit: minute, requests_per_unit: 100}}\n";
    let ingress = json!({"istio": "ingressgateway"});
    let shared = json!({"@type": kind("ratelimit.v3.RateLimit"), "domain": "page", "failure_mode_deny": true});
    let objects = [
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "ratelimit-config"}, "data": {"config.yaml": descriptors}}),
        filter("filter-ratelimit", ingress.clone(), inserts("GATEWAY", shared)),
        filter(
            "filter-ratelimit-svc",
            ingress,
            json!({"applyTo": "VIRTUAL_HOST", "match": {"context": "GATEWAY"},
            "patch": {"operation": "MERGE", "value": {"rate_limits": [{"actions": [path]}]}}}),
        ),
        filter(
            "filter-local-ratelimit-svc",
            json!({"app": "page"}),
            inserts("SIDECAR_INBOUND", local),
        ),
    ];
    let (words, findings) = region.connect_admin().await.apply_objects(&objects).await;
    assert_eq!(words, ["created"; 4], "{findings:?}");

    let get = async |host: &str, path: &str| client::send_get(web.outbound, host, path).await.unwrap();
    // Each replica admits a first request before it learns of the other's, so one rejection does not show that the
    // shared limit is used up.
    eventually("the limit is used up", async || {
        for _ in 0..40 {
            let reply = get("ingress.shop", "/page").await;
            let observed = (reply.status, reply.header("x-envoy-ratelimited"));
            anyhow::ensure!(observed == (429, "true".to_owned()), "{observed:?}");
        }
        Ok(())
    })
    .await;
    for _ in 0..20 {
        assert_eq!(get("ingress.shop", "/other").await.status, 200);
    }
    let begun = clock::now();
    let (mut served, mut refused) = (0, 0);
    while refused < 40 {
        let reply = get("page.shop", "/page").await;
        match reply.status {
            200 => served += 1,
            _ => {
                assert_eq!(
                    (reply.status, reply.header("x-local-rate-limit")),
                    (429, "true".to_owned())
                );
                refused += 1;
            }
        }
    }
    let more = begun.elapsed().as_secs() / 6 * 2 + 2;
    // The load balancer need not split requests evenly between the replicas.
    assert!(
        (10..=20 + more).contains(&served),
        "{served} at two copies with ten each"
    );
}

/// One proxy sends half the limit and four others of its tenant are idle, while components fail in turn.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "real time"]
async fn tenant_below_limit_is_never_rejected_during_failures() {
    let world = TestFederation::start_registry("west", 1).await;
    let region = world.west_region();
    let _pay = region.start_workload(TestSidecarSpec::http_server("pay-1")).await;
    let callers = start_callers(region, 5).await;
    let web = &callers[0];
    let admin = region.connect_admin().await;
    let calls = async |seconds| {
        let tally = call_at_rate(web, LIMIT / 2.0, clock::now() + Duration::from_secs(seconds)).await;
        assert!(tally.served > 0, "{tally:?}");
        tally.refused
    };
    let mut refused = Vec::new();
    admin.set_tenant("acme", LIMIT, BURST).await.unwrap();
    refused.push(("a first limit", calls(4).await));
    admin.set_tenant("acme", LIMIT * 0.9, BURST).await.unwrap();
    refused.push(("another limit", calls(4).await));
    web.proxy.stop().await;
    web.proxy.start().await;
    web.wait_until_served_by("pay.shop", "a workload", |_| true).await;
    refused.push(("a proxy that starts again", calls(4).await));
    region.first_node().part.stop().await;
    refused.push(("a registry that is away", calls(14).await));
    region.first_node().part.start().await;
    refused.push(("a registry that is back", calls(4).await));
    assert!(refused.iter().all(|(_, count)| *count == 0), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "real time"]
async fn tenant_limit_is_shared_across_regions_and_spares_other_tenants() {
    let world = TestFederation::start_peered(["west", "east"]).await;
    let (mut acme, mut workloads) = (Vec::new(), Vec::new());
    for region in [world.west_region(), world.east_region()] {
        let plan = TestSidecarSpec::new(&format!("pay-{}", region.name)).with_service("pay", 80, "http");
        workloads.push(region.start_workload(plan).await);
        acme.extend(start_callers(region, 2).await);
    }
    let globex = world
        .west_region()
        .start_client_sidecar(TestSidecarSpec::new("web").in_namespace("globex"))
        .await;
    globex.wait_until_served_by("pay.shop", "a workload", |_| true).await;
    let admin = world.west_region().connect_admin().await;
    admin.set_tenant("acme", LIMIT, BURST).await.unwrap();
    eventually("all proxies know the limit", async || {
        for web in &acme {
            let view = web.fetch_catalog_view().await.map_err(|error| error.to_string())?;
            if !view["tenants"].to_string().contains("acme") {
                return Err(view["tenants"].to_string());
            }
        }
        Ok(())
    })
    .await;
    let begun = clock::now();
    let until = begun + Duration::from_secs(20);
    let (counts, other) = tokio::join!(
        join_all(acme.iter().map(|web| call_at_rate(web, LIMIT, until))),
        call_at_rate(&globex, 10.0, until)
    );
    let served: u64 = counts.iter().map(|tally| tally.served).sum();
    let limit = LIMIT * begun.elapsed().as_secs_f64();
    // The upper bound allows for the burst and for requests admitted before the registries counted them.
    assert!(served as f64 <= (limit + BURST) * 1.05, "{counts:?}; at most {limit}");
    let least = limit * 0.85 * planned_request_fraction(&counts, 4.0 * limit);
    assert!(served as f64 >= least, "{counts:?}; at least {least}");
    assert_eq!(other.refused, 0, "{other:?}");

    let rows = admin.list_tenants().await.unwrap();
    let row = rows
        .iter()
        .find(|row| row.tenant.as_ref().unwrap().id == "acme")
        .unwrap();
    let regions: Vec<&str> = row.uses.iter().map(|one| one.region.as_str()).collect();
    assert_eq!(regions, ["west", "east"], "{row:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rate_limited_response_matches_http_or_grpc() {
    let world = TestFederation::start_registry("west", 1).await;
    let region = world.west_region();
    let _pay = region.start_workload(TestSidecarSpec::http_server("pay-1")).await;
    let web = start_callers(region, 1).await.remove(0);
    region
        .connect_admin()
        .await
        .set_tenant("acme", TINY, 1.0)
        .await
        .unwrap();
    eventually("the limit is spent", async || {
        match web.send_get("pay.shop").await?.status {
            429 => Ok(()),
            other => Err(anyhow::anyhow!("{other}")),
        }
    })
    .await;
    let refused = web.send_get("pay.shop").await.unwrap();
    let wait: u64 = refused.header("retry-after").parse().unwrap();
    assert!((1..=100).contains(&wait), "retry-after {wait}");
    let call = Request::post("http://pay.shop/trailers")
        .header(header::CONTENT_TYPE, "application/grpc")
        .header(header::TE, "trailers")
        .body(Full::<Bytes>::default())
        .unwrap();
    let refused = client::fetch_response(web.outbound, ClientHttpVersion::Two, call)
        .await
        .unwrap();
    let statuses = (refused.status, refused.header("grpc-status"));
    assert_eq!(statuses, (200, "8".to_owned()), "{refused:?}");
}
