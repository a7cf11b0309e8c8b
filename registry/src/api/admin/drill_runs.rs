//! Drills that the registry runs, their reports, and evacuations.

use proto::admin::v1 as pb;

use super::AdminHandler;
use crate::{error::check_parsed_field, identity::authz::CallerRole, node::context::ApiResult, operations::drill};

impl AdminHandler {
    pub(crate) async fn run_drill(&self, request: pb::RunDrillRequest) -> ApiResult<pb::DrillRun> {
        Box::pin(drill::start_run(&self.context, request, &self.operator)).await
    }

    pub(crate) async fn get_drill_run(&self, request: pb::GetDrillRunRequest) -> ApiResult<pb::DrillRun> {
        let id = check_parsed_field("id", request.id.parse())?;
        // A request that another node has forwarded is never forwarded again.
        drill::fetch_run(&self.context, &id, self.who != CallerRole::Registry).await
    }

    pub(crate) async fn list_drill_runs(&self, _: pb::ListDrillRunsRequest) -> ApiResult<pb::DrillRunList> {
        Ok(drill::list_runs(&self.context).await)
    }

    pub(crate) async fn evacuate(&self, request: pb::EvacuateRequest) -> ApiResult<pb::Drill> {
        if request.undo {
            return drill::undo_evacuation(&self.context, &request.region, &self.operator).await;
        }
        Box::pin(drill::order_evacuation(&self.context, &request, &self.operator)).await
    }
}
