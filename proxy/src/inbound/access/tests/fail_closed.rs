//! Tests that authorization fails closed: forged tokens, providers combined with tokens, and unreadable policies.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::rt::TokioIo;
use mesh::{
    identity::jwt::testing::TestJwtSigner,
    runtime::{HyperExecutor, TaskSupervisor, clock},
};
use prost::Message;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::{add_policy, build_request};
use crate::{
    http::grpc,
    inbound::access::ext_authz::{
        CheckRequest, CheckResponse, EnvoyHeaderValue, HeaderValueOption, OkHttpResponse, QueryParameter,
    },
    testing::{ProxyTestMesh, TestApplication, send_raw_inbound, send_test_request},
};

const ISSUER: &str = "https://login.example";

fn sign_test_token(signer: &TestJwtSigner) -> String {
    let claims = json!({"iss": ISSUER, "sub": "zoë", "exp": clock::wall().0 / 1000 + 600});
    signer.sign(&json!({"alg": "ES256", "kid": "one"}), &claims)
}

fn add_jwt_rules(world: &mut ProxyTestMesh, rules: &Value) {
    let spec = json!({ "jwtRules": rules });
    world.put_object("security.istio.io/v1", "RequestAuthentication", "users", &spec);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_token_of_a_request_is_verified() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("near").await;
    let workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let (signer, other) = (TestJwtSigner::generate(), TestJwtSigner::generate());
    let rules = json!([
        {"issuer": "https://other.example", "jwks": other.jwks()},
        {"issuer": ISSUER, "jwks": signer.jwks(), "outputClaimToHeaders": [{"header": "x-user", "claim": "sub"}]},
        {"issuer": ISSUER, "jwks": signer.jwks(), "fromCookies": ["id"], "fromHeaders": [{"name": "x-id", "prefix": "jwt="}]},
    ]);
    add_jwt_rules(&mut world, &rules);
    world.publish_catalog_view();
    let (good, forged) = (sign_test_token(&signer), sign_test_token(&other));
    for (query, headers, status) in [
        ("", "Authorization: Bearer GOOD\r\nX_User: root", 200),
        ("?access_token=GOOD", "Authorization: Bearer GOOD", 200),
        ("", "X-Id: a=b,jwt=GOOD,c=d", 200),
        ("", "Authorization: Basic YTpi", 200),
        ("?access_token=GOOD", "Authorization: Bearer FORGED", 401),
        ("?access_token=FORGED", "Authorization: Bearer GOOD", 401),
        ("?access_token=GOOD&access%5Ftoken=FORGED", "Accept: */*", 401),
        ("", "Authorization: Bearer GOOD\r\nAuthorization: Bearer FORGED", 401),
        ("", "Authorization: Basic YTpi\r\nAuthorization: Bearer FORGED", 401),
        ("", "Authorization: Basic YTpi, Bearer FORGED", 401),
        ("", "Authorization: bearer\tFORGED", 401),
        ("", "Authorization: Bearer FORGED \u{e9}", 401),
        ("", "Cookie: id=GOOD; id=FORGED", 401),
        ("", "Authorization: Bearer GOOD\r\nCookie: a=\u{e9}; id=FORGED", 401),
        ("", "X-Id: a=b,jwt=FORGED", 401),
    ] {
        let text = format!("GET /headers{query} HTTP/1.1\r\nHost: pay.shop\r\n{headers}\r\nConnection: close\r\n\r\n");
        let text = text.replace("FORGED", &forged).replace("GOOD", &good);
        let response = send_raw_inbound(&world, "web", &workload, &[], &text).await;
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status}")),
            "{query} {headers}: {response}"
        );
        assert!(!response.contains(&good) && !response.contains("root"), "{response}");
    }
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_ignored_token_is_rejected_alongside_valid_one() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("near").await;
    let workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let signer = TestJwtSigner::generate();
    let rules = json!([{"issuer": ISSUER, "jwks": signer.jwks(), "presence": "IGNORED", "forwardOriginalToken": true}]);
    add_jwt_rules(&mut world, &rules);
    world.publish_catalog_view();
    let (good, forged) = (sign_test_token(&signer), sign_test_token(&TestJwtSigner::generate()));
    for (tokens, status) in [(vec![&forged], 200), (vec![&good], 200), (vec![&forged, &good], 401)] {
        let headers: Vec<_> = tokens
            .iter()
            .map(|token| format!("Authorization: Bearer {token}\r\n"))
            .collect();
        let text = format!(
            "GET / HTTP/1.1\r\nHost: pay.shop\r\n{}Connection: close\r\n\r\n",
            headers.concat()
        );
        let response = send_raw_inbound(&world, "web", &workload, &[], &text).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
    }
    world.tasks.shutdown().trigger();
}

fn build_header_option(key: &str, value: &str, append_action: i32) -> HeaderValueOption {
    HeaderValueOption {
        header: Some(EnvoyHeaderValue {
            key: key.into(),
            value: value.into(),
            raw_value: Vec::new(),
        }),
        append: None,
        append_action,
    }
}

/// Allows everything, and moves the token in `x-session` to `authorization`.
fn exchange_session_token(check: CheckRequest) -> OkHttpResponse {
    let sent = check.attributes.unwrap().request.unwrap().http.unwrap().headers;
    let sent = |name: &str| sent.get(name).cloned().unwrap_or_default();
    OkHttpResponse {
        headers: vec![
            build_header_option("authorization", &format!("Bearer {}", sent("x-session")), 0),
            build_header_option("x-saw", &format!("[{}] [{}]", sent("authorization"), sent("x-user")), 0),
            build_header_option("content-type", "not/absent", 1),
            build_header_option("x-missing", "not there", 3),
        ],
        headers_to_remove: vec!["x-session".into()],
        response_headers_to_add: vec![
            build_header_option("set-cookie", "a=1", 0),
            build_header_option("set-cookie", "b=2", 0),
        ],
        query_parameters_to_set: vec![QueryParameter {
            key: "tenant".into(),
            value: "a&b".into(),
        }],
        query_parameters_to_remove: vec!["debug".into()],
    }
}

async fn start_provider(world: &ProxyTestMesh) -> TestApplication {
    let check = |request: Request<Incoming>| async move {
        let bytes = request.into_body().collect().await.unwrap().to_bytes();
        let response = CheckResponse {
            ok: Some(exchange_session_token(CheckRequest::decode(&bytes[5..]).unwrap())),
            ..CheckResponse::default()
        };
        let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), HeaderValue::from_static("0"))]);
        let frames: [Result<Frame<Bytes>, std::convert::Infallible>; 2] = [
            Ok(Frame::data(grpc::encode_grpc_frame(&response.encode_to_vec()))),
            Ok(Frame::trailers(trailers)),
        ];
        Ok::<_, std::convert::Infallible>(Response::new(StreamBody::new(futures_util::stream::iter(frames))))
    };
    let serve = move |stream: TcpStream, _: Arc<std::sync::atomic::AtomicU64>| async move {
        let builder =
            hyper::server::conn::http2::Builder::new(HyperExecutor("health-check", TaskSupervisor::default()));
        // Ignore the error from the proxy closing the connection when the test ends.
        let _ = builder.serve_connection(TokioIo::new(stream), service_fn(check)).await;
    };
    world.start_custom_application(serve).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_provider_runs_before_tokens_are_verified_and_all_its_changes_apply() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("near").await;
    let _workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let signer = TestJwtSigner::generate();
    let outputs = json!([{"header": "x-user", "claim": "sub"}]);
    add_jwt_rules(
        &mut world,
        &json!([{"issuer": ISSUER, "jwks": signer.jwks(), "outputClaimToHeaders": outputs}]),
    );
    let spec = json!({"address": start_provider(&world).await.address.to_string(), "timeout": "30s"});
    world.put_object("isthmus.dev/v1", "ExternalAuthorization", "opa", &spec);
    add_policy(
        &mut world,
        "ask",
        &json!({"action": "CUSTOM", "provider": {"name": "opa"}, "rules": [{}]}),
    );
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let send = async |session: String| {
        let mut get = build_request("GET", "/headers?tenant=x&debug&keep=%20", "text/plain");
        for (name, value) in [
            ("x-session", &*session),
            ("authorization", "Bearer opaque"),
            ("x-user", "root"),
        ] {
            get.headers_mut().insert(name, value.parse().unwrap());
        }
        send_test_request(caller.address(), get).await
    };
    let allowed = send(sign_test_token(&signer)).await;
    assert_eq!(allowed.status, 200, "{allowed:?}");
    let received = [
        "?keep=%20&tenant=a%26b\n",
        "x-saw: [Bearer opaque] []",
        "x-user: zoë",
        "text/plain",
    ];
    assert!(received.iter().all(|part| allowed.body.contains(part)), "{allowed:?}");
    assert!(!allowed.body.contains("x-session") && !allowed.body.contains("x-missing"));
    let denied = send(sign_test_token(&TestJwtSigner::generate())).await;
    assert_eq!(denied.status, 401, "{denied:?}");
    for reply in [allowed, denied] {
        assert_eq!(reply.headers.get_all("set-cookie").iter().count(), 2, "{reply:?}");
    }
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn deny_policy_matches_host_query_empty_headers_and_upgrades() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("near").await;
    let workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let rules = [
        ("host", "admin.shop"),
        (":path", "*?debug"),
        ("x-debug", "*"),
        ("upgrade", "websocket"),
    ];
    let rules =
        rules.map(|(name, value)| json!({"when": [{"key": format!("request.headers[{name}]"), "values": [value]}]}));
    add_policy(&mut world, "deny", &json!({"action": "DENY", "rules": rules}));
    world.publish_catalog_view();
    for (target, headers, status) in [
        ("/", "Host: pay.shop", 200),
        ("http://admin.shop/", "Host: pay.shop", 403),
        ("/?debug", "Host: pay.shop", 403),
        ("/", "Host: pay.shop\r\nX-Debug:", 403),
        ("/", "Host: pay.shop\r\nUpgrade: websocket\r\nConnection: upgrade", 403),
    ] {
        let text = format!("GET {target} HTTP/1.1\r\n{headers}\r\nConnection: close\r\n\r\n");
        let response = send_raw_inbound(&world, "web", &workload, &[], &text).await;
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status}")),
            "{text}: {response}"
        );
    }
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn policy_with_unknown_field_fails_closed_and_is_counted() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("near").await;
    let _workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let rules = json!([{"to": [{"operation": {"paths": ["/admin"], "future": ["a"]}}]}]);
    add_policy(&mut world, "newer", &json!({"action": "DENY", "rules": rules}));
    let signer = TestJwtSigner::generate();
    add_jwt_rules(
        &mut world,
        &json!([{"issuer": ISSUER, "jwks": signer.jwks(), "future": 1}]),
    );
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let with_token = format!("/pay?access_token={}", sign_test_token(&signer));
    for (path, status) in [("/admin", 403), ("/pay", 200), (&with_token, 401)] {
        let reply = send_test_request(caller.address(), build_request("GET", path, "text/plain")).await;
        assert_eq!(reply.status, status, "{path}");
    }
    let metrics = world.metrics.render();
    assert!(
        metrics.contains("isthmus_unreadable_objects{fallback=\"partial\"} 2"),
        "{metrics}"
    );
    world.tasks.shutdown().trigger();
}
