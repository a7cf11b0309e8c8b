//! Merges the FailoverPolicies and the `localityLbSetting` that apply to a query. Deterministic, no I/O.

use super::RouteQuery;
use crate::{
    model::{NODE_LABEL, ObjectId, RegionId, ServiceName, TopologyHints},
    route::{
        EvidenceKinds, FailoverPolicies,
        policy::{local_selectors, policy_for_port},
    },
    rules::{ConsistentHashKey, LbAlgorithm, TrafficDistribution},
};

/// All failover settings for one query.
#[derive(Debug)]
pub(super) struct FailoverSettings<'a> {
    pub(super) distribution: TrafficDistribution,
    /// The Service's hints, unless a rule sets the distribution.
    pub(super) hints: Option<&'a TopologyHints>,
    /// Peer regions in order of preference. The others follow by round trip.
    pub(super) prefer: Vec<RegionId>,
    pub(super) evidence: EvidenceKinds,
    pub(super) leave_max: f64,
    /// Whether consistent hashing applies. The zones of the client's region are then steered as one tier.
    pub(super) is_hashed: bool,
    /// The policies of the service, and those of the service whose route led to it.
    policies: [FailoverPolicies<'a>; 2],
}

impl<'a> FailoverSettings<'a> {
    pub(super) fn resolve(query: &RouteQuery<'a>) -> Self {
        let (entry, client) = (query.entry, &query.source.locality);
        let defined = entry.service.as_ref().map(|service| &service.name);
        let service = defined.or_else(|| entry.endpoints.values().next().map(|endpoint| &endpoint.service));
        let policies_of = |name: Option<&ServiceName>| {
            name.map_or_else(FailoverPolicies::default, |name| {
                FailoverPolicies::for_service(query.view, name)
            })
        };
        let policies = policies_of(service);
        let balance = service.and_then(|service| {
            let target = (service, query.port, query.subset);
            policy_for_port(entry, query.view, target, &query.source.client).balance
        });
        let is_hashed = balance
            .as_ref()
            .is_some_and(|it| matches!(it.choice, LbAlgorithm::Hash(_)));
        let hints = find_topology_hints(query, balance.as_ref().map(|it| &it.choice));
        let rule = balance.and_then(|balance| balance.locality);
        let distribution = rule.as_ref().map(|rule| rule.distribution_for(client));
        let distribution = policies.with_rule(distribution, |spec| spec.distribution.clone());
        let order = rule.map(|rule| rule.order_for(&client.region));
        let order = policies.with_rule(order.filter(|order| !order.is_empty()), |spec| spec.order.clone());
        let hints = hints.filter(|_| distribution.is_none());
        Self {
            distribution: match hints {
                // The hints set the priorities, and within one the zones of the region are alike.
                Some(_) => TrafficDistribution::Prioritized([].into()),
                None => distribution.unwrap_or_default(),
            },
            hints,
            prefer: order.iter().flatten().chain(query.prefer).cloned().collect(),
            evidence: policies.evidence(),
            leave_max: policies.leave_max(),
            is_hashed,
            policies: [policies, policies_of(query.routed_from)],
        }
    }

    /// Returns a policy that forbids `region` to serve the request.
    pub(super) fn excluded_by(&self, region: &RegionId) -> Option<&'a ObjectId> {
        self.policies.iter().find_map(|policies| policies.excluded_by(region))
    }
}

/// Hints apply to a sidecar that calls a Service of its own cluster. A name that selects a region is not that Service.
fn find_topology_hints<'a>(query: &RouteQuery<'a>, algorithm: Option<&LbAlgorithm>) -> Option<&'a TopologyHints> {
    let mut selectors = local_selectors(query.entry, query.view.region());
    let selector = selectors.find(|selector| selector.is_service_in(&query.source.cluster))?;
    let is_sidecar = query.source.client.labels.get(NODE_LABEL).is_some();
    // A rule's hash must give clients in all zones the same endpoint.
    let allows_hints = match algorithm {
        Some(LbAlgorithm::Hash(key)) => selector.has_session_affinity && matches!(key, ConsistentHashKey::Source),
        _ => true,
    };
    let applies = is_sidecar && query.region.is_none() && allows_hints;
    selector.topology_hints.as_deref().filter(|_| applies)
}
