//! Turns the difference between two catalog states into human-readable events. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use mesh::{
    identity::TrustBundle,
    model::{
        CatalogResource, ConfigObject, EndpointState, ExportAudience, Gateway, ObjectId, RegionId, RegionStatus,
        ResourceKey, Revision, Service, ServiceName, Tenant, Timestamp, TrafficOverride,
    },
    rules::drill_effect::{self, DrillAction},
};
use serde_json::Value;

use super::log::{ChangeEvent, EndpointCounts, EventDetail};
use crate::store::catalog::{CatalogState, parse_drill_effect};

/// Returns the events for the changed `keys`, in time order. A key may appear several times.
pub(super) fn diff_events(
    before: &CatalogState,
    after: &CatalogState,
    keys: Vec<(&ResourceKey, Timestamp)>,
) -> Vec<ChangeEvent> {
    let (mut endpoints, mut newest) = (BTreeMap::new(), BTreeMap::new());
    for (key, at) in keys {
        match key {
            ResourceKey::Endpoint(service, _) => endpoints.insert(service, at),
            _ => newest.insert(key, at),
        };
    }
    let describe = |(key, at)| event_for_key(before, after, key, at);
    let mut events: Vec<_> = newest.into_iter().filter_map(describe).collect();
    for (service, at) in endpoints {
        let [old, new] = [before, after].map(|state| endpoint_counts_by_region(state, service));
        for region in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
            let [before, after] = [&old, &new].map(|counts| counts.get(region).copied().unwrap_or_default());
            if before != after {
                let region = region.clone();
                let what = EventDetail::Endpoints { region, before, after };
                events.push(ChangeEvent {
                    services: vec![service.clone()],
                    ..new_event("endpoints", service, what, at)
                });
            }
        }
    }
    events.sort_by_key(|event| event.at);
    events
}

pub(super) fn new_event(kind: &'static str, name: &dyn ToString, what: EventDetail, at: Timestamp) -> ChangeEvent {
    ChangeEvent {
        at,
        until: at,
        kind: kind.into(),
        name: name.to_string(),
        what,
        by: String::new(),
        services: Vec::new(),
    }
}

fn endpoint_counts_by_region(state: &CatalogState, service: &ServiceName) -> BTreeMap<RegionId, EndpointCounts> {
    let mut counts_by_region = BTreeMap::<_, EndpointCounts>::new();
    for endpoint in state.endpoints(service) {
        let counts = counts_by_region.entry(endpoint.locality.region.clone()).or_default();
        counts.all += 1;
        counts.ready += usize::from(endpoint.state == EndpointState::Ready);
    }
    counts_by_region
}

fn event_for_key(before: &CatalogState, after: &CatalogState, key: &ResourceKey, at: Timestamp) -> Option<ChangeEvent> {
    let (old, new) = (before.resource(key), after.resource(key));
    if old == new {
        return None;
    }
    let text = match (&old, &new) {
        (_, Some(CatalogResource::Service(new))) => describe_service(old.as_ref(), new),
        (_, Some(CatalogResource::Gateway(new))) => describe_gateway(old.as_ref(), new),
        (_, Some(CatalogResource::ForeignDomain(_))) => Some(old.as_ref().map_or("added", |_| "changed").to_owned()),
        (_, Some(CatalogResource::Bundle(new))) => describe_bundle(old.as_ref(), new),
        // A renewal changes only the expiry.
        (Some(CatalogResource::Override(old)), Some(CatalogResource::Override(new))) if old.percent == new.percent => {
            None
        }
        (_, Some(CatalogResource::Override(new))) => Some(describe_drill(new)),
        (_, Some(CatalogResource::Tenant(new))) => describe_tenant(old.as_ref(), new),
        (_, Some(CatalogResource::Region(new))) if after.region() != Some(&new.region) => {
            describe_peer(old.as_ref(), new)
        }
        (_, Some(CatalogResource::Object(new))) => Some(describe_object(old.is_some(), new)),
        (Some(CatalogResource::Override(old)), None) if old.is_evacuation() => {
            Some(format!("evacuation of {} undone", old.region))
        }
        (_, Some(CatalogResource::Revocation(id))) => Some(match after.revocation(id)?.reason.as_str() {
            "" => "revoked".to_owned(),
            reason => format!("revoked: {reason}"),
        }),
        (Some(CatalogResource::Revocation(_)), None) => Some("no longer revoked".to_owned()),
        (Some(CatalogResource::Override(_)), None) => Some("ended".to_owned()),
        (Some(_), None) => Some("removed".to_owned()),
        _ => None,
    };
    let event = |kind, name: &dyn ToString| Some(new_event(kind, name, EventDetail::Text(text.clone()?), at));
    match key {
        ResourceKey::Service(name) => {
            let is_export = is_export_change(old.as_ref(), new.as_ref());
            let mut event = event(if is_export { "export" } else { "service" }, name)?;
            event.services.push(name.clone());
            Some(event)
        }
        ResourceKey::Gateway(id) => event("gateway", id),
        ResourceKey::Bundle(domain) | ResourceKey::ForeignDomain(domain) => event("trust", domain),
        ResourceKey::Revocation(id) if id.is_lapse_notice() => None,
        ResourceKey::Revocation(id) => Some(ChangeEvent {
            by: after.revocation(id).map(|it| it.by.clone()).unwrap_or_default(),
            ..event("revocation", id)?
        }),
        ResourceKey::Override(id) => event("drill", id),
        ResourceKey::Tenant(id) => event("tenant", id),
        ResourceKey::Region(region) => event("peer", region),
        ResourceKey::Object(id) if id.kind() == drill_effect::KIND => describe_effect(id, old, new, at),
        // Kubernetes controllers write these object kinds, so only their effects are reported as events.
        ResourceKey::Object(id) if ["ServiceSelector", "ClusterExport"].contains(&id.kind()) => None,
        ResourceKey::Object(id) => {
            let hold = after.object_history(id).or_else(|| before.object_history(id))?;
            event("object", &format_object_title(id, after.region())).map(|event| ChangeEvent {
                by: hold.newest().by.clone(),
                // A removed object references no services, so use its previous ones.
                services: match before.object_history(id) {
                    Some(before) if hold.about.is_empty() => before.about.clone(),
                    _ => hold.about.clone(),
                },
                ..event
            })
        }
        ResourceKey::Endpoint(..) => None,
    }
}

/// Reports the start, steps and end of a drill's effect, but not its renewals.
fn describe_effect(
    id: &ObjectId,
    old: Option<CatalogResource>,
    new: Option<CatalogResource>,
    at: Timestamp,
) -> Option<ChangeEvent> {
    let [old, new] = [old, new].map(|resource| match resource? {
        CatalogResource::Object(object) => parse_drill_effect(object),
        _ => None,
    });
    let effect = new.as_ref().or(old.as_ref())?;
    let text = match (&old, &new, &effect.action) {
        // The drill's override has events of its own.
        (_, _, DrillAction::Evacuate { scope, .. }) if scope.is_whole_region() => return None,
        (Some(old), Some(_), action) if old.action == *action => return None,
        (_, Some(_), _) => effect.describe(),
        (_, None, _) => "ended".to_owned(),
    };
    Some(ChangeEvent {
        services: effect.service().into_iter().cloned().collect(),
        ..new_event("drill", &id.name(), EventDetail::Text(text), at)
    })
}

/// Formats as `VirtualService shop/pay`, plus the region for imported objects.
fn format_object_title(id: &ObjectId, own: Option<&RegionId>) -> String {
    let title = format!("{} {}/{}", id.kind(), id.namespace(), id.name());
    match id.region() {
        region if own == Some(region) => title,
        region => format!("{title} of {region}"),
    }
}

fn is_export_change(old: Option<&CatalogResource>, new: Option<&CatalogResource>) -> bool {
    matches!((old, new), (Some(CatalogResource::Service(old)), Some(CatalogResource::Service(new))) if old.exported_to != new.exported_to)
}

fn describe_service(old: Option<&CatalogResource>, new: &Service) -> Option<String> {
    let Some(CatalogResource::Service(old)) = old else {
        return Some("added".to_owned());
    };
    if old.exported_to != new.exported_to {
        return Some(match &new.exported_to {
            ExportAudience::Nobody => "no longer exported".to_owned(),
            ExportAudience::Everybody => "exported to all peers".to_owned(),
            ExportAudience::Regions(regions) => {
                let regions: Vec<_> = regions.iter().map(RegionId::as_str).collect();
                format!("exported to {}", regions.join(", "))
            }
        });
    }
    if old.ports != new.ports {
        let ports: Vec<_> = new.ports.iter().map(|port| port.number.to_string()).collect();
        return Some(format!("has ports {}", ports.join(", ")));
    }
    (old.conflict != new.conflict && !new.conflict.is_empty()).then(|| new.conflict.clone())
}

fn describe_gateway(old: Option<&CatalogResource>, new: &Gateway) -> Option<String> {
    match old {
        Some(CatalogResource::Gateway(old)) if old.state == new.state => None,
        _ => Some(format!("{} in {}", new.state.as_str(), new.region)),
    }
}

fn describe_bundle(old: Option<&CatalogResource>, new: &TrustBundle) -> Option<String> {
    let anchors = new.anchors().len();
    let roots = if anchors == 1 { "root" } else { "roots" };
    match old {
        Some(CatalogResource::Bundle(old)) if old.anchors().eq(new.anchors()) => None,
        Some(_) => Some(format!("trusted by {anchors} {roots} from now on")),
        None => Some(format!("trusted, by {anchors} {roots}")),
    }
}

fn describe_drill(new: &TrafficOverride) -> String {
    let (reason, colon) = (&new.reason, if new.reason.is_empty() { "" } else { ": " });
    let (percent, region) = (new.percent, &new.region);
    if new.is_evacuation() {
        return format!(
            "{region} is evacuated until region {} undoes it{colon}{reason}",
            new.origin
        );
    }
    format!("{percent} % of {region}'s requests go elsewhere{colon}{reason}")
}

/// Reports the drills that got their verdict after revision `cursor`.
pub(super) fn verdict_events(before: &CatalogState, after: &CatalogState, cursor: Revision) -> Vec<ChangeEvent> {
    let finished = after.drill_runs().filter(|(id, record)| {
        let was_final = || before.drill_run(id).is_some_and(|old| old.run.phase.is_final());
        record.revision > cursor && record.run.phase.is_final() && !was_final()
    });
    let events = finished.map(|(id, record)| {
        let run = record.run.decode_report();
        let text = format!("{}: {}", run.outcome, run.verdict.unwrap_or_default().text);
        new_event("drill", id, EventDetail::Text(text), record.updated_at)
    });
    events.collect()
}

fn describe_tenant(old: Option<&CatalogResource>, new: &Tenant) -> Option<String> {
    let limit = |tenant: &Tenant| match tenant.quota.requests_per_second {
        0.0 => "no limit".to_owned(),
        rate => format!("{rate} requests/s"),
    };
    match old {
        Some(CatalogResource::Tenant(old)) if limit(old) != limit(new) => {
            Some(format!("may send {}; before: {}", limit(new), limit(old)))
        }
        Some(_) => Some("changed".to_owned()),
        None => Some(format!("added, {}", limit(new))),
    }
}

fn describe_peer(old: Option<&CatalogResource>, new: &RegionStatus) -> Option<String> {
    let is_connected = |resource: &CatalogResource| matches!(resource, CatalogResource::Region(old) if old.connected);
    match (old, new.connected) {
        (None, _) => Some("joined".to_owned()),
        (Some(old), true) if !is_connected(old) => Some("connected".to_owned()),
        (Some(old), false) if is_connected(old) => Some("connection lost".to_owned()),
        _ => None,
    }
}

fn describe_object(existed: bool, new: &ConfigObject) -> String {
    if new.id.kind() == "RolloutState" {
        let body: Value = serde_json::from_str(&new.body).unwrap_or_default();
        let (to, weight) = (body["spec"]["to"].as_str(), body["spec"]["weight"].as_u64());
        if let (Some(to), Some(weight)) = (to, weight) {
            return format!("{to} gets {weight} % of requests");
        }
    }
    if existed { "changed" } else { "created" }.to_owned()
}
