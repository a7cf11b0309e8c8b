//! Lists running drills and evacuations of all regions, and this region's stored reports.

use std::collections::BTreeMap;

pub(crate) use mesh::codes::EVACUATION_KIND;
use mesh::{
    model::{ConfigObject, Timestamp, TrafficOverride},
    rules::{
        drill::describe_drill,
        drill_effect::{self, DrillAction},
    },
};
use proto::admin::v1 as pb;

use super::report::{LEASE, StoredDrill};
use crate::store::catalog::{CatalogState, DrillPhase, FailoverDrill, parse_drill_effect};

/// All drills and evacuations that are in effect, including those of peers, in order of ID.
pub(crate) fn list_active_drills(state: &CatalogState, now: Timestamp) -> Vec<pb::Drill> {
    let effects = state.objects_of_kind(drill_effect::KIND);
    let effects = effects.filter_map(|object| describe_effect(object, now));
    let overrides = state.overrides(now).map(|order| describe_override(state, order));
    let runs = state.drill_runs().filter(|(id, record)| {
        record.run.phase == DrillPhase::InEffect && state.drill_lease(id).is_some_and(|expiry| now < expiry)
    });
    let runs = runs.filter_map(|(id, _)| Some(describe_run(&StoredDrill::load(state, id)?)));
    // A drill can appear in all three; the last one knows the most.
    let drills = effects.chain(overrides).chain(runs);
    let drills: BTreeMap<_, _> = drills.map(|drill| (drill.id.clone(), drill)).collect();
    drills.into_values().collect()
}

/// Describes a traffic override. Only the region that started it knows its lease and its planned end.
pub(super) fn describe_override(state: &CatalogState, order: &TrafficOverride) -> pb::Drill {
    match state.drills().find(|drill| drill.order.id == order.id) {
        Some(own) => describe_own_override(own),
        None => describe_order(order),
    }
}

/// Describes a traffic override that this region started.
pub(crate) fn describe_own_override(drill: &FailoverDrill) -> pb::Drill {
    pb::Drill {
        ends_at_ms: drill.ends_at.0,
        lease_ms: u64::try_from(drill.lease.as_millis()).unwrap_or(u64::MAX),
        ..describe_order(&drill.order)
    }
}

pub(super) fn describe_order(order: &TrafficOverride) -> pb::Drill {
    let (region, percent) = (&order.region, order.percent);
    let (kind, summary) = match percent {
        _ if order.is_evacuation() => (EVACUATION_KIND, format!("evacuate {region} until undone")),
        100 => ("evacuate", format!("evacuate {region}")),
        _ => ("evacuate", format!("evacuate {percent} % of {region}")),
    };
    pb::Drill {
        id: order.id.to_string(),
        region: region.to_string(),
        percent: percent.into(),
        ends_at_ms: order.expires_at.0,
        lease_ms: 0,
        reason: order.reason.clone(),
        kind: kind.to_owned(),
        summary,
        origin: order.origin.to_string(),
    }
}

fn describe_effect(object: ConfigObject, now: Timestamp) -> Option<pb::Drill> {
    let (id, origin) = (object.id.name().to_owned(), object.id.region().to_string());
    let effect = parse_drill_effect(object).filter(|effect| effect.is_active(now))?;
    let (kind, region, percent) = match &effect.action {
        DrillAction::Evacuate { scope, percent, .. } => ("evacuate", scope.region.to_string(), *percent),
        DrillAction::CutLink { .. } => ("cut-link", origin.clone(), 0),
        DrillAction::GatewayOutage { .. } => ("gateway", origin.clone(), 0),
        DrillAction::Fault(_) => ("fault", origin.clone(), 0),
    };
    Some(pb::Drill {
        id,
        region,
        percent: percent.into(),
        ends_at_ms: effect.expires_at.0,
        kind: kind.to_owned(),
        summary: effect.describe(),
        origin,
        ..pb::Drill::default()
    })
}

pub(super) fn describe_run(StoredDrill { spec, run, .. }: &StoredDrill) -> pb::Drill {
    let scope = spec.evacuate.as_ref().and_then(|evacuation| evacuation.scope.as_ref());
    let kind = match (scope, &spec.cut_link, &spec.gateway) {
        (Some(_), ..) => "evacuate",
        (_, Some(_), _) => "cut-link",
        (.., Some(_)) => "gateway",
        _ => "fault",
    };
    pb::Drill {
        id: run.id.clone(),
        region: scope.map_or(&run.origin, |scope| &scope.region).clone(),
        percent: run.percent,
        ends_at_ms: run.ends_at_ms,
        // Also for a detached drill: older clients take a drill without a lease for a peer's.
        lease_ms: LEASE.as_secs() * 1_000,
        reason: spec.reason.clone(),
        kind: kind.to_owned(),
        summary: describe_drill(spec),
        origin: run.origin.clone(),
    }
}

/// The stored drills without their details, and when this region was last proven.
pub(super) fn list_stored_runs(state: &CatalogState) -> pb::DrillRunList {
    let runs = state.newest_drill_runs().into_iter().filter_map(|(id, _)| {
        let mut run = StoredDrill::load(state, id)?.to_proto();
        run.prediction = None;
        if let Some(measurements) = &mut run.measurements {
            (measurements.services, measurements.series) = (Vec::new(), Vec::new());
        }
        Some(run)
    });
    let proofs = state.region().into_iter().map(|region| {
        let proof = state.drill_proof(region);
        pb::RegionProof {
            region: region.to_string(),
            proven_at_ms: proof.map_or(0, |(_, record)| record.updated_at.0),
            drill: proof.map(|(id, _)| id.to_string()).unwrap_or_default(),
        }
    });
    pb::DrillRunList {
        runs: runs.collect(),
        proofs: proofs.collect(),
    }
}
