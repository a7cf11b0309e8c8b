//! Commands that store the drills that the registry runs, and their leases. Deterministic, no I/O.

use std::{collections::BTreeSet, time::Duration};

use mesh::model::{OverrideId, Revision, Timestamp};

use super::{BatchTransaction, CommandResult, conflict_error, not_found_error};
use crate::store::catalog::{CommandReply, DrillPhase, DrillRunRecord, DrillRunState, drill_run::DRILL_REPORTS_MAX};

impl BatchTransaction<'_> {
    pub(super) fn put_drill_run(
        &mut self,
        id: &OverrideId,
        expected: Option<Revision>,
        run: &DrillRunState,
    ) -> CommandResult {
        self.own_region()?;
        let before = self.state.drill_run(id);
        if before.map(|record| record.revision) != expected {
            return Err(conflict_error(format!("drill {id} was modified concurrently; retry")));
        }
        if before.is_none() && run.phase.is_active() {
            self.state.check_drill_slot(&run.target).map_err(conflict_error)?;
        }
        let record = DrillRunRecord {
            revision: self.revision,
            created_at: before.map_or(self.at, |record| record.created_at),
            updated_at: self.at,
            run: run.clone(),
        };
        self.set_drill_run(id, Some(record));
        if !run.phase.is_active() && self.state.drill_lease(id).is_some() {
            self.set_drill_lease(id, None);
        }
        if run.phase.is_final() {
            for id in self.find_surplus_drill_runs() {
                self.set_drill_run(&id, None);
            }
        }
        Ok(CommandReply::Done)
    }

    pub(super) fn lease_drill_run(&mut self, id: &OverrideId, lease: Duration, ends_at: Timestamp) -> CommandResult {
        let record = self.state.drill_run(id);
        let is_active = record.is_some_and(|record| record.run.phase.is_active());
        // An expired drill must not restart: traffic has already moved back.
        if !is_active || self.state.drill_lease(id).is_some_and(|expiry| expiry <= self.at) {
            return Err(not_found_error("active drill", id));
        }
        self.set_drill_lease(id, Some(self.at.plus(lease).min(ends_at)));
        Ok(CommandReply::Done)
    }

    /// The finished drills beyond the limit, except each current region's last proof and each current schedule's last run.
    fn find_surplus_drill_runs(&self) -> Vec<OverrideId> {
        let state = &*self.state;
        let (mut regions, mut schedules, mut surplus) = (BTreeSet::new(), BTreeSet::new(), Vec::new());
        let runs = state.newest_drill_runs().into_iter();
        for (index, (id, record)) in runs.filter(|(_, record)| record.run.phase.is_final()).enumerate() {
            let is_last_proof = record.run.proves.as_ref().is_some_and(|region| {
                (state.is_own_region(region) || state.peer(region).is_some()) && regions.insert(region)
            });
            let is_last_run = record.run.schedule.as_ref().is_some_and(|schedule| {
                let exists = state.object_body(schedule).is_some();
                exists && record.run.phase == DrillPhase::Finished && schedules.insert(schedule)
            });
            if index >= DRILL_REPORTS_MAX && !is_last_proof && !is_last_run {
                surplus.push(id.clone());
            }
        }
        surplus
    }
}
