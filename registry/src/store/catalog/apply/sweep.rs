//! Garbage collection of expired overrides and tokens, long-unserved definitions, stale maintenance entries and removed
//! objects. Deterministic, no I/O.

use std::time::Duration;

use super::{BatchTransaction, CommandResult, collect_matching_keys};
use crate::store::catalog::CommandReply;

/// How long a definition outlives its last endpoint: longer than a redeployment, so that names keep resolving through one.
const UNSERVED_RETENTION: Duration = Duration::from_secs(600);
/// How long maintenance mode is remembered for a workload that is gone. A machine under repair comes back under the
/// same name, but a container never does.
const MAINTENANCE_RETENTION: Duration = Duration::from_secs(30 * 24 * 3600);

impl BatchTransaction<'_> {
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
            self.remove_definition(&name, &own);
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
