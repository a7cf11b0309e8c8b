//! The services and subsets that take a service's traffic while no region can serve it. Deterministic, no I/O.

use super::{
    CandidateRank, ClientAttributes, FailoverPlan, FailoverPolicies, RouteQuery, RouteTarget,
    table::{canary::find_active_rollout, find_target},
};
use crate::{
    model::ServiceName,
    rules::{
        NO_SELECTOR, RouteDestination, RuleHost,
        rollout::{RolloutPhase, rollout_version},
    },
    view::{ServiceEntry, View},
};

/// Resolves the fallbacks of a target, in order. The exclusions of the service apply to them too.
#[must_use]
pub fn list_fallbacks(view: &View, target: &RouteTarget, client: &ClientAttributes) -> Vec<RouteTarget> {
    let policies = FailoverPolicies::for_service(view, &target.service);
    if target.region.is_some() || is_canary(view, target) {
        return Vec::new();
    }
    let twin = find_twin(view, target);
    let resolved = twin.iter().chain(policies.fallback()).filter_map(|to| {
        let mut found =
            find_target(view, to, Some(target.port), client).or_else(|| find_target(view, to, None, client))?;
        found.routed_from.clone_from(&target.routed_from);
        if found.service != target.service && policies.has_exclusions() {
            // A target carries the exclusions of one service, and none may be lost.
            if target
                .routed_from
                .as_ref()
                .is_some_and(|front| !policies.has_exclusions_of(&FailoverPolicies::for_service(view, front)))
            {
                return None;
            }
            found.routed_from = Some(target.service.clone());
        }
        Some(found)
    });
    resolved
        .filter(|it| it != target && it.protocol.is_http() == target.protocol.is_http())
        .collect()
}

/// Finds a service that selects the same pods and routes to the target, as Flagger's `pay` does to `pay-primary`. Its
/// endpoints in other regions stand in for a target that is not imported.
fn find_twin(view: &View, target: &RouteTarget) -> Option<RouteDestination> {
    let (name, (service, _)) = (&target.service, view.service(&target.service)?);
    let own = view
        .local_object("ServiceSelector", name.namespace(), name.name())?
        .rule
        .service_selector()?;
    if target.subset.is_some() || service.origins.len() > 1 || own.labels.get(NO_SELECTOR.0) == Some(NO_SELECTOR.1) {
        return None;
    }
    let leads_here = |other: &ServiceName| {
        let objects = view
            .entry_of(other)
            .into_iter()
            .flat_map(|entry| entry.rulings.values());
        let rules = objects
            .filter_map(|it| it.rule.routes())
            .flat_map(|routes| &routes.rules);
        rules
            .flat_map(|rule| rule.action.backends())
            .any(|it| it.to.host.service() == Some(name))
    };
    let mut others = view
        .local_objects_in("ServiceSelector", name.namespace())
        .filter_map(|it| it.rule.service_selector());
    let twin = others.find(|it| {
        it.labels == own.labels && it.ports == own.ports && it.service != *name && leads_here(&it.service)
    })?;
    Some(RouteDestination {
        host: RuleHost::Service(twin.service.clone()),
        port: Some(target.port),
        subset: None,
    })
}

/// A fallback would hide the failures that must roll a canary back.
fn is_canary(view: &View, target: &RouteTarget) -> bool {
    let rollout = view
        .entry_of(&target.service)
        .and_then(|entry| find_active_rollout(entry, view.region()));
    let version = target.subset.as_deref().and_then(rollout_version);
    rollout.is_some_and(|(_, it)| it.progress.phase != RolloutPhase::Done && version == Some(&*it.progress.to))
}

impl FailoverPlan {
    /// Whether all endpoints are ejected, unhealthy or gone.
    #[doc(hidden)]
    #[must_use]
    pub fn is_down(&self) -> bool {
        self.candidates().all(|it| it.rank >= CandidateRank::Ejected)
    }
}

impl RouteTarget {
    /// Formats as `pay.shop v2`.
    pub(super) fn describe(&self) -> String {
        match self.subset.as_deref() {
            Some(subset) => format!("{} {}", self.service, rollout_version(subset).unwrap_or(subset)),
            None => self.service.to_string(),
        }
    }

    /// Repeats a query for this target, whose endpoints are in `entry`.
    pub(super) fn as_query<'a>(&'a self, query: &RouteQuery<'a>, entry: &'a ServiceEntry) -> RouteQuery<'a> {
        RouteQuery {
            entry,
            port: self.port,
            subset: self.subset.as_deref(),
            routed_from: self.routed_from.as_ref(),
            ..*query
        }
    }
}
