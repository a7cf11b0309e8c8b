use std::{net::SocketAddr, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use bytes::Bytes;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use mesh::{
    net::listen::listen_tcp,
    ops::MetricsRegistry,
    runtime::{ExitPolicy, Shutdown, TaskSupervisor},
};
use rustls::{ClientConfig, RootCertStore, ServerConfig, crypto::aws_lc_rs, pki_types::PrivateKeyDer};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::*;
use crate::inject::tests::test_injection_config;

fn build_admission_review(pod: Value) -> Value {
    json!({
        "apiVersion": API_VERSION, "kind": "AdmissionReview",
        "request": {"uid": "4e9b", "namespace": "shop", "operation": "CREATE", "dryRun": true, "object": pod},
    })
}

fn build_test_pod() -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"generateName": "pay-", "labels": {"app": "pay"}, "annotations": {"a/b~c": "kept"}},
        "spec": {
            "containers": [{"name": "pay", "image": "pay:1", "fieldOfTomorrow": {"x": 1}}],
            "volumes": [{"name": "kube-api-access"}],
        },
    })
}

fn send_review(request: &Value) -> Result<AdmissionResult, AdmissionRequestError> {
    review_admission(request.to_string().as_bytes(), &test_injection_config())
}

#[test]
fn patch_contains_only_add_operations() {
    let AdmissionResult { answer, outcome } = send_review(&build_admission_review(build_test_pod())).unwrap();
    let response = &answer["response"];
    assert_eq!(outcome, "injected");
    assert_eq!((&response["uid"], &response["allowed"]), (&json!("4e9b"), &json!(true)));
    let patch = STANDARD.decode(response["patch"].as_str().unwrap()).unwrap();
    let patch: json_patch::Patch = serde_json::from_slice(&patch).unwrap();
    assert!(
        patch
            .0
            .iter()
            .all(|operation| matches!(operation, json_patch::PatchOperation::Add(_)))
    );
    // Apply the patch both as the API server would and as `isthmus inject` does.
    let (mut theirs, mut ours) = (build_test_pod(), build_test_pod());
    json_patch::patch(&mut theirs, &patch).unwrap();
    let InjectionOutcome::Injected(patch) = inject_sidecar(&build_test_pod(), "shop", &test_injection_config()) else {
        panic!("not injected")
    };
    patch.apply(&mut ours);
    assert_eq!(theirs, ours);
    assert_eq!(theirs["spec"]["containers"], build_test_pod()["spec"]["containers"]);
    assert_eq!(theirs["metadata"]["annotations"]["a/b~c"], "kept");
    assert_eq!(theirs["spec"]["initContainers"][1]["name"], "isthmus-proxy");
    assert_eq!(
        send_review(&build_admission_review(theirs)).unwrap().outcome,
        "already_injected"
    );
}

#[test]
fn invalid_annotation_denies_the_pod_with_a_message() {
    let mut pod = build_test_pod();
    pod["metadata"]["annotations"]["isthmus.dev/proxy-cpu"] = "much".into();
    let AdmissionResult { answer, outcome } = send_review(&build_admission_review(pod)).unwrap();
    assert_eq!((outcome, &answer["response"]["allowed"]), ("refused", &json!(false)));
    let message = answer["response"]["status"]["message"].as_str().unwrap();
    assert!(message.contains("isthmus.dev/proxy-cpu"), "{message}");
}

#[test]
fn malformed_review_is_rejected_with_a_reason() {
    let mut other = build_admission_review(build_test_pod());
    other["request"]["object"]["kind"] = "Deployment".into();
    let mut old = build_admission_review(build_test_pod());
    old["apiVersion"] = "admission.k8s.io/v1beta1".into();
    let empty = json!({"apiVersion": API_VERSION, "kind": "AdmissionReview"});
    for (request, part) in [
        (other, "Deployment"),
        (old, "not an AdmissionReview"),
        (empty, "request.uid"),
    ] {
        let error = send_review(&request).unwrap_err().to_string();
        assert!(error.contains(part), "{error}");
    }
    assert!(matches!(
        review_admission(b"{", &test_injection_config()),
        Err(AdmissionRequestError::Json(_))
    ));
}

struct WebhookTestClient {
    address: SocketAddr,
    roots: Arc<RootCertStore>,
}

impl WebhookTestClient {
    async fn connect(&self, alpn: &str) -> TokioIo<TlsStream<TcpStream>> {
        let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
        let builder = builder.with_safe_default_protocol_versions().unwrap();
        let mut config = builder
            .with_root_certificates(Arc::clone(&self.roots))
            .with_no_client_auth();
        config.alpn_protocols = vec![alpn.as_bytes().to_vec()];
        let stream = TcpStream::connect(self.address).await.unwrap();
        let name = "isthmus-controller.isthmus-system.svc".try_into().unwrap();
        TokioIo::new(
            TlsConnector::from(Arc::new(config))
                .connect(name, stream)
                .await
                .unwrap(),
        )
    }

    async fn send(&self, alpn: &str, method: Method, body: Vec<u8>) -> (StatusCode, String) {
        self.send_to("/inject", alpn, method, body).await
    }

    async fn send_to(&self, path: &str, alpn: &str, method: Method, body: Vec<u8>) -> (StatusCode, String) {
        let io = self.connect(alpn).await;
        let request = Request::builder()
            .method(method)
            .uri(format!("https://x{path}"))
            .header("host", "x");
        let request = request.body(Full::new(Bytes::from(body))).unwrap();
        let tasks = TaskSupervisor::new(Shutdown::default());
        let answer = if alpn == "h2" {
            let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), io)
                .await
                .unwrap();
            tasks.spawn("client", ExitPolicy::Ignore, async { drop(connection.await) });
            sender.send_request(request).await
        } else {
            let (mut sender, connection) = hyper::client::conn::http1::handshake(io).await.unwrap();
            tasks.spawn("client", ExitPolicy::Ignore, async { drop(connection.await) });
            sender.send_request(request).await
        };
        let (head, body) = answer.unwrap().into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        (head.status, String::from_utf8_lossy(&body).into_owned())
    }
}

#[tokio::test]
async fn serves_reviews_over_http1_and_http2() {
    let issued = rcgen::generate_simple_self_signed(["isthmus-controller.isthmus-system.svc".to_owned()]).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(issued.cert.der().clone()).unwrap();
    let key = PrivateKeyDer::try_from(issued.signing_key.serialize_der()).unwrap();
    let builder = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let builder = builder
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth();
    let mut config = builder.with_single_cert(vec![issued.cert.der().clone()], key).unwrap();
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];

    let listener = listen_tcp("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = listener.local_addr().unwrap();
    let (tasks, metrics) = (TaskSupervisor::new(Shutdown::default()), MetricsRegistry::default());
    let mesh = Arc::new(ArcSwap::from_pointee(test_injection_config()));
    let serving = serve_webhook(
        listener,
        Arc::new(config),
        mesh,
        metrics.clone(),
        tasks.shutdown().clone(),
    );
    tasks.spawn("webhook", ExitPolicy::StopProcess, serving);
    let caller = WebhookTestClient {
        address,
        roots: Arc::new(roots),
    };

    // Connections that never start a handshake do not fill the listener.
    let mut silent = Vec::new();
    for _ in 0..super::server::CONNECTIONS_MAX {
        silent.push(TcpStream::connect(address).await.unwrap());
        tokio::task::yield_now().await;
    }

    let body = build_admission_review(build_test_pod()).to_string().into_bytes();
    for alpn in ["h2", "http/1.1"] {
        let (status, answer) = caller.send(alpn, Method::POST, body.clone()).await;
        assert!(
            status == StatusCode::OK && answer.contains("JSONPatch"),
            "{alpn}: {status} {answer}"
        );
        let (status, answer) = caller.send(alpn, Method::POST, b"{\"kind\": 1}".to_vec()).await;
        assert_eq!(status, StatusCode::BAD_REQUEST);
        assert_eq!(answer, "the body is not an AdmissionReview of admission.k8s.io/v1");
    }
    drop(silent);
    let (status, _) = caller.send("http/1.1", Method::GET, Vec::new()).await;
    assert_eq!(status, StatusCode::METHOD_NOT_ALLOWED);
    let (status, _) = caller.send("h2", Method::POST, vec![b' '; (7 << 20) + 1]).await;
    assert_eq!(status, StatusCode::PAYLOAD_TOO_LARGE);
    let rule = json!({"apiVersion": "networking.istio.io/v1", "kind": "DestinationRule", "metadata": {"name": "pay"}});
    let body = build_admission_review(rule).to_string().into_bytes();
    for (path, expected) in [("/validate", false), ("/validate-other", true)] {
        let (_, answer) = caller.send_to(path, "h2", Method::POST, body.clone()).await;
        assert!(answer.contains(&format!("\"allowed\":{expected}")), "{answer}");
    }
    let counted = metrics.render();
    for line in [
        "isthmus_validations_total{outcome=\"rejected\"} 1",
        "isthmus_injections_total{outcome=\"injected\"} 2",
        "isthmus_injections_total{outcome=\"malformed\"} 2",
    ] {
        assert!(counted.contains(line), "{counted}");
    }
    assert_close_is_announced(&caller, &tasks).await;
    // An idle connection does not block shutdown.
    let _idle = caller.connect("h2").await;
    tokio::time::pause();
    tasks.shutdown().trigger();
    tokio::time::timeout(Duration::from_secs(8), tasks.join(Duration::from_secs(10)))
        .await
        .expect("ends in time")
        .unwrap();
}

/// Uses one HTTP/1.1 connection as rarely as the API server may, until the server says that it closes it.
async fn assert_close_is_announced(caller: &WebhookTestClient, tasks: &TaskSupervisor) {
    let io = caller.connect("http/1.1").await;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(io).await.unwrap();
    tasks.spawn("client", ExitPolicy::Ignore, async { drop(connection.await) });
    for _ in 0..10 {
        let request = Request::get("/").header("host", "x").body(Full::<Bytes>::default());
        let response = sender
            .send_request(request.unwrap())
            .await
            .expect("the connection is open");
        if response.headers().get("connection").is_some_and(|it| it == "close") {
            return;
        }
        response.collect().await.unwrap();
        tokio::time::pause();
        tokio::time::sleep(Duration::from_secs(90)).await;
        tokio::time::resume();
    }
    panic!("the connection has no maximum age");
}
