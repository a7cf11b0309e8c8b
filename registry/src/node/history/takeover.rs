//! The task that keeps probing while this node may be a copy or may have copies, and that leads a restore through its
//! stages.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use mesh::runtime::clock;
use tracing::{error, info, warn};

use super::{HEARD_WITHIN, HistoryMonitor, HistorySurvey, progress::RestoreProgress};
use crate::store::catalog::{CatalogCommand, HistoryChange, RestoreStage};

const TICK: Duration = Duration::from_millis(250);
/// The interval between surveys grows with the node's uptime, within these bounds.
const SURVEY_INTERVAL: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10));
/// A registry that is silent for longer is not just restarting.
const RESTART_TIME: Duration = Duration::from_secs(30);

impl HistoryMonitor {
    /// Returns if the node must stop.
    pub(crate) async fn run(self: Arc<Self>) {
        let fenced = async {
            while self.fenced.get().is_none() {
                tokio::time::sleep(TICK).await;
            }
        };
        tokio::select! {
            () = fenced => error!(reason = self.fenced.get(), "this node must not serve the region; stopping"),
            () = self.survey_loop() => {}
        }
    }

    async fn survey_loop(&self) {
        // Machines soon connect to the original, so a node that has some can wait for them.
        let mut mute_for = match (self.replica.state().lease_count(), &self.moved_from) {
            (0, None) => Duration::ZERO,
            (0, Some(_)) | (_, None) => RESTART_TIME,
            (_, Some(_)) => Duration::MAX,
        };
        let mut progress = None;
        loop {
            let history = self.replica.state().own_history();
            let is_watching = !history.former_nodes.is_empty() && self.replica.position().is_leader;
            let is_unproven = self.may_be_clone() || self.hub.gate.is_muted();
            let mut survey = HistorySurvey::default();
            if is_watching || is_unproven || self.moved_from.is_some() {
                survey = self.survey().await;
            }

            if survey.rival.is_some() {
                mute_for = Duration::MAX;
            } else if self.started.elapsed() >= mute_for && survey.silence.is_none_or(|it| it >= HEARD_WITHIN) {
                self.hub.gate.is_suspect.store(false, Ordering::Relaxed);
            }

            if self.replica.state().is_unclaimed_restore() && history.has_taken_over() {
                self.review_claim(history.stage, &survey).await;
            }

            let mut interval = SURVEY_INTERVAL.0;
            match history.stage {
                RestoreStage::Current => interval = (self.started.elapsed() / 100).clamp(interval, SURVEY_INTERVAL.1),
                RestoreStage::Standby => progress = None,
                stage => self.advance_restore(stage, survey, &mut progress).await,
            }
            tokio::time::sleep(interval).await;
        }
    }

    /// An operator also promotes the copy in a rehearsal, so only the original's machines and peers can claim a restore.
    async fn review_claim(&self, from: RestoreStage, survey: &HistorySurvey) {
        let is_missed = survey.rival.is_none() && survey.silence >= Some(HEARD_WITHIN);
        if is_missed || !self.hub.gate.origins().is_empty() {
            self.commit(HistoryChange::Claim).await;
        } else if let Some(rival) = &survey.rival {
            self.stand_by(from, rival).await;
        }
    }

    async fn stand_by(&self, from: RestoreStage, rival: &str) {
        warn!(
            rival,
            "this registry is a copy, and serves only operators until `isthmus registry promote`"
        );
        let to = RestoreStage::Standby;
        self.commit(HistoryChange::SetStage { from, to }).await;
    }

    /// `from` is the stage in which the survey began.
    async fn advance_restore(&self, from: RestoreStage, survey: HistorySurvey, progress: &mut Option<RestoreProgress>) {
        let (state, origins) = (self.replica.state(), self.hub.gate.origins());
        // A restore in place that machines have reached does not yield to lost nodes that boot.
        let yields =
            from == RestoreStage::Unconfirmed || (from == RestoreStage::Gathering && !survey.has_former_address);
        if let Some(rival) = survey.rival.filter(|_| yields) {
            return self.stand_by(from, &rival).await;
        }

        // Machines and peers may come from another restore, which the snapshot does not know.
        let mut incarnations: Vec<_> = origins.union(&survey.followed).copied().collect();
        incarnations
            .retain(|it| it.0 != 0 && *it != state.incarnation() && !state.own_history().predecessors.contains(it));
        if let Some(region) = state.region().cloned().filter(|_| !incarnations.is_empty()) {
            self.commit(HistoryChange::AddPredecessors { region, incarnations })
                .await;
        }

        let now = clock::now().into_std();
        let is_leader = self.replica.position().is_leader;
        progress.take_if(|it| it.stage != from || !is_leader);
        let next = if from == RestoreStage::Unconfirmed {
            // If the machines were lost too, only peers can tell this from a test with new ones.
            let is_rebuilt = survey.silence > Some(RESTART_TIME) && state.count_returned_leases() > 0;
            (is_rebuilt || !origins.is_empty()).then_some(RestoreStage::Gathering)
        } else {
            progress
                .get_or_insert(RestoreProgress::new(from, now))
                .next_stage(&state, now)
        };
        if let Some(to) = next {
            self.commit(HistoryChange::SetStage { from, to }).await;
        }
    }

    async fn commit(&self, change: HistoryChange) {
        match self
            .replica
            .propose(CatalogCommand::ChangeHistory(change.clone()))
            .await
        {
            Ok(_) => info!(?change, "restore advanced"),
            Err(error) => warn!(%error, "cannot advance the restore; retrying"),
        }
    }
}
