//! Admin calls that list and modify services and endpoints.

use std::collections::{BTreeMap, BTreeSet};

use mesh::model::{Endpoint, EndpointState, Namespace, RegionId, ServiceName, WorkloadId};
use proto::admin::v1 as pb;

use super::{AdminHandler, CatalogReadResult, exports::export_to_proto, lookup, source_view::EjectionCounts};
use crate::{
    api::fields::parse_optional,
    error::check_parsed_field,
    node::context::ApiResult,
    store::catalog::{CatalogCommand, CatalogState},
};

impl AdminHandler {
    pub(crate) async fn list_services(&self, request: pb::ListServicesRequest) -> ApiResult<pb::ServiceList> {
        let namespace: Option<Namespace> = parse_optional("namespace", &request.namespace)?;
        let reading = self.read_catalog(request.read).await?;
        let state = &reading.state;
        let is_selected = |name: &ServiceName| namespace.as_ref().is_none_or(|it| it == name.namespace());
        let services = state.services().filter(|service| is_selected(&service.name));
        let unreached = self.find_unreachable_targets(state).await;
        let row = |service: mesh::model::Service| {
            let places = count_endpoints_by_region(state, &service.name, &unreached);
            pb::ServiceRow {
                export: state.export(&service.name).map(|export| export_to_proto(export)),
                endpoints: places.iter().map(|place| place.endpoints).sum(),
                ready: places.iter().map(|place| place.ready).sum(),
                places,
                service: Some(service.into()),
            }
        };
        Ok(pb::ServiceList {
            services: services.map(row).collect(),
            position: Some(reading.position),
        })
    }

    async fn find_unreachable_targets(&self, state: &CatalogState) -> UnreachableTargets {
        let is_lost = |region: &RegionId| !self.context.federation.status(region).connected;
        let lost = state.peers().map(|peer| peer.record.region.clone()).filter(is_lost);
        let lost: BTreeSet<_> = lost.collect();
        // Proxy ejections are needed only for disconnected peer regions; connected ones report readiness themselves.
        let ejected = if lost.is_empty() {
            EjectionCounts::default()
        } else {
            self.collect_ejections(state, "").await
        };
        UnreachableTargets { lost, ejected }
    }

    pub(crate) async fn list_endpoints(&self, request: pb::ListEndpointsRequest) -> ApiResult<pb::EndpointList> {
        let service: Option<ServiceName> = match request.service.as_str() {
            "*" => None,
            name => Some(check_parsed_field("service", name.parse())?),
        };
        let CatalogReadResult { state, position } = self.read_catalog(request.read).await?;
        let endpoints: Vec<_> = match &service {
            None => state.all_endpoints().map(|it| it.as_ref().into()).collect(),
            Some(service) => state.endpoints(service).map(|it| it.as_ref().into()).collect(),
        };
        if let Some(service) = service.filter(|_| endpoints.is_empty()) {
            lookup::require_service(&state, &service)?;
        }
        let position = Some(position);
        Ok(pb::EndpointList { endpoints, position })
    }

    pub(crate) async fn remove_service(&self, request: pb::RemoveServiceRequest) -> ApiResult<pb::Committed> {
        let service: ServiceName = check_parsed_field("service", request.service.parse())?;
        lookup::require_local_service(&*self.latest_state().await?, &service)?;
        self.commit(CatalogCommand::RemoveService(service)).await
    }

    pub(crate) async fn set_maintenance(&self, request: pb::SetMaintenanceRequest) -> ApiResult<pb::EndpointList> {
        let workload = find_workload(&*self.latest_state().await?, &request.id)?;
        let command = CatalogCommand::SetMaintenance {
            workload: workload.clone(),
            begins: !request.end,
        };
        self.commit(command).await?;
        let reading = self.read_catalog(None).await?;
        let state = &reading.state;
        let services = state.workload(&workload).map(|hold| hold.lease.services.clone());
        let endpoints = services.iter().flatten();
        let endpoints = endpoints.filter_map(|service| state.endpoint(&service.name, &service.endpoint));
        Ok(pb::EndpointList {
            endpoints: endpoints.map(|endpoint| endpoint.as_ref().into()).collect(),
            position: Some(reading.position),
        })
    }
}

/// A service's endpoint counts and capacity per region, sorted by region.
fn count_endpoints_by_region(
    state: &CatalogState,
    service: &ServiceName,
    unreached: &UnreachableTargets,
) -> Vec<pb::ServicePlace> {
    let mut places = BTreeMap::<_, (pb::ServicePlace, bool)>::new();
    for endpoint in state.endpoints(service) {
        let region = &endpoint.locality.region;
        let (place, is_limited) = places.entry(region).or_insert((pb::ServicePlace::default(), true));
        place.endpoints += 1;
        if endpoint.state == EndpointState::Ready && !unreached.contains(state, endpoint) {
            place.ready += 1;
            place.capacity_rps += u64::from(endpoint.capacity_rps);
            *is_limited &= endpoint.capacity_rps > 0;
        }
    }
    let capped = places
        .into_iter()
        .map(|(region, (place, is_limited))| pb::ServicePlace {
            region: region.to_string(),
            capacity_rps: if is_limited { place.capacity_rps } else { 0 },
            ..place
        });
    capped.collect()
}

/// Disconnected peer regions, and the endpoints and gateways that local proxies have ejected.
struct UnreachableTargets {
    lost: BTreeSet<RegionId>,
    ejected: EjectionCounts,
}

impl UnreachableTargets {
    /// A disconnected region cannot report readiness, so local ejections are used instead.
    fn contains(&self, state: &CatalogState, endpoint: &Endpoint) -> bool {
        let is_avoided = |id: &str| self.ejected.is_avoided(id);
        let mut gateways = state.gateways().filter(|gateway| gateway.cluster == endpoint.cluster);
        self.lost.contains(&endpoint.locality.region)
            && (is_avoided(endpoint.id.as_str()) || gateways.all(|gateway| is_avoided(gateway.id.as_str())))
    }
}

/// Finds a workload by its own ID or by the ID of one of its endpoints.
pub(super) fn find_workload(state: &CatalogState, id: &str) -> ApiResult<WorkloadId> {
    let parsed: WorkloadId = check_parsed_field("id", id.parse())?;
    if state.workload(&parsed).is_some() || state.is_in_maintenance(&parsed) {
        return Ok(parsed);
    }
    let mut holds = state.workloads().map(|(_, hold)| hold);
    if let Some(hold) = holds.find(|hold| hold.lease.services.iter().any(|it| it.endpoint.as_str() == id)) {
        return Ok(hold.lease.id.clone());
    }
    let ids = state.workloads().map(|(id, _)| id.to_string());
    let hint = "isthmus endpoints SERVICE lists the ids of endpoints";
    Err(lookup::not_found_error("workload or endpoint", id, ids, hint))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::catalog::{
        ImportSet,
        testing::{
            TestCatalog, build_endpoint, build_gateway, build_import_set, build_peer_record, build_service,
            import_command,
        },
    };

    #[test]
    fn endpoints_of_a_region_that_is_down_are_not_ready() {
        let mut eu = TestCatalog::new("eu");
        eu.apply_command(CatalogCommand::PutPeer(build_peer_record("us")));
        let set = ImportSet {
            services: vec![build_service("pay.shop", "us")],
            endpoints: vec![build_endpoint("ep-us", "pay.shop", "us")],
            gateways: vec![build_gateway("gw-us", "us")],
            ..build_import_set(5, true)
        };
        eu.apply_command(import_command("us", set));
        let us = BTreeSet::from(["us".parse().unwrap()]);
        let seen = |lost: &BTreeSet<RegionId>, ids: &[&str]| {
            let mut ejected = EjectionCounts::default();
            ejected.add(ids.iter().map(ToString::to_string));
            let unreached = UnreachableTargets {
                lost: lost.clone(),
                ejected,
            };
            let places = count_endpoints_by_region(&eu.state, &"pay.shop".parse().unwrap(), &unreached);
            (places[0].endpoints, places[0].ready)
        };
        let ready = |ids: &[&str]| seen(&us, ids);
        assert_eq!(ready(&[]), (1, 1));
        let one_proxy = seen(&BTreeSet::new(), &["gw-us"]);
        assert_eq!(one_proxy, (1, 1), "ejections are ignored while the region is connected");
        assert_eq!(ready(&["gw-us"]), (1, 0), "its only gateway is ejected");
        assert_eq!(ready(&["ep-us"]), (1, 0));
    }
}
