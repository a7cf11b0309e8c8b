//! Tracks workloads without a service whose lease has expired. They have no clients and send no reports, so no
//! service's health shows that their requests fail. Deterministic, no I/O.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use mesh::model::WorkloadId;
use parking_lot::Mutex;
use proto::admin::v1::NodeFinding;

use crate::store::catalog::{CatalogState, LeaseHolderId};

/// After this, the machine was more likely removed without a shutdown.
const RETENTION: Duration = Duration::from_secs(900);
/// More than an operator reads.
const CLIENTS_MAX: usize = 16;

/// The epoch of each expired lease, and when it expired. A leaf lock.
#[derive(Debug, Default)]
pub(crate) struct LostClients(Mutex<BTreeMap<WorkloadId, (u64, Instant)>>);

impl LostClients {
    /// `before` still has the lease.
    pub(crate) fn record_expiry(&self, before: &CatalogState, holder: &LeaseHolderId, now: Instant) {
        let mut lost = self.0.lock();
        if let LeaseHolderId::Workload(id) = holder
            && let Some(workload) = before.workload(id).filter(|it| it.lease.services.is_empty())
            && lost.len() < CLIENTS_MAX
        {
            lost.insert(id.clone(), (workload.epoch, now));
        }
    }

    pub(crate) fn prune(&self, state: &CatalogState, now: Instant) {
        let mut lost = self.0.lock();
        lost.retain(|id, (epoch, at)| {
            // A follower may not have applied the expiry yet.
            let has_returned = state.workload(id).is_some_and(|it| it.epoch > *epoch);
            !has_returned && now.saturating_duration_since(*at) < RETENTION
        });
    }

    pub(crate) fn list_findings(&self) -> Vec<NodeFinding> {
        let describe = |id| NodeFinding {
            name: "proxy-lost".to_owned(),
            is_fault: false,
            seen: format!("the proxy of workload {id} stopped responding without a shutdown"),
            next: "check its machine and its log; if it was removed, this warning ends after 15 minutes".to_owned(),
        };
        self.0.lock().keys().map(WorkloadId::to_string).map(describe).collect()
    }
}
