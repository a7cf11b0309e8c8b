//! Starts drills that their client judges, and renews, ends and lists drills of every kind. Such a drill is a leased
//! traffic override, so it ends in all regions if its client stops renewing it.

use mesh::{
    model::{OverrideId, RegionId},
    rules::drill::drill_length,
};
use proto::admin::v1 as pb;

use super::AdminHandler;
use crate::{
    api::fields::invalid_field,
    error::{RegistryApiError, check_parsed_field},
    node::context::ApiResult,
    operations::drill,
    store::catalog::{CatalogCommand, CatalogState, CommandRejection, CommandReply},
};

impl AdminHandler {
    pub(crate) async fn start_drill(&self, request: pb::StartDrillRequest) -> ApiResult<pb::Drill> {
        let region: RegionId = check_parsed_field("region", request.region.parse())?;
        let percent = match request.percent {
            0 => 100,
            percent @ 1..=100 => percent,
            _ => return Err(invalid_field("percent", "must be 1 to 100")),
        };
        let evacuation = pb::Evacuation {
            scope: Some(pb::EndpointScope {
                region: request.region,
                ..pb::EndpointScope::default()
            }),
            steps: vec![percent],
            drain: false,
        };
        let mut spec = pb::DrillSpec {
            evacuate: Some(evacuation),
            for_seconds: request.for_seconds,
            reason: request.reason,
            force: request.force,
            ..pb::DrillSpec::default()
        };
        let state = self.latest_state().await?;
        drill::check_drill(&self.context, &state, &mut spec).await?;
        let (id, own) = (drill::generate_drill_id("drill"), &self.context.config.region);
        let ends_at = self.context.now().plus(drill_length(&spec));
        let order = drill::build_override(id, region, percent, own, &spec.reason, ends_at);
        self.commit_drill(CatalogCommand::StartDrill(order)).await
    }

    pub(crate) async fn renew_drill(&self, request: pb::RenewDrillRequest) -> ApiResult<pb::Drill> {
        let id: OverrideId = check_parsed_field("id", request.id.parse())?;
        if self.is_drill_run(&id).await? {
            return drill::renew_run(&self.context, &id).await;
        }
        self.commit_drill(CatalogCommand::RenewDrill(id)).await
    }

    pub(crate) async fn end_drill(&self, request: pb::EndDrillRequest) -> ApiResult<pb::Committed> {
        let id: OverrideId = check_parsed_field("id", request.id.parse())?;
        if !self.is_drill_run(&id).await? {
            return self.commit(CatalogCommand::EndDrill(id)).await;
        }
        let revision = drill::end_run(&self.context, &id, &self.operator).await?;
        let mut position = self.read_position(&self.context.replica.state(), self.context.replica.position(), true);
        position.revision = revision.0;
        let position = Some(position);
        Ok(pb::Committed { position })
    }

    pub(crate) async fn report_drill_command(&self, result: pb::DrillCommandResult) -> ApiResult<pb::DrillRun> {
        let id: OverrideId = check_parsed_field("id", result.id.parse())?;
        drill::record_command_result(&self.context, &id, &result).await
    }

    /// Whether the registry runs this drill. Fails if a peer does.
    async fn is_drill_run(&self, id: &OverrideId) -> ApiResult<bool> {
        let state = self.latest_state().await?;
        if state.drill_run(id).is_some() {
            return Ok(true);
        }
        let listed = self.active_drills(&state).into_iter().find(|it| it.id == id.as_str());
        match listed.and_then(|listed| listed.origin.parse::<RegionId>().ok()) {
            Some(owner) if owner != self.context.config.region => {
                let what = format!("drill {id}");
                Err(CommandRejection::NotOwner { what, owner }.into())
            }
            _ => Ok(false),
        }
    }

    pub(crate) async fn list_drills(&self, options: pb::ReadOptions) -> ApiResult<pb::DrillList> {
        let reading = self.read_catalog(Some(options)).await?;
        Ok(pb::DrillList {
            drills: self.active_drills(&reading.state),
            position: Some(reading.position),
        })
    }

    /// All drills and evacuations that are in effect, including those started by peer regions.
    pub(super) fn active_drills(&self, state: &CatalogState) -> Vec<pb::Drill> {
        drill::list_active_drills(state, self.context.now())
    }

    async fn commit_drill(&self, command: CatalogCommand) -> ApiResult<pb::Drill> {
        match self.propose(command).await?.reply {
            CommandReply::Drill(order) => Ok(drill::describe_own_override(&order)),
            _ => Err(RegistryApiError::Unexpected),
        }
    }
}
