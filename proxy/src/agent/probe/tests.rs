use http::Response;
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use mesh::{
    model::{Protocol, ServiceName},
    ops::MetricsRegistry,
    runtime::{ExitPolicy, Shutdown},
};
use test_support::TEST_TIMEOUT;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

use super::*;
use crate::config::LocalService;

fn build_health_config(check: HealthCheckKind) -> HealthCheckConfig {
    HealthCheckConfig {
        question: check,
        interval: Duration::from_millis(10),
        timeout: Duration::from_secs(2),
        healthy_after: 1,
        unhealthy_after: 2,
        is_one_enough: false,
        reported: None,
    }
}

async fn run_check_once(check: HealthCheckKind, app: SocketAddr) -> Result<(), ProbeError> {
    run_health_check(
        &build_health_config(check),
        app,
        &TaskSupervisor::new(Shutdown::default()),
    )
    .await
}

/// Starts a server that sends `bytes` on every connection and keeps it open.
async fn start_canned_server(bytes: &'static [u8]) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let tasks = TaskSupervisor::new(Shutdown::default());
    tasks.spawn("application", ExitPolicy::Ignore, async move {
        let mut open = Vec::new();
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            if !bytes.is_empty() {
                let _ = stream.read(&mut [0; 1024]).await;
                let _ = stream.write_all(bytes).await;
            }
            open.push(stream);
        }
    });
    address
}

/// Starts a server that sends `bytes` and closes the connection, like Python's `http.server`.
async fn start_closing_server(bytes: &'static [u8]) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    TaskSupervisor::new(Shutdown::default()).spawn("application", ExitPolicy::Ignore, async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let _ = stream.read(&mut [0; 1024]).await;
            let _ = stream.write_all(bytes).await;
        }
    });
    address
}

async fn find_closed_port() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    listener.local_addr().unwrap()
}

#[test]
fn health_changes_only_after_consecutive_results() {
    let mut streak = HealthDebouncer::new(&HealthCheckConfig {
        healthy_after: 2,
        unhealthy_after: 3,
        ..build_health_config(HealthCheckKind::Tcp)
    });
    let (unknown, healthy, unhealthy) = (None, Some(true), Some(false));
    for (at, (success, changed, is_healthy)) in [
        (false, false, unknown),
        (true, false, unknown),
        (false, false, unknown),
        (false, false, unknown),
        (false, true, unhealthy),
        (false, false, unhealthy),
        (true, false, unhealthy),
        (true, true, healthy),
        (false, false, healthy),
        (false, false, healthy),
        (true, false, healthy),
        (false, false, healthy),
        (false, false, healthy),
        (false, true, unhealthy),
    ]
    .into_iter()
    .enumerate()
    {
        assert_eq!(
            (streak.record(success), streak.is_healthy),
            (changed, is_healthy),
            "step {at}"
        );
    }
}

#[tokio::test]
async fn tcp_and_http_checks_pass_and_fail() {
    let http = || HealthCheckKind::from_http_path("/healthz").unwrap();
    let listening = start_canned_server(b"").await;
    run_check_once(HealthCheckKind::Tcp, listening).await.unwrap();
    run_check_once(HealthCheckKind::None, find_closed_port().await)
        .await
        .unwrap();
    assert!(matches!(
        run_check_once(HealthCheckKind::Tcp, find_closed_port().await).await,
        Err(ProbeError::Connect(_))
    ));
    assert!(matches!(
        run_check_once(http(), listening).await,
        Err(ProbeError::Timeout(_))
    ));
    for (head, good) in [
        (&b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n"[..], true),
        (b"HTTP/1.1 302 Found\r\ncontent-length: 0\r\n\r\n", true),
        (b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n", false),
        (b"HTTP/1.1 503 Unavailable\r\ncontent-length: 0\r\n\r\n", false),
        (b"SSH-2.0-server\r\n", false),
    ] {
        let app = start_canned_server(head).await;
        assert_eq!(
            run_check_once(http(), app).await.is_ok(),
            good,
            "{}",
            String::from_utf8_lossy(head)
        );
    }
}

#[tokio::test]
async fn check_passes_when_server_closes_after_response() {
    let check = || HealthCheckKind::from_http_path("/").unwrap();
    let python = b"HTTP/1.0 200 OK\r\nServer: SimpleHTTP/0.6 Python/3.11.2\r\nContent-Length: 2\r\n\r\nok";
    let polite = b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
    for app in [start_closing_server(python).await, start_closing_server(polite).await] {
        // The response races with the connection close, so repeat the check.
        for _ in 0..50 {
            run_check_once(check(), app).await.unwrap();
        }
    }
    let broken = start_closing_server(b"HTTP/1.1 503 Busy\r\nconnection: close\r\n\r\n").await;
    let error = run_check_once(check(), broken).await.expect_err("it is not healthy");
    assert!(matches!(error, ProbeError::Status(_)), "{error}");
    let silent = start_closing_server(b"").await;
    let error = run_check_once(check(), silent).await.expect_err("no response was sent");
    assert!(matches!(error, ProbeError::Http(_)), "{error}");
}

/// Captures log output.
#[derive(Clone, Default)]
struct CapturedLog(std::sync::Arc<std::sync::Mutex<Vec<u8>>>);

impl std::io::Write for CapturedLog {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        std::io::Write::write(&mut *self.0.lock().unwrap(), bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn failed_check_is_logged_even_if_none_ever_passed() {
    let lines = CapturedLog::default();
    let writer = lines.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_writer(move || writer.clone())
        .with_ansi(false)
        .finish();
    // Register a second tracing subscriber. With only one, another test's thread can disable a log statement for all
    // threads by reaching it first.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    let _here = tracing::subscriber::set_default(subscriber);
    let app = find_closed_port().await;
    let service = LocalService {
        health: build_health_config(HealthCheckKind::from_http_path("/healthz").unwrap()),
        ..build_local_test_service(app)
    };
    let tasks = TaskSupervisor::new(Shutdown::default());
    let (_changes, services) = tokio::sync::watch::channel(vec![service.clone()]);
    let _healthy = spawn_health_checks(services, Vec::new(), &tasks, &MetricsRegistry::default()).0;
    let text = tokio::time::timeout(Duration::from_secs(20), async {
        loop {
            let text = String::from_utf8(lines.0.lock().unwrap().clone()).unwrap();
            if text.contains("health check failed") {
                return text;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    let text = text.await.expect("the failure is logged");
    for part in ["pay.shop", &format!("GET http://{app}/healthz"), "refused"] {
        assert!(text.contains(part), "{part} in {text}");
    }
    // Repeated failures with the same cause are not logged again.
    tokio::time::sleep(service.health.interval * 20).await;
    let text = String::from_utf8(lines.0.lock().unwrap().clone()).unwrap();
    assert_eq!(text.matches("health check failed").count(), 1, "{text}");
    tasks.shutdown().trigger();
    tasks.join(Duration::from_secs(5)).await.unwrap();
}

#[tokio::test]
async fn exec_check_uses_exit_code_and_times_out() {
    let nowhere = find_closed_port().await;
    let exec = |command: &[&str]| HealthCheckKind::Exec {
        command: command.iter().map(|it| (*it).to_owned()).collect(),
    };
    run_check_once(exec(&["/bin/true"]), nowhere).await.unwrap();
    assert!(matches!(
        run_check_once(exec(&["/bin/false"]), nowhere).await,
        Err(ProbeError::Exit(_))
    ));
    assert!(matches!(
        run_check_once(exec(&["/nonexistent"]), nowhere).await,
        Err(ProbeError::Spawn(_))
    ));
    assert!(matches!(
        run_check_once(exec(&["/bin/sleep", "60"]), nowhere).await,
        Err(ProbeError::Timeout(_))
    ));
}

/// A gRPC server whose health is `status`, for the service `pay` only.
async fn start_grpc_health_server(status: u8) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let tasks = TaskSupervisor::new(Shutdown::default());
    let inner = tasks.clone();
    tasks.spawn("grpc", ExitPolicy::Ignore, async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let service = hyper::service::service_fn(move |request: Request<hyper::body::Incoming>| async move {
                let asked = (request.uri().path() == "/grpc.health.v1.Health/Check").then_some(());
                let body = request.into_body().collect().await?.to_bytes();
                let known = asked.is_some() && body == encode_grpc_request("pay");
                let frame = if known {
                    vec![0, 0, 0, 0, 2, 8, status]
                } else {
                    Vec::new()
                };
                Ok::<_, hyper::Error>(Response::new(Full::new(Bytes::from(frame))))
            });
            let connection = hyper::server::conn::http2::Builder::new(HyperExecutor("health-check", inner.clone()))
                .serve_connection(TokioIo::new(stream), service);
            inner.spawn("grpc-connection", ExitPolicy::Ignore, async move {
                let _ = connection.await;
            });
        }
    });
    address
}

#[tokio::test]
async fn grpc_check_requires_serving_status() {
    let check = |service: &str| HealthCheckKind::Grpc {
        service: service.to_owned(),
    };
    let (serving, not_serving) = (start_grpc_health_server(1).await, start_grpc_health_server(2).await);
    run_check_once(check("pay"), serving).await.unwrap();
    for (name, app, asked) in [
        ("not serving", not_serving, "pay"),
        ("unknown service", serving, "cart"),
        (
            "no HTTP/2",
            start_canned_server(b"HTTP/1.1 200 OK\r\n\r\n").await,
            "pay",
        ),
        ("nobody", find_closed_port().await, "pay"),
    ] {
        assert!(run_check_once(check(asked), app).await.is_err(), "{name}");
    }
}

fn build_local_test_service(app: SocketAddr) -> LocalService {
    LocalService {
        name: ServiceName::parse("pay.shop").unwrap(),
        port: 80,
        port_name: "http".to_owned(),
        protocol: Protocol::Http,
        app,
        allow: None,
        headless: false,
        publishes_not_ready: false,
        health: build_health_config(HealthCheckKind::Tcp),
    }
}

#[tokio::test]
async fn a_workload_is_healthy_when_all_of_its_services_are() {
    let first = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let second = find_closed_port().await;
    let tasks = TaskSupervisor::new(Shutdown::default());
    let services = [
        build_local_test_service(first.local_addr().unwrap()),
        build_local_test_service(second),
    ];
    let (_changes, services) = tokio::sync::watch::channel(services.to_vec());
    let mut all = spawn_health_checks(services, Vec::new(), &tasks, &MetricsRegistry::default()).0;
    assert!(!*all.borrow(), "a workload is unhealthy until its first check");
    let listener = TcpListener::bind(second).await.unwrap();
    tokio::time::timeout(TEST_TIMEOUT, all.wait_for(|healthy| *healthy))
        .await
        .unwrap()
        .unwrap();
    drop(listener);
    tokio::time::timeout(TEST_TIMEOUT, all.wait_for(|healthy| !*healthy))
        .await
        .unwrap()
        .unwrap();
    tasks.shutdown().trigger();
    // `join` also returns `Ok` at its deadline, so the outer timeout must be shorter.
    let ended = tokio::time::timeout(TEST_TIMEOUT, tasks.join(TEST_TIMEOUT * 2)).await;
    ended.expect("the health checks end on stop").unwrap();

    // One Service with a wrong port does not make the workload unhealthy.
    let loose = |app| {
        let mut service = build_local_test_service(app);
        service.health.is_one_enough = true;
        service
    };
    let tasks = TaskSupervisor::new(Shutdown::default());
    let services = vec![loose(first.local_addr().unwrap()), loose(find_closed_port().await)];
    let (_changes, services) = tokio::sync::watch::channel(services);
    let mut one = spawn_health_checks(services, Vec::new(), &tasks, &MetricsRegistry::default()).0;
    let healthy = tokio::time::timeout(TEST_TIMEOUT, one.wait_for(|healthy| *healthy)).await;
    assert!(healthy.unwrap().is_ok());
    let none = TaskSupervisor::new(Shutdown::default());
    let (_changes, services) = tokio::sync::watch::channel(Vec::new());
    assert!(
        *spawn_health_checks(services, Vec::new(), &none, &MetricsRegistry::default())
            .0
            .borrow(),
        "a workload without services is healthy"
    );
}
