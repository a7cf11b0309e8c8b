//! The requests that an ingress answers itself: denials, missing backends and loops.

use http::Request;
use serde_json::{Value, json};
use tests::{InProcessRegion, TEST_TIMEOUT, TestFederation, TestSidecarSpec, eventually, find_isthmus_binary};

use super::{
    super::dashboard::DashboardProcess,
    fixture::{GATEWAY_API, TestIngress, build_object},
};

const ORIGIN: &str = "https://app.example";
const SECURITY_API: &str = "security.istio.io/v1";

fn build_rule(prefix: &str, backend: &str, filters: &[&Value]) -> Value {
    json!({"matches": [{"path": {"value": prefix}}], "filters": filters, "backendRefs": [{"name": backend, "port": 80}]})
}

fn build_route(rules: &[Value]) -> Value {
    let spec = json!({"parentRefs": [{"name": "public"}], "rules": rules});
    build_object(GATEWAY_API, "HTTPRoute", "shop/all", &spec)
}

fn build_external_auth(backend: &str) -> Value {
    let auth = json!({"protocol": "HTTP", "backendRef": {"name": backend, "port": 80}, "forwardBody": {"maxSize": 4}});
    json!({"type": "ExternalAuth", "externalAuth": auth})
}

fn build_gateway_policy(version: &str, kind: &str, mut spec: Value) -> Value {
    spec["targetRefs"] = json!([{"group": "gateway.networking.k8s.io", "kind": "Gateway", "name": "public"}]);
    build_object(version, kind, "shop/public", &spec)
}

fn build_deny_policy(path: &str) -> Value {
    let spec = json!({"action": "DENY", "rules": [{"to": [{"operation": {"paths": [path]}}]}]});
    build_gateway_policy(SECURITY_API, "AuthorizationPolicy", spec)
}

async fn run_command(region: &InProcessRegion, line: &str) -> String {
    let mut command = tokio::process::Command::new(find_isthmus_binary());
    command.args(line.split(' ')).args(region.cli_flags(0));
    let output = tokio::time::timeout(TEST_TIMEOUT, command.kill_on_drop(true).output()).await;
    let output = output.expect(line).unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_filter_denies_with_the_cors_headers_of_the_route() {
    let world = TestFederation::start_registry("eu", 1).await;
    let region = world.region("eu");
    let _pay = region.start_workload(TestSidecarSpec::http_server("pay-1")).await;
    let ingress = TestIngress::start(region).await;
    let cors = json!({"type": "CORS", "cors": {"allowOrigins": [ORIGIN]}});
    let by_client = json!({"key": "remote_address", "rate_limit": {"unit": "day", "requests_per_unit": 1}});
    let limit = json!({"descriptors": [{"key": "path", "value": "/once", "descriptors": [by_client]}]});
    let keys = json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": "A".repeat(43)}]});
    let tokens = json!({"jwtRules": [{"issuer": "test", "jwks": keys.to_string()}]});
    let policies = [
        build_deny_policy("/caf%C3%A9"),
        build_gateway_policy("isthmus.dev/v1", "RequestLimit", limit),
        build_gateway_policy(SECURITY_API, "RequestAuthentication", tokens),
    ];
    let route = build_route(&[
        build_rule("/", "pay", &[&cors]),
        build_rule("/checked", "pay", &[&cors, &build_external_auth("pay")]),
        build_rule("/undecided", "pay", &[&cors, &build_external_auth("gone")]),
    ]);
    ingress.apply(&policies).await;
    ingress.apply(&[route]).await;
    ingress.wait_for_status("/", 200).await;

    let from = |client| Request::get("/once").header("x-forwarded-for", client);
    for (request, body, status) in [
        (Request::get("/caf%c3%a9"), "", 403),
        (Request::get("/").header("authorization", "Bearer bad"), "", 401),
        (from("192.0.2.1"), "", 200),
        (from("192.0.2.1"), "", 429),
        (from("192.0.2.2"), "", 200),
        (Request::post("/checked"), "1234", 200),
        (Request::post("/checked"), "12345", 413),
        (Request::get("/undecided"), "", 403),
    ] {
        let what = format!("{request:?}");
        let response = ingress.send(request.header("origin", ORIGIN), body).await;
        let allowed = response.header("access-control-allow-origin");
        assert_eq!((response.status, &*allowed), (status, ORIGIN), "{what}");
    }
    let foreign = Request::get("/undecided").header("origin", "https://other.example");
    let response = ingress.send(foreign, "").await;
    assert_eq!(response.header("access-control-allow-origin"), "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn local_replies_count_against_the_ingress_and_not_its_backend() {
    let world = TestFederation::start_registry("eu", 1).await;
    let region = world.region("eu");
    let _pay = region.start_workload(TestSidecarSpec::http_server("pay-1")).await;
    let ingress = TestIngress::start(region).await;
    let route = build_route(&[build_rule("/", "pay", &[]), build_rule("/gone", "gone", &[])]);
    ingress.apply(&[build_deny_policy("/admin"), route]).await;
    for (path, status) in [("/", 200), ("/admin", 403), ("/gone", 500)] {
        ingress.wait_for_status(path, status).await;
    }
    let expected = json!({"pay.shop": {}, "public-isthmus.shop": {"denied": 1, "no-backend": 1}});
    eventually("top shows the failures", async || {
        let top: Value = serde_json::from_str(&run_command(region, "top --last=10m --output=json").await).unwrap();
        let rows = top["rows"].as_array().unwrap().iter();
        let failed: Value = rows
            .map(|row| (row["service"].as_str().unwrap(), row["failed"].clone()))
            .collect();
        (failed == expected).then_some(()).ok_or(failed.to_string())
    })
    .await;
    let top = run_command(region, "top public-isthmus.shop --last=10m").await;
    assert!(top.contains("DENIED") && !top.contains("no service"), "{top}");
    let tapped = run_command(
        region,
        "tap public-isthmus.shop --failed --last=10m --path=/gone --count=1",
    )
    .await;
    assert!(tapped.contains("500"), "{tapped}");
    let dashboard = DashboardProcess::open(region).await;
    for path in ["", "service/public-isthmus.shop"] {
        eventually("the dashboard shows the denials", async || {
            ingress.wait_for_status("/admin", 403).await;
            dashboard.fetch_page(path).await.contains("Answered by an ingress")
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn route_or_check_that_leads_back_to_the_ingress_ends() {
    let world = TestFederation::start_registry("eu", 1).await;
    let mut ingress = TestIngress::start(world.region("eu")).await;
    ingress.start_backend("back.shop", "http", ingress.http).await;
    let checked = build_rule("/checked", "back", &[&build_external_auth("back")]);
    ingress
        .apply(&[build_route(&[build_rule("/", "back", &[]), checked])])
        .await;
    ingress.wait_for_status("/", 508).await;
    let before = count_loops(&ingress).await;
    assert_eq!(ingress.send(Request::get("/checked"), "").await.status, 403);
    eventually("the check is refused as a loop", async || {
        count_loops(&ingress).await > before
    })
    .await;
}

async fn count_loops(ingress: &TestIngress<'_>) -> u64 {
    let (_, page) = tests::http::fetch_admin_page(ingress.pages, "/metrics").await.unwrap();
    let lines = page.lines().filter(|line| line.contains("reason=\"loop\""));
    lines
        .map(|line| line.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap())
        .sum()
}
