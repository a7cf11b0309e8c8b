//! Size limits on commands and on the records that they produce. Pure.
//!
//! They are checked before a command is proposed. Applying never checks them, because a committed entry must have the same effect in
//! every version: storage holds records of any size.

use std::fmt::{Arguments, Display};

use mesh::{
    identity::TrustBundle,
    limits::{self, LimitError, NamedLimit},
    model::{Export, ExportAudience, ImportPolicy, RegionId, Revision, Timestamp},
};

use super::{
    CatalogCommand, CatalogState, CommandBatch, CommandRejection, HIGHER_COUNTS_LEVEL, LARGE_RECORDS_LEVEL,
    OBJECTS_MAX, WorkloadService, object::UPGRADE_OBJECTS_MAX,
};
use crate::store::codec::encoded_len;

impl CatalogState {
    /// Whether every node of the region can store large records.
    #[must_use]
    pub fn has_large_records(&self) -> bool {
        self.level() >= LARGE_RECORDS_LEVEL
    }

    /// The current limit on the size of an object.
    #[must_use]
    pub fn object_size_limit(&self) -> NamedLimit {
        match self.has_large_records() {
            true => limits::OBJECT_SIZE,
            false => limits::UPGRADE_OBJECT_SIZE,
        }
    }

    /// The current limit on the size of a record.
    #[must_use]
    pub fn record_size_limit(&self) -> NamedLimit {
        match self.has_large_records() {
            true => limits::RECORD_SIZE,
            false => limits::UPGRADE_RECORD_SIZE,
        }
    }

    /// The current limit on the ports of a service.
    #[must_use]
    pub fn service_port_limit(&self) -> NamedLimit {
        match self.level() >= HIGHER_COUNTS_LEVEL {
            true => limits::SERVICE_PORTS,
            false => limits::UPGRADE_SERVICE_PORTS,
        }
    }

    /// The current limit on the objects of a region.
    #[must_use]
    pub fn objects_max(&self) -> usize {
        match self.level() >= HIGHER_COUNTS_LEVEL {
            true => OBJECTS_MAX,
            false => UPGRADE_OBJECTS_MAX,
        }
    }

    /// Creates a checker for commands that would be applied to this state at time `at`.
    #[must_use]
    pub fn size_limit_checker(&self, at: Timestamp) -> SizeLimitChecker {
        let state = self.clone();
        SizeLimitChecker { state, at }
    }

    /// The size of all current objects of a region.
    pub(super) fn object_bytes(&self, region: &RegionId) -> usize {
        let histories = self.objects.iter().filter(|(id, _)| id.region() == region);
        histories.map(|(_, history)| history.body_bytes()).sum()
    }
}

/// Checks size limits by applying commands to a copy of the catalog, which also catches records that grow over several
/// commands.
pub struct SizeLimitChecker {
    state: CatalogState,
    at: Timestamp,
}

impl SizeLimitChecker {
    /// Checks the next command. It may still be refused for another reason when it is applied.
    ///
    /// # Errors
    /// Names the limit that the command or one of its records exceeds.
    pub fn check(&mut self, command: &CatalogCommand) -> Result<(), CommandRejection> {
        let before = &self.state;
        let limit = match before.has_large_records() {
            true => limits::COMMAND_SIZE,
            false => limits::UPGRADE_COMMAND_SIZE,
        };
        reject_over_limit("the change", limit.check(encoded_size(command)))?;
        if !may_grow_records(before, command) {
            return check_field_limits(before, before, command);
        }
        let mut after = before.clone();
        let batch = CommandBatch::new(self.at, vec![command.clone()]);
        let applied = after.apply(Revision(0), &batch);
        check_field_limits(before, &after, command)?;
        check_record_counts(before, &after)?;
        for key in &applied.dirty {
            check_record_size(before, &after, key)?;
        }
        if let (CatalogCommand::Together(_) | CatalogCommand::ChangeObject(_), Some(own)) = (command, after.region()) {
            let growth = limits::REGION_OBJECT_BYTES.check_growth(before.object_bytes(own), after.object_bytes(own));
            reject_over_limit(format_args!("objects of region {own}"), growth)?;
        }
        self.state = after;
        Ok(())
    }
}

/// Whether a command must be applied to a copy of the catalog to check record sizes. Frequent commands need not: limits
/// on their fields keep their records small.
fn may_grow_records(state: &CatalogState, command: &CatalogCommand) -> bool {
    let adds_port = |service: &WorkloadService| {
        let known = state.own_definition(&service.name);
        known.is_none_or(|known| service.ports.iter().any(|port| !known.ports.contains(port)))
    };
    match command {
        CatalogCommand::Noop
        | CatalogCommand::SetWorkloadState { .. }
        | CatalogCommand::SetGatewayState { .. }
        | CatalogCommand::Lapse { .. }
        | CatalogCommand::HoldLease { .. }
        | CatalogCommand::Detach { .. }
        | CatalogCommand::PutPeerStatus { .. }
        | CatalogCommand::Checkpoint(_)
        | CatalogCommand::AllocateNode
        | CatalogCommand::LeaseDrillRun { .. }
        | CatalogCommand::ChangeDirectEndpoints(_)
        | CatalogCommand::Sweep => false,
        CatalogCommand::Import { .. } | CatalogCommand::ImportObjects { .. } => !state.has_large_records(),
        CatalogCommand::AttachWorkload(lease) => !state.has_large_records() || lease.services.iter().any(adds_port),
        _ => true,
    }
}

fn check_record_counts(before: &CatalogState, after: &CatalogState) -> Result<(), CommandRejection> {
    let check = |kind: &str, limit: NamedLimit, count: fn(&CatalogState) -> usize| {
        reject_over_limit(kind, limit.check_growth(count(before), count(after)))
    };
    check("OidcIssuers", limits::OIDC_ISSUERS, |it| it.oidc_issuers.len())?;
    check("OidcBindings", limits::OIDC_BINDINGS, |it| it.oidc_bindings.len())?;
    check("tenants", limits::RECORDS_PER_KIND, |it| it.tenants.len())?;
    check("exports", limits::RECORDS_PER_KIND, |it| it.exports.len())?;
    check("accounts", limits::RECORDS_PER_KIND, |it| it.accounts.len())?;
    check("tokens", limits::RECORDS_PER_KIND, |it| it.tokens.len())
}

fn check_record_size(before: &CatalogState, after: &CatalogState, key: &[u8]) -> Result<(), CommandRejection> {
    let bytes = |state: &CatalogState| state.record(key).map_or(0, |value| value.len());
    let (limit, grown) = (after.record_size_limit(), bytes(after));
    if grown <= limit.max {
        return Ok(());
    }
    let id = String::from_utf8_lossy(key.get(1..).unwrap_or_default()).replace('\0', "/");
    reject_over_limit(format_args!("record {id}"), limit.check_growth(bytes(before), grown))
}

/// Checks the limits on single fields, beyond which a proxy or a peer could not decode the result.
fn check_field_limits(
    before: &CatalogState,
    after: &CatalogState,
    command: &CatalogCommand,
) -> Result<(), CommandRejection> {
    let growth = |subject: Arguments<'_>, limit: NamedLimit, count: &dyn Fn(&CatalogState) -> usize| {
        reject_over_limit(subject, limit.check_growth(count(before), count(after)))
    };
    let object = |id, body: &str| reject_over_limit(id, before.object_size_limit().check(body.len()));
    match command {
        CatalogCommand::Together(commands) => commands
            .iter()
            .try_for_each(|one| check_field_limits(before, after, one)),
        CatalogCommand::ChangeObject(change) => object(&change.id, change.body.as_deref().unwrap_or_default()),
        CatalogCommand::ImportObjects { objects, .. } => objects.iter().try_for_each(|one| object(&one.id, &one.body)),
        CatalogCommand::PutTenant(tenant) => {
            let count = |state: &CatalogState| state.tenant(&tenant.id).map_or(0, |tenant| tenant.namespaces.len());
            growth(format_args!("tenant {}", tenant.id), limits::TENANT_NAMESPACES, &count)
        }
        CatalogCommand::PutExport(Export { service, .. }) | CatalogCommand::ChangeExport { service, .. } => {
            let count = |state: &CatalogState| match state.export_audience(service) {
                ExportAudience::Regions(regions) => regions.len(),
                ExportAudience::Nobody | ExportAudience::Everybody => 0,
            };
            growth(format_args!("export of {service}"), limits::EXPORT_REGIONS, &count)
        }
        CatalogCommand::PutImportPolicy { peer, policy } => {
            let ImportPolicy::Services(services) = policy else {
                return Ok(());
            };
            let checked = limits::IMPORT_SERVICES.check(services.len());
            reject_over_limit(format_args!("import policy for {peer}"), checked)
        }
        CatalogCommand::AttachWorkload(lease) => {
            lease.services.iter().try_for_each(|WorkloadService { name, .. }| {
                let count = |state: &CatalogState| state.own_definition(name).map_or(0, |known| known.ports.len());
                growth(format_args!("service {name}"), before.service_port_limit(), &count)
            })
        }
        CatalogCommand::PutTrustDomain(record) => {
            let count = |state: &CatalogState| state.foreign_domains().count();
            growth(
                format_args!("{}", record.domain.name()),
                limits::FOREIGN_TRUST_DOMAINS,
                &count,
            )
        }
        CatalogCommand::PutPeer(record) => {
            let count = |state: &CatalogState| state.peers().count();
            growth(format_args!("peer {}", record.region), limits::PEERS, &count)?;
            check_bundle_size(&record.bundle)
        }
        CatalogCommand::Init { bundle, .. } | CatalogCommand::PutBundle(bundle) => check_bundle_size(bundle),
        CatalogCommand::Import { set, .. } => set.bundles.iter().try_for_each(check_bundle_size),
        _ => Ok(()),
    }
}

fn check_bundle_size(bundle: &TrustBundle) -> Result<(), CommandRejection> {
    let checked = limits::TRUST_BUNDLE_SIZE.check(encoded_size(bundle));
    reject_over_limit(format_args!("trust bundle of {}", bundle.region()), checked)
}

/// The encoded size of a value. A value that cannot be encoded counts as too large.
fn encoded_size(value: &impl serde::Serialize) -> usize {
    encoded_len(value).unwrap_or(usize::MAX)
}

fn reject_over_limit(subject: impl Display, checked: Result<(), LimitError>) -> Result<(), CommandRejection> {
    checked.map_err(|error| CommandRejection::Conflict(format!("{subject}: {error}")))
}

#[cfg(test)]
mod tests;
