//! Reports SLO status from the measurements of this node's proxies or, on request, the whole region's.

use mesh::traffic::budget;
use proto::admin::v1::{self as pb, admin_client::AdminClient};

use super::AdminHandler;
use crate::node::{cluster_rpc::NodeClients, context::ApiResult};

impl AdminHandler {
    pub(crate) async fn list_objectives(&self, request: pb::ListObjectivesRequest) -> ApiResult<pb::ObjectiveList> {
        let reading = self.read_local().await?;
        let context = &self.context;
        let mut list = pb::ObjectiveList {
            position: Some(reading.position),
            objectives: context
                .objectives
                .list(&context.views.load(), context.now(), &context.traffic),
            unanswered: Vec::new(),
        };
        if request.whole_region {
            let ask = |mut admin: AdminClient<_>| async move {
                let request = pb::ListObjectivesRequest { whole_region: false };
                admin.list_objectives(request).await
            };
            let mut others = NodeClients::default();
            for other in others.query_all(&self.context, ask).await {
                budget::merge_objectives(&mut list.objectives, &other.objectives);
            }
            list.unanswered = others.unresponsive.into_iter().collect();
        }
        Ok(list)
    }
}
