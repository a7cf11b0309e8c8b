//! Commands for failover drills: leased routing overrides that move traffic away from a region. Deterministic, no I/O.

use mesh::model::OverrideId;

use super::{BatchTransaction, CommandResult, conflict_error, not_found_error, not_owner_error};
use crate::store::catalog::{CommandRejection, CommandReply, FailoverDrill};

impl BatchTransaction<'_> {
    pub(super) fn start_drill(&mut self, drill: &FailoverDrill) -> CommandResult {
        let own = self.own_region()?;
        let (id, origin, region) = (&drill.order.id, &drill.order.origin, &drill.order.region);
        if *origin != own {
            return Err(not_owner_error(format!("drill {id}"), origin));
        }
        if self.state.drills.contains_key(id) || self.state.overrides.contains_key(id) {
            return Err(conflict_error(format!("drill {id} exists; choose another id")));
        }
        if let Some(other) = self.state.overrides(self.at).find(|other| other.region == *region) {
            let (id, origin) = (&other.id, &other.origin);
            let text = format!("region {region} is already evacuated by drill {id} of region {origin}; end it first");
            return Err(conflict_error(text));
        }
        self.extend_drill_lease(drill.clone())
    }

    pub(super) fn renew_drill(&mut self, id: &OverrideId) -> CommandResult {
        let drill = self.find_local_drill(id)?;
        if !drill.order.is_active(self.at) {
            // An expired failover drill must not silently restart: traffic has already moved back.
            return Err(not_found_error("active drill", id));
        }
        self.extend_drill_lease(drill)
    }

    pub(super) fn end_drill(&mut self, id: &OverrideId) -> CommandResult {
        self.find_local_drill(id)?;
        self.set_drill(id, None);
        Ok(CommandReply::Done)
    }

    fn find_local_drill(&self, id: &OverrideId) -> Result<FailoverDrill, CommandRejection> {
        if let Some(other) = self.state.overrides.get(id) {
            return Err(not_owner_error(format!("drill {id}"), &other.origin));
        }
        let drill = self.state.drills.get(id).ok_or_else(|| not_found_error("drill", id))?;
        Ok(FailoverDrill::clone(drill))
    }

    fn extend_drill_lease(&mut self, mut drill: FailoverDrill) -> CommandResult {
        drill.order.expires_at = self.at.plus(drill.lease).min(drill.ends_at);
        self.set_drill(&drill.order.id.clone(), Some(drill.clone()));
        Ok(CommandReply::Drill(drill))
    }
}
