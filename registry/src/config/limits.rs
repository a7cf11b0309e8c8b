//! `[limits]`: connection, rate and size limits. A caller is a SPIFFE ID or, without a certificate, a source address.
//! Per-caller limits default to less than the totals, so that one caller cannot starve the others.

use std::time::Duration;

use mesh::{limits::SERVICE_PORTS, net::pending_handshakes, ops::ConfigSection};

use crate::registration::WorkloadLimits;

/// The `[limits]` table: connection, rate and size limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitConfig {
    /// `limits.connections`: open connections on each gRPC listener. Operators, gateways, peers and renewals have room
    /// beyond it. Default 20,000, because an older proxy needs two.
    pub connections: usize,
    /// `limits.connections_per_caller`: open connections per SPIFFE ID. Default half of `connections`, since all
    /// replicas of a workload share one ID.
    pub connections_per_caller: u32,
    /// `limits.newcomers_per_source`: unauthenticated connections per source address; new ones then evict older ones.
    /// Default 1,000. All sources together may use as many as `connections` before the handshake, and a quarter after it.
    pub newcomers_per_source: usize,
    /// `limits.handshakes_per_source`: TLS handshakes per second per source address, with a burst of twice that; excess
    /// connections are reset. Default 1,000: lets all workloads of a host reconnect at once, without one address using
    /// a whole core.
    pub handshakes_per_source: u32,
    /// `limits.streams_per_connection`: concurrent calls per connection. Default 4,096.
    pub streams_per_connection: u32,
    /// `limits.connection_age`: a gRPC connection accepts no new calls after this long, minus up to 10% jitter. Default
    /// half of the shortest certificate lifetime. Must be less than that lifetime, so that expired certificates do not
    /// stay in use.
    pub connection_age: Duration,
    /// `limits.agents`: workload and gateway streams on this node. Default 10,000. Add nodes rather than raising it,
    /// because all agents of a failed node reattach at once.
    pub agents: usize,
    /// `limits.streams_per_caller`: concurrent calls and streams per caller on each listener. Default `agents`: half of
    /// them, with two streams each.
    pub streams_per_caller: u32,
    /// `limits.calls_per_caller`: calls per second per caller, with a burst of twice that. A stream counts as one call.
    /// Default 1,000.
    pub calls_per_caller: u32,
    /// `limits.newcomer_calls`: unauthenticated calls per second per source address, with a burst of ten times that so
    /// that a cluster behind NAT can start. Default 50.
    pub newcomer_calls: u32,
    /// `limits.attaches_per_second`: new registrations per second on this node; the rest are told to retry. Default
    /// 500, so that a mass reconnect does not starve lease renewals.
    pub attaches_per_second: u32,
    /// `limits.attaches_per_caller`: new registrations per second per SPIFFE ID. Default half of `attaches_per_second`.
    pub attaches_per_caller: u32,
    /// `limits.changes_per_caller`: state changes per second per SPIFFE ID on this node, with a burst of twice that;
    /// the rest are delayed. Default 1,000.
    pub changes_per_caller: u32,
    /// `limits.message_bytes`: longest message that a proxy or gateway may send. Default 1 MiB. Operators may always send 16 MiB, so
    /// that `isthmus apply` accepts what `isthmus lint` does.
    pub message_bytes: usize,
    /// `limits.workload_services`: services per workload. Default 32.
    pub workload_services: usize,
    /// `limits.workload_labels`: labels per workload. Default and maximum 64.
    pub workload_labels: usize,
    /// `limits.service_ports`: ports per service. Default and maximum 256.
    pub service_ports: usize,
    /// `limits.unnamed_workloads`: lets a certificate without a workload name attach as any workload of its account, as
    /// before version 0.2. Default false, which allows only workloads that the region already knew. Enable it during an
    /// upgrade if new workloads still run old proxies.
    pub unnamed_workloads: bool,
    /// `limits.http_requests`: concurrent requests on the HTTP listener. Default 64.
    pub http_requests: usize,
}

impl LimitConfig {
    /// Reads the `[limits]` section, recording any errors in it.
    pub(super) fn read(section: &ConfigSection, lifetime: Duration) -> Self {
        let size = |key: &str, default: usize, most: usize| {
            let value = section.get_or(key, default);
            if value == 0 || value > most {
                section.add_error(key, format!("{value} is not between 1 and {most}"));
            }
            value
        };
        // A value above `u32::MAX` has already been reported as an error.
        let count =
            |key: &str, default: usize, most: usize| u32::try_from(size(key, default, most)).unwrap_or(u32::MAX);
        let connections = size("connections", 20_000, 1_000_000);
        let agents = size("agents", 10_000, 1_000_000);
        let attaches_per_second = count("attaches_per_second", 500, 1_000_000);
        let half = |all: usize| all.div_ceil(2).max(1);
        let limits = Self {
            connections,
            connections_per_caller: count("connections_per_caller", half(connections), 1_000_000),
            newcomers_per_source: size("newcomers_per_source", 1_000, 1_000_000),
            handshakes_per_source: count("handshakes_per_source", 1_000, 1_000_000),
            streams_per_connection: count("streams_per_connection", 4_096, 1_000_000),
            connection_age: section.get_or("connection_age", lifetime / 2),
            agents,
            streams_per_caller: count("streams_per_caller", agents.max(2), 1_000_000),
            calls_per_caller: count("calls_per_caller", 1_000, 10_000_000),
            newcomer_calls: count("newcomer_calls", 50, 1_000_000),
            attaches_per_second,
            attaches_per_caller: count("attaches_per_caller", half(attaches_per_second as usize), 1_000_000),
            changes_per_caller: count("changes_per_caller", 1_000, 10_000_000),
            message_bytes: size("message_bytes", 1 << 20, 64 << 20),
            workload_services: size("workload_services", 32, 1_000),
            workload_labels: size("workload_labels", 64, 64),
            service_ports: size("service_ports", SERVICE_PORTS.max, SERVICE_PORTS.max),
            unnamed_workloads: section.get_or("unnamed_workloads", false),
            http_requests: size("http_requests", 64, 10_000),
        };
        let age = limits.connection_age;
        if age < Duration::from_secs(1) || age >= lifetime {
            let problem =
                format!("{age:?} must be at least 1s and less than the shortest certificates.lifetime, {lifetime:?}");
            section.add_error("connection_age", problem);
        }
        section.finish_section();
        limits
    }

    pub(crate) fn unauthenticated_limits(&self) -> pending_handshakes::HandshakeLimits {
        pending_handshakes::HandshakeLimits {
            total_max: self.connections,
            source_max: self.newcomers_per_source,
        }
    }

    pub(crate) fn workload_limits(&self) -> WorkloadLimits {
        WorkloadLimits {
            services: self.workload_services,
            labels: self.workload_labels,
            ports: self.service_ports,
        }
    }
}
