//! Exchanges reports with the other members. They show whether this node's disk went back (see `witness`), and whether
//! another node would be a better leader.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use tracing::error;

use super::{
    NodeAddresses, ReplicaOpenError,
    core::ReplicaCore,
    peers::RaftPeer,
    storage::HintFile,
    transport::RaftMethod,
    type_config::{LogId, log_index},
    wire::{NodeRequest, NodeResponse},
    witness::MemberReport,
};

/// Below the election timeout, so that a restarted node has its reports when the first election starts.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// Also the longest delay that a silent member adds to a start.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Rounds before an unfit leader hands over, in which the others notice a fault that they share.
const UNFIT_ROUNDS_MAX: u32 = 4;

/// The report of each other voter; `None` if it is silent or of an older release.
type VoterReports = Vec<(u64, Option<MemberReport>)>;

impl ReplicaCore {
    fn last_log_id(&self) -> Option<LogId> {
        self.log_store.last().max(self.applied.load().last)
    }

    fn can_lead(&self) -> bool {
        self.check_disk_space().is_ok() && self.clock_guard.is_steady()
    }

    pub(super) fn build_report(&self) -> MemberReport {
        let mut held = self.peers.witness.lock().held.clone();
        if let Some(applied) = self.applied.load().last.max(held.get(&self.id()).copied()) {
            held.insert(self.id(), applied);
        }
        MemberReport {
            last: self.last_log_id(),
            held,
            can_lead: self.can_lead(),
        }
    }

    /// A response does not count as a sign of life, because it does not show that the member takes entries.
    async fn fetch_report(&self, id: u64, node: &NodeAddresses) -> (u64, Option<MemberReport>) {
        let peer = RaftPeer::new(id, node);
        let call = self.peers.call(&peer, RaftMethod::Propose, &NodeRequest::Report);
        let Ok(Ok(NodeResponse::Report(report))) = tokio::time::timeout(REPORT_TIMEOUT, call).await else {
            return (id, None);
        };
        for (&member, &entry) in &report.held {
            self.peers.witness.lock().record_held(member, Some(entry));
        }
        self.review_probation();
        (id, Some(report))
    }

    async fn collect_reports(&self) -> VoterReports {
        let (members, mut calls) = (self.members(), Vec::new());
        for id in members.voter_ids().filter(|id| *id != self.id()) {
            calls.extend(
                members
                    .membership()
                    .get_node(&id)
                    .map(|node| self.fetch_report(id, node)),
            );
        }
        let reports = join_all(calls).await;
        self.review_probation();

        let longest = reports.iter().try_fold(LogId::default(), |longest, (_, report)| {
            Some(longest.max(report.as_ref()?.last.unwrap_or_default()))
        });
        self.peers.witness.lock().set_longest_log(longest);
        reports
    }

    /// Starts the probation if this node lacks entries that it had, and ends it once the node has caught up.
    pub(super) fn review_probation(&self) {
        // Read in this order, so that an append in between does not look like a loss.
        let held = self.peers.witness.lock().held.get(&self.id()).copied();
        let (last, age) = (self.last_log_id(), self.position().age);

        let mut witness = self.peers.witness.lock();
        if last >= held {
            witness.end_probation_if_caught_up(age);
        } else if !witness.is_rolled_back() {
            witness.begin_probation(true);
            error!(
                last = log_index(last),
                had = log_index(held),
                "this node's disk went back to an earlier state; start all other nodes, so that it can be rebuilt"
            );
        }
    }

    /// See [`super::RaftReplica::compare_with_members`].
    pub(super) async fn compare_with_members(&self) -> Option<ReplicaOpenError> {
        // Raft has published the membership by the time it responds.
        if !self.raft.is_initialized().await.unwrap_or(false) || self.quorum_size() == 1 {
            return None;
        }
        let (members, reports) = (self.members(), self.collect_reports().await);
        let witness = self.peers.witness.lock();
        let intact = reports.iter().filter(|(id, report)| {
            report
                .as_ref()
                .is_some_and(|it| !witness.has_lost_entries(*id, it.last))
        });
        let reason = if *self.peers.removed.borrow() {
            "it belongs to a node that was removed or replaced"
        } else if witness.is_rolled_back() && intact.count() > members.voter_ids().count() / 2 {
            "it lacks entries that this node has acknowledged"
        } else {
            return None;
        };
        Some(ReplicaOpenError::damaged(&self.settings.data_dir, reason))
    }
}

/// Runs until it is dropped. Keeps what the members have held in `file`.
pub(super) async fn exchange_reports(core: Arc<ReplicaCore>, file: HintFile) {
    let (mut saved, mut unfit_rounds) = (None, 0);
    loop {
        tokio::time::sleep(REPORT_INTERVAL).await;
        let reports = core.collect_reports().await;

        let held = core.peers.witness.lock().held.clone();
        if saved.as_ref() != Some(&held) {
            file.write(saved.insert(held));
        }

        // Any member that responds can become the successor.
        let fitness: Vec<bool> = reports.into_iter().filter_map(|it| Some(it.1?.can_lead)).collect();
        let has_successor = !fitness.is_empty() && !fitness.contains(&false);
        unfit_rounds = if has_successor && !core.can_lead() {
            unfit_rounds + 1
        } else {
            0
        };
        if unfit_rounds >= UNFIT_ROUNDS_MAX {
            unfit_rounds = 0;
            core.transfer_leadership().await;
        }
    }
}
