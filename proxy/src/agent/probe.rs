//! Application health checks. A service receives no requests until its first checks pass, and is marked unhealthy after
//! `unhealthy_after` consecutive failures. The log names the failed check and the cause, even if no check has ever
//! passed.

mod forwarded;
mod services;
mod tls;

use std::{fmt, net::SocketAddr, process::Stdio, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, Request, StatusCode, header};
use http_body_util::Full;
use mesh::runtime::{HyperExecutor, TaskSupervisor};
use prost::Message;
use rustix::process::{Pid, Signal, kill_process_group};
use thiserror::Error;
use tokio::{
    net::TcpStream,
    process::{Child, Command},
};

pub use crate::config::health_check::{HealthCheckConfig, HealthCheckKind};
use crate::{client, http::grpc};
pub(crate) use forwarded::build_probe_routes;
pub(crate) use services::{
    CheckResult, CheckResults, WorkloadHealth, require_checks_for_takeover, spawn_health_checks,
};

#[doc(hidden)]
pub use crate::compat::agent_probe::*;

/// Maximum size of a gRPC health check response.
const GRPC_RESPONSE_BYTES_MAX: usize = 4096;

/// Displays a check so that an operator can reproduce it by hand.
struct HealthCheckDisplay<'a>(&'a HealthCheckKind, SocketAddr);

impl fmt::Display for HealthCheckDisplay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let app = self.1;
        match self.0 {
            HealthCheckKind::None => f.write_str("none"),
            HealthCheckKind::Tcp => write!(f, "TCP connection to {app}"),
            HealthCheckKind::Http { path, is_tls } => {
                write!(f, "GET http{}://{app}{path}", if *is_tls { "s" } else { "" })
            }
            HealthCheckKind::Grpc { service } if service.is_empty() => write!(f, "gRPC health check at {app}"),
            HealthCheckKind::Grpc { service } => write!(f, "gRPC health check of {service:?} at {app}"),
            HealthCheckKind::Exec { command } => write!(f, "command {}", command.join(" ")),
            HealthCheckKind::All(checks) => {
                let mut and = "";
                for (check, address) in checks {
                    write!(f, "{and}{}", HealthCheckDisplay(check, *address))?;
                    and = " and ";
                }
                Ok(())
            }
        }
    }
}

/// Debounces check results: the health state changes only after enough consecutive equal results.
#[derive(Clone, Debug)]
struct HealthDebouncer {
    /// Whether the application is healthy; `None` until enough consecutive checks have agreed.
    is_healthy: Option<bool>,
    last: bool,
    /// Number of consecutive results equal to `last`.
    length: u32,
    healthy_after: u32,
    unhealthy_after: u32,
}

impl HealthDebouncer {
    fn new(health: &HealthCheckConfig) -> Self {
        Self {
            is_healthy: None,
            last: false,
            length: 0,
            healthy_after: health.healthy_after,
            unhealthy_after: health.unhealthy_after,
        }
    }

    /// Records a result and returns whether the health state changed.
    fn record(&mut self, success: bool) -> bool {
        let before = if success == self.last { self.length } else { 0 };
        (self.last, self.length) = (success, before.saturating_add(1));
        let enough = if success {
            self.healthy_after
        } else {
            self.unhealthy_after
        };
        if self.length < enough || self.is_healthy == Some(success) {
            return false;
        }
        self.is_healthy = Some(success);
        true
    }
}

/// Why a check failed.
#[derive(Debug, Error)]
pub(crate) enum ProbeError {
    #[error("no response within {0:?}")]
    Timeout(Duration),
    #[error("{0}")]
    Connect(#[source] std::io::Error),
    #[error("TLS: {0}")]
    Tls(#[source] std::io::Error),
    #[error("{}", format_with_source(.0))]
    Http(#[from] hyper::Error),
    #[error("status {0}")]
    Status(StatusCode),
    #[error("grpc-status {0}; 5 means that the server does not know the service, 12 that it has no health checks")]
    Grpc(String),
    #[error("health status is not SERVING")]
    NotServing,
    #[error("cannot run: {0}")]
    Spawn(#[source] std::io::Error),
    #[error("{0}")]
    Exit(std::process::ExitStatus),
}

impl ProbeError {
    /// Whether the check ran to its end, so that it says something about the application's role.
    fn is_response(&self) -> bool {
        matches!(self, Self::Status(_) | Self::NotServing | Self::Exit(_))
    }
}

/// Formats a hyper error with its source, such as a connection reset.
fn format_with_source(error: &hyper::Error) -> String {
    match std::error::Error::source(error) {
        Some(source) => format!("{error}: {source}"),
        None => error.to_string(),
    }
}

/// Runs the health check once, with its timeout.
pub(crate) async fn run_health_check(
    health: &HealthCheckConfig,
    app: SocketAddr,
    tasks: &TaskSupervisor,
) -> Result<(), ProbeError> {
    let all_checks = async {
        match &health.question {
            HealthCheckKind::All(checks) => {
                for (check, address) in checks {
                    run_single_check(check, *address, tasks).await?;
                }
                Ok(())
            }
            check => run_single_check(check, app, tasks).await,
        }
    };
    let timely = tokio::time::timeout(health.timeout, all_checks).await;
    timely.unwrap_or(Err(ProbeError::Timeout(health.timeout)))
}

async fn run_single_check(check: &HealthCheckKind, app: SocketAddr, tasks: &TaskSupervisor) -> Result<(), ProbeError> {
    match check {
        // The caller expands an `All` check, and these are never nested.
        HealthCheckKind::None | HealthCheckKind::All(_) => Ok(()),
        HealthCheckKind::Tcp => connect_to_application(app).await.map(drop),
        HealthCheckKind::Http { path, is_tls } => {
            match send_probe_get(app, path, *is_tls, HeaderMap::new()).await?.status {
                status if status.is_success() || status.is_redirection() => Ok(()),
                status => Err(ProbeError::Status(status)),
            }
        }
        HealthCheckKind::Grpc { service } => check_grpc_health(app, service, tasks).await,
        HealthCheckKind::Exec { command } => run_exec_check(command).await,
    }
}

async fn connect_to_application(app: SocketAddr) -> Result<TcpStream, ProbeError> {
    TcpStream::connect(app).await.map_err(ProbeError::Connect)
}

/// Builds a health check request. `path` must already be validated.
fn build_probe_request(app: SocketAddr, method: &str, path: &str, body: Bytes) -> Request<Full<Bytes>> {
    let mut request = Request::new(Full::new(body));
    *request.method_mut() = method.parse().unwrap_or_default();
    *request.uri_mut() = path.parse().unwrap_or_default();
    if let Ok(host) = app.to_string().parse() {
        request.headers_mut().insert(header::HOST, host);
    }
    let agent = header::HeaderValue::from_static("isthmus-health");
    request.headers_mut().insert(header::USER_AGENT, agent);
    request
}

/// Sends `GET path` with the additional `headers` and returns the response headers.
async fn send_probe_get(
    app: SocketAddr,
    path: &str,
    is_tls: bool,
    headers: HeaderMap,
) -> Result<http::response::Parts, ProbeError> {
    let mut request = build_probe_request(app, "GET", path, Bytes::new());
    request.headers_mut().extend(headers);
    send_probe_request(app, request, is_tls).await
}

/// Returns the response headers. Follows no redirect.
pub(crate) async fn send_probe_request(
    app: SocketAddr,
    request: Request<Full<Bytes>>,
    is_tls: bool,
) -> Result<http::response::Parts, ProbeError> {
    let io = connect_to_application(app).await?;
    let read = |response: http::Response<_>| async { Ok(response.into_parts().0) };
    if is_tls {
        let io = tls::connect_unverified_tls(app.ip(), io)
            .await
            .map_err(ProbeError::Tls)?;
        return client::send_http1(io, request, read).await;
    }
    client::send_http1(io, request, read).await
}

async fn check_grpc_health(app: SocketAddr, service: &str, tasks: &TaskSupervisor) -> Result<(), ProbeError> {
    let io = connect_to_application(app).await?;
    let path = format!("http://{app}/grpc.health.v1.Health/Check");
    let mut request = build_probe_request(app, "POST", &path, encode_grpc_request(service));
    request.headers_mut().remove(header::HOST);
    let executor = HyperExecutor("health-check", tasks.clone());
    client::send_grpc(io, executor, request, |response| async {
        if response.status() != StatusCode::OK {
            return Err(ProbeError::Status(response.status()));
        }
        // The status is in the headers of a trailers-only response, and in the trailers otherwise.
        check_grpc_status(response.headers())?;
        let body = client::read_limited_body(response.into_body(), GRPC_RESPONSE_BYTES_MAX).await;
        let body = body.ok_or(ProbeError::NotServing)?;
        body.trailers().map_or(Ok(()), check_grpc_status)?;
        let is_serving = is_serving_response(&body.to_bytes());
        is_serving.then_some(()).ok_or(ProbeError::NotServing)
    })
    .await
}

fn check_grpc_status(headers: &HeaderMap) -> Result<(), ProbeError> {
    match headers.get(grpc::STATUS) {
        Some(code) if code != "0" => Err(ProbeError::Grpc(String::from_utf8_lossy(code.as_bytes()).into_owned())),
        _ => Ok(()),
    }
}

/// Encodes `HealthCheckRequest { service = 1 }` as a gRPC frame. The name is truncated to 127 bytes so that its length
/// fits in one byte.
fn encode_grpc_request(service: &str) -> Bytes {
    let service = &service.as_bytes()[..service.len().min(127)];
    // The message is encoded like wrapped bytes.
    grpc::encode_grpc_frame(&service.to_vec().encode_to_vec())
}

/// Whether a gRPC frame holds `HealthCheckResponse { status = SERVING }`.
fn is_serving_response(frame: &[u8]) -> bool {
    // Match the exact bytes of an uncompressed frame whose only field is `status` (field 1) with the value 1, SERVING.
    // Servers send no other field.
    matches!(frame, [0, 0, 0, 0, 2, 0x08, 1])
}

/// The leader of a process group. If it still runs when it is dropped, the whole group is killed.
struct CheckProcess(Child);

impl Drop for CheckProcess {
    fn drop(&mut self) {
        if let Some(group) = self.0.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
            // Fails only if all have exited.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

async fn run_exec_check(command: &[String]) -> Result<(), ProbeError> {
    let Some((program, arguments)) = command.split_first() else {
        return Ok(());
    };
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0)
        .spawn()
        .map(CheckProcess)
        .map_err(ProbeError::Spawn)?;
    let status = child.0.wait().await.map_err(ProbeError::Spawn)?;
    status.success().then_some(()).ok_or(ProbeError::Exit(status))
}

#[cfg(test)]
mod tests;
