//! Builds and caches a route for each target in use. Routes are rebuilt when the view or endpoint health changes, never
//! per request, and are keyed by resolved target, not by authority text.

use std::{collections::HashSet, sync::Arc};

use arc_swap::ArcSwap;
use mesh::{
    model::{ClusterId, EndpointId, Gateway, ServiceName, View},
    route::{self, RouteExplanation, RouteTable, RouteTarget, TargetError, matcher, outcome::DiversionReport},
    rules::RequestAttributes,
    runtime::clock,
    subscribe::{UsageReporter, ViewReader},
};
use parking_lot::Mutex;

use super::{
    builder::{RouteBuilder, RouteLookupError},
    route::SharedRouteHandle,
    route_cache::RouteCache,
};
use crate::outbound::upstream::{dial::TrackedGateway, health::EndpointStats, pool::EndpointPool};

/// The result of evaluating the outcomes of all routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SteeringActivity {
    /// No route has traffic.
    Idle,
    Unchanged,
    /// A route must be rebuilt.
    Changed,
}

/// Builds, caches and refreshes outbound routes.
pub(crate) struct RouteManager {
    views: ViewReader,
    pub(crate) builder: RouteBuilder,
    /// The catalog view that routes were last rebuilt from.
    last_view: ArcSwap<View>,
    /// A request takes this lock only if its thread has not cached the route yet.
    cache: Mutex<RouteCache>,
}

impl RouteManager {
    pub(crate) fn new(views: ViewReader, builder: RouteBuilder) -> Self {
        Self {
            views,
            builder,
            last_view: ArcSwap::default(),
            cache: Mutex::default(),
        }
    }

    pub(crate) fn resolve_target(&self, authority: &str) -> Result<RouteTarget, TargetError> {
        matcher::resolve_target(
            authority,
            &self.views.load(),
            &self.builder.namespace,
            &self.builder.cluster,
        )
    }

    pub(crate) fn endpoint_stats(&self, id: &EndpointId) -> Arc<EndpointStats> {
        self.cache.lock().endpoint_stats(id)
    }

    /// Returns the target's route, building it on first use.
    pub(crate) fn get_or_build(&self, target: RouteTarget) -> Result<Arc<SharedRouteHandle>, RouteLookupError> {
        let mut cache = self.cache.lock();
        if let Some(slot) = cache.slots.get(&target) {
            return Ok(Arc::clone(slot));
        }
        let route = self
            .builder
            .build_route(&mut cache, &self.views.load(), target.clone())?;
        let slot = SharedRouteHandle::new(route, self.builder.retry_ratio);
        cache.slots.insert(target, Arc::clone(&slot));
        Ok(slot)
    }

    /// Resolves an authority to a target whose endpoints are loaded.
    fn resolve(&self, authority: &str, view: &View) -> Result<RouteTarget, RouteLookupError> {
        let target = matcher::resolve_target(authority, view, &self.builder.namespace, &self.builder.cluster)?;
        match view.holds_endpoints_of(&target.service) {
            true => Ok(target),
            false => Err(RouteLookupError::Endpoints(target.service)),
        }
    }

    /// Returns every route that has been built.
    pub(crate) fn all_route_handles(&self) -> Vec<Arc<SharedRouteHandle>> {
        self.cache.lock().slots.values().cloned().collect()
    }

    /// Rebuilds the routes affected by a new view, or all of them if health or the workload's labels changed. Returns
    /// whether any route is time dependent.
    pub(crate) fn refresh(&self, rebuilds_all: bool) -> bool {
        let view = self.views.load();
        let before = self.last_view.swap(Arc::clone(&view));
        let same_surroundings = !rebuilds_all && view.has_same_routing_context(&before);
        let mut cache = self.cache.lock();
        self.forget_ended_faults(&mut cache, &view);
        // A fault can expire without a new view.
        let mut any_time_dependent = !cache.faulted.is_empty();
        for (target, slot) in cache.slots.clone() {
            let old = slot.load();
            let holds = view.holds_endpoints_of(&target.service);
            let is_steered = cache.steering.get(&target).is_some_and(|steering| steering.is_changed);
            if holds && !is_steered && old.is_up_to_date(&view, same_surroundings) {
                continue;
            }
            // The next call to a service that was unloaded must ask for its endpoints first.
            let is_kept = holds || old.uses_cluster_ip;
            match self.builder.build_route(&mut cache, &view, target.clone()) {
                Ok(new) if is_kept && Arc::ptr_eq(&new.built_from.0, &old.built_from.0) => {
                    any_time_dependent |= new.is_time_dependent;
                    slot.store(new);
                }
                // The service definition changed, so an authority may now resolve to another port. Mark the cached
                // route stale so that callers resolve again, and store the rebuilt route to keep its retained rules.
                Ok(new) if is_kept && new.matches_port_protocol() => {
                    any_time_dependent |= new.is_time_dependent;
                    slot.mark_stale();
                    let handle = SharedRouteHandle::new(new, self.builder.retry_ratio);
                    cache.slots.insert(target, handle);
                }
                _ => {
                    slot.mark_stale();
                    cache.slots.remove(&target);
                }
            }
        }
        self.prune_cache(&mut cache, &view);
        any_time_dependent
    }

    /// Returns a service's traffic as soon as a drill's fault has ended. Probes would take minutes at a low request rate.
    fn forget_ended_faults(&self, cache: &mut RouteCache, view: &View) {
        let faulted = view.injected_faults(clock::wall()).map(|fault| fault.service.clone());
        let mut ended = std::mem::replace(&mut cache.faulted, faulted.collect());
        ended.retain(|service| !cache.faulted.contains(service));
        if ended.is_empty() {
            return;
        }
        cache.memory.retain(|(service, _), _| !ended.contains(service));
        for (target, slot) in cache.slots.iter().filter(|(it, _)| ended.contains(&it.service)) {
            if let Some(steering) = cache.steering.get_mut(target) {
                steering.reset(self.builder.health.started.elapsed());
            }
            for endpoint in slot.load().balancer.all_endpoints() {
                if endpoint.upstream.endpoint.locality.region == self.builder.locality.region {
                    endpoint.upstream.stats.forget_bad_responses();
                }
            }
        }
    }

    /// Evaluates the outcomes of all routes that have traffic, and pools them with other proxies through `reporter`.
    pub(crate) fn update_steering(&self, reporter: &UsageReporter) -> SteeringActivity {
        let RouteCache { slots, steering, .. } = &mut *self.cache.lock();
        let (health, metrics) = (&self.builder.health, &self.builder.metrics);
        let (mut activity, mut diversions) = (SteeringActivity::Idle, DiversionReport::default());
        for (slot, steering) in steering
            .iter_mut()
            .filter_map(|(target, it)| Some((slots.get(target)?, it)))
        {
            let route = slot.load();
            let is_active = steering.update(&route, slot.total_requests(), health, metrics, reporter.outcomes());
            activity = activity.max(match is_active {
                _ if steering.is_changed => SteeringActivity::Changed,
                true => SteeringActivity::Unchanged,
                false => SteeringActivity::Idle,
            });
            let diverted = route.diverted_tiers.iter().flat_map(|(_, ids)| ids);
            diversions.diverted.extend(diverted.cloned());
        }
        reporter.set_diversions(diversions);
        activity
    }

    pub(crate) fn encode_tier_figures(&self) -> Vec<String> {
        let cache = self.cache.lock();
        cache.steering.values().flat_map(|it| it.encode_figures()).collect()
    }

    /// Drops the stats, pools and policy state that no route uses.
    fn prune_cache(&self, cache: &mut RouteCache, view: &View) {
        let routes: Vec<_> = cache.slots.values().map(|slot| slot.load()).collect();
        let endpoints = routes.iter().flat_map(|route| route.balancer.all_endpoints());
        let used: HashSet<_> = endpoints.map(|endpoint| &endpoint.upstream.endpoint.id).collect();
        cache.steering.retain(|target, _| cache.slots.contains_key(target));
        cache.endpoints.retain(|id, _| used.contains(id));
        cache.pools.retain(|(id, _), _| used.contains(id));
        let known: HashSet<_> = view.gateways().map(|gateway| &gateway.id).collect();
        cache.gateways.retain(|id, _| known.contains(id));
        let policies = routes.iter().filter_map(|route| route.traffic_policy.as_ref());
        let policies: HashSet<_> = policies.map(Arc::as_ptr).collect();
        cache.policies.retain(|_, state| policies.contains(&Arc::as_ptr(state)));
        let held = |service: &ServiceName| view.service(service).is_some() && view.holds_endpoints_of(service);
        cache.memory.retain(|(service, _), _| held(service));
    }

    /// Explains how a request to `authority` would be routed.
    pub(crate) fn explain(
        &self,
        authority: &str,
        request: &RequestAttributes<'_>,
    ) -> Result<RouteExplanation, RouteLookupError> {
        let view = self.views.load();
        let target = self.resolve(authority, &view)?;
        let Some((_, entry)) = view.service(&target.service) else {
            return Err(TargetError::Unknown(target.service).into());
        };
        let source = self.builder.source();
        let table = RouteTable::compile(&view, entry, &target, &source.client);
        let is_unused = |service: &&ServiceName| view.service(service).is_some() && !view.holds_endpoints_of(service);
        if let Some(unused) = table.referenced_services().into_iter().find(is_unused) {
            return Err(RouteLookupError::Endpoints(unused.clone()));
        }
        let (cache, now) = (self.cache.lock(), self.builder.health.started.elapsed());
        let query = self.builder.build_query(&view, entry, &target, &source);
        let route = cache.slots.get(&target).map(|slot| slot.load());
        let last = route.as_ref().map(|route| &route.table);
        let evidence = |target: &_| cache.health_observations(target, now, &self.builder.health.pace);
        Ok(route::explain_routing(&query, &target, request, last, evidence))
    }

    /// Returns the gateways into a cluster: empty for the local cluster, `None` if it has no gateway.
    pub(crate) fn gateways_for_cluster(&self, cluster: &ClusterId) -> Option<Arc<[TrackedGateway]>> {
        if *cluster == self.builder.cluster {
            return Some(Arc::default());
        }
        let (view, now) = (self.views.load(), clock::wall());
        let gateways = self.cache.lock().cluster_gateways(&view, cluster, now);
        (!gateways.is_empty()).then_some(gateways)
    }

    /// All gateways that this proxy tracks, for probing.
    pub(crate) fn gateways(&self) -> Vec<TrackedGateway> {
        let view = self.views.load();
        let cache = self.cache.lock();
        let with_state = |gateway: &Arc<Gateway>| {
            let (stats, usage) = cache.gateways.get(&gateway.id)?.clone();
            let gateway = Arc::clone(gateway);
            Some(TrackedGateway { gateway, stats, usage })
        };
        view.gateways().filter_map(with_state).collect()
    }

    /// All connection pools, across threads.
    pub(crate) fn pools(&self) -> Vec<Arc<EndpointPool>> {
        let cache = self.cache.lock();
        cache.pools.values().flat_map(|pools| pools.to_vec()).collect()
    }
}
