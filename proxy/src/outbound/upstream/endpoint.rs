//! An endpoint as the load balancer sees it: its address and health, connection pools, weight and metrics.

use std::sync::Arc;

use mesh::{
    model::Endpoint,
    route::{
        balance::{self, BalancedEndpoint, EndpointStanding},
        eject::MonotonicTime,
        pick::EndpointLoad,
    },
};

use super::{dial::UpstreamEndpoint, pool::EndpointPool, sampler::OutcomeSampler, tier_metrics::LocalityTierMetrics};
use crate::telemetry::EdgeMetrics;

pub(crate) type LoadBalancer = balance::LoadBalancer<RouteEndpoint>;
pub(crate) type RouteTier = balance::RouteTier<RouteEndpoint>;

/// An endpoint in a route, with its connection pools and weight.
pub(crate) struct RouteEndpoint {
    pub(crate) upstream: Arc<UpstreamEndpoint>,
    /// One connection pool per worker thread.
    pub(crate) pools: Arc<[Arc<EndpointPool>]>,
    pub(crate) metrics: Arc<LocalityTierMetrics>,
    /// Telemetry for traffic from this workload to this endpoint's workload.
    pub(crate) edge: Arc<EdgeMetrics>,
    pub(crate) standing: EndpointStanding,
    pub(crate) sampler: Arc<OutcomeSampler>,
    /// Whether consecutive errors eject it. Not while the rest of its tier fails too.
    pub(crate) ejects_for_errors: bool,
}

impl BalancedEndpoint for RouteEndpoint {
    fn endpoint(&self) -> &Endpoint {
        &self.upstream.endpoint
    }

    fn standing(&self) -> &EndpointStanding {
        &self.standing
    }

    fn load(&self) -> &EndpointLoad {
        &self.upstream.stats.load
    }

    fn is_ejected(&self) -> bool {
        self.upstream.is_ejected()
    }

    fn is_stalled(&self) -> bool {
        self.sampler.stall.is_stalled()
    }

    fn has_responded_since(&self, time: MonotonicTime) -> bool {
        self.upstream.stats.has_responded_since(time)
    }
}
