//! Tests of the metrics, access logs and traces of the client and server proxies.

use std::{sync::atomic::Ordering, time::Duration};

use mesh::runtime::{ExitPolicy, TaskSupervisor};
use opentelemetry_proto::tonic::{
    collector::trace::v1::ExportTraceServiceRequest,
    common::v1::any_value::Value,
    trace::v1::{Span, span::SpanKind},
};
use prost::Message;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::{
    telemetry::{AccessLogFilter, TelemetryConfig},
    testing::{ProxyTestMesh, TEST_TIMEOUT, TestApplication, eventually, send_raw_request, send_test_get},
};

/// The value of the one series of `name` that has all of these labels.
fn find_series_value(text: &str, name: &str, labels: &[&str]) -> f64 {
    let found: Vec<_> = text
        .lines()
        .filter(|line| line.starts_with(&format!("{name}{{")) && labels.iter().all(|label| line.contains(label)))
        .collect();
    let [line] = found[..] else {
        panic!("{name} {labels:?}: {found:#?}")
    };
    line.rsplit_once(' ').unwrap().1.parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn both_proxies_report_istio_standard_metrics() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("near").await;
    let _workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    for _ in 0..3 {
        let post = "POST /count HTTP/1.1\r\nHost: pay.shop\r\nConnection: close\r\nContent-Length: 300\r\n\r\n";
        let response = send_raw_request(caller.address(), &(post.to_owned() + &"x".repeat(300))).await;
        assert!(response.ends_with("300"), "{response}");
    }
    let unknown = "GET / HTTP/1.1\r\nHost: pya.shop\r\nConnection: close\r\n\r\n";
    assert!(
        send_raw_request(caller.address(), unknown)
            .await
            .starts_with("HTTP/1.1 404")
    );
    let text = world.metrics.render();
    for reporter in ["reporter=\"source\"", "reporter=\"destination\""] {
        let labels = [
            reporter,
            "source_workload=\"web\"",
            "destination_workload=\"pay\"",
            "destination_service=\"pay.shop.svc.cluster.local\"",
            "source_cluster=\"eu\"",
        ];
        let of = |name, more: &[&str]| find_series_value(&text, name, &[&labels, more].concat());
        assert_eq!(
            of(
                "istio_requests_total",
                &["response_code=\"200\"", "response_flags=\"-\""]
            ),
            3.0
        );
        assert_eq!(of("istio_request_duration_milliseconds_count", &[]), 3.0);
        assert_eq!(of("istio_request_duration_milliseconds_bucket", &["le=\"60000\""]), 3.0);
        assert_eq!(of("istio_request_bytes_sum", &[]), 900.0);
        assert_eq!(of("istio_response_bytes_sum", &[]), 9.0);
    }
    let pooled = find_series_value(&text, "isthmus_outbound_pool_connections", &["service=\"pay.shop\""]);
    assert!(pooled >= 1.0, "{text}");
    let missed = [
        "response_code=\"404\"",
        "response_flags=\"NR\"",
        "destination_service=\"unknown\"",
    ];
    assert_eq!(find_series_value(&text, "istio_requests_total", &missed), 1.0);
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn tcp_connections_are_counted_while_open() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_uppercase_echo().await;
    let _workload = world.start_workload("ep-1", "db.shop", "eu", application);
    let mut settings = ProxyTestMesh::outbound_config();
    settings.upstreams = vec![crate::outbound::UpstreamListenerConfig {
        listen: ([127, 0, 0, 1], 0).into(),
        service: mesh::model::ServiceName::parse("db.shop").unwrap(),
        port: 5432,
        region: None,
    }];
    let caller = world.start_client_proxy(settings);
    let mut stream = TcpStream::connect(caller.upstreams()[0].0).await.unwrap();
    stream.write_all(b"hello").await.unwrap();
    let labels = [
        "reporter=\"destination\"",
        "request_protocol=\"tcp\"",
        "response_flags=\"-\"",
    ];
    let of = |name: &str, text: &str| find_series_value(text, name, &labels);
    let arrived = async {
        loop {
            let text = world.metrics.render();
            if text.contains("istio_tcp_received_bytes_total{reporter=\"destination\"")
                && of("istio_tcp_received_bytes_total", &text) == 5.0
            {
                return text;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let text = tokio::time::timeout(TEST_TIMEOUT, arrived)
        .await
        .expect("counted before the end");
    assert_eq!(of("istio_tcp_connections_opened_total", &text), 1.0);
    assert_eq!(of("istio_tcp_connections_closed_total", &text), 0.0);
    stream.shutdown().await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert_eq!(response, "HELLO");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_only_access_log_records_failed_request() {
    let mut world = ProxyTestMesh::new();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("access.log");
    world.telemetry = TelemetryConfig {
        access_log: AccessLogFilter::Errors,
        access_log_file: Some(file.clone()),
        ..TelemetryConfig::default()
    };
    let application = world.start_application("near").await;
    let _workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let get =
        |host: &str| format!("GET /a?b=c HTTP/1.1\r\nHost: {host}\r\nUser-Agent: t\"q\r\nConnection: close\r\n\r\n");
    assert!(
        send_raw_request(caller.address(), &get("pay.shop"))
            .await
            .starts_with("HTTP/1.1 200")
    );
    assert!(
        send_raw_request(caller.address(), &get("grpc.shop"))
            .await
            .starts_with("HTTP/1.1 503")
    );
    let written = async {
        loop {
            let text = tokio::fs::read_to_string(&file).await.unwrap_or_default();
            if text.ends_with('\n') {
                return text;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let text = tokio::time::timeout(TEST_TIMEOUT, written).await.expect("a line");
    assert_eq!(text.lines().count(), 1, "{text}");
    let line: serde_json::Value = serde_json::from_str(&text).unwrap();
    for (key, expected) in [
        ("reporter", "source"),
        ("method", "GET"),
        ("path", "/a?b=c"),
        ("protocol", "HTTP/1.1"),
        ("authority", "grpc.shop"),
        ("response_flags", "UH"),
        ("response_code_details", "unreachable"),
        ("service", "grpc.shop:80"),
        ("user_agent", "t\"q"),
        ("caller", "spiffe://eu/ns/shop/sa/web"),
    ] {
        assert_eq!(line[key], expected, "{key} in {text}");
    }
    assert_eq!(line["response_code"], 503);
    assert_eq!(line.get("destination_version"), None, "no endpoint was reached");
    assert!(
        line["request_id"].as_str().unwrap().len() == 36 && line["duration"].as_f64().unwrap() > 0.0,
        "{text}"
    );
    world.tasks.shutdown().trigger();
}

/// Starts an OTLP/gRPC collector that sends received spans to `spans`.
async fn start_collector(world: &ProxyTestMesh, spans: tokio::sync::mpsc::Sender<Span>) -> std::net::SocketAddr {
    let collector = world.start_custom_application(move |stream, _| {
        let spans = spans.clone();
        async move {
            let mut connection = h2::server::handshake(stream).await.unwrap();
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                let spans = spans.clone();
                TaskSupervisor::default().spawn("batch", ExitPolicy::Ignore, async move {
                    assert!(
                        request.uri().path().ends_with("TraceService/Export"),
                        "{}",
                        request.uri()
                    );
                    let (mut body, mut message) = (request.into_body(), Vec::new());
                    while let Some(data) = body.data().await {
                        let data = data.unwrap();
                        body.flow_control().release_capacity(data.len()).unwrap();
                        message.extend_from_slice(&data);
                    }
                    let batch = ExportTraceServiceRequest::decode(&message[5..]).unwrap();
                    for span in batch
                        .resource_spans
                        .into_iter()
                        .flat_map(|of| of.scope_spans)
                        .flat_map(|of| of.spans)
                    {
                        spans.send(span).await.unwrap();
                    }
                    let response = http::Response::builder().header("grpc-status", "0").body(()).unwrap();
                    respond.send_response(response, true).unwrap();
                });
            }
        }
    });
    collector.await.address
}

fn find_span_attribute<'a>(span: &'a Span, key: &str) -> Option<&'a Value> {
    let found = span.attributes.iter().find(|attribute| attribute.key == key)?;
    found.value.as_ref()?.value.as_ref()
}

/// Starts an application that drops the first request and then echoes request headers.
async fn start_flaky_application(world: &ProxyTestMesh) -> TestApplication {
    let application = world.start_custom_application(|mut stream, requests| async move {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        if requests.fetch_add(1, Ordering::Relaxed) > 0 {
            let length = head.len();
            let response = format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n");
            stream.write_all(&[response.into_bytes(), head].concat()).await.unwrap();
        }
    });
    application.await
}

async fn receive_spans(spans: &mut tokio::sync::mpsc::Receiver<Span>, count: usize) -> Vec<Span> {
    let mut found = Vec::new();
    while found.len() < count {
        let span = tokio::time::timeout(TEST_TIMEOUT, spans.recv()).await;
        found.push(span.expect("one more span").unwrap());
    }
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_without_parent_span_share_a_generated_root() {
    let mut world = ProxyTestMesh::new();
    let (sender, mut spans) = tokio::sync::mpsc::channel(100);
    let address = start_collector(&world, sender).await;
    world.telemetry.traces = Some(format!("http://{address}").parse().unwrap());
    let application = start_flaky_application(&world).await;
    let _workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let get = "GET / HTTP/1.1\r\nHost: pay.shop\r\nConnection: close\r\nb3: 1\r\n\r\n";
    let response = send_raw_request(caller.address(), get).await;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    let found = receive_spans(&mut spans, 5).await;
    let roots: Vec<_> = found.iter().filter(|span| span.parent_span_id.is_empty()).collect();
    let [root] = roots[..] else {
        panic!("one root: {found:#?}")
    };
    assert_eq!((root.kind, root.status.is_some()), (SpanKind::Internal as i32, false));
    let attempts: Vec<_> = found
        .iter()
        .filter(|span| span.parent_span_id == root.span_id)
        .collect();
    assert_eq!(attempts.len(), 2);
    for span in attempts {
        assert_eq!(span.kind, SpanKind::Client as i32);
        assert!(span.start_time_unix_nano >= root.start_time_unix_nano);
        assert!(span.end_time_unix_nano <= root.end_time_unix_nano);
    }
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn retried_request_forms_one_trace_with_correct_parents() {
    let mut world = ProxyTestMesh::new();
    let (sender, mut spans) = tokio::sync::mpsc::channel(100);
    let address = start_collector(&world, sender).await;
    world.telemetry.traces = Some(format!("http://{address}").parse().unwrap());
    world.telemetry.sampling = Some(0.0);
    let application = start_flaky_application(&world).await;
    let _workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let get = "GET /headers HTTP/1.1\r\nHost: pay.shop\r\nConnection: close\r\n";
    let parent = "traceparent: 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01\r\n\r\n";
    let response = send_raw_request(caller.address(), &format!("{get}{parent}")).await;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    // This request is not sampled, so it gets no trace headers.
    let untraced_response = send_raw_request(caller.address(), &format!("{get}\r\n")).await;
    assert!(!untraced_response.contains("traceparent"), "{untraced_response}");

    let found = receive_spans(&mut spans, 4).await;
    assert!(
        found
            .iter()
            .all(|span| span.trace_id == 0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736_u128.to_be_bytes())
    );
    let (clients, servers): (Vec<_>, Vec<_>) = found.iter().partition(|span| span.kind == SpanKind::Client as i32);
    assert_eq!((clients.len(), servers.len()), (2, 2), "{found:#?}");
    for client in &clients {
        assert_eq!(client.parent_span_id, 0x00f0_67aa_0ba9_02b7_u64.to_be_bytes());
        let server = servers.iter().find(|server| server.parent_span_id == client.span_id);
        let server = server.expect("each attempt reached the server proxy");
        assert_eq!(
            server.status.is_some(),
            client.status.is_some(),
            "both spans have the same outcome"
        );
    }
    let first = clients
        .iter()
        .find(|client| client.status.is_some())
        .expect("one failed");
    assert_eq!(
        find_span_attribute(first, "isthmus.endpoint"),
        Some(&Value::StringValue("ep-1".to_owned()))
    );
    assert_eq!(
        find_span_attribute(first, "http.response.status_code"),
        Some(&Value::IntValue(502))
    );
    let last = clients
        .iter()
        .find(|client| client.status.is_none())
        .expect("one succeeded");
    assert_eq!(
        find_span_attribute(last, "http.request.resend_count"),
        Some(&Value::IntValue(1))
    );
    assert_eq!(
        find_span_attribute(last, "isthmus.region"),
        Some(&Value::StringValue("eu".to_owned()))
    );
    let server = servers
        .iter()
        .find(|server| server.parent_span_id == last.span_id)
        .unwrap();
    let span_id: String = server.span_id.iter().map(|byte| format!("{byte:02x}")).collect();
    assert!(
        response.contains(&format!("-{span_id}-01")),
        "the application receives the server span as its parent: {response}"
    );
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn telemetry_object_reconfigures_running_proxy() {
    let mut world = ProxyTestMesh::new();
    let (sender, mut spans) = tokio::sync::mpsc::channel(1_000);
    let address = start_collector(&world, sender).await;
    let application = world.start_application("far").await;
    let workload = world.start_workload("ep-1", "pay.shop", "us", application);
    let gateway = world.start_gateway(vec![workload.endpoint.clone()]).await;
    world.add_gateway("gw-us", "us", gateway.address);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("access.log");
    world.telemetry = TelemetryConfig {
        traces: Some(format!("http://{address}").parse().unwrap()),
        sampling: Some(0.0),
        access_log_file: Some(file.clone()),
        ..TelemetryConfig::default()
    };
    let routes = json!({"hosts": ["pay"], "http": [{"route": [{"destination": {"host": "pay"}}]}]});
    world.put_object("networking.istio.io/v1", "VirtualService", "pay", &routes);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    send_test_get(caller.address(), "pay.shop", "/before").await;

    let tags = json!({"cluster": {"environment": {"name": "CLUSTER_NAME"}}, "team": {"literal": {"value": "payments"}},
        "user": {"header": {"name": "x-user", "defaultValue": "nobody"}}});
    let spec = json!({"tracing": [{"randomSamplingPercentage": 100, "customTags": tags}], "accessLogging": [{}],
        "metrics": [{"overrides": [{"match": {"metric": "REQUEST_SIZE"}, "disabled": true}]}]});
    world.put_object("telemetry.istio.io/v1", "Telemetry", "all", &spec);
    world.publish_catalog_view();
    for what in ["requests are logged", "the log goes on after it was rotated"] {
        eventually(what, async || {
            send_test_get(caller.address(), "pay.shop", &"/after".repeat(1_000)).await;
            tokio::fs::remove_file(&file).await.is_ok()
        })
        .await;
    }
    let span = receive_spans(&mut spans, 1).await.remove(0);
    assert!(
        format!("{span:?}").contains("/after") && span.encoded_len() < 3_000,
        "{span:?}"
    );
    for (key, expected) in [
        ("cluster", "eu"),
        ("team", "payments"),
        ("user", "nobody"),
        ("isthmus.region", "us"),
        ("isthmus.gateway", "gw-us"),
        ("isthmus.rule", "VirtualService shop/pay, rule 1"),
    ] {
        assert_eq!(
            find_span_attribute(&span, key),
            Some(&Value::StringValue(expected.to_owned())),
            "{key}"
        );
    }
    let page = world.metrics.render();
    assert!(page.contains("istio_response_bytes_sum{reporter=\"source\""));
    assert!(!page.contains("istio_request_bytes_sum{reporter=\"source\""));
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn collector_url_with_path_uses_otlp_http() {
    let mut world = ProxyTestMesh::new();
    let (sender, mut spans) = tokio::sync::mpsc::channel(100);
    let take = move |body: bytes::Bytes| async move {
        let batch = ExportTraceServiceRequest::decode(body).unwrap();
        sender
            .send(batch.resource_spans[0].scope_spans[0].spans[0].clone())
            .await
            .unwrap();
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    world.telemetry.traces = format!("http://{}/v1/traces", listener.local_addr().unwrap())
        .parse()
        .ok();
    world.telemetry.sampling = Some(100.0);
    let routes = axum::Router::new().route("/v1/traces", axum::routing::post(take));
    let collector = mesh::admin::serve_admin(listener, routes, world.tasks.shutdown().clone());
    world.tasks.spawn("collector", ExitPolicy::Ignore, collector);
    let application = world.start_application("near").await;
    let _workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    send_raw_request(
        caller.address(),
        "GET /cards HTTP/1.1\r\nHost: pay.shop\r\nConnection: close\r\n\r\n",
    )
    .await;
    for span in receive_spans(&mut spans, 2).await {
        assert_eq!(
            find_span_attribute(&span, "url.path"),
            Some(&Value::StringValue("/cards".into()))
        );
    }
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn unsampled_failure_gets_a_span_under_its_trace_id() {
    let mut world = ProxyTestMesh::new();
    let (sender, mut spans) = tokio::sync::mpsc::channel(100);
    let address = start_collector(&world, sender).await;
    world.telemetry.traces = Some(format!("http://{address}").parse().unwrap());
    let application = world.start_application("near").await;
    let _workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    for (trace, host) in [(1, "pay.shop"), (2, "grpc.shop")] {
        let parent = format!("traceparent: 00-{trace:032x}-00f067aa0ba902b7-00");
        let get = format!("GET /?key=secret HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n{parent}\r\n\r\n");
        send_raw_request(caller.address(), &get).await;
    }
    // On a busy machine, the first request has spans for being slow.
    let span = loop {
        let span = receive_spans(&mut spans, 1).await.remove(0);
        if span.status.is_some() {
            break span;
        }
    };
    assert_eq!(span.trace_id, 2_u128.to_be_bytes());
    assert!(!format!("{span:?}").contains("secret"), "{span:?}");
    world.tasks.shutdown().trigger();
}
