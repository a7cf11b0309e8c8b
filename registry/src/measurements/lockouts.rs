//! The machines that have asked this node to rejoin and were refused, for `isthmus doctor`.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mesh::{
    identity::{SpiffeId, SystemRole, system},
    model::WorkloadId,
    runtime::clock,
};
use parking_lot::Mutex;
use proto::admin::v1::NodeFinding;
use tokio::time::Instant;

use crate::store::catalog::CatalogState;

/// A refused process exits, and its supervisor may give up on it overnight.
const RETENTION: Duration = Duration::from_secs(24 * 3600);
const MACHINES_MAX: usize = 256;
const FINDING: &str = "machine-locked-out";

/// An identity with its workload ID.
type MachineKey = (SpiffeId, Option<Arc<str>>);

/// When each machine last asked, and what is wrong. The lock is a leaf.
#[derive(Default)]
pub(crate) struct LockoutTable(Mutex<BTreeMap<MachineKey, Lockout>>);

struct Lockout {
    at: Instant,
    from: String,
    cause: String,
    epoch: Option<u64>,
}

/// The epoch of a machine's lease. A gateway has no name, so any that attaches later is taken for it.
fn newest_epoch(state: &CatalogState, (_, name): &MachineKey) -> Option<u64> {
    match name {
        Some(name) => Some(state.workload(&WorkloadId::parse(name).ok()?)?.epoch),
        None => state.gateway_leases().map(|(_, hold)| hold.epoch).max(),
    }
}

impl LockoutTable {
    pub(crate) fn record(&self, state: &CatalogState, machine: MachineKey, from: &str, cause: String) {
        let mut machines = self.0.lock();
        machines.retain(|key, it| it.at.elapsed() < RETENTION && *key != machine);
        if machines.len() < MACHINES_MAX {
            let epoch = newest_epoch(state, &machine);
            machines.insert(
                machine,
                Lockout {
                    at: clock::now(),
                    from: from.to_owned(),
                    cause,
                    epoch,
                },
            );
        }
    }

    /// Forgets the machines that are back, through whichever node, and lists the others.
    pub(crate) fn list(&self, state: &CatalogState) -> Vec<NodeFinding> {
        let mut machines = self.0.lock();
        machines.retain(|machine, it| it.at.elapsed() < RETENTION && newest_epoch(state, machine) <= it.epoch);
        let describe = |((id, name), Lockout { from, cause, .. }): (&MachineKey, &Lockout)| {
            let (namespace, account) = id
                .workload()
                .filter(|_| system::parse_system_role(id) != Some(SystemRole::Registry))?;
            let machine = name
                .as_ref()
                .map_or_else(|| "a gateway".to_owned(), |name| format!("workload {name}"));
            let command = format!("isthmus token --namespace {namespace} --service-account {account}");
            Some(NodeFinding {
                name: FINDING.to_owned(),
                is_fault: false,
                seen: format!("{machine} at {from} cannot rejoin: {cause}"),
                next: format!(
                    "if it is yours, put the output of `{command}` in its identity.token_file, and restart it"
                ),
            })
        };
        // Anyone who has seen a certificate can be refused in its name.
        let since = state.own_history().snapshot_epoch;
        let is_running = |name: &str| {
            WorkloadId::parse(name)
                .is_ok_and(|id| state.workload(&id).is_some_and(|it| !it.unverified && it.epoch > since))
        };
        let overflow = (machines.len() >= MACHINES_MAX).then(|| NodeFinding {
            name: FINDING.to_owned(),
            is_fault: false,
            seen: format!("more machines may be locked out: this node tracks only {MACHINES_MAX}"),
            next: "check the logs of the proxies and gateways that are missing".to_owned(),
        });
        machines
            .iter()
            .filter(|((_, name), _)| !name.as_deref().is_some_and(is_running))
            .filter_map(describe)
            .chain(overflow)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::catalog::testing::TestCatalog;

    #[test]
    fn full_table_is_reported() {
        let (table, catalog) = (LockoutTable::default(), TestCatalog::new("eu"));
        let id = SpiffeId::parse("spiffe://eu/ns/shop/sa/pay").unwrap();
        for count in 1..MACHINES_MAX + 3 {
            let machine = (id.clone(), Some(Arc::from(format!("pay-{count}"))));
            table.record(&catalog.state, machine, "10.0.0.1", "expired".to_owned());

            let findings = table.list(&catalog.state);
            let is_reported = findings.iter().any(|it| it.seen.starts_with("more machines"));
            assert_eq!(is_reported, count >= MACHINES_MAX);
            assert!(findings.len() <= MACHINES_MAX + 1);
        }
    }
}
