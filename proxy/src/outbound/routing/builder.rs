//! Builds the route of one target from the view: compiles its rules, plans its locality tiers, and attaches the cached health records
//! and connection pools of its endpoints.

use std::{collections::BTreeMap, sync::Arc, vec::IntoIter};

use mesh::{
    identity::{ExpectedPeer, TrustDomain},
    model::{ClusterId, Locality, Namespace, RegionId, ServiceEntry, ServiceName, View},
    ops::MetricsRegistry,
    route::{
        self, ClientAttributes, EndpointArrival, EndpointPath, FailoverPlan, LiveClient, RankReason, RouteCandidate,
        RouteQuery, RouteSource, RouteTable, RouteTarget, TargetError, eject,
    },
    rules::{ConsistentHashKey, LbAlgorithm},
    runtime::clock,
};
use thiserror::Error;

use super::{active_endpoint::ActiveEndpoint, route::OutboundRoute, route_cache::RouteCache};
use crate::{
    outbound::{
        policy::traffic_policy::TrafficPolicyState,
        upstream::{
            backend_tls::BackendTlsTable,
            dial::{TrackedGateway, UpstreamEndpoint},
            direct::DirectUpstream,
            endpoint::{LoadBalancer, RouteEndpoint, RouteTier},
            health::HealthTracker,
            outlier_detection::{self, OutlierDetector},
            pool::EndpointPool,
            tier_metrics::TierMetricsTable,
        },
    },
    telemetry::ProxyTelemetry,
};

/// Why no route is available.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum RouteLookupError {
    /// The authority matches no known service.
    #[error(transparent)]
    Target(#[from] TargetError),
    /// The service exists, but its endpoints have not been loaded.
    #[error("endpoints of {0} are not loaded, because it has not been called recently")]
    Endpoints(ServiceName),
}

/// Builds routes. Holds the inputs that all routes of a proxy have in common.
pub(crate) struct RouteBuilder {
    pub(crate) locality: Locality,
    pub(crate) cluster: ClusterId,
    /// Set for a pod's sidecar, which can call a cluster IP in place of endpoints that are not loaded.
    pub(crate) pod_trust_domain: Option<TrustDomain>,
    /// The workload's namespace and current labels.
    pub(crate) client: LiveClient,
    /// The default namespace for short names.
    pub(crate) namespace: Namespace,
    /// Failover regions, in order of preference.
    pub(crate) failover: Vec<RegionId>,
    /// Maximum endpoints used per locality tier.
    pub(crate) endpoints_max: usize,
    /// Seeds endpoint subsetting, so that each proxy uses a different subset.
    pub(crate) seed: u64,
    /// Number of worker threads, each with its own connection pools.
    pub(crate) threads: usize,
    /// The ratio of retries to requests allowed for each service.
    pub(crate) retry_ratio: f64,
    pub(crate) backend_tls: BackendTlsTable,
    pub(crate) health: Arc<HealthTracker>,
    pub(crate) metrics: MetricsRegistry,
    pub(crate) tier_metrics: Arc<TierMetricsTable>,
    pub(crate) telemetry: Arc<ProxyTelemetry>,
}

impl RouteBuilder {
    /// This proxy as a client, with its current labels.
    pub(crate) fn source(&self) -> RouteSource {
        RouteSource {
            locality: self.locality.clone(),
            cluster: self.cluster.clone(),
            client: ClientAttributes::clone(&self.client.load()),
        }
    }

    /// Returns the endpoints at the target's cluster IP, or `None` if its real ones are loaded.
    fn build_cluster_ip_entry(
        &self,
        view: &View,
        target: &RouteTarget,
    ) -> Result<Option<ServiceEntry>, RouteLookupError> {
        if view.holds_endpoints_of(&target.service) {
            return Ok(None);
        }
        let domain = self.pod_trust_domain.as_ref();
        let entry = domain.and_then(|domain| route::build_cluster_ip_entry(view, &self.source(), domain, target));
        entry
            .map(Some)
            .ok_or_else(|| RouteLookupError::Endpoints(target.service.clone()))
    }

    /// Returns the identities behind the service's cluster IP, or `None` if its endpoints are loaded.
    fn find_cluster_ip_peers(&self, view: &View, service: &ServiceName) -> Option<ExpectedPeer> {
        let domain = self
            .pod_trust_domain
            .as_ref()
            .filter(|_| !view.holds_endpoints_of(service))?;
        let accounts = view.kubernetes_service(service, &self.cluster)?.accounts.iter();
        let ids = accounts.map(|account| domain.workload_id(service.namespace(), account));
        Some(ExpectedPeer::Ids(Arc::new(ids.collect())))
    }

    pub(super) fn build_route(
        &self,
        cache: &mut RouteCache,
        view: &View,
        target: RouteTarget,
    ) -> Result<OutboundRoute, RouteLookupError> {
        let now = self.health.started.elapsed();
        let unknown = || RouteLookupError::Target(TargetError::Unknown(target.service.clone()));
        let (service, entry) = view.service(&target.service).ok_or_else(unknown)?;
        service.port(target.port).ok_or_else(unknown)?;
        let cluster_ip = self.build_cluster_ip_entry(view, &target)?;
        let source = self.source();
        let client = &source.client;
        let newest = RouteTable::compile(view, entry, &target, &client.placed_in(&self.locality, &self.cluster));
        let last = cache.slots.get(&target).map(|slot| slot.load());
        let kept = last
            .as_ref()
            .filter(|last| newest.should_keep_previous(&last.table, view, client));
        let policy = route::find_effective_policy(entry, view, &target, client);
        let traffic_policy = cache.policy_state(&target, policy);
        let built_from = (Arc::clone(service), Arc::clone(entry));
        let fallbacks = route::list_fallbacks(view, &target, client);
        let tables = kept.iter().map(|kept| &kept.table).chain([&newest]);
        let others = tables.flat_map(RouteTable::referenced_services);

        let named = route::FailoverPolicies::for_service(view, &target.service)
            .fallback()
            .iter()
            .filter_map(|to| to.host.service());
        let others = others
            .chain(named)
            .chain(fallbacks.iter().map(|it| &it.service))
            .filter(|name| **name != target.service);
        let backends = others.map(|name| (name.clone(), view.service(name).map(|(_, entry)| Arc::clone(entry))));
        let backends = backends.collect();
        let subset = target.subset.as_ref().map(|name| {
            let subset = route::find_subset(entry, view, &target.service, client, name);
            subset.map(|subset| entry.subset(&subset.labels)).ok_or_else(unknown)
        });
        let subset = subset.transpose()?;
        let entry = subset.as_ref().unwrap_or(entry);
        let key = (target.service.clone(), target.subset.clone());
        // A cluster IP leaves no history, or the real endpoints would later count as recovering.
        let memory = match cluster_ip {
            Some(_) => &mut route::TierRecoveryTracker::default(),
            None => cache.memory.entry(key).or_default(),
        };
        let usable = route::group_ready_endpoints(entry, &self.locality);
        let arrivals = memory.observe_all(&usable, now, &self.health.pace);
        // Reset endpoint health only when routing to the whole service: an endpoint that is new to a subset may not be
        // new to the service.
        for (id, arrival) in arrivals.into_iter().filter(|_| subset.is_none()) {
            let fresh = match arrival {
                EndpointArrival::New => eject::OutlierDetector::default(),
                EndpointArrival::Fresh => eject::OutlierDetector::slow_starting(now),
                EndpointArrival::Back(since) => eject::OutlierDetector::recovering(since),
            };
            cache.endpoints.entry(id).or_default().reset(fresh);
        }
        let entry = cluster_ip.as_ref().unwrap_or(entry);
        let policy = traffic_policy.as_deref();
        let algorithm = policy.map(TrafficPolicyState::lb_algorithm);
        let is_hashed = matches!(algorithm, Some(LbAlgorithm::Hash(_)));
        let warmup = policy.and_then(|state| state.policy.balance.as_ref()?.warmup);
        let mut pace = self.health.pace;
        pace.ramp = warmup.unwrap_or(pace.ramp);
        let recovering = memory.expire_recoveries(now, &pace);
        let query = self.build_query(view, entry, &target, &source);
        let mut plan = route::build_plan(&query, &cache.health_observations(&target, now, &pace));
        if cache
            .steering
            .entry(target.clone())
            .or_default()
            .change_evidence(plan.evidence, now)
        {
            for candidate in plan.candidates() {
                cache.endpoint_stats(&candidate.endpoint.id).forget_bad_responses();
            }
            plan = route::build_plan(&query, &cache.health_observations(&target, now, &pace));
        }

        let rule = policy.and_then(|state| state.policy.outliers.as_ref());
        let is_ignored = rule.is_some_and(|rule| outlier_detection::is_below_panic_threshold(rule, &plan));
        if is_ignored {
            let mut evidence = cache.health_observations(&target, now, &pace);
            evidence.is_panic_mode = true;
            plan = route::build_plan(&query, &evidence);
        }
        let outliers = rule.map(|rule| {
            let ids = plan.candidates().map(|candidate| &candidate.endpoint.id);
            let group = ids.map(|id| cache.endpoint_stats(id)).collect();
            Arc::new(OutlierDetector::new(rule, group, is_ignored))
        });
        let has_drill = view.has_routing_drill(&target.service, query.now);
        let is_time_dependent = recovering || is_ignored || has_drill || plan_is_time_dependent(&plan);
        let steering = cache.steering.entry(target.clone()).or_default();
        steering.set_plan(&plan, view, is_hashed);
        steering.controller.has_injected_fault = cache.faulted.contains(&target.service);
        let keeps_retries_in_region = steering.controller.has_errors_everywhere();
        let degraded_endpoints = steering.degraded_endpoints(&plan);
        if is_hashed {
            plan.merge_zone_into_region();
        }
        let diverted_tiers = steering.diverted_tiers(&plan);
        let ranks: Vec<_> = plan
            .tiers
            .iter()
            .map(|it| steering.controller.overflow_rank(&it.key))
            .collect();
        let build_endpoint = self.endpoint_factory(cache, &query, &target, &plan, policy, outliers);
        let mut balancer = self.build_balancer(&query, &plan, &ranks, algorithm, build_endpoint);
        if matches!(algorithm, Some(LbAlgorithm::Hash(ConsistentHashKey::Source))) {
            // Kubernetes moves no session when pods are added, which hashing alone would.
            let previous = last
                .as_ref()
                .filter(|_| route::has_session_affinity(entry, view.region()));
            let timeout = route::find_affinity_timeout(entry, view.region());
            let (previous, started) = (previous.map(|previous| &previous.balancer), self.health.started);
            balancer.assign_own_session(self.seed, timeout, previous, Box::new(move || started.elapsed()));
        }
        if let Some(steering) = cache.steering.get_mut(&target) {
            steering.retain_samplers(&balancer);
            balancer.set_trial(&plan, &steering.controller);
        }
        let lifetimes = last.as_ref().map(|it| Arc::clone(&it.lifetimes)).unwrap_or_default();
        let previous = last.as_ref().and_then(|it| it.active.as_ref());
        let is_declared = view.is_single_active_in(&target.service, &self.cluster);
        let active = ActiveEndpoint::for_route(previous, &built_from.1, balancer.all_endpoints().next(), is_declared);
        Ok(OutboundRoute {
            active,
            label: format!("{}:{}", target.service, target.port),
            table: kept.map_or(newest, |kept| kept.table.clone()),
            traffic_policy,
            // The tag is on the endpoints, so unknown ones count as tagged.
            has_personal_data: cluster_ip.is_some() || built_from.1.has_personal_data(),
            uses_cluster_ip: cluster_ip.is_some(),
            built_from,
            backends,
            level: plan.level,
            is_down: plan.is_down(),
            fallbacks,
            exclusion_reason: super::route::describe_exclusions(&plan),
            balancer,
            lifetimes,
            can_spill: plan.evidence.capacity && plan.candidates().nth(1).is_some(),
            can_take_drained_clients: plan.can_take_drained_clients(),
            keeps_retries_in_region,
            diverted_tiers,
            degraded_endpoints,
            no_endpoint_edge: self.telemetry.outbound_metrics(&target.service, target.protocol, None),
            is_time_dependent,
            target,
        })
    }

    fn build_balancer(
        &self,
        query: &RouteQuery<'_>,
        plan: &FailoverPlan,
        overflow_ranks: &[Option<u8>],
        algorithm: Option<&LbAlgorithm>,
        mut build_endpoint: impl FnMut(&RouteCandidate) -> Arc<RouteEndpoint>,
    ) -> LoadBalancer {
        // Consistent hashing needs all proxies to use the same endpoints.
        let is_hashed = matches!(algorithm, Some(LbAlgorithm::Hash(_)));
        // An endpoint picker may name any member of its pool.
        let service = query.entry.service.as_ref();
        let is_pool = service.is_some_and(|it| query.view.inference_pool(&it.name).is_some());
        let limit = if is_hashed || is_pool {
            usize::MAX
        } else {
            self.endpoints_max
        };
        let mut endpoints = |candidates| {
            self.limit_candidates(candidates, limit)
                .map(&mut build_endpoint)
                .collect()
        };
        let reserve = endpoints(&plan.reserve);
        let absent = is_hashed.then(|| plan.absent_session_owners(query));
        let mut absent = absent.into_iter().flatten();
        let mut tiers = Vec::with_capacity(plan.tiers.len());
        for (tier, rank) in plan.tiers.iter().zip(overflow_ranks) {
            let absent = absent.next().into_iter().flatten();
            tiers.push(RouteTier::new(
                tier,
                endpoints(&tier.candidates),
                absent,
                algorithm,
                *rank,
                fastrand::f64,
            ));
        }
        LoadBalancer::new(plan, tiers, reserve, fastrand::f64)
    }

    /// Keeps at most `limit` candidates, chosen by hash. Each client of a large service then needs only a few
    /// connections, and load is still spread because clients choose different subsets.
    fn limit_candidates<'a>(&self, candidates: &'a [RouteCandidate], limit: usize) -> IntoIter<&'a RouteCandidate> {
        let mut kept: Vec<_> = candidates.iter().collect();
        if kept.len() > limit {
            let rank = |candidate: &&RouteCandidate| hash_endpoint_id(self.seed, candidate.endpoint.id.as_str());
            kept.select_nth_unstable_by_key(limit - 1, rank);
            kept.truncate(limit);
        }
        kept.into_iter()
    }

    pub(super) fn build_query<'a>(
        &'a self,
        view: &'a View,
        entry: &'a ServiceEntry,
        target: &'a RouteTarget,
        source: &'a RouteSource,
    ) -> RouteQuery<'a> {
        RouteQuery::for_target(view, entry, target, source, &self.failover, clock::wall())
    }

    /// Returns a function that turns an endpoint chosen by route planning into a `RouteEndpoint`, with its cached
    /// health and connection pools.
    fn endpoint_factory<'a>(
        &'a self,
        cache: &'a mut RouteCache,
        query: &'a RouteQuery<'a>,
        target: &'a RouteTarget,
        plan: &FailoverPlan,
        policy: Option<&'a TrafficPolicyState>,
        outliers: Option<Arc<OutlierDetector>>,
    ) -> impl FnMut(&RouteCandidate) -> Arc<RouteEndpoint> + 'a {
        let mut gateways: BTreeMap<ClusterId, Arc<[TrackedGateway]>> = BTreeMap::new();
        let limits = policy.and_then(|state| state.policy.pool.as_ref());
        let has_others = plan.candidates().nth(1).is_some();
        let uses_errors = plan.evidence.errors && !plan.evidence.is_report_only;
        let is_any_endpoint_good = target.subset.is_none() && !query.entry.is_single_active();
        let cluster_ip_peers = self.find_cluster_ip_peers(query.view, &target.service);
        move |candidate| {
            let gateways = match &candidate.via {
                EndpointPath::Direct => Arc::default(),
                EndpointPath::Gateway(cluster) => {
                    let known = gateways.entry(cluster.clone());
                    Arc::clone(known.or_insert_with(|| cache.cluster_gateways(query.view, cluster, query.now)))
                }
            };
            let RouteCandidate { endpoint, tier, .. } = candidate;
            let (id, service) = (&endpoint.id, &target.service);
            let stats = cache.endpoint_stats(id);
            let steering = cache.steering.entry(target.clone()).or_default();
            let direct = DirectUpstream::for_endpoint(endpoint, target.port, target.protocol);
            let direct = direct.map(|it| it.with_rule(service, policy.map(|state| &state.policy)));
            let direct = direct.map(|it| it.with_policy(self.backend_tls.lookup(service, target.port)));
            let new_pool = |_| Arc::new(EndpointPool::new(service.clone(), target.port, direct.clone()));
            let pools = cache.pools.entry((id.clone(), target.port)).or_default();
            // The port, protocol or TLS setting of an endpoint without a proxy can change under the same ID.
            if pools
                .first()
                .is_none_or(|pool| pool.direct.as_deref() != direct.as_ref())
            {
                *pools = (0..self.threads).map(new_pool).collect();
            }
            Arc::new(RouteEndpoint {
                upstream: Arc::new(UpstreamEndpoint {
                    endpoint: Arc::clone(endpoint),
                    stats,
                    gateways,
                    has_others,
                    allows_fallback: is_any_endpoint_good || cluster_ip_peers.is_some(),
                    cluster_ip_peers: cluster_ip_peers.clone(),
                    connect_timeout: limits.and_then(|limits| limits.connect_timeout),
                    connection_requests_max: limits
                        .and_then(|limits| limits.connection_requests_max.filter(|max| *max > 0)),
                    outliers: outliers.clone(),
                }),
                pools: Arc::clone(pools),
                metrics: self.tier_metrics.get(service, &endpoint.locality.region, tier),
                edge: self
                    .telemetry
                    .outbound_metrics(service, target.protocol, Some(endpoint)),
                standing: route::balance::EndpointStanding::new(candidate, &steering.controller),
                sampler: steering.sampler(id),
                ejects_for_errors: uses_errors && !steering.controller.has_shared_errors(tier),
            })
        }
    }
}

/// A seeded hash of an endpoint ID: FNV-1a with a final mixing step.
fn hash_endpoint_id(seed: u64, id: &str) -> u64 {
    let hash = id.bytes().fold(seed ^ 0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    (hash ^ hash >> 32).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

fn plan_is_time_dependent(plan: &FailoverPlan) -> bool {
    use RankReason::{Ejected, Fresh, GatewaysOut, Held, Ramp};
    let mut reasons = plan.candidates().map(|candidate| &candidate.reason);
    reasons.any(|reason| matches!(reason, Fresh(_) | Ramp(_) | Held(_) | Ejected(..) | GatewaysOut(_)))
}
