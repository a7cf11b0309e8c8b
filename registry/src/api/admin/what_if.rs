//! Admin calls that predict the effect of a failure or a drill.

use mesh::model::Zone;
use proto::admin::v1 as pb;

use super::AdminHandler;
use crate::{
    identity::authz::CallerRole,
    node::{cluster_rpc::node_loads, context::ApiResult},
    operations::{lookup, what_if},
};

impl AdminHandler {
    pub(crate) async fn what_if(&self, mut request: pb::WhatIfRequest) -> ApiResult<pb::Prediction> {
        if let Some(scope) = &mut request.scope {
            scope.zone = Zone::normalize(&scope.zone);
        }
        let (region, service) = what_if::validate_request(&request)?;
        let state = self.read_local().await?.state;
        if region != self.context.config.region {
            lookup::require_peer(&state, &region)?;
        }
        if let Some(service) = service {
            lookup::require_service(&state, &service)?;
        }
        match self.who {
            // Another node has forwarded the call. Nodes that disagree about the leader must not pass it around.
            CallerRole::Registry => what_if::predict_on_this_node(&self.context, &request).await,
            _ => what_if::predict(&self.context, &request).await,
        }
    }

    pub(crate) async fn list_endpoint_load(&self, request: pb::EndpointLoadRequest) -> ApiResult<pb::EndpointLoadList> {
        Ok(node_loads(&self.context, &request))
    }
}
