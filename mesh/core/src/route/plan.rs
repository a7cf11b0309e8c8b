//! Builds the failover plan for one service port: candidate endpoints by locality tier, and the reasons for excluding
//! the rest. Deterministic, no I/O.

mod drills;
mod eligibility;
mod fronted;
mod groups;
mod query;
mod reasons;
mod sessions;
mod settings;
mod shares;
mod single_active;
pub(super) mod spill;
mod tiers;
mod versions;

use std::{collections::BTreeMap, fmt, sync::Arc};

use serde::{Serialize, Serializer};

pub use self::drills::{reachable_gateways, scope_contains};
pub use self::groups::EndpointGroup;
pub(super) use self::versions::is_stand_in;
use self::{
    settings::FailoverSettings,
    tiers::{TierBuilder, TierId, TierWeight},
    versions::RolloutDestination,
};
use super::{
    ClientAttributes, EvidenceKinds, HealthObservations, HealthState, TierKey, TierSteering, eject::FailureKind,
};
use crate::{
    model::{
        ClusterId, Endpoint, EndpointId, EndpointState, Gateway, Locality, ObjectId, RegionId, ServiceName, Timestamp,
    },
    view::{ServiceEntry, View},
};

/// The client that a routing decision is made for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteSource {
    /// The client's region and zone, which determine the locality tiers.
    pub locality: Locality,
    /// The client's cluster. Endpoints in other clusters are reached through gateways.
    pub cluster: ClusterId,
    /// The client attributes that rules match on.
    pub client: ClientAttributes,
}

/// The inputs of a routing decision.
#[derive(Clone, Copy, Debug)]
pub struct RouteQuery<'a> {
    /// The catalog view to route by.
    pub view: &'a View,
    /// The destination service and its endpoints.
    pub entry: &'a ServiceEntry,
    /// The destination port of the service.
    pub port: u16,
    /// The subset that `entry` is restricted to. If a rollout chose it, the plan adds other regions' versions from `view`.
    pub subset: Option<&'a str>,
    /// Another service whose route rule led here. The regions that are excluded for it are excluded here too.
    pub routed_from: Option<&'a ServiceName>,
    /// Restricts routing to this region, without failover. Set for region-pinned names.
    pub region: Option<&'a RegionId>,
    pub source: &'a RouteSource,
    /// The proxy's order of regions. It applies after that of a policy, and before round trips.
    pub prefer: &'a [RegionId],
    /// The current time, which determines the traffic overrides that are active.
    pub now: Timestamp,
}

/// How to reach an endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EndpointPath {
    /// Directly, within the local cluster.
    Direct,
    /// Through a gateway of the endpoint's cluster.
    Gateway(ClusterId),
}

impl fmt::Display for EndpointPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Direct => f.write_str("direct"),
            Self::Gateway(cluster) => write!(f, "gateway of {cluster}"),
        }
    }
}

impl Serialize for EndpointPath {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// A candidate's health rank, best first. A plan uses the best available rank and keeps the others in reserve.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CandidateRank {
    /// Ready, with no observed failures.
    Healthy,
    /// Last reported ready, but its lease expired together with many others, which suggests a control plane outage.
    /// Used if endpoints with live leases cannot carry the locality tier's traffic, so that the outage removes no
    /// capacity.
    Unverified,
    /// Recovered from a failure, but still in its hold period.
    Held,
    /// Not ready, but still serving.
    Serving,
    /// Ejected by outlier detection, or behind gateways that are all ejected.
    Ejected,
    /// Reports itself unhealthy. Tried last instead of failing an HTTP request.
    Unhealthy,
}

/// Why an endpoint has its rank or is excluded.
#[derive(Clone, Debug, PartialEq)]
pub enum RankReason {
    /// Ready, with no observed failures.
    Ready,
    /// In slow start, at this fraction of its weight.
    Fresh(f64),
    /// Recovering, at this fraction of its weight.
    Ramp(f64),
    /// The endpoint's lease expired together with many others, so its state is unverified.
    Unverified,
    /// Recovered, but its hold period lasts this many more seconds.
    Held(f64),
    /// Reports not ready, but is still serving.
    Serving,
    /// Ejected. The next probe is due in this many seconds.
    Ejected(FailureKind, f64),
    /// All gateways into the endpoint's cluster are ejected.
    GatewaysOut(ClusterId),
    /// The endpoint's own health check fails.
    Unhealthy,
    /// Kubernetes reports the pod as not ready, so it is not even tried last.
    PodNotReady,
    Draining,
    /// Disabled by an operator.
    Maintenance,
    /// In another cluster that has no known gateway.
    NoGateway(ClusterId),
    /// In another cluster, all of whose gateways a drill has taken out.
    GatewayOutage(ClusterId),
    /// A drill has cut the data link to this region.
    LinkCut(RegionId),
    /// Does not serve the port.
    NotThisPort(u16),
    /// The host name is pinned to another region.
    OtherRegion(RegionId),
    /// This FailoverPolicy forbids the region to serve the request.
    RegionExcluded(RegionId, Arc<ObjectId>),
    /// Has no proxy, and a rule requires mutual TLS. Holds a clause that names the rule.
    MutualTlsRequired(Arc<str>),
    /// Has no proxy that a gateway could forward to.
    DirectInOtherCluster(ClusterId),
    /// Excluded by `internalTrafficPolicy: Local`.
    OtherNode,
    /// The same pod is called through this other endpoint.
    SamePod(EndpointId),
    /// The client called a ServiceImport's address, and this region does not export the service.
    NotExported,
    /// The one endpoint of a single-active service that gets traffic.
    Active,
    /// An endpoint of a single-active service that does not pass its check.
    Standby,
    /// Passes its check, but this other endpoint of the single-active service is active.
    Superseded(EndpointId),
}

/// An endpoint that may receive traffic, with its rank and share.
#[derive(Clone, Debug, PartialEq)]
pub struct RouteCandidate {
    pub endpoint: Arc<Endpoint>,
    /// How to reach the endpoint.
    pub via: EndpointPath,
    pub tier: TierKey,
    pub rank: CandidateRank,
    pub reason: RankReason,
    /// The declared weight, scaled by slow start or ramp-up. Always positive.
    pub weight: f64,
    /// The percentage of all requests that the endpoint gets; 0 if it is only kept in reserve.
    pub percent: f64,
}

/// The candidates at one locality distance. Zone weights, label priorities and drills split them into several tiers
/// with the same key.
#[derive(Clone, Debug, PartialEq)]
pub struct LocalityTier {
    pub key: TierKey,
    /// Tiers of different groups have separate weights or priorities, and must not be merged.
    pub group: EndpointGroup,
    /// Fraction of all requests. The shares of all tiers add up to 1.
    pub share: f64,
    /// Its share without trial requests.
    pub planned_share: f64,
    /// Fraction of sticky sessions that belong to it. Does not shrink when some of its endpoints fail.
    pub session_share: f64,
    /// How the outcomes of requests have changed its share.
    pub steering: TierSteering,
    /// Healthy fraction of the tier's weight, 0 to 1.
    pub health: f64,
    /// Fraction of its traffic that the locality tier keeps while a drill evacuates its endpoints; otherwise 1.
    pub keep: f64,
    /// The endpoints of this locality tier that receive traffic. Never empty.
    pub candidates: Vec<RouteCandidate>,
}

/// The quality of the best endpoints in a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum PlanAvailability {
    /// All traffic goes to healthy endpoints.
    Healthy,
    /// No endpoint is healthy, so lower-ranked ones are tried.
    LastResort,
    /// No endpoint is usable.
    Nobody,
}

/// An endpoint that cannot receive traffic.
#[derive(Clone, Debug, PartialEq)]
pub struct ExcludedEndpoint {
    pub endpoint: Arc<Endpoint>,
    /// Why the endpoint is excluded.
    pub reason: RankReason,
}

/// How requests to a service port are spread over tiers and endpoints.
#[derive(Clone, Debug, PartialEq)]
pub struct FailoverPlan {
    /// Whether healthy endpoints are available.
    pub level: PlanAvailability,
    /// The tiers in order of preference.
    pub tiers: Vec<LocalityTier>,
    /// Lower-ranked candidates, best first, for retries after all tiers have failed.
    pub reserve: Vec<RouteCandidate>,
    pub excluded: Vec<ExcludedEndpoint>,
    /// The distinct tier keys of all candidates, also those in reserve, in order of preference.
    pub order: Vec<TierKey>,
    /// The kinds of evidence that may move this traffic.
    pub evidence: EvidenceKinds,
    /// The fraction of requests that may leave the client's region, retries included. 1 if no tier is local.
    pub leave_max: f64,
}

impl FailoverPlan {
    /// Iterates over all candidates in order of preference, which is also the DNS order.
    pub fn candidates(&self) -> impl Iterator<Item = &RouteCandidate> {
        self.tiers.iter().flat_map(|tier| &tier.candidates).chain(&self.reserve)
    }
}

/// Builds the failover plan for a query.
#[must_use]
pub fn build_plan(query: &RouteQuery<'_>, evidence: &dyn HealthObservations) -> FailoverPlan {
    let settings = FailoverSettings::resolve(query);
    let all = ClassifiedEndpoints::collect(query, &settings, evidence);
    if let Some(entry) = query.single_active_entry() {
        return single_active::build_single_active_plan(entry, all);
    }
    let (candidates, excluded, weights) = (all.candidates, all.excluded, all.weights);
    let best = candidates.iter().map(|(_, candidate)| candidate.rank).min();
    let level = match best {
        None => PlanAvailability::Nobody,
        Some(CandidateRank::Healthy | CandidateRank::Unverified) => PlanAvailability::Healthy,
        Some(_) => PlanAvailability::LastResort,
    };
    let builder = TierBuilder {
        query,
        evidence,
        settings: &settings,
        weights: &weights,
        level,
    };
    let ids = builder.order(candidates.iter());
    let in_plan = |(id, candidate): &(TierId, RouteCandidate)| match level {
        PlanAvailability::Healthy => {
            candidate.rank == CandidateRank::Healthy
                || candidate.rank == CandidateRank::Unverified && !weights[id].has_enough_verified()
        }
        _ => Some(candidate.rank) == best,
    };
    let (used, mut reserve): (Vec<_>, Vec<_>) = candidates.into_iter().partition(in_plan);
    reserve.sort_by_key(|(id, candidate)| (candidate.rank, ids.iter().position(|other| other == id)));
    let mut by_tier: BTreeMap<TierId, Vec<RouteCandidate>> = BTreeMap::new();
    for (id, candidate) in used {
        by_tier.entry(id).or_default().push(candidate);
    }
    let tiers = ids.iter().filter_map(|id| Some(builder.build(id, by_tier.remove(id)?)));
    let mut tiers: Vec<_> = tiers.collect();
    let has_local_tier = tiers.iter().any(|tier| !tier.key.is_remote());
    let leave_max = if has_local_tier { settings.leave_max } else { 1.0 };
    builder.assign_shares(&mut tiers, leave_max);
    let mut order = Vec::new();
    for (key, _) in ids {
        if !order.contains(&key) {
            order.push(key);
        }
    }
    FailoverPlan {
        level,
        tiers,
        reserve: reserve.into_iter().map(|(_, candidate)| candidate).collect(),
        excluded,
        order,
        evidence: settings.evidence,
        leave_max,
    }
}

#[derive(Default)]
struct ClassifiedEndpoints {
    candidates: Vec<(TierId, RouteCandidate)>,
    excluded: Vec<ExcludedEndpoint>,
    weights: BTreeMap<TierId, TierWeight>,
    /// Consistent hashing ignores zones. A drill must split the region as a whole, so that all clients split it alike.
    merges_zones: bool,
}

impl ClassifiedEndpoints {
    fn collect(query: &RouteQuery<'_>, settings: &FailoverSettings<'_>, evidence: &dyn HealthObservations) -> Self {
        let mut all = Self {
            merges_zones: settings.is_hashed && drills::evacuates_part_of_local_region(query),
            ..Self::default()
        };
        let (mut duplicates, rollout) = (fronted::find_duplicates(query), RolloutDestination::find(query));
        let endpoints = rollout.as_ref().map(RolloutDestination::list_endpoints);
        for endpoint in endpoints.unwrap_or_else(|| query.entry.endpoints.values().collect()) {
            match duplicates.remove(&endpoint.id).map(|it| (Arc::clone(endpoint), it)) {
                Some((endpoint, reason)) => all.excluded.push(ExcludedEndpoint { endpoint, reason }),
                None => all.classify(query, settings, evidence, endpoint),
            }
        }
        if rollout.is_some_and(|rollout| all.candidates.iter().any(|(_, it)| rollout.is_under_analysis(it))) {
            all.candidates.retain(|(_, it)| !is_stand_in(query, &it.endpoint));
        }
        all
    }

    fn classify(
        &mut self,
        query: &RouteQuery<'_>,
        settings: &FailoverSettings<'_>,
        evidence: &dyn HealthObservations,
        endpoint: &Arc<Endpoint>,
    ) {
        let tier = TierKey::for_localities(&endpoint.locality, &query.source.locality);
        let id = (
            match &tier {
                TierKey::Zone if self.merges_zones => TierKey::Region,
                tier => tier.clone(),
            },
            EndpointGroup::for_endpoint(endpoint, query, settings),
        );
        let full = f64::from(endpoint.weight.max(1));
        let (rank, reason) = match rank_endpoint(query, settings, evidence, endpoint) {
            Ok(ranked) => ranked,
            Err(reason) => {
                // Endpoints that are not ready, in maintenance or without a gateway count as lost capacity, which spills
                // to other tiers. Other exclusions do not.
                use RankReason::{GatewayOutage, Maintenance, NoGateway, PodNotReady, Unhealthy};
                if matches!(
                    reason,
                    Unhealthy | PodNotReady | Maintenance | NoGateway(_) | GatewayOutage(_)
                ) {
                    self.weights.entry(id).or_default().total += full;
                }
                let endpoint = Arc::clone(endpoint);
                return self.excluded.push(ExcludedEndpoint { endpoint, reason });
            }
        };
        let weight = match reason {
            RankReason::Fresh(part) | RankReason::Ramp(part) => full * part.clamp(1e-3, 1.0),
            _ => full,
        };
        let load = self.weights.entry(id.clone()).or_default();
        let is_slow_starting = matches!(reason, RankReason::Fresh(_));
        load.add(endpoint, if is_slow_starting { weight } else { full });
        if rank == CandidateRank::Healthy {
            load.verified += weight;
        }
        let via = match endpoint.cluster == query.source.cluster {
            true => EndpointPath::Direct,
            false => EndpointPath::Gateway(endpoint.cluster.clone()),
        };
        let candidate = RouteCandidate {
            endpoint: Arc::clone(endpoint),
            via,
            tier,
            rank,
            reason,
            weight,
            percent: 0.0,
        };
        self.candidates.push((id, candidate));
    }
}

/// Returns an endpoint's rank and the reason for it, or the reason for excluding the endpoint.
fn rank_endpoint(
    query: &RouteQuery<'_>,
    settings: &FailoverSettings<'_>,
    evidence: &dyn HealthObservations,
    endpoint: &Endpoint,
) -> Result<(CandidateRank, RankReason), RankReason> {
    if let Some(region) = query.region.filter(|region| **region != endpoint.locality.region) {
        return Err(RankReason::OtherRegion(region.clone()));
    }
    let region = &endpoint.locality.region;
    if let Some(policy) = settings.excluded_by(region) {
        return Err(RankReason::RegionExcluded(region.clone(), Arc::new(policy.clone())));
    }
    if !endpoint.ports.contains(&query.port) {
        return Err(RankReason::NotThisPort(query.port));
    }
    eligibility::check_eligible(query, endpoint)?;
    eligibility::check_state(query, endpoint)?;
    let (view, cluster) = (query.view, &endpoint.cluster);
    if view.is_data_link_cut(&query.source.locality.region, region, query.now) {
        return Err(RankReason::LinkCut(region.clone()));
    }
    let mut path = HealthState::Up;
    if endpoint.cluster != query.source.cluster && evidence.uses_gateways() {
        let is_in_use = |gateway: &Gateway| !view.is_gateway_out(gateway, query.now);
        let mut gateways = find_usable_gateways(view, cluster, is_in_use).peekable();
        if gateways.peek().is_none() {
            return Err(match find_usable_gateways(view, cluster, |_| true).next() {
                Some(_) => RankReason::GatewayOutage(cluster.clone()),
                None => RankReason::NoGateway(cluster.clone()),
            });
        }
        let states = gateways.map(|gateway| evidence.gateway(&gateway.id));
        path = states.reduce(HealthState::better).unwrap_or_default();
    }
    let health = match (evidence.endpoint(&endpoint.id), path) {
        // A link that flaps is damped like an endpoint that does.
        (HealthState::Up, HealthState::Held { .. } | HealthState::Ramp(_)) => path,
        (own, _) => own,
    };
    Ok(match (endpoint.state, health) {
        (EndpointState::Unhealthy, _) => (CandidateRank::Unhealthy, RankReason::Unhealthy),
        (_, HealthState::Out { left, fault }) => {
            (CandidateRank::Ejected, RankReason::Ejected(fault, left.as_secs_f64()))
        }
        _ if matches!(path, HealthState::Out { .. }) => (
            CandidateRank::Ejected,
            RankReason::GatewaysOut(endpoint.cluster.clone()),
        ),
        (EndpointState::Serving, _) => (CandidateRank::Serving, RankReason::Serving),
        (_, HealthState::Held { left }) => (CandidateRank::Held, RankReason::Held(left.as_secs_f64())),
        _ if endpoint.unverified => (CandidateRank::Unverified, RankReason::Unverified),
        (_, HealthState::Fresh(part)) => (CandidateRank::Healthy, RankReason::Fresh(part)),
        (_, HealthState::Ramp(part)) => (CandidateRank::Healthy, RankReason::Ramp(part)),
        (_, HealthState::Up) => (CandidateRank::Healthy, RankReason::Ready),
    })
}

/// Returns a cluster's gateways in the best available state: ready, else serving, else unhealthy.
fn find_usable_gateways<'a>(
    view: &'a View,
    cluster: &'a ClusterId,
    is_in_use: impl Fn(&Gateway) -> bool + Copy,
) -> impl Iterator<Item = &'a Arc<Gateway>> {
    let in_state = move |state| {
        view.gateways_into(cluster)
            .filter(move |gateway| Some(gateway.state) == state && is_in_use(gateway))
    };
    let states = [EndpointState::Ready, EndpointState::Serving, EndpointState::Unhealthy];
    in_state(states.into_iter().find(|state| in_state(Some(*state)).next().is_some()))
}

/// Returns a cluster's usable gateways that are not ejected, or all of them if all are ejected. Ignores drills.
#[must_use]
pub fn gateways_to_dial(view: &View, cluster: &ClusterId, evidence: &dyn HealthObservations) -> Vec<Arc<Gateway>> {
    let all: Vec<_> = find_usable_gateways(view, cluster, |_| true).cloned().collect();
    let mut up = all.clone();
    up.retain(|gateway| !matches!(evidence.gateway(&gateway.id), HealthState::Out { .. }));
    if up.is_empty() { all } else { up }
}

/// Groups the IDs and weights of ready endpoints by locality tier, as input for
/// [`super::TierRecoveryTracker::observe`].
#[must_use]
pub fn group_ready_endpoints(entry: &ServiceEntry, source: &Locality) -> BTreeMap<TierKey, BTreeMap<EndpointId, f64>> {
    let mut tiers: BTreeMap<TierKey, BTreeMap<EndpointId, f64>> = BTreeMap::new();
    for endpoint in entry.endpoints.values() {
        let tier = tiers
            .entry(TierKey::for_localities(&endpoint.locality, source))
            .or_default();
        if endpoint.state == EndpointState::Ready {
            tier.insert(endpoint.id.clone(), f64::from(endpoint.weight.max(1)));
        }
    }
    tiers
}

#[cfg(test)]
mod tests;
