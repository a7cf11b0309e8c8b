//! Parses and runs the checks of a registration: TTL, HTTP, TCP and gRPC. Redirects are not followed.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use http::{Request, StatusCode, Uri, header};
use http_body_util::Full;
use mesh::{consul::CheckStatus, runtime::TaskSupervisor};
use serde::{Deserialize, Serialize};

use super::{
    error::{ApiError, ApiResult},
    json::JsonFields,
    local_address::LocalAddress,
};
use crate::agent::probe::{HealthCheckConfig, HealthCheckKind, ProbeError, run_health_check, send_probe_request};

/// Both as in Consul.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// As in Consul. Applications that ask for less rely on it while they start.
const DEREGISTER_AFTER_MIN: Duration = Duration::from_secs(60);
/// Fields without an effect here. The application's certificate is never verified.
const IGNORED_FIELDS: [&str; 8] = [
    "ServiceID",
    "TLSSkipVerify",
    "TLSServerName",
    "DisableRedirects",
    "OutputMaxSize",
    "FailuresBeforeWarning",
    "Method",
    "Header",
];

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HttpProbe {
    pub(super) is_tls: bool,
    method: String,
    path: String,
    headers: BTreeMap<String, Vec<String>>,
    body: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ProbeKind {
    Http(HttpProbe),
    Tcp,
    /// With the name of the gRPC service.
    Grpc(String),
}

/// A check as the client defined it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CheckDefinition {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) notes: String,
    /// `None` for a TTL check.
    pub(super) probe: Option<(ProbeKind, LocalAddress)>,
    /// The TTL, or the time between probes.
    pub(super) interval: Duration,
    pub(super) timeout: Duration,
    pub(super) initial: CheckStatus,
    pub(super) successes_min: u32,
    pub(super) failures_min: u32,
    pub(super) deregister_after: Option<Duration>,
}

pub(super) fn parse_status(text: &str) -> ApiResult<CheckStatus> {
    CheckStatus::parse(text).ok_or_else(|| ApiError::invalid("Status", "must be passing, warning or critical"))
}

impl CheckDefinition {
    /// Without `default_id`, the ID defaults to the name.
    pub(super) fn parse(mut fields: JsonFields, default_id: Option<String>) -> ApiResult<Self> {
        let name = fields.take::<String>("Name")?;
        let id = fields
            .take::<String>("CheckID")?
            .or(fields.take("ID")?)
            .or(default_id)
            .or(name.clone());
        let id = id.ok_or_else(|| ApiError::invalid("Name", "is missing"))?;
        let (ttl, interval) = (fields.take_duration("TTL")?, fields.take_duration("Interval")?);
        let mut check = Self {
            name: name.unwrap_or_else(|| id.clone()),
            id,
            notes: fields.take("Notes")?.unwrap_or_default(),
            probe: parse_probe(&mut fields)?,
            interval: Duration::ZERO,
            timeout: fields.take_duration("Timeout")?.unwrap_or(TIMEOUT_DEFAULT),
            initial: parse_status(fields.take::<String>("Status")?.as_deref().unwrap_or("critical"))?,
            successes_min: fields.take("SuccessBeforePassing")?.unwrap_or(1),
            failures_min: fields.take("FailuresBeforeCritical")?.unwrap_or(1),
            deregister_after: fields
                .take_duration("DeregisterCriticalServiceAfter")?
                .map(|after| after.max(DEREGISTER_AFTER_MIN)),
        };
        fields.finish(&IGNORED_FIELDS, "use one of TTL, HTTP, TCP and GRPC")?;
        check.interval = match (&check.probe, ttl, interval) {
            (None, Some(ttl), _) => ttl,
            (Some(_), None, Some(interval)) => interval.max(INTERVAL_MIN),
            _ => {
                return Err(ApiError::invalid(
                    "Check",
                    "needs either TTL, or Interval with HTTP, TCP or GRPC",
                ));
            }
        };
        Ok(check)
    }

    /// Probes once, and returns the status and output. `None` for a TTL check.
    pub(super) async fn run(&self, tasks: &TaskSupervisor) -> Option<(CheckStatus, String)> {
        let (kind, address) = self.probe.as_ref()?;
        let mut health = HealthCheckConfig::with_defaults(HealthCheckKind::Tcp);
        health.timeout = self.timeout;
        if let ProbeKind::Grpc(service) = kind {
            health.question = HealthCheckKind::Grpc {
                service: service.clone(),
            };
        }
        let result = if let ProbeKind::Http(probe) = kind {
            let sending = send_probe_request(address.socket, probe.build_request().ok()?, probe.is_tls);
            match tokio::time::timeout(self.timeout, Box::pin(sending)).await {
                Ok(Ok(response)) if response.status.is_success() => Ok(()),
                Ok(Ok(response)) => Err(ProbeError::Status(response.status)),
                Ok(Err(error)) => Err(error),
                Err(_) => Err(ProbeError::Timeout(self.timeout)),
            }
        } else {
            Box::pin(run_health_check(&health, address.socket, tasks)).await
        };
        let status = match &result {
            Ok(()) => CheckStatus::Passing,
            Err(ProbeError::Status(StatusCode::TOO_MANY_REQUESTS)) => CheckStatus::Warning,
            Err(_) => CheckStatus::Critical,
        };
        Some((
            status,
            result
                .err()
                .map_or_else(String::new, |error| format!("{}: {error}", address.socket)),
        ))
    }
}

fn parse_probe(fields: &mut JsonFields) -> ApiResult<Option<(ProbeKind, LocalAddress)>> {
    if let Some(url) = fields.take::<String>("HTTP")? {
        return parse_http_probe(&url, fields).map(Some);
    }
    if let Some(target) = fields.take::<String>("TCP")? {
        return Ok(Some((ProbeKind::Tcp, parse_host_port("TCP", &target)?)));
    }
    let Some(target) = fields.take::<String>("GRPC")? else {
        return Ok(None);
    };
    let (target, service) = target.split_once('/').unwrap_or((target.as_str(), ""));
    Ok(Some((
        ProbeKind::Grpc(service.to_owned()),
        parse_host_port("GRPC", target)?,
    )))
}

fn parse_host_port(field: &str, text: &str) -> ApiResult<LocalAddress> {
    let parsed = text
        .rsplit_once(':')
        .and_then(|(host, port)| Some(LocalAddress::new(host, port.parse().ok()?)));
    parsed.ok_or_else(|| ApiError::invalid(field, format!("{text:?} is not of the form host:port")))
}

fn parse_http_probe(url: &str, fields: &mut JsonFields) -> ApiResult<(ProbeKind, LocalAddress)> {
    let invalid = || ApiError::invalid("HTTP", "must be an http or https URL without a user name");
    let uri: Uri = url.parse().map_err(|_| invalid())?;
    let authority = uri
        .authority()
        .filter(|it| !it.as_str().contains('@'))
        .ok_or_else(invalid)?;
    let (is_tls, default_port) = match uri.scheme_str() {
        Some("http") => (false, 80),
        Some("https") => (true, 443),
        _ => return Err(invalid()),
    };
    let mut probe = HttpProbe {
        is_tls,
        method: fields.take("Method")?.unwrap_or_else(|| "GET".to_owned()),
        path: uri
            .query()
            .map_or_else(|| uri.path().to_owned(), |query| format!("{}?{query}", uri.path())),
        headers: fields.take("Header")?.unwrap_or_default(),
        body: fields.take("Body")?.unwrap_or_default(),
    };
    let request = probe
        .build_request()
        .map_err(|error| ApiError::invalid("Check", error))?;
    if !request.headers().contains_key(header::HOST) {
        probe.headers.insert("host".to_owned(), vec![authority.to_string()]);
    }
    Ok((
        ProbeKind::Http(probe),
        LocalAddress::new(authority.host(), authority.port_u16().unwrap_or(default_port)),
    ))
}

impl HttpProbe {
    fn build_request(&self) -> Result<Request<Full<Bytes>>, http::Error> {
        let mut request = Request::builder().method(self.method.as_str()).uri(self.path.as_str());
        for (name, values) in &self.headers {
            for value in values {
                request = request.header(name.as_str(), value.as_bytes());
            }
        }
        request.body(Full::new(Bytes::from(self.body.clone())))
    }
}
