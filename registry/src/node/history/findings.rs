//! Reports copies, unfinished restores and moved nodes to `isthmus doctor`.

use std::time::Duration;

use mesh::runtime::clock;
use proto::admin::v1::NodeFinding;

use super::HistoryMonitor;
use crate::store::catalog::RestoreStage;

/// A clone exits at once, so it is reported for a while afterward.
const COPY_RETENTION: Duration = Duration::from_secs(60);
const COPIES_MAX: usize = 16;
const REPOINT: &str = "add the new addresses to `registry` in all proxies and gateways";

impl HistoryMonitor {
    pub(crate) fn record_copy(&self, description: String) {
        let mut copies = self.copies.lock();
        copies.retain(|known, at| at.elapsed() < COPY_RETENTION && *known != description);
        if copies.len() < COPIES_MAX {
            copies.insert(description, clock::now());
        }
    }

    pub(crate) fn list_findings(&self) -> Vec<NodeFinding> {
        let mut findings = Vec::new();
        let mut warn = |name: &str, seen: String, next: &str| {
            findings.push(NodeFinding {
                name: name.to_owned(),
                is_fault: false,
                seen,
                next: format!("{next}; see docs/guides/back-up-and-restore.md"),
            });
        };

        for (seen, _) in self
            .copies
            .lock()
            .iter()
            .filter(|(_, at)| at.elapsed() < COPY_RETENTION)
        {
            let next = "stop it; `isthmus registry snapshot verify FILE` tests a backup without starting it";
            warn("registry-copy", seen.clone(), next);
        }

        let state = self.replica.state();
        let progress = format!(
            "{} of {} machines have registered",
            state.count_returned_leases(),
            state.lease_count()
        );
        let promote = format!("to replace the original, stop it, {REPOINT}, and run `isthmus registry promote`");
        let pending = match state.own_history().stage {
            RestoreStage::Standby => Some(("is a copy on standby, and refuses machines and peers", &*promote)),
            RestoreStage::Unconfirmed => Some(("has not been reached by the original's machines", &*promote)),
            RestoreStage::Gathering | RestoreStage::Importing => Some(("does not send changes yet", "wait a minute")),
            RestoreStage::Current => None,
        };
        if let Some((what, next)) = pending {
            warn(
                "restore-pending",
                format!("this restored registry {what}; {progress}"),
                next,
            );
        }

        if let Some(from) = &self.moved_from {
            let seen = format!(
                "node {} has moved from {from} to {}, and is cut off",
                self.node, self.address
            );
            if self.replica.position().age.is_none() {
                let next = format!("{REPOINT}, then run `isthmus registry readdress` with every node's API address");
                warn("registry-moved", seen, &next);
            } else if self.hub.gate.is_muted() {
                warn("registry-moved", seen, REPOINT);
            }
        }
        findings
    }
}
