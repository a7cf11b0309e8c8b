//! Merges the FailoverPolicies and the `localityLbSetting` that apply to a query. Deterministic, no I/O.

use super::RouteQuery;
use crate::{
    model::{ObjectId, RegionId, ServiceName},
    route::{EvidenceKinds, FailoverPolicies, policy::policy_for_port},
    rules::{LbAlgorithm, TrafficDistribution},
};

/// All failover settings for one query.
#[derive(Debug)]
pub(super) struct FailoverSettings<'a> {
    pub(super) distribution: TrafficDistribution,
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
            policy_for_port(entry, query.view.region(), target, &query.source.client).balance
        });
        let is_hashed = balance
            .as_ref()
            .is_some_and(|it| matches!(it.choice, LbAlgorithm::Hash(_)));
        let rule = balance.and_then(|balance| balance.locality);
        let distribution = rule.as_ref().map(|rule| rule.distribution_for(client));
        let distribution = policies.with_rule(distribution, |spec| spec.distribution.clone());
        let order = rule.map(|rule| rule.order_for(&client.region));
        let order = policies.with_rule(order.filter(|order| !order.is_empty()), |spec| spec.order.clone());
        Self {
            distribution: distribution.unwrap_or_default(),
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
