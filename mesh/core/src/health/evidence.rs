//! The input of an assessment. Deterministic, no I/O.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use crate::{
    model::{Endpoint, ServiceName},
    route::report::EndpointCondition,
    traffic::RequestStats,
    view::View,
};

/// A service with fewer recent requests is also judged by its earlier ones.
const RECENT_REQUESTS_MIN: u64 = 10;
/// A service with more requests in the look-back is not quiet: its clients have stopped, and its past is not shown.
pub const QUIET_REQUESTS_MAX: u64 = 50;

/// What one region knows about a service.
#[derive(Clone, Debug, Default)]
pub struct ServiceEvidence {
    /// `<name>.<namespace>`
    pub service: String,
    /// The region that assesses.
    pub own_region: String,
    /// The period of the recent requests.
    pub window: Duration,
    /// The period of the recent and the earlier requests together.
    pub look_back: Duration,
    /// By region. The empty key holds the requests for which no endpoint was found.
    pub regions: BTreeMap<String, RegionEvidence>,
    /// Set for a single-active service that has an active endpoint.
    pub single_active: Option<SingleActiveEvidence>,
    /// The service is single-active, and no endpoint passes.
    pub lacks_writer: bool,
    pub misconfiguration: Option<String>,
}

/// The endpoints of a single-active service that pass their checks.
#[derive(Clone, Debug)]
#[doc(hidden)]
#[non_exhaustive]
pub struct SingleActiveEvidence {
    pub active: Arc<Endpoint>,
    /// Without those whose state may be long past: in a disconnected region, or with an expired lease.
    pub others: Vec<Arc<Endpoint>>,
}

impl SingleActiveEvidence {
    #[must_use]
    pub fn find(view: &View, service: &ServiceName) -> Option<Self> {
        let (_, entry) = view.service(service).filter(|(_, entry)| entry.is_single_active())?;
        let active = Arc::clone(entry.active_endpoint()?);
        let is_current = |it: &Endpoint| {
            let region = &it.locality.region;
            let is_connected = || view.region_status(region).is_none_or(|status| status.connected);
            !it.unverified && (Some(region) == view.region() || is_connected())
        };
        let others = entry
            .passing_endpoints()
            .filter(|it| it.id != active.id && is_current(it));
        let others = others.cloned().collect();
        Some(Self { active, others })
    }
}

/// A service's endpoints in one region, and the requests to them.
#[derive(Clone, Debug, Default)]
pub struct RegionEvidence {
    /// Whether the region defines the service. It still does for a while after its last endpoint has gone.
    pub is_origin: bool,
    pub endpoints: u32,
    /// The endpoints that can get new requests.
    pub ready: u32,
    /// For each ready endpoint that proxies report, its conditions. `None` means ejected for an unknown cause.
    pub conditions: Vec<Vec<Option<EndpointCondition>>>,
    /// The ready endpoints whose cluster has no gateway that is ready and reachable.
    pub without_gateway: u32,
    /// The declared capacity of the ready endpoints, if all declare one.
    pub capacity_rps: Option<u64>,
    /// Whether the registry has lost its connection to this peer.
    pub is_disconnected: bool,
    pub round_trip: Duration,
    /// The percentages of their traffic that drills move away from the ready endpoints, summed over those.
    pub evacuated_percents: u32,
    /// The recent requests of the assessing region's clients, including those outside the mesh.
    pub local: RequestStats,
    /// The recent requests of peers' clients.
    pub remote: RequestStats,
    /// The requests of local clients before the recent ones.
    pub earlier: RequestStats,
}

impl ServiceEvidence {
    /// Counts as failed the client errors and redirects of other regions that exceed those of the clients' own. If that region has the
    /// service but responds to nothing, client errors count where no request is served.
    pub(super) fn fail_unusual_client_errors(&mut self) {
        let own = self.regions.get(&self.own_region).filter(|it| it.is_origin);
        let Some(usual) = own.map(|it| it.local.clone()) else {
            return;
        };
        for (_, region) in self.regions.iter_mut().filter(|(name, _)| **name != self.own_region) {
            let part = match usual.outcomes().succeeded {
                0 => (region.local.served() == 0).then_some(1.0),
                _ => region.local.excess_client_errors(std::iter::once(&usual)),
            };
            region.local.fail_client_errors(part.unwrap_or(0.0));
            let part = region.local.excess_redirects(std::iter::once(&usual));
            region.local.fail_redirects(part.unwrap_or(0.0));
        }
    }

    /// Adds the earlier requests to the recent ones if those are too few to judge. Recent requests that all succeeded
    /// stand alone, so that a problem clears soon.
    pub(super) fn extend_window_if_quiet(&mut self) {
        let (mut recent, mut failed, mut earlier) = (0, 0, 0);
        for region in self.regions.values() {
            recent += region.local.slo_total(None) + region.remote.slo_total(None);
            failed += region.local.slo_misses(None);
            earlier += region.earlier.requests();
        }
        let is_quiet = recent < RECENT_REQUESTS_MIN && (1..=QUIET_REQUESTS_MAX).contains(&earlier);
        let has_recovered = self.regions.values().any(RegionEvidence::has_recovered_pool);
        if is_quiet && (recent == 0 && !has_recovered || failed > 0) {
            self.window = self.look_back;
            for region in self.regions.values_mut() {
                region.local.merge(&region.earlier);
            }
        }
    }
}

impl RegionEvidence {
    /// Whether TCP connections carry data after earlier failures. A full pool opens no new one that could succeed.
    fn has_recovered_pool(&self) -> bool {
        let waiting = &self.local.waiting;
        self.earlier.failures() > 0 && waiting.tcp.bytes_per_second > 0 && waiting.ages.count() == 0
    }

    /// The requests of all clients.
    pub(super) fn all_requests(&self) -> RequestStats {
        let mut sum = self.local.clone();
        sum.merge(&self.remote);
        sum
    }

    /// The number of endpoints that have a matching condition.
    pub(super) fn count_endpoints(&self, is_match: impl Fn(Option<EndpointCondition>) -> bool) -> u32 {
        let matching = self.conditions.iter().filter(|all| all.iter().copied().any(&is_match));
        u32::try_from(matching.count()).unwrap_or(u32::MAX)
    }
}
