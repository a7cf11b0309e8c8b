//! Gateway metrics. Handles are created once (per-service ones on the first tunnel), so the data path only increments.

use std::{fmt, time::Duration};

use mesh::{
    model::ServiceName,
    net::copy::{RelayMetrics, RelayOutcome},
    ops::{LogThrottle, MetricsRegistry},
};
use metrics::{Counter, Gauge, Histogram};
use tracing::{debug, warn};

use crate::refusal::RefusalReason;

/// Minimum interval between log lines for the same refusal reason.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Metrics that are not specific to a service.
pub(crate) struct GatewayMetrics {
    refused: [RefusalCounter; RefusalReason::ALL.len()],
    /// Time from accepting a connection to relaying it.
    pub(crate) open_seconds: Histogram,
    /// The number of health probes served.
    pub(crate) probes: Counter,
    ended: [Counter; 5],
}

struct RefusalCounter {
    count: Counter,
    log: LogThrottle,
}

impl GatewayMetrics {
    pub(crate) fn new(metrics: &MetricsRegistry) -> Self {
        let refused = RefusalReason::ALL.map(|refusal| RefusalCounter {
            count: metrics.counter(
                "isthmus_gateway_refused_total",
                "connections refused, by reason",
                &[("reason", refusal.as_str())],
            ),
            log: LogThrottle::new(LOG_INTERVAL, 1),
        });
        let help = "tunnels closed, by reason";
        let ended = |how| metrics.counter("isthmus_gateway_ended_total", help, &[("how", how)]);
        Self {
            refused,
            open_seconds: metrics.histogram(
                "isthmus_gateway_open_seconds",
                "time from accepting a connection to forwarding it",
                &[],
            ),
            probes: metrics.counter("isthmus_gateway_probes_total", "probes answered", &[]),
            ended: ["finished", "idle", "stalled", "broken", "cut"].map(ended),
        }
    }

    /// Counts a refusal and logs it, rate limited. `detail` is the client's SNI, if any.
    pub(crate) fn record_refusal(&self, refusal: RefusalReason, peer: std::net::SocketAddr, detail: &dyn fmt::Display) {
        let refused = &self.refused[refusal as usize];
        refused.count.increment(1);
        if refused.log.admit() {
            warn!(reason = refusal.as_str(), %peer, server_name = %detail, "connection refused");
        }
    }

    /// Counts a connection that was closed without data as `client-gone`. Health checks do that, so it is no warning.
    pub(crate) fn record_tcp_check(&self, peer: std::net::SocketAddr) {
        self.refused[RefusalReason::ClientDisconnected as usize]
            .count
            .increment(1);
        debug!(%peer, "client disconnected without sending data");
    }

    pub(crate) fn record_tunnel_end(&self, end: &RelayOutcome) {
        let at = match end {
            RelayOutcome::Finished => 0,
            RelayOutcome::Idle => 1,
            RelayOutcome::Stalled => 2,
            RelayOutcome::Broken(_) => 3,
            RelayOutcome::Cut => 4,
        };
        self.ended[at].increment(1);
    }
}

pub(crate) struct ServiceMetrics {
    pub(crate) tunnels: Counter,
    pub(crate) active: Gauge,
    pub(crate) dial_failed: Counter,
    pub(crate) meters: RelayMetrics,
}

impl ServiceMetrics {
    pub(crate) fn new(metrics: &MetricsRegistry, service: &ServiceName) -> Self {
        let service = service.to_string();
        let label = [("service", service.as_str())];
        let bytes = |direction| {
            let labels = [("service", service.as_str()), ("direction", direction)];
            let help = "bytes forwarded; in = from clients";
            metrics.counter("isthmus_gateway_bytes_total", help, &labels)
        };
        Self {
            tunnels: metrics.counter("isthmus_gateway_tunnels_total", "tunnels opened", &label),
            active: metrics.gauge("isthmus_gateway_tunnels", "open tunnels", &label),
            dial_failed: metrics.counter(
                "isthmus_gateway_dial_failed_total",
                "failed connections to endpoints",
                &label,
            ),
            meters: RelayMetrics {
                forth: bytes("in"),
                back: bytes("out"),
            },
        }
    }
}
