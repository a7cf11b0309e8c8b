//! Endpoint counts that every write keeps current, so that periodic tasks and status calls read no endpoints.
//! Deterministic, no I/O.

use std::{collections::BTreeMap, sync::Arc};

use imbl::OrdMap;
use mesh::model::{ClusterId, Endpoint, EndpointState, RegionId, ServiceName};

/// Sums over a set of endpoints.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct EndpointCounts {
    pub(crate) all: u32,
    /// Those that can get new requests.
    pub(crate) serving: u32,
    pub(crate) unhealthy: u32,
    pub(crate) unverified: u32,
    /// Those without a proxy.
    pub(crate) direct: u32,
    /// The serving ones that declare no capacity.
    pub(crate) unlimited: u32,
    /// The declared capacity of the serving ones.
    pub(crate) capacity_rps: u64,
}

impl EndpointCounts {
    fn add(&mut self, endpoint: &Endpoint, sign: i32) {
        let is_serving = matches!(endpoint.state, EndpointState::Ready | EndpointState::Serving);
        for (count, is_counted) in [
            (&mut self.all, true),
            (&mut self.serving, is_serving),
            (&mut self.unhealthy, endpoint.state == EndpointState::Unhealthy),
            (&mut self.unverified, endpoint.unverified),
            (&mut self.direct, endpoint.is_direct()),
            (&mut self.unlimited, is_serving && endpoint.capacity_rps == 0),
        ] {
            *count = count.saturating_add_signed(sign * i32::from(is_counted));
        }
        if is_serving {
            let change = i64::from(sign) * i64::from(endpoint.capacity_rps);
            self.capacity_rps = self.capacity_rps.saturating_add_signed(change);
        }
    }
}

/// Has no entry for a cluster without endpoints.
type ClusterCounts = BTreeMap<(RegionId, ClusterId), EndpointCounts>;

/// The counts of each cluster, for each service and for all together. Clones are O(1).
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct EndpointCountIndex {
    totals: Arc<ClusterCounts>,
    services: OrdMap<ServiceName, Arc<ClusterCounts>>,
}

impl EndpointCountIndex {
    pub(super) fn insert(&mut self, endpoint: &Endpoint) {
        self.add(endpoint, 1);
    }

    pub(super) fn remove(&mut self, endpoint: &Endpoint) {
        self.add(endpoint, -1);
    }

    fn add(&mut self, endpoint: &Endpoint, sign: i32) {
        let key = (endpoint.locality.region.clone(), endpoint.cluster.clone());
        let service = self.services.entry(endpoint.service.clone()).or_default();
        for clusters in [&mut self.totals, &mut *service].map(Arc::make_mut) {
            let counts = clusters.entry(key.clone()).or_default();
            counts.add(endpoint, sign);
            if counts.all == 0 {
                clusters.remove(&key);
            }
        }
        if service.is_empty() {
            self.services.remove(&endpoint.service);
        }
    }

    /// Sums one count over the whole catalog.
    pub(crate) fn total(&self, count: fn(&EndpointCounts) -> u32) -> usize {
        self.totals.values().map(|it| count(it) as usize).sum()
    }

    pub(super) fn in_region(&self, region: &RegionId) -> usize {
        let clusters = self.totals.iter().filter(|((other, _), _)| other == region);
        clusters.map(|(_, it)| it.all as usize).sum()
    }

    /// The clusters that have endpoints of a service, sorted by region.
    pub(crate) fn clusters<'a>(
        &'a self,
        service: &ServiceName,
    ) -> impl Iterator<Item = (&'a RegionId, &'a ClusterId, &'a EndpointCounts)> + Clone + use<'a> {
        let clusters = self.services.get(service).map(|it| it.iter()).unwrap_or_default();
        clusters.map(|((region, cluster), counts)| (region, cluster, counts))
    }
}
