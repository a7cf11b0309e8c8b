//! What the calling side sees in `isthmus why`: the endpoints that its proxies report as unhealthy, and those that are
//! visible from another region.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use mesh::{
    model::{Endpoint, EndpointId, GatewayId, RegionId, ServiceEntry, View, WorkloadId},
    route::{
        self, DegradedCause, ExplanationRow, HealthObservations, HealthState, RouteSource, RouteTarget, TierKey,
        TierSteering,
        eject::FailureKind,
        report::{EndpointCondition, TierFigures, decode_health_report},
    },
};
use proto::admin::v1::EndpointLoadRequest;

use super::AdminHandler;
use crate::{
    measurements::load::keep_current_reports,
    node::cluster_rpc::{NodeClients, region_loads},
    store::catalog::CatalogState,
};

/// What proxies report about each endpoint or gateway, by ID: one condition per proxy.
#[derive(Debug, Default)]
pub(super) struct EjectionCounts {
    conditions: BTreeMap<String, Vec<Option<EndpointCondition>>>,
    pub(super) figures: Vec<(EndpointId, TierFigures)>,
}

impl EjectionCounts {
    /// A human-readable reason; `None` if no proxy reports the endpoint.
    pub(super) fn reason(&self, id: &EndpointId, is_report_only: bool) -> Option<String> {
        let reported = self.conditions.get(id.as_str())?;
        let describe = |condition: &Option<EndpointCondition>| {
            let proxies = match reported.iter().filter(|other| *other == condition).count() {
                1 => "1 proxy".to_owned(),
                count => format!("{count} proxies"),
            };
            match condition {
                Some(EndpointCondition::Ejected(fault)) => format!("ejected by {proxies}: {}", fault.as_str()),
                Some(EndpointCondition::Diverted(cause)) => format!("diverted by {proxies}: its tier {cause}"),
                Some(EndpointCondition::ErrorsEverywhere) => {
                    format!("kept in use by {proxies}: the alternatives failed requests too")
                }
                Some(EndpointCondition::Degraded(cause)) if is_report_only => {
                    format!(
                        "degraded ({}): {proxies} would try any other tier, but evidence.mode is report",
                        cause.as_str()
                    )
                }
                Some(EndpointCondition::Degraded(cause)) => {
                    format!(
                        "kept in use by {proxies}: degraded ({}), but no tier does better",
                        cause.as_str()
                    )
                }
                Some(EndpointCondition::StandbyUnreachable) => {
                    format!("standby, but {proxies} cannot connect to its tier")
                }
                _ => format!("ejected by {proxies}"),
            }
        };
        let reasons: BTreeSet<_> = reported.iter().map(describe).collect();
        Some(Vec::from_iter(reasons).join("; "))
    }

    /// A clause for the verdict, if traffic stays on failing endpoints among `rows`.
    pub(super) fn describe_errors_everywhere(&self, rows: &[ExplanationRow]) -> Option<&'static str> {
        let mut conditions = rows.iter().flat_map(|row| self.conditions(row.endpoint.as_str()));
        conditions
            .any(|condition| condition == EndpointCondition::ErrorsEverywhere)
            .then_some("; the last trial found errors in the other tiers too, so traffic stays")
    }

    /// Adds one proxy's report.
    pub(super) fn add(&mut self, entries: impl IntoIterator<Item = String>) {
        let entries = Vec::from_iter(entries);
        self.figures
            .extend(entries.iter().filter_map(|entry| TierFigures::decode(entry)));
        for (id, condition) in decode_health_report(entries) {
            self.conditions.entry(id).or_default().push(condition);
        }
    }

    /// Returns the reports as the input for planning the route from `source` to `target`.
    pub(super) fn for_route(&self, view: &View, source: &RouteSource, target: &RouteTarget) -> ReportedHealth<'_> {
        let tiers = view.service(&target.service).map(|(_, entry)| {
            let find = |name| route::find_subset(entry, view, &target.service, &source.client, name);
            let subset = target.subset.as_deref().and_then(find);
            let subset = subset.map(|subset| entry.subset(&subset.labels));
            route::group_ready_endpoints(subset.as_ref().unwrap_or(entry), &source.locality)
        });
        self.for_tiers(tiers.unwrap_or_default())
    }

    /// A tier is diverted if proxies avoid all its endpoints, and some because of a diversion. Otherwise, as when the
    /// proxies of another zone have diverted a part of it, the reported endpoints count as ejected.
    fn for_tiers(&self, tiers: BTreeMap<TierKey, BTreeMap<EndpointId, f64>>) -> ReportedHealth<'_> {
        let (mut diverted_tiers, mut probed) = (BTreeMap::new(), BTreeSet::new());
        for (tier, endpoints) in tiers {
            if endpoints.keys().all(|id| self.is_avoided(id.as_str())) {
                for id in endpoints.into_keys() {
                    if let Some(cause) = self.diversion_cause(&id) {
                        diverted_tiers.insert(tier.clone(), cause);
                        probed.insert(id);
                    }
                }
            }
        }
        ReportedHealth {
            reports: self,
            diverted_tiers,
            probed,
        }
    }

    fn conditions(&self, id: &str) -> impl Iterator<Item = EndpointCondition> {
        self.conditions.get(id).into_iter().flatten().flatten().copied()
    }

    fn diversion_cause(&self, id: &EndpointId) -> Option<DegradedCause> {
        self.conditions(id.as_str()).find_map(|condition| match condition {
            EndpointCondition::Diverted(cause) => Some(cause),
            _ => None,
        })
    }

    pub(super) fn is_avoided(&self, id: &str) -> bool {
        let mut reported = self.conditions.get(id).into_iter().flatten();
        reported.any(|condition| condition.is_none_or(EndpointCondition::is_avoided))
    }

    fn health_state(&self, id: &str) -> HealthState {
        if !self.is_avoided(id) {
            return HealthState::Up;
        }
        let fault = self.conditions(id).find_map(|condition| match condition {
            EndpointCondition::Ejected(fault) => Some(fault),
            EndpointCondition::Diverted(DegradedCause::Errors) => Some(FailureKind::ErrorRate),
            EndpointCondition::Diverted(_) => Some(FailureKind::Stalled),
            _ => None,
        });
        // Only the proxy knows the remaining time, and older proxies report no cause.
        HealthState::Out {
            left: Duration::ZERO,
            fault: fault.unwrap_or(FailureKind::Connect),
        }
    }
}

/// The proxies' reports for one route. A diverted tier is planned as a proxy plans it: unlike ejected endpoints, it
/// still counts as healthy for `maxRemotePercent`.
pub(super) struct ReportedHealth<'a> {
    reports: &'a EjectionCounts,
    diverted_tiers: BTreeMap<TierKey, DegradedCause>,
    /// The endpoints of those tiers that get probes.
    probed: BTreeSet<EndpointId>,
}

impl HealthObservations for ReportedHealth<'_> {
    fn endpoint(&self, id: &EndpointId) -> HealthState {
        match self.probed.contains(id) {
            true => HealthState::Up,
            false => self.reports.health_state(id.as_str()),
        }
    }

    fn gateway(&self, id: &GatewayId) -> HealthState {
        self.reports.health_state(id.as_str())
    }

    fn steering(&self, tier: &TierKey) -> TierSteering {
        let diverted = self.diverted_tiers.get(tier).copied();
        TierSteering {
            keep: if diverted.is_some() { 0.0 } else { 1.0 },
            diverted,
            ..TierSteering::default()
        }
    }
}

impl AdminHandler {
    /// Ejections by the proxy `source` or, if that is not a workload, by all proxies in this region.
    pub(super) async fn collect_ejections(&self, state: &CatalogState, source: &str) -> EjectionCounts {
        let named = WorkloadId::parse(source).ok().filter(|id| state.workload(id).is_some());
        let mut reports = self.context.replica.region_ejections().await;
        if let Some(id) = named {
            // However old its conclusions are, they decide where its next request goes.
            reports.retain(|report| report.proxy == id);
        } else if !reports.is_empty() {
            let (mut nodes, request) = (NodeClients::default(), EndpointLoadRequest { clients: true });
            let loads = Box::pin(region_loads(&self.context, &mut nodes, request)).await;
            keep_current_reports(state, &loads.clients, &mut reports);
        }
        let mut ejected = EjectionCounts::default();
        reports.into_iter().for_each(|report| ejected.add(report.ids));
        ejected
    }
}

/// An endpoint that another region cannot or may not see, with the reason.
pub(super) type HiddenEndpoint = (Arc<Endpoint>, String);

/// Splits `entry` into the endpoints that `region` is known to see and the rest.
pub(super) fn split_by_visibility(
    region: &RegionId,
    own: &RegionId,
    entry: &ServiceEntry,
) -> (ServiceEntry, Vec<HiddenEndpoint>) {
    let (mut shown, mut hidden) = (entry.clone(), Vec::new());
    let is_exported = entry.service.as_ref().is_some_and(|it| it.exported_to.includes(region));
    for (id, endpoint) in &entry.endpoints {
        let origin = &endpoint.locality.region;
        let reason = if origin == own {
            format!("not exported to {region}")
        } else {
            format!("{origin} decides whether {region} sees it")
        };
        if origin != region && !(origin == own && is_exported) {
            shown.endpoints.remove(id);
            hidden.push((Arc::clone(endpoint), reason));
        }
    }
    (shown, hidden)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn collect_reports(proxies: &[&[&str]]) -> EjectionCounts {
        let mut reports = EjectionCounts::default();
        for entries in proxies {
            reports.add(entries.iter().map(ToString::to_string));
        }
        reports
    }

    fn id(text: &str) -> EndpointId {
        EndpointId::parse(text).unwrap()
    }

    #[test]
    fn reason_counts_the_proxies_of_each_cause() {
        let errors: &[&str] = &["ep-1", "ep-1=ejected-errors"];
        let reports = collect_reports(&[errors, errors, &["ep-1", "ep-2=errors-everywhere"]]);
        assert_eq!(
            reports.reason(&id("ep-1"), false).unwrap(),
            "ejected by 1 proxy; ejected by 2 proxies: only error responses"
        );
        assert!(matches!(
            reports.health_state("ep-1"),
            HealthState::Out {
                fault: FailureKind::Errors,
                ..
            }
        ));
        assert!(
            reports
                .reason(&id("ep-2"), false)
                .unwrap()
                .starts_with("kept in use by 1 proxy")
        );
        assert_eq!(reports.health_state("ep-2"), HealthState::Up);
        assert_eq!(reports.reason(&id("ep-3"), false), None);
    }

    #[test]
    fn tier_is_diverted_only_if_all_its_endpoints_are_avoided() {
        let reports = collect_reports(&[&["ep-1", "ep-2", "ep-1=diverted-slow", "ep-2=diverted-slow"]]);
        let endpoints = |ids: &[&str]| ids.iter().map(|text| (id(text), 1.0)).collect();
        let health = reports.for_tiers(BTreeMap::from([
            (TierKey::Zone, endpoints(&["ep-1"])),
            (TierKey::Region, endpoints(&["ep-2", "ep-3"])),
        ]));
        assert_eq!(health.steering(&TierKey::Zone).diverted, Some(DegradedCause::Slow));
        assert_eq!(health.endpoint(&id("ep-1")), HealthState::Up);
        assert_eq!(health.steering(&TierKey::Region), TierSteering::default());
        assert!(matches!(health.endpoint(&id("ep-2")), HealthState::Out { .. }));
    }
}
