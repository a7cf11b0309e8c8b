//! State that outlives route rebuilds: endpoint and gateway health, connection pools and traffic policy counters.

use std::{collections::HashMap, sync::Arc};

use mesh::{
    model::{ClusterId, EndpointId, Gateway, GatewayId, ServiceName, Timestamp, View},
    route::{
        self, HealthObservations, HealthState, RampConfig, RouteTarget, TierKey, TierRecoveryTracker, TierSteering,
        eject::{FailureKind, MonotonicTime},
    },
    rules::TrafficPolicy,
};

use super::{route::SharedRouteHandle, steering::RouteSteering};
use crate::outbound::{
    policy::traffic_policy::TrafficPolicyState,
    upstream::{
        dial::{GatewayUsage, TrackedGateway},
        health::EndpointStats,
        pool::EndpointPool,
    },
};

/// The long-lived components from which routes are built, by key.
#[derive(Default)]
pub(crate) struct RouteCache {
    pub(crate) slots: HashMap<RouteTarget, Arc<SharedRouteHandle>>,
    pub(crate) endpoints: HashMap<EndpointId, Arc<EndpointStats>>,
    pub(crate) gateways: HashMap<GatewayId, (Arc<EndpointStats>, Arc<GatewayUsage>)>,
    pub(crate) policies: HashMap<RouteTarget, Arc<TrafficPolicyState>>,
    pub(crate) pools: HashMap<(EndpointId, u16), Arc<[Arc<EndpointPool>]>>,
    /// The history of locality tier weights, per service and subset.
    pub(crate) memory: HashMap<(ServiceName, Option<Arc<str>>), TierRecoveryTracker>,
    pub(crate) steering: HashMap<RouteTarget, RouteSteering>,
    /// The services that a drill injected faults into at the last refresh.
    pub(crate) faulted: Vec<ServiceName>,
}

impl RouteCache {
    pub(crate) fn endpoint_stats(&mut self, id: &EndpointId) -> Arc<EndpointStats> {
        Arc::clone(self.endpoints.entry(id.clone()).or_default())
    }

    /// Returns a target's traffic policy state, keeping its counters while the policy is unchanged. Returns `None` for
    /// the default policy.
    pub(crate) fn policy_state(
        &mut self,
        target: &RouteTarget,
        policy: TrafficPolicy,
    ) -> Option<Arc<TrafficPolicyState>> {
        if policy == TrafficPolicy::default() {
            self.policies.remove(target);
            return None;
        }
        let known = self.policies.get(target).filter(|known| known.policy == policy);
        let state = known.map_or_else(|| Arc::new(TrafficPolicyState::new(policy)), Arc::clone);
        self.policies.insert(target.clone(), Arc::clone(&state));
        Some(state)
    }

    pub(crate) fn cluster_gateways(
        &mut self,
        view: &View,
        cluster: &ClusterId,
        now: Timestamp,
    ) -> Arc<[TrackedGateway]> {
        let gateways = route::reachable_gateways(view, cluster, now);
        let with_state = |gateway: Arc<Gateway>| {
            let (stats, usage) = self.gateways.entry(gateway.id.clone()).or_default().clone();
            TrackedGateway { gateway, stats, usage }
        };
        gateways.into_iter().map(with_state).collect()
    }

    pub(super) fn health_observations<'a>(
        &'a self,
        target: &RouteTarget,
        now: MonotonicTime,
        pace: &'a RampConfig,
    ) -> LocalHealthObservations<'a> {
        LocalHealthObservations {
            cache: self,
            memory: self.memory.get(&(target.service.clone(), target.subset.clone())),
            steering: self.steering.get(target),
            now,
            pace,
            is_panic_mode: false,
        }
    }
}

/// Exposes this proxy's own health observations to route planning.
pub(crate) struct LocalHealthObservations<'a> {
    pub(crate) cache: &'a RouteCache,
    pub(crate) memory: Option<&'a TierRecoveryTracker>,
    pub(crate) steering: Option<&'a RouteSteering>,
    pub(crate) now: MonotonicTime,
    pub(crate) pace: &'a RampConfig,
    /// Panic mode: too few endpoints remain, so those ejected for error responses count as healthy.
    pub(crate) is_panic_mode: bool,
}

impl HealthObservations for LocalHealthObservations<'_> {
    fn endpoint(&self, id: &EndpointId) -> HealthState {
        let stats = self.cache.endpoints.get(id);
        match stats.map_or(HealthState::Up, |stats| stats.health_state(self.now, self.pace)) {
            HealthState::Out {
                fault: FailureKind::Errors | FailureKind::Unavailable,
                ..
            } if self.is_panic_mode => HealthState::Up,
            state => state,
        }
    }

    fn gateway(&self, id: &GatewayId) -> HealthState {
        let stats = self.cache.gateways.get(id);
        stats.map_or(HealthState::Up, |(stats, _)| stats.health_state(self.now, self.pace))
    }

    fn steering(&self, tier: &TierKey) -> TierSteering {
        self.steering
            .map(|steering| steering.controller.steering(tier))
            .unwrap_or_default()
    }

    fn steady_weight(&self, tier: &TierKey) -> f64 {
        self.memory
            .map_or(0.0, |memory| memory.steady_weight(tier, self.now, self.pace))
    }
}
