//! Garbage collection of expired overrides and tokens, long-unserved definitions, stale maintenance entries and removed
//! objects. Deterministic, no I/O.

use std::time::Duration;

use mesh::model::ServiceName;
use serde_json::Value;

use super::{BatchTransaction, CommandResult, collect_matching_keys};
use crate::store::catalog::{CommandReply, level::FALLBACK_LEVEL};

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

    pub(super) fn sweep_expired(&mut self) -> CommandResult {
        let own = self.own_region()?;
        let at = self.at;
        for id in collect_matching_keys(&self.state.drills, |drill| !drill.order.is_active(at)) {
            self.set_drill(&id, None);
        }
        for id in collect_matching_keys(&self.state.overrides, |order| !order.is_active(at)) {
            self.set_override(&id, None);
        }
        for digest in collect_matching_keys(&self.state.tokens, |token| token.expires_at <= at || token.uses == 0) {
            self.set_token(&digest, None);
        }
        let unserved = collect_matching_keys(&self.state.definitions, |origins| {
            let empty_since = origins.get(&own).and_then(|definition| definition.empty_since);
            empty_since.is_some_and(|since| at.since(since) >= UNSERVED_RETENTION)
        });
        for name in unserved {
            if !self.has_fallback(&name) {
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
