//! Joins the catalog with the proxies' measurements into the evidence about each service. Deterministic, no I/O.

use std::collections::BTreeSet;

use mesh::{
    health::ServiceEvidence,
    model::{ClusterId, EndpointState, RegionId, Service, Timestamp, View},
};

use crate::{
    measurements::observe::{
        health_cache::HealthMeasurements,
        traffic::{HEALTH_LOOK_BACK, HEALTH_WINDOW},
    },
    store::catalog::CatalogState,
};

/// The catalog and the measurements, with the facts that all services share.
pub(super) struct EvidenceSource<'a> {
    state: &'a CatalogState,
    view: &'a View,
    measurements: &'a HealthMeasurements,
    now: Timestamp,
    /// The clusters with a gateway that is ready and that no proxy has ejected.
    reachable_clusters: BTreeSet<(&'a RegionId, &'a ClusterId)>,
}

fn accepts_requests(state: EndpointState) -> bool {
    matches!(state, EndpointState::Ready | EndpointState::Serving)
}

impl<'a> EvidenceSource<'a> {
    pub(super) fn new(
        state: &'a CatalogState,
        view: &'a View,
        measurements: &'a HealthMeasurements,
        now: Timestamp,
    ) -> Self {
        let gateways = state.gateways().filter(|gateway| {
            accepts_requests(gateway.state) && !measurements.conditions.contains_key(gateway.id.as_str())
        });
        Self {
            state,
            view,
            measurements,
            now,
            reachable_clusters: gateways.map(|gateway| (&gateway.region, &gateway.cluster)).collect(),
        }
    }

    pub(super) fn collect(&self, service: &Service) -> ServiceEvidence {
        let requests = self.measurements.requests.get(&service.name);
        let mut regions = requests.cloned().unwrap_or_default();
        for origin in &service.origins {
            regions.entry(origin.to_string()).or_default().is_origin = true;
        }
        for endpoint in self.state.endpoints(&service.name) {
            let name = &endpoint.locality.region;
            let region = regions.entry(name.to_string()).or_default();
            region.endpoints += 1;
            if !accepts_requests(endpoint.state) {
                continue;
            }
            let before = if region.ready == 0 {
                Some(0)
            } else {
                region.capacity_rps
            };
            let declared = before.filter(|_| endpoint.capacity_rps > 0);
            region.capacity_rps = declared.map(|sum| sum + u64::from(endpoint.capacity_rps));
            region.ready += 1;
            // The rest matters only to a service with requests.
            if requests.is_some() {
                let conditions = self.measurements.conditions.get(endpoint.id.as_str());
                region.conditions.extend(conditions.cloned());
                let is_local = self.state.region() == Some(name);
                let is_reachable = is_local || self.reachable_clusters.contains(&(name, &endpoint.cluster));
                region.without_gateway += u32::from(!is_reachable);
                region.evacuated_percents += u32::from(self.view.evacuated_percent(endpoint, self.now));
            }
        }
        for status in self.state.region_statuses() {
            if let Some(region) = regions.get_mut(status.region.as_str()) {
                region.is_disconnected = !status.connected && self.state.peer(&status.region).is_some();
                region.round_trip = status.round_trip.unwrap_or_default();
            }
        }
        ServiceEvidence {
            service: service.name.to_string(),
            own_region: self.state.region().map(ToString::to_string).unwrap_or_default(),
            window: HEALTH_WINDOW,
            look_back: HEALTH_LOOK_BACK,
            regions,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mesh::health::{assess_service, describe_problem};
    use proto::{admin::v1::RecentTraffic, registry::v1::Traffic};

    use super::*;
    use crate::{
        measurements::health::measure::add_node_report,
        store::catalog::{
            CatalogCommand,
            testing::{TestCatalog, build_workload_lease},
        },
    };

    #[test]
    fn conditions_of_all_nodes_are_matched_to_the_endpoints() {
        let mut eu = TestCatalog::new("eu");
        let lease = build_workload_lease("pay-1", &["pay.shop"]);
        eu.apply_command(CatalogCommand::AttachWorkload(Arc::new(lease)));
        let id = eu.endpoint_ids("pay.shop").remove(0);
        let served = Traffic {
            service: "pay.shop".into(),
            region: "us".into(),
            classes: vec![100],
            counts: vec![50],
            ..Traffic::default()
        };
        let mut measurements = HealthMeasurements::default();
        for conditions in [vec![id.clone(), format!("{id}=diverted-stalled")], vec![id.clone()]] {
            let report = RecentTraffic {
                local: vec![served.clone()],
                conditions,
                ..RecentTraffic::default()
            };
            add_node_report(&mut measurements, report);
        }
        let view = View::default();
        let source = EvidenceSource::new(&eu.state, &view, &measurements, Timestamp(0));
        let health = assess_service(source.collect(&eu.state.services().next().unwrap()));
        assert_eq!(
            health.problems.iter().map(describe_problem).collect::<Vec<_>>(),
            ["hanging in eu: 1 of 1 endpoints stopped responding and get only probes; us serves 100 %"]
        );
        assert_eq!(health.requests_per_second, 10.0);
    }
}
