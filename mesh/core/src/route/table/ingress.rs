//! Builds route entries for an ingress, whose rules belong to a listener and not to a service. Deterministic, no I/O.

use std::sync::Arc;

use super::{
    RouteEntry,
    canary::{find_active_rollout, split_rule},
    find_target,
};
use crate::{
    model::{ObjectId, ServiceName},
    route::{ClientAttributes, ExternalResolver, RouteTarget},
    rules::{RouteDestination, RouteRule},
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
        let external = ExternalResolver::new(self.view, id, self.client, None);
        let build =
            |(rule, matches)| RouteEntry::new(id, rule, matches, |to| self.resolve(to), |to| external.resolve(to).ok());
        split_rule(rule, matches, find_rollout).into_iter().map(build).collect()
    }

    pub(crate) fn resolve(&self, to: &RouteDestination) -> Option<RouteTarget> {
        let port = self.view.backend_pool(to).and_then(|pool| pool.ports.first().copied());
        find_target(self.view, to, port, self.client).filter(|_| (self.is_permitted)(to))
    }
}
