//! Builds route entries for an ingress, whose rules belong to a listener and not to a service. Deterministic, no I/O.

use std::sync::Arc;

use super::{
    RouteEntry,
    canary::{find_active_rollout, split_rule},
};
use crate::{
    model::{ObjectId, ServiceName},
    route::{ClientAttributes, RouteTarget, find_subset, matcher},
    rules::{PathPrefixFilter, RouteDestination, RouteRule},
    view::View,
};

pub(crate) struct IngressCompiler<'a> {
    pub(crate) view: &'a View,
    pub(crate) client: &'a ClientAttributes,
    pub(crate) is_permitted: &'a dyn Fn(&RouteDestination) -> bool,
}

impl IngressCompiler<'_> {
    /// Returns the entries of a rule, in order: several if a rollout has testers. `matches` are those that apply.
    pub(crate) fn compile(&self, id: &ObjectId, rule: &Arc<RouteRule>, matches: Box<[usize]>) -> Vec<RouteEntry> {
        let find_rollout =
            |service: &ServiceName| find_active_rollout(self.view.entry_of(service)?, self.view.region());
        let split = split_rule(rule, &matches, find_rollout);
        if split.is_empty() {
            return vec![self.build_entry(id, Arc::clone(rule), matches)];
        }
        let build = |rule: RouteRule| {
            let matches = (0..rule.matches.len()).collect();
            self.build_entry(id, Arc::new(rule), matches)
        };
        split.into_iter().map(build).collect()
    }

    fn build_entry(&self, id: &ObjectId, rule: Arc<RouteRule>, matches: Box<[usize]>) -> RouteEntry {
        RouteEntry {
            name: format!("{id}, {}", rule.name).into(),
            stem: PathPrefixFilter::common(matches.iter().map(|at| rule.matches[*at].path_prefix())),
            matches,
            undefined_subset_at: None,
            targets: rule.action.backends().iter().map(|it| self.resolve(&it.to)).collect(),
            mirrors: rule.mirrors.iter().map(|it| self.resolve(&it.to)).collect(),
            rule,
        }
    }

    pub(crate) fn resolve(&self, to: &RouteDestination) -> Option<RouteTarget> {
        let name = to.host.service().filter(|_| (self.is_permitted)(to))?;
        let (service, entry) = self.view.service(name)?;
        let (port, protocol) = matcher::choose_port(service, to.port).ok()?;
        if let Some(subset) = to.subset.as_deref() {
            find_subset(entry, self.view.region(), name, self.client, subset)?;
        }
        Some(RouteTarget {
            service: service.name.clone(),
            port,
            protocol,
            region: None,
            subset: to.subset.as_deref().map(Into::into),
            routed_from: None,
        })
    }
}
