//! Garbage collection of expired overrides and tokens, long-unserved definitions, stale maintenance entries and removed
//! objects. Deterministic, no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mesh::{
    model::{Namespace, ServiceName},
    rules::NO_SELECTOR,
};
use serde_json::Value;

use super::{BatchTransaction, CommandResult, collect_matching_keys};
use crate::store::catalog::{CommandReply, SELECTOR, level::FALLBACK_LEVEL};

/// How long a definition outlives its last endpoint: longer than a redeployment, so that names keep resolving through one.
const UNSERVED_RETENTION: Duration = Duration::from_secs(600);
/// How long maintenance mode is remembered for a workload that is gone. A machine under repair comes back under the
/// same name, but a container never does.
const MAINTENANCE_RETENTION: Duration = Duration::from_secs(30 * 24 * 3600);

impl BatchTransaction<'_> {
    /// Reads plain JSON, because the parsers of two releases could disagree.
    fn has_fallback(&self, service: &ServiceName) -> bool {
        let policies = self.state.objects_of_kind("FailoverPolicy");
        let mut own =
            policies.filter(|it| it.id.namespace() == service.namespace() && self.state.is_own_region(it.id.region()));
        self.state.level() >= FALLBACK_LEVEL
            && own.any(|policy| {
                let body: Value = serde_json::from_str(&policy.body).unwrap_or_default();
                let name = body["spec"]["service"].as_str().and_then(|host| host.split('.').next());
                body["spec"]["fallback"][0].is_object()
                    && name.is_some_and(|it| it.eq_ignore_ascii_case(service.name()))
            })
    }

    /// Returns the names and specs of this region's objects.
    fn read_specs(&self, kind: &str, namespace: &Namespace) -> Vec<(String, Value)> {
        let mut specs = Vec::new();
        for object in self.state.objects_of_kind(kind) {
            if object.id.namespace() == namespace && self.state.is_own_region(object.id.region()) {
                let body: Value = serde_json::from_str(&object.body).unwrap_or_default();
                specs.push((object.id.name().to_owned(), body["spec"].clone()));
            }
        }
        specs
    }

    /// Lists the services that select the same pods and share a route, like Flagger's `pay` and `pay-primary`. Their
    /// failover needs both definitions: one for its cluster IP, and the other as the route's backend.
    fn list_twins(&self, namespace: &Namespace) -> Vec<String> {
        let mut twins = Vec::new();
        if self.state.level() < FALLBACK_LEVEL {
            return twins;
        }
        let selectors = BTreeMap::from_iter(self.read_specs(SELECTOR, namespace));
        let kinds = ["VirtualService", "HTTPRoute", "GRPCRoute", "TCPRoute", "TLSRoute"];
        for (_, route) in kinds.into_iter().flat_map(|kind| self.read_specs(kind, namespace)) {
            let mut groups = BTreeMap::<_, Vec<String>>::new();
            for name in list_first_labels(&route) {
                if let Some(spec) = selectors.get(name)
                    && spec["selector"][NO_SELECTOR.0] != NO_SELECTOR.1
                {
                    let key = (spec["selector"].to_string(), spec["ports"].to_string());
                    groups.entry(key).or_default().push(name.to_owned());
                }
            }
            twins.extend(groups.into_values().filter(|names| names.len() > 1).flatten());
        }
        twins
    }

    pub(super) fn sweep_expired(&mut self) -> CommandResult {
        let own = self.own_region()?;
        let at = self.at;
        for id in collect_matching_keys(&self.state.drills, |drill| !drill.order.is_active(at)) {
            self.set_drill(&id, None);
        }
        for id in collect_matching_keys(&self.state.overrides, |order| !order.is_active(at)) {
            self.set_override(&id, None);
        }
        for digest in collect_matching_keys(&self.state.tokens, |token| token.expires_at <= at) {
            self.set_token(&digest, None);
        }
        let unserved = collect_matching_keys(&self.state.definitions, |origins| {
            let empty_since = origins.get(&own).and_then(|definition| definition.empty_since);
            empty_since.is_some_and(|since| at.since(since) >= UNSERVED_RETENTION)
        });
        let mut twins = BTreeMap::<Namespace, Vec<String>>::new();
        for name in unserved {
            let kept = twins
                .entry(name.namespace().clone())
                .or_insert_with(|| self.list_twins(name.namespace()));
            if !kept.iter().any(|it| it == name.name()) && !self.has_fallback(&name) {
                self.remove_definition(&name, &own);
            }
        }
        for id in collect_matching_keys(&self.state.maintenance, |since| {
            at.since(*since) >= MAINTENANCE_RETENTION
        }) {
            if !self.state.workloads.contains_key(&id) {
                self.put_maintenance(&id, None);
            }
        }
        self.sweep_objects();
        self.sweep_operators();
        self.sweep_lapse_notices();
        Ok(CommandReply::Done)
    }
}

/// Returns each string up to its first dot, which includes the names of all services that a route refers to.
fn list_first_labels(value: &Value) -> BTreeSet<&str> {
    match value {
        Value::String(text) => text.split('.').take(1).collect(),
        Value::Array(items) => items.iter().flat_map(list_first_labels).collect(),
        Value::Object(fields) => fields.values().flat_map(list_first_labels).collect(),
        _ => BTreeSet::new(),
    }
}
