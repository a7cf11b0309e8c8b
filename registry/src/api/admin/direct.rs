//! Admin calls with which a cluster's controller publishes the endpoints without a proxy that its EndpointSlices list.

use mesh::model::{ClusterId, DirectSource, Port};
use proto::admin::v1 as pb;

use super::AdminHandler;
use crate::{
    discovery::direct::{DeclaredService, plan_direct_change},
    error::check_parsed_field,
    node::context::ApiResult,
    store::catalog::{DIRECT_ENDPOINTS_LEVEL, DirectSetKey},
};

impl AdminHandler {
    pub(crate) async fn set_direct_endpoints(
        &self,
        request: pb::SetDirectEndpointsRequest,
    ) -> ApiResult<pb::Committed> {
        let set = DirectSetKey {
            service: check_parsed_field("service", request.service.parse())?,
            cluster: check_parsed_field("cluster", request.cluster.parse())?,
            source: DirectSource::EndpointSlice,
        };
        let ports = request.ports.into_iter().map(Port::try_from);
        let declared = DeclaredService {
            ports: ports.collect::<Result<_, _>>()?,
            headless: request.headless,
            endpoints: request.endpoints,
        };
        let reading = self.read_catalog(None).await?;
        match plan_direct_change(&reading.state, &set, &declared)? {
            Some(command) => self.commit(command).await,
            None => Ok(pb::Committed {
                position: Some(reading.position),
            }),
        }
    }

    pub(crate) async fn list_direct_services(
        &self,
        request: pb::ListDirectServicesRequest,
    ) -> ApiResult<pb::DirectServiceList> {
        let cluster: ClusterId = check_parsed_field("cluster", request.cluster.parse())?;
        let reading = self.read_catalog(None).await?;
        let state = &reading.state;
        let sets = state.direct_set_sizes().into_keys();
        let sets = sets.filter(|set| set.cluster == cluster && set.source == DirectSource::EndpointSlice);
        let row = |set: DirectSetKey| pb::DirectService {
            has_other_endpoints: state.has_endpoints_beside(&set),
            service: set.service.to_string(),
        };
        Ok(pb::DirectServiceList {
            services: sets.map(row).collect(),
            is_writable: state.level() >= DIRECT_ENDPOINTS_LEVEL,
            position: Some(reading.position),
        })
    }
}
