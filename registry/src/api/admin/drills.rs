//! Failover drills. A drill is a leased routing override, so it ends in all regions if its client stops renewing it.

use std::{collections::BTreeMap, time::Duration};

use mesh::{
    model::{OverrideId, RegionId, TrafficOverride},
    route,
};
use proto::admin::v1 as pb;

use super::{AdminHandler, catalogue::is_endpoint_reachable, lookup, saturate_to_u64};
use crate::{
    api::fields::invalid_field,
    catalog::{CatalogCommand, CatalogState, CommandReply, FailoverDrill},
    context::ApiResult,
    error::{RegistryApiError, check_parsed_field},
};

/// Lease TTL of a failover drill. If the operator's CLI dies, the drill ends within this time.
const LEASE: Duration = Duration::from_secs(10);
const DURATION_DEFAULT: Duration = Duration::from_secs(300);
const DURATION_MAX: Duration = Duration::from_secs(24 * 3600);
const REASON_CHARS_MAX: usize = 200;
/// Maximum number of services listed in a capacity error.
const NAMED_MAX: usize = 20;

impl AdminHandler {
    pub(crate) async fn start_drill(&self, request: pb::StartDrillRequest) -> ApiResult<pb::Drill> {
        let region: RegionId = check_parsed_field("region", request.region.parse())?;
        let percent = match request.percent {
            0 => 100,
            percent => u8::try_from(percent).unwrap_or(u8::MAX),
        };
        if percent > 100 {
            return Err(invalid_field("percent", "must be 1 to 100"));
        }
        let length = match request.for_seconds {
            0 => DURATION_DEFAULT,
            seconds => Duration::from_secs(seconds),
        };
        if length > DURATION_MAX {
            return Err(invalid_field(
                "for_seconds",
                format!("exceeds {} (a day)", DURATION_MAX.as_secs()),
            ));
        }
        let state = self.latest_state().await?;
        let own = &self.parts.config.region;
        if region != *own {
            lookup::require_peer(&state, &region)?;
        }
        if !request.force {
            self.check_evacuation(&state, &region, percent).await?;
        }
        let now = self.parts.now();
        let ends_at = now.plus(length);
        let id = format!("drill-{:08x}", fastrand::u32(..));
        let order = TrafficOverride {
            id: check_parsed_field("id", id.parse())?,
            region,
            percent,
            expires_at: now.plus(LEASE).min(ends_at),
            origin: own.clone(),
            reason: request.reason.chars().take(REASON_CHARS_MAX).collect(),
        };
        let drill = FailoverDrill {
            order,
            ends_at,
            lease: LEASE,
        };
        self.commit_drill(CatalogCommand::StartDrill(drill)).await
    }

    pub(crate) async fn renew_drill(&self, request: pb::RenewDrillRequest) -> ApiResult<pb::Drill> {
        self.commit_drill(CatalogCommand::RenewDrill(check_parsed_field(
            "id",
            request.id.parse(),
        )?))
        .await
    }

    pub(crate) async fn end_drill(&self, request: pb::EndDrillRequest) -> ApiResult<pb::Committed> {
        let id: OverrideId = check_parsed_field("id", request.id.parse())?;
        self.commit(CatalogCommand::EndDrill(id)).await
    }

    pub(crate) async fn list_drills(&self, options: pb::ReadOptions) -> ApiResult<pb::DrillList> {
        let reading = self.read_catalog(Some(options)).await?;
        Ok(pb::DrillList {
            drills: self.active_drills(&reading.state),
            position: Some(reading.position),
        })
    }

    /// All active failover drills, including those started by peer regions.
    pub(super) fn active_drills(&self, state: &CatalogState) -> Vec<pb::Drill> {
        let now = self.parts.now();
        let overrides = state.overrides(now).map(|it| (it.id.clone(), override_to_proto(it)));
        let mut drills: BTreeMap<_, _> = overrides.collect();
        // For failover drills started here, use the full record instead of only the routing override.
        for drill in state.drills().filter(|drill| drill.order.is_active(now)) {
            drills.insert(drill.order.id.clone(), drill_to_proto(drill));
        }
        drills.into_values().collect()
    }

    /// Rejects a drill that could not move any traffic of some service.
    async fn check_evacuation(&self, state: &CatalogState, region: &RegionId, percent: u8) -> ApiResult<()> {
        let (lost, ejected) = self.find_unreachable_targets(state).await;
        let unreachable = state
            .all_endpoints()
            .filter(|endpoint| !is_endpoint_reachable(state, endpoint, (&lost, &ejected)));
        let unreachable = unreachable.map(|endpoint| endpoint.id.clone()).collect();
        let view = self.parts.views.load();
        let predictions = route::predict_evacuation(&view, region, percent, &unreachable, self.parts.now());
        let blocked = predictions.into_iter().filter(|(_, it)| it.is_blocked());
        let blocked = blocked.filter_map(|(service, it)| Some(format!("{service} ({})", it.problem?)));
        let mut services: Vec<_> = blocked.collect();
        if services.is_empty() {
            return Ok(());
        }
        if services.len() > NAMED_MAX {
            let unnamed = services.split_off(NAMED_MAX).len();
            services.push(format!("{unnamed} more"));
        }
        let region = region.to_string();
        Err(RegistryApiError::Capacity { region, services })
    }

    async fn commit_drill(&self, command: CatalogCommand) -> ApiResult<pb::Drill> {
        match self.propose(command).await?.reply {
            CommandReply::Drill(drill) => Ok(drill_to_proto(&drill)),
            _ => Err(RegistryApiError::Unexpected),
        }
    }
}

fn drill_to_proto(drill: &FailoverDrill) -> pb::Drill {
    pb::Drill {
        ends_at_ms: drill.ends_at.0,
        lease_ms: saturate_to_u64(drill.lease.as_millis()),
        ..override_to_proto(&drill.order)
    }
}

/// Describes a failover drill from its routing override alone. Only the region that runs it knows its lease.
fn override_to_proto(order: &TrafficOverride) -> pb::Drill {
    pb::Drill {
        id: order.id.to_string(),
        region: order.region.to_string(),
        percent: order.percent.into(),
        ends_at_ms: order.expires_at.0,
        lease_ms: 0,
        reason: order.reason.clone(),
    }
}
