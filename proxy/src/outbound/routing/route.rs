//! A precomputed route: the rules of one service port and its endpoints, grouped into locality tiers. Routes are
//! immutable; load and health live in `EndpointStats`. Picking an endpoint normally takes constant time, however many
//! there are.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use arc_swap::ArcSwap;
use mesh::{
    model::{EndpointId, Service, ServiceEntry, ServiceName, View},
    quota::RetryBudget,
    route::{DegradedCause, FailoverPlan, PlanAvailability, RouteTable, RouteTarget},
    rules::TrafficKind,
};

use super::{active_endpoint::ActiveEndpoint, connection_lifetimes::ConnectionLifetimes};
use crate::{
    outbound::{
        local_reply::OutboundError, policy::traffic_policy::TrafficPolicyState, upstream::endpoint::LoadBalancer,
    },
    telemetry::EdgeMetrics,
};

/// The rules and endpoints for one port of a service.
pub(crate) struct OutboundRoute {
    /// The target as text, such as `pay.shop:80`.
    pub(crate) label: String,
    pub(crate) target: RouteTarget,
    /// The traffic policy from the service's DestinationRule, if any.
    pub(crate) traffic_policy: Option<Arc<TrafficPolicyState>>,
    pub(crate) table: RouteTable,
    /// The catalog view entries that this route was built from, kept to detect changes.
    pub(crate) built_from: (Arc<Service>, Arc<ServiceEntry>),
    /// The other services that this route's rules send traffic to, with their catalog entries when the route was built.
    pub(crate) backends: Vec<(ServiceName, Option<Arc<ServiceEntry>>)>,
    pub(crate) has_personal_data: bool,
    /// The service's endpoints could not be loaded, so the route leads to its cluster IP.
    pub(crate) uses_cluster_ip: bool,
    pub(crate) level: PlanAvailability,
    /// All endpoints are ejected, unhealthy or gone.
    pub(crate) is_down: bool,
    pub(crate) fallbacks: Vec<RouteTarget>,
    /// The reason to give clients if no endpoint is usable and a FailoverPolicy or a drill excludes some.
    pub(crate) exclusion_reason: Option<String>,
    pub(crate) balancer: LoadBalancer,
    /// Set for a single-active service.
    pub(crate) active: Option<Arc<ActiveEndpoint>>,
    /// Whether a server's proxy may return requests that exceed the capacity it has learned.
    pub(crate) can_spill: bool,
    pub(crate) lifetimes: Arc<ConnectionLifetimes>,
    /// Whether a client whose connection a drill closes would get another endpoint.
    pub(crate) can_take_drained_clients: bool,
    /// All tiers fail alike, so retrying an error in another region would only multiply it.
    pub(crate) keeps_retries_in_region: bool,
    /// The cause and all endpoints of each diverted tier, including those outside this proxy's subset.
    pub(crate) diverted_tiers: Vec<(DegradedCause, Vec<EndpointId>)>,
    /// The endpoints of the tiers that have a confirmed symptom but keep their traffic.
    pub(crate) degraded_endpoints: Vec<(EndpointId, DegradedCause)>,
    /// Telemetry for requests that fail before any endpoint is tried.
    pub(crate) no_endpoint_edge: Arc<EdgeMetrics>,
    /// Whether the route changes with time alone, as during slow start or an ejection.
    pub(crate) is_time_dependent: bool,
}

impl OutboundRoute {
    /// Whether the service has no endpoints in any state.
    pub(crate) fn has_no_endpoint(&self) -> bool {
        self.built_from.1.endpoints.is_empty()
    }

    /// Whether a rebuild would give the same route: neither its services nor the other planning inputs have changed,
    /// and it is not time dependent.
    pub(crate) fn is_up_to_date(&self, view: &View, same_surroundings: bool) -> bool {
        let is_same_entry = |(_, entry)| Arc::ptr_eq(&self.built_from.1, entry);
        let is_same = |(name, old): &(ServiceName, Option<Arc<ServiceEntry>>)| {
            let new = view.service(name).map(|(_, entry)| entry);
            old.as_ref().map(Arc::as_ptr) == new.map(Arc::as_ptr)
        };
        same_surroundings
            && !self.is_time_dependent
            && !self.uses_cluster_ip
            && view.service(&self.target.service).is_some_and(is_same_entry)
            && self.backends.iter().all(is_same)
    }

    /// Whether the service port still exists with the target's protocol.
    pub(crate) fn matches_port_protocol(&self) -> bool {
        let port = self.built_from.0.port(self.target.port);
        port.is_some_and(|port| port.protocol == self.target.protocol)
    }

    /// Whether any endpoint of the route has a request in flight.
    pub(crate) fn is_busy(&self) -> bool {
        let mut endpoints = self.balancer.all_endpoints();
        endpoints.any(|endpoint| endpoint.upstream.stats.load.in_flight() > 0)
    }
}

/// Names the policies and drills that exclude endpoints of a plan, if it has no usable endpoint left.
pub(super) fn describe_exclusions(plan: &FailoverPlan) -> Option<String> {
    if plan.level != PlanAvailability::Nobody {
        return None;
    }
    let exclusions = [
        plan.policy_exclusions(),
        plan.drill_exclusions(),
        plan.endpoint_exclusions(),
    ];
    let exclusions = Vec::from_iter(exclusions.into_iter().flatten());
    (!exclusions.is_empty()).then(|| format!("it has no usable endpoint; {}", exclusions.join("; ")))
}

/// A shared handle to the current route of one service port, which is replaced on each rebuild. Callers may cache it as
/// long as they check `is_stale`.
pub(crate) struct SharedRouteHandle {
    route: ArcSwap<OutboundRoute>,
    /// Set when the authority must be resolved again.
    is_stale: AtomicBool,
    requests: AtomicU64,
    /// The retry budget. Each service port has its own, so that one failing service cannot use up the retries of
    /// others.
    pub(crate) budget: RetryBudget,
}

impl SharedRouteHandle {
    pub(crate) fn new(route: OutboundRoute, retry_ratio: f64) -> Arc<Self> {
        Arc::new(Self {
            route: ArcSwap::from_pointee(route),
            is_stale: AtomicBool::new(false),
            requests: AtomicU64::new(0),
            budget: RetryBudget::new(retry_ratio),
        })
    }

    pub(crate) fn load(&self) -> Arc<OutboundRoute> {
        self.route.load_full()
    }

    pub(crate) fn store(&self, route: OutboundRoute) {
        self.route.store(Arc::new(route));
    }

    pub(crate) fn mark_stale(&self) {
        self.is_stale.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_stale(&self) -> bool {
        self.is_stale.load(Ordering::Relaxed)
    }

    pub(crate) fn record_request(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
    }

    /// Total requests sent over this route, across rebuilds.
    pub(crate) fn total_requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }
}

impl OutboundError {
    /// The error for traffic to `host` that matches no rule.
    pub(crate) fn no_matching_rule(route: &OutboundRoute, host: &str) -> Self {
        let target = route.label.clone();
        match route.table.entries().last() {
            Some(last) if last.rule.traffic != TrafficKind::Http => Self::NoRuleForName {
                target,
                name: host.to_owned(),
                last: last.name.to_string(),
            },
            _ => Self::NoRule(target),
        }
    }
}
