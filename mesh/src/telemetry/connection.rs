//! The access log line of a TCP connection.

use std::{net::SocketAddr, sync::Arc};

use super::json::begin_line;
use crate::model::{Endpoint, RegionId};

/// How a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionEnd {
    Finished,
    Idle,
    Broken,
    /// Closed by this process: at shutdown, or because the client lost access or its route.
    Cut,
    /// With the reason and Envoy's response flags.
    Refused(&'static str, &'static str),
}

/// What is known about a connection so far.
#[derive(Default)]
pub struct ConnectionRecord {
    pub(super) reporter: &'static str,
    /// `None` until it is relayed or refused. Such a connection gets no line: it is a health check, or carries requests.
    pub(super) end: Option<ConnectionEnd>,
    /// Set before dialing, so that a connection that is canceled without an end counts as cut.
    pub is_tcp: bool,
    pub error: Option<String>,
    pub service: String,
    pub caller: Option<String>,
    pub source_region: Option<RegionId>,
    pub client: Option<SocketAddr>,
    pub server_name: Option<String>,
    /// The peer of the upstream socket. An endpoint's own address takes precedence.
    pub upstream: Option<SocketAddr>,
    pub endpoint: Option<Arc<Endpoint>>,
    pub attempts: usize,
    pub has_personal_data: bool,
}

impl ConnectionRecord {
    /// Has every key that all lines of requests have, with the same type, so that one parser reads both.
    pub(super) fn write(&self, end: ConnectionEnd, [received, sent]: [u64; 2], duration_us: u64, line: &mut Vec<u8>) {
        let (end, reason, flags) = match end {
            ConnectionEnd::Finished => ("finished", None, "-"),
            ConnectionEnd::Idle => ("idle", None, "-"),
            ConnectionEnd::Broken => ("broken", None, "-"),
            ConnectionEnd::Cut => ("cut", None, "-"),
            ConnectionEnd::Refused(reason, flags) => ("refused", Some(reason), flags),
        };
        let endpoint = self.endpoint.as_deref();
        let upstream = endpoint.map(|it| SocketAddr::new(it.address, it.inbound_port));
        begin_line(line, duration_us);
        crate::write_log_fields! {
            line,
            "reporter": write_plain_string(Some(self.reporter)),
            "method": write_plain_string(Some("-")),
            "path": write_plain_string(Some("-")),
            "protocol": write_plain_string(Some("TCP")),
            "response_code": write_json_value(Some(0)),
            "response_flags": write_plain_string(Some(flags)),
            "response_code_details": write_plain_string(reason),
            "connection_termination_details": write_plain_string(Some(end)),
            "upstream_transport_failure_reason": write_escaped_string(self.error.as_deref()),
            "bytes_received": write_json_value(Some(received)),
            "bytes_sent": write_json_value(Some(sent)),
            "duration": write_milliseconds(Some(duration_us)),
            "service": write_escaped_string(Some(&self.service)),
            "requested_server_name": write_escaped_string(self.server_name.as_deref()),
            "upstream_host": write_socket_address(upstream.or(self.upstream)),
            "upstream_region": write_plain_string(endpoint.map(|it| it.locality.region.as_str())),
            "downstream_remote_address": write_socket_address(self.client),
            "caller": write_escaped_string(Some(self.caller.as_deref().unwrap_or("unknown"))),
            "source_region": write_plain_string(self.source_region.as_ref().map(RegionId::as_str)),
            "personal_data": write_json_value(self.has_personal_data.then_some(true)),
            "tries": write_json_value(Some(self.attempts.max(usize::from(self.upstream.is_some())))),
        }
        line.extend_from_slice(b"}\n");
    }
}
