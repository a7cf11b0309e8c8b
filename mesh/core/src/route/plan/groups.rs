//! Groups endpoints by the traffic distribution that applies to them. Deterministic, no I/O.

use super::{RouteQuery, RouteSource, is_stand_in, settings::FailoverSettings};
use crate::{
    model::{ClusterId, Endpoint, Labels, Locality, TopologyHints},
    route::TierKey,
    rules::{PriorityCriterion, PriorityKey, TrafficDistribution},
};

/// Added to the priority of the versions that stand in for a rollout's, so that they follow every other group.
const STAND_IN_PRIORITY: usize = usize::MAX / 2;

/// Endpoints that a locality setting treats alike. Without a setting, all endpoints are in one group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct EndpointGroup {
    /// Groups with a lower number are used first.
    pub(in crate::route) priority: usize,
    /// The index and weight of the locality pattern that the endpoints match.
    pattern: Option<(usize, u32)>,
}

impl EndpointGroup {
    pub(super) fn for_endpoint(endpoint: &Endpoint, query: &RouteQuery<'_>, settings: &FailoverSettings<'_>) -> Self {
        let source = query.source;
        let mut group = Self::by_locality(endpoint, source, &settings.distribution);
        if let Some(hints) = settings.hints {
            let hinted = hints
                .find_priority(endpoint, &source.client.labels)
                .filter(|_| endpoint.cluster == source.cluster);
            group.priority = hinted.unwrap_or(TopologyHints::FALLBACK_PRIORITY);
        }
        if is_stand_in(query, endpoint) {
            group.priority += STAND_IN_PRIORITY;
        }
        group
    }

    fn by_locality(endpoint: &Endpoint, source: &RouteSource, distribution: &TrafficDistribution) -> Self {
        match distribution {
            TrafficDistribution::Nearest | TrafficDistribution::Spread => Self::default(),
            TrafficDistribution::Weighted(weights) => {
                let pattern = weights.find(&endpoint.locality);
                let priority = usize::from(pattern.is_none());
                Self { priority, pattern }
            }
            TrafficDistribution::Prioritized(criteria) => {
                let met = criteria
                    .iter()
                    .take_while(|criterion| meets_criterion(endpoint, criterion, source));
                let priority = criteria.len() - met.count();
                Self {
                    priority,
                    pattern: None,
                }
            }
        }
    }

    /// The group's weight relative to the others of its priority.
    pub(super) fn weight(self) -> f64 {
        self.pattern.map_or(1.0, |(_, weight)| f64::from(weight))
    }

    /// Whether the group's endpoints in this tier share traffic with those in other tiers. If not, they get only what
    /// nearer tiers cannot take.
    pub(super) fn is_pooled(self, tier: &TierKey, distribution: &TrafficDistribution) -> bool {
        match distribution {
            TrafficDistribution::Nearest => false,
            TrafficDistribution::Spread => true,
            TrafficDistribution::Weighted(_) => self.pattern.is_some(),
            TrafficDistribution::Prioritized(_) => !tier.is_remote(),
        }
    }
}

fn meets_criterion(endpoint: &Endpoint, criterion: &PriorityCriterion, source: &RouteSource) -> bool {
    let key = &criterion.key;
    let of_client = || read_attribute(key, &source.locality, &source.cluster, &source.client.labels);
    let wanted = criterion.value.as_deref().or_else(of_client);
    wanted == read_attribute(key, &endpoint.locality, &endpoint.cluster, &endpoint.labels)
}

fn read_attribute<'a>(
    key: &PriorityKey,
    at: &'a Locality,
    cluster: &'a ClusterId,
    labels: &'a Labels,
) -> Option<&'a str> {
    match key {
        PriorityKey::Region => Some(at.region.as_str()),
        PriorityKey::Zone => Some(at.zone.as_str()),
        PriorityKey::Cluster => Some(cluster.as_str()),
        PriorityKey::Label(key) => labels.get(key),
    }
}
