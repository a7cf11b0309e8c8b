//! Tests of route rules on live requests: variables in header values, and delegates.

use http::Request;
use http_body_util::Full;
use serde_json::json;

use crate::testing::{ProxyTestMesh, eventually, send_test_get, send_test_request};

const ISTIO: &str = "networking.istio.io/v1";

#[tokio::test(flavor = "multi_thread")]
async fn variables_in_header_values_are_filled_in() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("pay").await;
    world.start_workload("ep-1", "pay.shop", "eu", application);
    let from = "%REQ(x-user)% %REQ(:path)% %PROTOCOL% %DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT% 5%%";
    let result = "%RESPONSE_CODE% %REQ(:path)% %UPSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%";
    let rule = json!({
        "match": [{"uri": {"exact": "/old"}}], "rewrite": {"uri": "/headers"}, "route": [{"destination": {"host": "pay"}}],
        "headers": {"request": {"set": {"x-from": from}}, "response": {"add": {"x-result": result}}},
    });
    world.put_object(
        ISTIO,
        "VirtualService",
        "pay",
        &json!({"hosts": ["pay"], "http": [rule]}),
    );
    let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let request = Request::get("/old").header("host", "pay.shop").header("x-user", "ann");
    let response = send_test_request(client.address(), request.body(Full::default()).unwrap()).await;
    let expected = "x-from: ann /old HTTP/1.1 127.0.0.1 5%";
    assert!(response.body.lines().any(|line| line == expected), "{response:?}");
    assert_eq!(response.headers["x-result"], "200 /headers 127.0.0.1");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn delegate_that_arrives_later_takes_effect() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("pay").await;
    world.start_workload("ep-1", "pay.shop", "eu", application);
    let rules = json!([{"delegate": {"name": "api"}}, {"route": [{"destination": {"host": "pay"}}]}]);
    world.put_object(
        ISTIO,
        "VirtualService",
        "pay",
        &json!({"hosts": ["pay"], "http": rules}),
    );
    let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let status = async || send_test_get(client.address(), "pay.shop", "/").await.status;
    assert_eq!(status().await, 200);
    let verdict = client.explain("pay.shop").unwrap().verdict;
    assert!(verdict.contains("VirtualService shop/api is not found"), "{verdict}");
    let delegate = json!({"http": [{"directResponse": {"status": 418}}]});
    world.put_object(ISTIO, "VirtualService", "api", &delegate);
    world.publish_catalog_view();
    eventually("the delegate responds", async || status().await == 418).await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn redirects_cors_and_local_replies_follow_istio() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("pay").await;
    world.start_workload("ep-1", "pay.shop", "eu", application);
    let path = |path: &str| json!([{"uri": {"exact": path}}]);
    let rules = json!([
        {"match": path("/moved"), "redirect": {"uri": "/new"}},
        {"match": path("/secure"), "redirect": {"scheme": "https"}},
        {"match": path("/headers"),
         "route": [{"destination": {"host": "pay"}, "headers": {"request": {"set": {"host": "inner.example.com"}}}}]},
        {"route": [{"destination": {"host": "gone"}}], "headers": {"response": {"set": {"x-code": "%RESPONSE_CODE%"}}},
         "corsPolicy": {"allowOrigins": [{"exact": "*"}], "allowHeaders": ["*"]}},
    ]);
    world.put_object(
        ISTIO,
        "VirtualService",
        "pay",
        &json!({"hosts": ["pay"], "http": rules}),
    );
    let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
    for (path, expected) in [
        ("/moved", "http://pay.shop:80/new"),
        ("/secure", "https://pay.shop/secure"),
        ("/secure?city=Zürich", "https://pay.shop/secure?city=Zürich"),
    ] {
        let response = send_test_get(client.address(), "pay.shop:80", path).await;
        assert_eq!(response.headers["location"], expected);
    }
    let echoed = send_test_get(client.address(), "pay.shop", "/headers").await.body;
    assert!(echoed.contains("inner.example.com"), "{echoed}");
    let send = async |request: http::request::Builder| {
        let request = request
            .header("host", "pay.shop")
            .header("origin", "https://a.example.com");
        send_test_request(client.address(), request.body(Full::default()).unwrap())
            .await
            .headers
    };
    let failed = send(Request::get("/")).await;
    assert_eq!(failed["x-code"], "503");
    assert_eq!(failed["access-control-allow-origin"], "https://a.example.com");
    let preflight = Request::options("/").header("access-control-request-method", "PUT");
    let allowed = send(preflight.header("access-control-request-headers", "x-tier")).await;
    assert_eq!(allowed["access-control-allow-headers"], "x-tier");
    let without_headers = send(Request::options("/").header("access-control-request-method", "PUT")).await;
    assert_eq!(without_headers["access-control-allow-headers"], "");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_get_the_headers_of_a_weighted_destination_and_faults_precede_cors() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("pay").await;
    world.start_workload("ep-1", "pay.shop", "eu", application);
    let route = |host: &str| {
        let headers = json!({"response": {"set": {"x-to": host}}});
        json!([{"destination": {"host": "pay"}}, {"destination": {"host": host}, "weight": 1, "headers": headers}])
    };
    let rules = json!([
        {"match": [{"uri": {"exact": "/gone"}}], "route": route("gone")},
        {"route": route("pay"), "fault": {"abort": {"httpStatus": 418, "percentage": {"value": 100}}},
         "corsPolicy": {"allowOrigins": [{"exact": "*"}]}},
    ]);
    let spec = json!({"hosts": ["pay"], "http": rules});
    world.put_object(ISTIO, "VirtualService", "pay", &spec);
    let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
    for (request, status, destination) in [
        (Request::get("/gone"), 503, "gone"),
        (Request::get("/"), 418, "pay"),
        (
            Request::options("/").header("access-control-request-method", "PUT"),
            418,
            "pay",
        ),
    ] {
        let request = request
            .header("host", "pay.shop")
            .header("origin", "https://a.example.com");
        let response = send_test_request(client.address(), request.body(Full::default()).unwrap()).await;
        assert_eq!(response.status, status);
        assert_eq!(response.headers["x-to"], destination);
        assert!(!response.headers.contains_key("access-control-allow-origin"));
    }
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn routes_follow_the_clients_current_labels() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("pay").await;
    world.start_workload("ep-1", "pay.shop", "eu", application);
    let rules = json!([
        {"match": [{"sourceLabels": {"role": "canary"}}], "directResponse": {"status": 418}},
        {"route": [{"destination": {"host": "pay"}}]},
    ]);
    let spec = json!({"hosts": ["pay"], "http": rules});
    world.put_object(ISTIO, "VirtualService", "pay", &spec);
    let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let status = async || send_test_get(client.address(), "pay.shop", "/").await.status;
    assert_eq!(status().await, 200);
    for (role, expected) in [("canary", 418), ("stable", 200)] {
        client.set_labels([("role", role)].into_iter().collect());
        eventually("the route follows the label", async || status().await == expected).await;
    }
    world.tasks.shutdown().trigger();
}
