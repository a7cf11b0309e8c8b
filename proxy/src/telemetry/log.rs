//! The access log: a JSON line per request or TCP connection, with Istio's keys plus some of our own.

use std::{net::SocketAddr, time::Duration};

use http::{Version, uri::PathAndQuery};
use mesh::{
    model::Endpoint,
    telemetry::{ConnectionLog, json::begin_line},
};

use super::{CompletedRequest, ProxyTelemetry, ReporterSide, RequestDetails, outcome::RequestOutcome, party};

impl ProxyTelemetry {
    /// Starts the line of a TCP connection to this workload.
    pub(crate) fn log_inbound(&self, client: SocketAddr) -> ConnectionLog {
        let plan = self.plan.load();
        let filter = plan.log_filter(ReporterSide::Server);
        let log = self.log.begin_connection("destination", filter);
        log.update(|record| {
            record.client = Some(client);
            record.has_personal_data = plan.has_personal_data || plan.service_has_personal_data;
        });
        log
    }

    /// Starts the line of a TCP connection that this workload opens or forwards.
    pub(crate) fn log_outbound(&self, client: impl FnOnce() -> Option<SocketAddr>) -> ConnectionLog {
        let filter = self.plan.load().log_filter(ReporterSide::Client);
        let log = self.log.begin_connection("source", filter);
        log.update(|record| (record.client, record.caller) = (client(), Some(self.own.principal.clone())));
        log
    }

    /// The version that served a request, as in the metrics; `None` if it reached no endpoint.
    pub(super) fn destination_version<'a>(
        &'a self,
        side: ReporterSide,
        upstream: Option<&'a Endpoint>,
    ) -> Option<&'a str> {
        if side == ReporterSide::Server {
            return Some(&self.own.version);
        }
        let version = upstream?.labels.get("version").filter(|version| !version.is_empty());
        Some(version.unwrap_or(party::DEFAULT_VERSION))
    }
}

/// The data for one access log line.
pub(super) struct AccessLogEntry<'a> {
    pub(super) request: &'a CompletedRequest<'a>,
    pub(super) outcome: RequestOutcome,
    pub(super) duration: Duration,
    pub(super) details: &'a RequestDetails<'a>,
    pub(super) trace: Option<&'a str>,
    /// The `version` label of the workload that served the request.
    pub(super) destination_version: Option<&'a str>,
}

impl AccessLogEntry<'_> {
    /// Appends the entry as a JSON line. Keys without a value are omitted, which saves about a quarter of the size.
    pub(super) fn write(&self, line: &mut Vec<u8>) {
        let (request, outcome, details) = (self.request, self.outcome, self.details);
        let (head, upstream) = (request.head, details.upstream);
        let mut host = head.uri.authority().map(|authority| authority.as_str().as_bytes());
        let (mut forwarded_for, mut agent, mut id) = (None, None, None);
        for (name, value) in &head.headers {
            let field = match name.as_str() {
                "host" => &mut host,
                "x-forwarded-for" => &mut forwarded_for,
                "user-agent" => &mut agent,
                "x-request-id" => &mut id,
                _ => continue,
            };
            field.get_or_insert(value.as_bytes());
        }
        let duration_us = self.duration.as_micros() as u64;
        begin_line(line, duration_us);
        mesh::write_log_fields! {
            line,
            "reporter": write_plain_string(Some(if request.side == ReporterSide::Client { "source" } else { "destination" })),
            "method": write_plain_string(Some(head.method.as_str())),
            "path": write_escaped_string(Some(head.uri.path_and_query().map_or("/", PathAndQuery::as_str))),
            "protocol": write_plain_string(Some(protocol_name(request.began.version))),
            // Strip userinfo, which may hold a password.
            "authority": write_escaped_string(host.and_then(|host| host.rsplit(|byte| *byte == b'@').next())),
            "response_code": write_json_value(Some(outcome.code)),
            "grpc_status": write_json_value(outcome.grpc),
            "response_flags": write_plain_string(Some(outcome.flags)),
            "response_code_details": write_plain_string(request.response.details(request.aborted_by)),
            "upstream_transport_failure_reason": write_escaped_string(details.last_error),
            "bytes_received": write_json_value(Some(request.received)),
            "bytes_sent": write_json_value(Some(request.response.bytes)),
            "duration": write_milliseconds(Some(duration_us)),
            "x_forwarded_for": write_escaped_string(forwarded_for),
            "user_agent": write_escaped_string(agent),
            "request_id": write_escaped_string(id),
            "trace_id": write_plain_string(self.trace),
            "service": write_escaped_string(Some(details.service)),
            "upstream_host": write_socket_address(upstream.map(|endpoint| SocketAddr::new(endpoint.address, endpoint.inbound_port))),
            "upstream_region": write_plain_string(upstream.map(|endpoint| endpoint.locality.region.as_str())),
            "destination_version": write_escaped_string(self.destination_version),
            "caller": write_escaped_string(Some(&*details.caller)),
            "route_name": write_escaped_string(details.rule),
            "personal_data": write_json_value(details.has_personal_data.then_some(true)),
            "tries": write_json_value(Some(details.attempts)),
            "repeats": write_json_value(Some(details.repeats).filter(|repeats| *repeats > 0)),
        }
        line.extend_from_slice(b"}\n");
    }
}

fn protocol_name(version: Version) -> &'static str {
    match version {
        Version::HTTP_10 => "HTTP/1.0",
        Version::HTTP_2 => "HTTP/2",
        _ => "HTTP/1.1",
    }
}
