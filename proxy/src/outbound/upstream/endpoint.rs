//! An endpoint as the load balancer sees it: its address and health, connection pools, weight and metrics.

use std::sync::Arc;

use mesh::{
    model::{RegionId, ServiceName},
    ops::MetricsRegistry,
    route::TierKey,
};
use metrics::Counter;

use super::{dial::UpstreamEndpoint, pool::EndpointPool, sampler::OutcomeSampler};
use crate::{http::classes::StatusClassCounters, telemetry::EdgeMetrics};

/// Counters of requests to one service in one locality tier, by status class.
pub(crate) struct LocalityTierMetrics {
    pub(crate) classes: StatusClassCounters,
    /// Attempts that got no response.
    pub(crate) failed: Counter,
}

impl LocalityTierMetrics {
    pub(crate) fn new(metrics: &MetricsRegistry, service: &ServiceName, region: &RegionId, tier: &TierKey) -> Self {
        let tier = match tier {
            TierKey::Zone => "zone",
            TierKey::Region => "region",
            TierKey::Peer(_) => "peer",
        };
        let (service, region) = (service.to_string(), region.to_string());
        let counter = |code: &str| {
            let help = "attempts by service, region and tier of the endpoint, and status class";
            let labels = [
                ("service", &*service),
                ("region", &region),
                ("tier", tier),
                ("code", code),
            ];
            metrics.counter("isthmus_outbound_requests_total", help, &labels)
        };
        Self {
            classes: StatusClassCounters::new(counter),
            failed: counter("failed"),
        }
    }
}

/// An endpoint in a route, with its connection pools and weight.
pub(crate) struct RouteEndpoint {
    pub(crate) upstream: Arc<UpstreamEndpoint>,
    /// One connection pool per worker thread.
    pub(crate) pools: Arc<[Arc<EndpointPool>]>,
    pub(crate) metrics: Arc<LocalityTierMetrics>,
    /// Telemetry for traffic from this workload to this endpoint's workload.
    pub(crate) edge: Arc<EdgeMetrics>,
    pub(crate) tier: TierKey,
    /// The endpoint's load balancing weight, relative to the others in its locality tier.
    pub(crate) weight: f64,
    /// `None` for a TCP port.
    pub(crate) sampler: Option<Arc<OutcomeSampler>>,
    /// Whether consecutive errors eject it. Not while the rest of its tier fails too.
    pub(crate) ejects_for_errors: bool,
    /// Set if it is out of use, but serves requests: its rank for those that no other endpoint has room for.
    pub(crate) overflow_rank: Option<u8>,
    /// Its tier is diverted, and loses nearly all requests.
    pub(crate) is_tier_down: bool,
}

impl RouteEndpoint {
    /// Whether it is ejected or diverted because it does not respond. Stays current after the route is rebuilt.
    pub(crate) fn is_stalled(&self) -> bool {
        self.sampler.as_ref().is_some_and(|it| it.stall.is_stalled())
    }

    pub(crate) fn is_in_region_of(&self, other: &Self) -> bool {
        self.upstream.endpoint.locality.region == other.upstream.endpoint.locality.region
    }

    pub(crate) fn is_in_zone_of(&self, other: &Self) -> bool {
        self.upstream.endpoint.locality == other.upstream.endpoint.locality
    }

    pub(crate) fn is_same_endpoint(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.upstream.stats, &other.upstream.stats)
    }
}
