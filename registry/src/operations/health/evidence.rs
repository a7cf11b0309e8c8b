//! Joins the catalog with the proxies' measurements into the evidence about each service. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use mesh::{
    health::{RegionEvidence, ServiceEvidence, SingleActiveEvidence, find_misconfiguration, is_zero_weight_backend},
    model::{ClusterId, EndpointState, RegionId, ServiceName, Timestamp, View},
    rules::drill_effect::DrillAction,
};

use crate::{
    measurements::{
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
    has_evacuation: bool,
}

/// The regions that the evidence about a service covers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RegionCoverage {
    All,
    /// Leaves out the peers that are only a reserve, and about which nothing is reported. They have no problems.
    Relevant,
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
        let mut effects = view.drill_effects(now);
        Self {
            has_evacuation: view.overrides(now).next().is_some()
                || effects.any(|(_, it)| matches!(it.action, DrillAction::Evacuate { .. })),
            state,
            view,
            measurements,
            now,
            reachable_clusters: gateways.map(|gateway| (&gateway.region, &gateway.cluster)).collect(),
        }
    }

    /// Without requests, only the catalog can show a problem.
    pub(super) fn may_have_problem(&self, service: &ServiceName) -> bool {
        let clusters = self.state.endpoint_counts().clusters(service);
        let mut regions = self
            .state
            .origins(service)
            .chain(clusters.clone().map(|(region, ..)| region));
        let is_served_in = |region| clusters.clone().any(|(other, _, it)| other == region && it.serving > 0);
        self.measurements.requests.contains_key(service)
            || !self.is_served_locally(service) && !regions.all(is_served_in)
            || SingleActiveEvidence::find(self.view, service).is_some_and(|it| !it.others.is_empty())
            || find_misconfiguration(self.view, service).is_some()
    }

    fn is_served_locally(&self, service: &ServiceName) -> bool {
        let mut clusters = self.state.endpoint_counts().clusters(service);
        clusters.any(|(region, _, it)| Some(region) == self.state.region() && it.serving > 0)
    }

    /// Adds why proxies avoid endpoints. Reads only the reported ones, except during an evacuation.
    fn add_avoided_endpoints(&self, service: &ServiceName, regions: &mut BTreeMap<String, RegionEvidence>) {
        let ids = self.measurements.reported.get(service).into_iter().flatten();
        let reported = ids.filter_map(|id| self.state.endpoint(service, id));
        for endpoint in reported.filter(|it| accepts_requests(it.state)) {
            let conditions = self.measurements.conditions.get(endpoint.id.as_str());
            let region = regions.entry(endpoint.locality.region.to_string()).or_default();
            region.conditions.extend(conditions.cloned());
        }
        for (name, cluster, counts) in self.state.endpoint_counts().clusters(service) {
            if self.state.region() != Some(name) && !self.reachable_clusters.contains(&(name, cluster)) {
                regions.entry(name.to_string()).or_default().without_gateway += counts.serving;
            }
        }
        if self.has_evacuation {
            for endpoint in self.state.endpoints(service).filter(|it| accepts_requests(it.state)) {
                if let percent @ 1.. = self.view.evacuated_percent(endpoint, self.now) {
                    let region = regions.entry(endpoint.locality.region.to_string()).or_default();
                    region.evacuated_percents += u32::from(percent);
                }
            }
        }
    }

    pub(super) fn collect(&self, service: &ServiceName, coverage: RegionCoverage) -> ServiceEvidence {
        let mut regions = BTreeMap::new();
        if let Some(requests) = self.measurements.requests.get(service) {
            regions.clone_from(requests);
            self.add_avoided_endpoints(service, &mut regions);
        }
        let single_active = SingleActiveEvidence::find(self.view, service);
        let covers_all = coverage == RegionCoverage::All || single_active.is_some() || !self.is_served_locally(service);
        let is_covered = |name: &RegionId, regions: &BTreeMap<String, RegionEvidence>| {
            covers_all || self.state.region() == Some(name) || regions.contains_key(name.as_str())
        };
        for name in self.state.origins(service) {
            if is_covered(name, &regions) {
                regions.entry(name.to_string()).or_default().is_origin = true;
            }
        }
        for (name, _, counts) in self.state.endpoint_counts().clusters(service) {
            if !is_covered(name, &regions) {
                continue;
            }
            let region = regions.entry(name.to_string()).or_default();
            region.endpoints += counts.all;
            if counts.serving > 0 {
                let before = region.capacity_rps.or((region.ready == 0).then_some(0));
                let declared = before.filter(|_| counts.unlimited == 0);
                region.capacity_rps = declared.map(|sum| sum + counts.capacity_rps);
                region.ready += counts.serving;
            }
        }
        let is_unused =
            !self.measurements.requests.contains_key(service) && regions.values().all(|it| it.endpoints == 0);
        if is_unused && is_zero_weight_backend(self.view, service) {
            regions.clear();
        }
        for status in self.state.region_statuses() {
            if let Some(region) = regions.get_mut(status.region.as_str()) {
                region.is_disconnected = !status.connected && self.state.peer(&status.region).is_some();
                region.round_trip = status.round_trip.unwrap_or_default();
            }
        }
        ServiceEvidence {
            service: service.to_string(),
            own_region: self.state.region().map(ToString::to_string).unwrap_or_default(),
            window: HEALTH_WINDOW,
            look_back: HEALTH_LOOK_BACK,
            regions,
            lacks_writer: single_active.is_none()
                && self.view.entry_of(service).is_some_and(|it| it.is_single_active()),
            misconfiguration: find_misconfiguration(self.view, service),
            single_active,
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
        operations::health::measure::{add_node_report, locate_reported_endpoints},
        store::catalog::{
            CatalogCommand, ImportSet,
            testing::{
                TestCatalog, build_config_object, build_endpoint, build_gateway, build_import_set, build_peer_record,
                build_service, build_workload_lease, import_command, parse_id,
            },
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
        locate_reported_endpoints(&mut measurements, None, &eu.state);
        let view = View::default();
        let source = EvidenceSource::new(&eu.state, &view, &measurements, Timestamp(0));
        let health = assess_service(source.collect(&parse_id("pay.shop"), RegionCoverage::All));
        assert_eq!(
            health.problems.iter().map(describe_problem).collect::<Vec<_>>(),
            ["hanging in eu: 1 of 1 endpoints stopped responding and get only probes; us serves 100 %"]
        );
        assert_eq!(health.requests_per_second, 10.0);
    }

    #[test]
    fn located_endpoints_are_remembered_while_they_are_reported() {
        let mut eu = TestCatalog::new("eu");
        let (_, ids) = eu.attach(build_workload_lease("pay-1", &["pay.shop"]));
        let locate = |ids: &[String], previous: Option<&HealthMeasurements>, state: &CatalogState| {
            let mut measurements = HealthMeasurements::default();
            measurements
                .conditions
                .extend(ids.iter().map(|id| (id.clone(), vec![None])));
            locate_reported_endpoints(&mut measurements, previous, state);
            measurements
        };
        let first = locate(&ids, None, &eu.state);
        assert_eq!(first.reported.len(), 1);
        for state in [&eu.state, &CatalogState::default()] {
            assert_eq!(locate(&ids, Some(&first), state).reported, first.reported);
        }
        assert!(locate(&[], Some(&first), &eu.state).reported.is_empty());
    }

    #[test]
    fn leaving_out_idle_services_and_reserves_hides_no_problem() {
        let (pay, view) = (parse_id("pay.shop"), View::default());
        for case in 0..64 {
            let [
                is_local,
                is_peer_ready,
                has_gateway,
                is_ejected,
                has_requests,
                is_routed,
            ] = std::array::from_fn(|bit| case & (1 << bit) != 0);
            let mut eu = TestCatalog::new("eu");
            if is_local {
                eu.attach(build_workload_lease("pay-1", &["pay.shop"]));
            }
            let (mut endpoint, gateway) = (build_endpoint("ep-us", "pay.shop", "us"), build_gateway("gw-us", "us"));
            endpoint.cluster = gateway.cluster.clone();
            if !is_peer_ready {
                endpoint.state = EndpointState::Unhealthy;
            }
            let set = ImportSet {
                services: vec![build_service("pay.shop", "us")],
                endpoints: vec![endpoint],
                gateways: Vec::from_iter(has_gateway.then_some(gateway)),
                ..build_import_set(1, true)
            };
            eu.apply(vec![
                CatalogCommand::PutPeer(build_peer_record("us")),
                import_command("us", set),
            ]);
            let requests = Traffic {
                service: "pay.shop".into(),
                region: if is_routed { "eu" } else { "" }.into(),
                classes: vec![100],
                counts: vec![50],
                failed: (!is_routed).then(|| ("no-endpoint".into(), 50)).into_iter().collect(),
                ..Traffic::default()
            };
            let report = RecentTraffic {
                local: Vec::from_iter(has_requests.then_some(requests)),
                conditions: Vec::from_iter(is_ejected.then(|| "ep-us".into())),
                ..RecentTraffic::default()
            };
            let mut measurements = HealthMeasurements::default();
            add_node_report(&mut measurements, report);
            locate_reported_endpoints(&mut measurements, None, &eu.state);

            let source = EvidenceSource::new(&eu.state, &view, &measurements, Timestamp(0));
            let [all, relevant] =
                [RegionCoverage::All, RegionCoverage::Relevant].map(|it| assess_service(source.collect(&pay, it)));
            assert_eq!(all.problems, relevant.problems, "{case}");
            assert_eq!(
                source.may_have_problem(&pay),
                has_requests || !all.problems.is_empty(),
                "{case}"
            );
            if is_local && has_gateway && !is_ejected {
                assert_eq!(relevant.regions.len() + 1, all.regions.len(), "{case}");
            }
        }
    }

    #[test]
    fn backend_of_weight_zero_needs_no_endpoints() {
        use mesh::model::{CatalogResource, CatalogUpdate, Cursor};
        use serde_json::json;

        let mut eu = TestCatalog::new("eu");
        let set = ImportSet {
            services: vec![build_service("pay-canary.shop", "us")],
            endpoints: Vec::new(),
            ..build_import_set(1, true)
        };
        eu.apply(vec![
            CatalogCommand::PutPeer(build_peer_record("us")),
            import_command("us", set),
        ]);
        for (weight, problems) in [(0, 0), (10, 1)] {
            let to = |host: &str, weight: u32| json!({"destination": {"host": host}, "weight": weight});
            let route = [to("pay-primary", 100 - weight), to("pay-canary", weight)];
            let body = json!({
                "apiVersion": "networking.istio.io/v1",
                "kind": "VirtualService",
                "metadata": {"name": "pay", "namespace": "shop"},
                "spec": {"hosts": ["pay"], "http": [{"route": route}]},
            });
            let mut object = build_config_object("pay", "eu");
            object.body = body.to_string().into();
            let view = View::default().with_update(CatalogUpdate {
                region: parse_id("eu"),
                held: Cursor::default(),
                full: false,
                upserts: vec![CatalogResource::Object(object)],
                removed: Vec::new(),
                committed_at: None,
            });
            let measurements = HealthMeasurements::default();
            let source = EvidenceSource::new(&eu.state, &view, &measurements, Timestamp(0));
            let health = assess_service(source.collect(&parse_id("pay-canary.shop"), RegionCoverage::All));
            assert_eq!(health.problems.len(), problems, "weight {weight}");
        }
    }
}
