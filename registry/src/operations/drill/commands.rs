//! Builds the commands that change a drill. Each one changes the record, the lease and the effect atomically.
//! Deterministic, no I/O.

use std::time::Duration;

use mesh::{
    model::{ObjectId, OverrideId, RegionId, Timestamp, TrafficOverride},
    rules::{drill::drill_length, drill_effect},
};
use proto::admin::v1::DrillSpec;

use super::report::{LEASE, StoredDrill, evacuated_region};
use crate::store::catalog::{CatalogCommand, CatalogState, FailoverDrill, ObjectChange};

/// How long an accepted drill waits for the leader to start it.
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(10);
/// The lease of a detached drill that needs no traffic override.
const EFFECT_LEASE: Duration = Duration::from_secs(15);
/// The author of the runner's writes in an object's history.
const AUTHOR: &str = "drill";

/// How long a drill stays in effect without a renewal.
pub(super) fn lease_length(drill: &StoredDrill) -> Duration {
    if drill.is_attached() || evacuated_region(&drill.spec).is_some() {
        LEASE
    } else if drill.spec.cut_link.is_some() {
        // A renewal could not reach the peer.
        drill_length(&drill.spec)
    } else {
        EFFECT_LEASE
    }
}

/// A traffic override with the usual lease. The catalog sets its expiry.
pub(crate) fn build_override(
    id: OverrideId,
    region: RegionId,
    percent: u32,
    origin: &RegionId,
    reason: &str,
    ends_at: Timestamp,
) -> FailoverDrill {
    let order = TrafficOverride {
        id,
        region,
        percent: u8::try_from(percent).unwrap_or(100),
        expires_at: ends_at,
        origin: origin.clone(),
        reason: reason.to_owned(),
    };
    let lease = LEASE;
    FailoverDrill { order, ends_at, lease }
}

/// Removes a DrillEffect, unless it has changed since it had this generation.
pub(super) fn remove_effect_command(id: ObjectId, generation: u64) -> CatalogCommand {
    CatalogCommand::ChangeObject(Box::new(ObjectChange {
        id,
        body: None,
        about: Vec::new(),
        by: AUTHOR.to_owned(),
        expected: Some(generation),
    }))
}

/// Clients know an egress gateway only by the ID of its endpoint.
fn name_egress_endpoint(state: &CatalogState, mut spec: DrillSpec) -> DrillSpec {
    if let Some(outage) = &mut spec.gateway
        && let Some(service) = state.edge_gateway(&outage.id).and_then(|it| it.egress_service())
    {
        outage.id = service.endpoint.to_string();
    }
    spec
}

/// The commands for one drill, given the catalog that it was read from.
pub(super) struct DrillCommands<'a> {
    state: &'a CatalogState,
    /// The drill as it should be stored.
    pub(super) drill: &'a StoredDrill,
}

impl StoredDrill {
    pub(super) fn commands<'a>(&'a self, state: &'a CatalogState) -> DrillCommands<'a> {
        DrillCommands { state, drill: self }
    }
}

impl DrillCommands<'_> {
    /// Stores a new drill for the leader to start.
    pub(super) fn accept(&self) -> CatalogCommand {
        let lease = self.extend_lease(START_TIMEOUT, Timestamp(i64::MAX));
        CatalogCommand::Together(vec![self.drill.to_command(), lease])
    }

    pub(super) fn start(&self, now: Timestamp) -> CatalogCommand {
        let mut commands = vec![self.drill.to_command()];
        commands.extend(self.extend_lease_and_object(now));
        commands.extend(self.start_override());
        CatalogCommand::Together(commands)
    }

    /// Extends the lease and the effect. Rejected if the lease has expired, or if the step has changed meanwhile.
    pub(super) fn renew(&self, now: Timestamp) -> CatalogCommand {
        let mut commands = self.extend_lease_and_object(now);
        commands.extend(evacuated_region(&self.drill.spec).map(|_| CatalogCommand::RenewDrill(self.drill.id.clone())));
        CatalogCommand::Together(commands)
    }

    /// Applies the drill's percentage without extending its lease, which may belong to an attached client.
    pub(super) fn change_step(&self) -> CatalogCommand {
        let id = &self.drill.id;
        let mut commands = vec![self.drill.to_command()];
        commands.extend(self.state.drill_lease(id).and_then(|expiry| self.write_object(expiry)));
        if let Some(start) = self.start_override() {
            // The renewal rejects the step if the override has expired.
            let (renew, end) = (
                CatalogCommand::RenewDrill(id.clone()),
                CatalogCommand::EndDrill(id.clone()),
            );
            commands.extend([renew, end, start]);
        }
        CatalogCommand::Together(commands)
    }

    /// Stores the drill and removes what is left of its effect.
    pub(super) fn end(&self) -> CatalogCommand {
        let mut commands = vec![self.drill.to_command()];
        commands.extend(
            self.has_override()
                .then(|| CatalogCommand::EndDrill(self.drill.id.clone())),
        );
        commands.extend(
            self.stored_object()
                .map(|(id, generation)| remove_effect_command(id, generation)),
        );
        CatalogCommand::Together(commands)
    }

    /// Whether the catalog has the drill's effect. An operator can delete a DrillEffect like any other object.
    pub(super) fn has_effect(&self) -> bool {
        match evacuated_region(&self.drill.spec) {
            Some(_) => self.has_override(),
            None => self.stored_object().is_some(),
        }
    }

    fn has_override(&self) -> bool {
        self.state.drills().any(|drill| drill.order.id == self.drill.id)
    }

    fn extend_lease(&self, lease: Duration, ends_at: Timestamp) -> CatalogCommand {
        let id = self.drill.id.clone();
        CatalogCommand::LeaseDrillRun { id, lease, ends_at }
    }

    fn extend_lease_and_object(&self, now: Timestamp) -> Vec<CatalogCommand> {
        let (lease, ends_at) = (lease_length(self.drill), self.drill.ends_at());
        let expires_at = match self.drill.spec.cut_link {
            Some(_) => ends_at,
            None => now.plus(lease).min(ends_at),
        };
        let mut commands = vec![self.extend_lease(lease, ends_at)];
        commands.extend(self.write_object(expires_at));
        commands
    }

    fn start_override(&self) -> Option<CatalogCommand> {
        let StoredDrill { id, spec, run, .. } = self.drill;
        let (region, origin) = (evacuated_region(spec)?, self.state.region()?);
        let ends_at = self.drill.ends_at();
        let order = build_override(id.clone(), region, run.percent, origin, &spec.reason, ends_at);
        Some(CatalogCommand::StartDrill(order))
    }

    fn object_id(&self) -> Option<ObjectId> {
        let (namespace, name) = (drill_effect::NAMESPACE.parse().ok()?, self.drill.id.as_str());
        ObjectId::new(drill_effect::KIND, namespace, name, self.state.region()?.clone()).ok()
    }

    /// The ID and generation of the drill's DrillEffect, if it exists.
    fn stored_object(&self) -> Option<(ObjectId, u64)> {
        let id = self.object_id()?;
        let newest = self.state.object_history(&id)?.newest();
        newest.body.is_some().then_some((id, newest.number))
    }

    /// Writes the DrillEffect; `None` if the traffic override is enough.
    fn write_object(&self, expires_at: Timestamp) -> Option<CatalogCommand> {
        let StoredDrill { id, spec, run, .. } = self.drill;
        let spec = &name_egress_endpoint(self.state, spec.clone());
        let body = drill_effect::build_object(id.as_str(), spec, self.state.region()?, run.percent, expires_at)?;
        Some(CatalogCommand::ChangeObject(Box::new(ObjectChange {
            id: self.object_id()?,
            body: Some(body.to_string().into()),
            about: drill_effect::exported_with(spec),
            by: AUTHOR.to_owned(),
            expected: Some(self.stored_object().map_or(0, |(_, generation)| generation)),
        })))
    }
}
