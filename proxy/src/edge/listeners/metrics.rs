//! Why the edge closes clients' connections, and the metrics that count it.

use mesh::ops::MetricsRegistry;
use metrics::{Counter, Gauge};

use crate::http::deadline::ClientTimeout;

/// Why a connection was closed before it carried a request or a tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionRefusal {
    ConnectionsMax,
    ConnectionsPerSource,
    /// The port requires the PROXY protocol, and the peer is not in a trusted range.
    UntrustedPeer,
    ProxyProtocol,
    /// No listener takes the SNI.
    NoListener,
    /// The listener's certificate, or the CA for client certificates, is missing or invalid.
    NoCertificate,
    /// The client does not speak TLS, shares no parameters with the edge, or one side rejected a certificate.
    TlsHandshake,
    HandshakeTimeout,
    /// No route takes a TCP or TLS connection.
    NoRoute,
}

/// The `reason` label of each [`ConnectionRefusal`], in the order of its variants.
pub(super) const REFUSAL_REASONS: [&str; 9] = [
    "connections-max",
    "connections-per-source",
    "untrusted-peer",
    "proxy-protocol",
    "no-listener",
    "no-certificate",
    "tls-handshake",
    "handshake-timeout",
    "no-route",
];
/// The `phase` label of each [`ClientTimeout`], in the order of its variants.
const TIMEOUT_PHASES: [&str; 4] = ["head", "body", "write", "idle"];

pub(super) struct ListenerMetrics {
    refused: [Counter; REFUSAL_REASONS.len()],
    timeouts: [Counter; TIMEOUT_PHASES.len()],
    pub(super) full_handshakes: Counter,
    pub(super) resumed_handshakes: Counter,
    pub(super) unbound_ports: Gauge,
}

impl ListenerMetrics {
    pub(super) fn new(metrics: &MetricsRegistry) -> Self {
        let refused = |reason| {
            let help = "client connections closed before a request or tunnel, by a limit, a failed handshake or for lack of a route";
            metrics.counter("isthmus_ingress_connections_refused_total", help, &[("reason", reason)])
        };
        let timeouts = |phase| {
            let help = "HTTP requests and connections ended because the client missed a deadline";
            metrics.counter("isthmus_ingress_client_timeouts_total", help, &[("phase", phase)])
        };
        let handshakes = |kind| {
            let help = "completed TLS handshakes with clients, full or resumed";
            metrics.counter("isthmus_ingress_tls_handshakes_total", help, &[("kind", kind)])
        };
        let unbound = "ports of the Gateway that cannot be opened";
        Self {
            refused: REFUSAL_REASONS.map(refused),
            timeouts: TIMEOUT_PHASES.map(timeouts),
            full_handshakes: handshakes("full"),
            resumed_handshakes: handshakes("resumed"),
            unbound_ports: metrics.gauge("isthmus_ingress_unbound_ports", unbound, &[]),
        }
    }

    pub(super) fn record_refusal(&self, refusal: ConnectionRefusal) {
        self.refused[refusal as usize].increment(1);
    }

    pub(super) fn record_timeout(&self, timeout: ClientTimeout) {
        self.timeouts[timeout as usize].increment(1);
    }
}
