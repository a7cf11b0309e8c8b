//! Reports the health of the region's services.

use proto::admin::v1 as pb;

use super::AdminHandler;
use crate::{api::fields::parse_optional, node::context::ApiResult, operations::health::assess_services};

impl AdminHandler {
    pub(crate) async fn get_service_health(
        &self,
        request: pb::ServiceHealthRequest,
    ) -> ApiResult<pb::ServiceHealthList> {
        let service = parse_optional("service", &request.service)?;
        let reading = self.read_local().await?;
        Ok(pb::ServiceHealthList {
            position: Some(reading.position),
            ..assess_services(&self.context, service.as_ref()).await
        })
    }
}
