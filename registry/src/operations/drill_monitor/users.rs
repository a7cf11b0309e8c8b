//! Counts as moved the users whom public DNS sends to another region's ingress. Their requests come from that region's
//! clients, whose own baseline never used the evacuated endpoints. Deterministic, no I/O.

use mesh::traffic::guard::BASELINE_WINDOWS;
use proto::admin::v1 as pb;

use super::{
    placement::{RegionShares, add_region_shares, is_public_dns},
    tally::DrillTally,
};

impl DrillTally {
    /// The baseline of `reporter`, plus the requests that it has taken over. `None` unless a whole region's users move.
    pub(super) fn add_arrived_users(
        &self,
        scope: &pb::EndpointScope,
        reporter: &str,
        percent: u32,
    ) -> Option<RegionShares> {
        let is_whole = percent == 100 && scope.cluster.is_empty() && scope.zone.is_empty();
        if !is_whole || reporter == scope.region || !self.scoped.iter().any(|it| is_public_dns(it)) {
            return None;
        }
        let [mut left, mut before, mut during] = [(); 3].map(|()| RegionShares::new());
        for (region, source) in self.iter_sources() {
            if region == reporter {
                add_region_shares(&mut before, source.baseline.last()?, &scope.region);
                add_region_shares(&mut during, &source.total.traffic, &scope.region);
            } else if let Some(counts) = source.baseline.last().filter(|_| region == scope.region) {
                add_region_shares(&mut left, counts, &scope.region);
            }
        }
        let window_ms = BASELINE_WINDOWS.last()?.as_millis() as u64;
        let mut shares = self.regions.get(reporter)?.shares.clone();
        for (service, (_, requests)) in during {
            let (served, total) = before.get(&service).copied().unwrap_or_default();
            let departed = left.get(&service).map_or(0, |(served, _)| *served);
            let risen = (requests.saturating_mul(window_ms) / self.now_ms.max(1)).saturating_sub(total);
            // A smaller rise may be chance, while the users have vanished.
            if departed > 0 && risen >= departed.div_ceil(2) {
                let arrived = risen.min(departed);
                shares.insert(service, (served + arrived, total + arrived));
            }
        }
        Some(shares)
    }
}
