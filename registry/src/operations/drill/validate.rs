//! Checks a drill's fields against their ranges and the catalog. Deterministic, no I/O.

use mesh::{
    model::{Endpoint, GatewayId, RegionId, ServiceName, Timestamp, WireError, Zone},
    rules::drill::{DELAY_MAX, FAULT_STATUSES, LENGTH_MAX, STEPS_MAX, drill_length},
};
use proto::admin::v1 as pb;

use super::report::drill_target;
use crate::{
    error::{RegistryApiError, check_parsed_field},
    node::context::ApiResult,
    operations::lookup,
    store::catalog::{CatalogState, CommandRejection},
};

const REASON_CHARS_MAX: usize = 200;

pub(super) fn shorten_reason(reason: &str) -> String {
    reason.chars().take(REASON_CHARS_MAX).collect()
}

/// Shortens the reason, and gives the zone the name that its endpoints have.
pub(super) fn normalize_drill(spec: &mut pb::DrillSpec) {
    spec.reason = shorten_reason(&spec.reason);
    if let Some(scope) = spec.evacuate.as_mut().and_then(|it| it.scope.as_mut()) {
        scope.zone = Zone::normalize(&scope.zone);
    }
}

fn require(holds: bool, field: &'static str, problem: impl ToString) -> ApiResult<()> {
    match holds {
        true => Ok(()),
        false => Err(WireError::new(field, problem).into()),
    }
}

/// Rejects a drill that is invalid, names something unknown, or conflicts with a running one.
pub(super) fn validate_drill(state: &CatalogState, spec: &pb::DrillSpec, now: Timestamp) -> ApiResult<()> {
    let limit = LENGTH_MAX.as_secs();
    require(
        spec.for_seconds <= limit,
        "for_seconds",
        format!("exceeds {limit} (a day)"),
    )?;
    let guards = spec.guards.unwrap_or_default();
    let is_percentage = guards.min_success == 0.0 || (1.0..=100.0).contains(&guards.min_success);
    require(is_percentage, "guards.min_success", "must be 1 to 100, or 0 for none")?;
    let has_guard = guards.min_success > 0.0 || guards.max_p99_ms > 0;
    let problem = "cannot be combined with min_success or max_p99_ms; remove one";
    require(!(guards.disabled && has_guard), "guards.disabled", problem)?;
    match (&spec.evacuate, &spec.cut_link, &spec.gateway, &spec.fault) {
        (Some(evacuation), None, None, None) => {
            validate_steps(&evacuation.steps, drill_length(spec).as_secs())?;
            let region = validate_scope(state, &evacuation.scope.clone().unwrap_or_default())?;
            reject_if_evacuated(state, &region, now)?;
        }
        (None, Some(link), None, None) => validate_link(state, link)?,
        (None, None, Some(gateway), None) => validate_gateway(state, gateway)?,
        (None, None, None, Some(fault)) => validate_fault(state, fault)?,
        _ => require(
            false,
            "spec",
            "needs exactly one of evacuate, cut_link, gateway and fault",
        )?,
    }
    Ok(state
        .check_drill_slot(&drill_target(spec))
        .map_err(CommandRejection::Conflict)?)
}

/// Says which region, peer, gateway, service, cluster or zone of a drill does not exist now.
pub(crate) fn find_unknown_target(state: &CatalogState, spec: &pb::DrillSpec, now: Timestamp) -> Option<String> {
    let error = validate_drill(state, spec, now).err()?;
    matches!(
        error,
        RegistryApiError::NotFound { .. } | RegistryApiError::Mistyped { .. }
    )
    .then(|| error.to_string())
}

fn validate_steps(steps: &[u32], seconds: u64) -> ApiResult<()> {
    let field = "evacuate.steps";
    require(
        steps.len() <= STEPS_MAX,
        field,
        format!("has more than {STEPS_MAX} steps"),
    )?;
    let is_in_range = steps.iter().all(|step| (1..=100).contains(step));
    let is_valid = is_in_range && steps.is_sorted_by(|earlier, later| earlier < later);
    require(is_valid, field, "must be ascending percentages from 1 to 100")?;
    let problem = "would last less than 1 s each; make the drill longer";
    require(steps.len() as u64 <= seconds, field, problem)
}

/// Parses the name of this region or of a peer.
pub(super) fn parse_known_region(state: &CatalogState, name: &str) -> ApiResult<RegionId> {
    let region: RegionId = check_parsed_field("region", name.parse())?;
    if state.region() != Some(&region) {
        lookup::require_peer(state, &region)?;
    }
    Ok(region)
}

/// Requires that each field of the scope leaves an endpoint to evacuate. Returns the region.
fn validate_scope(state: &CatalogState, scope: &pb::EndpointScope) -> ApiResult<RegionId> {
    type FieldReader = fn(&Endpoint) -> String;
    let region = parse_known_region(state, &scope.region)?;
    let endpoints = state.all_endpoints().filter(|it| it.locality.region == region);
    let mut endpoints: Vec<_> = endpoints.collect();
    let fields: [(&str, &String, FieldReader); 3] = [
        ("cluster", &scope.cluster, |it| it.cluster.to_string()),
        ("zone", &scope.zone, |it| it.locality.zone.to_string()),
        ("service", &scope.service, |it| it.service.to_string()),
    ];
    for (what, name, read) in fields.into_iter().filter(|(_, name, _)| !name.is_empty()) {
        if !endpoints.iter().any(|it| read(it) == *name) {
            let hint = "it has no endpoint in the rest of the drill's scope; isthmus endpoints SERVICE lists them";
            return Err(lookup::not_found_error(
                what,
                name,
                endpoints.iter().map(|it| read(it)),
                hint,
            ));
        }
        endpoints.retain(|it| read(it) == *name);
    }
    // The effect for one service is sent only where that service is exported.
    if let Ok(service) = ServiceName::parse(&scope.service) {
        let is_reached = state.region() == Some(&region) || state.export_audience(&service).includes(&region);
        let problem =
            format!("{service} is not exported to {region}, which would not get the drill; run it in {region}");
        require(is_reached, "evacuate.scope.service", problem)?;
    }
    Ok(region)
}

fn reject_if_evacuated(state: &CatalogState, region: &RegionId, now: Timestamp) -> ApiResult<()> {
    let Some(other) = state.overrides(now).find(|other| other.region == *region) else {
        return Ok(());
    };
    let (id, origin) = (&other.id, &other.origin);
    let text = match other.is_evacuation() {
        true => format!("region {region} is already evacuated; run `isthmus evacuate --undo` in region {origin} first"),
        false => format!("region {region} is already evacuated by drill {id} of region {origin}; end it first"),
    };
    Err(CommandRejection::Conflict(text).into())
}

fn validate_link(state: &CatalogState, link: &pb::LinkCut) -> ApiResult<()> {
    let peer: RegionId = check_parsed_field("cut_link.peer", link.peer.parse())?;
    lookup::require_peer(state, &peer)?;
    let is_connected = state.region_statuses().any(|it| it.region == peer && it.connected);
    let problem = format!("{peer} is already disconnected; check it with `isthmus peer list`");
    require(is_connected, "cut_link.peer", problem)
}

fn validate_gateway(state: &CatalogState, outage: &pb::GatewayOutage) -> ApiResult<()> {
    let id: GatewayId = check_parsed_field("gateway.id", outage.id.parse())?;
    if let Some(edge) = state.edge_gateway(&outage.id) {
        let problem = "does not apply to an ingress, whose connections belong to its load balancer; remove it";
        return require(
            !outage.drain || edge.egress_service().is_some(),
            "gateway.drain",
            problem,
        );
    }

    let Some(gateway) = state.gateways().find(|gateway| gateway.id == id) else {
        let known = state.gateways().map(|gateway| gateway.id.to_string());
        let known = known.chain(state.edge_gateways().map(|it| it.id.to_string()));
        return Err(lookup::not_found_error(
            "gateway",
            id,
            known,
            "isthmus status lists them; for an ingress or egress gateway, use its workload.id",
        ));
    };
    let problem = format!("{id} belongs to region {}; run the drill there", gateway.region);
    require(state.region() == Some(&gateway.region), "gateway.id", problem)
}

fn validate_fault(state: &CatalogState, fault: &pb::FaultInjection) -> ApiResult<()> {
    let service: ServiceName = check_parsed_field("fault.service", fault.service.parse())?;
    let has_effect = fault.delay_ms > 0 || fault.error_percent > 0;
    require(has_effect, "fault", "has no effect; set delay_ms or error_percent")?;
    let limit = DELAY_MAX.as_millis();
    require(
        u128::from(fault.delay_ms) <= limit,
        "fault.delay_ms",
        format!("exceeds {limit} (a minute)"),
    )?;
    require(fault.error_percent <= 100, "fault.error_percent", "must be 0 to 100")?;
    let is_valid = fault.status == 0 || FAULT_STATUSES.contains(&fault.status) && fault.error_percent > 0;
    require(is_valid, "fault.status", "must be 500 to 599, and needs error_percent")?;
    lookup::require_service(state, &service)?;
    let is_local = state
        .endpoints(&service)
        .any(|it| state.region() == Some(&it.locality.region));
    let problem = format!("{service} has no endpoint in this region; run the drill where it has one");
    require(is_local, "fault.service", problem)?;
    let mut endpoints = state.endpoints(&service);
    let has_proxy = endpoints.any(|it| state.region() == Some(&it.locality.region) && !it.is_direct());
    let problem = format!("{service} has no proxy in this region to inject the fault; use a VirtualService's fault");
    require(has_proxy, "fault.service", problem)
}
