//! Commands for foreign trust domains. Deterministic, no I/O.

use mesh::{identity::TrustDomain, model::Revision};

use super::{BatchTransaction, CommandResult, conflict_error, not_found_error};
use crate::store::catalog::{CommandReply, TrustDomainRecord, record_key::RecordKey};

impl BatchTransaction<'_> {
    pub(super) fn put_trust_domain(&mut self, record: &TrustDomainRecord) -> CommandResult {
        let name = record.domain.name();
        self.state.check_foreign_name(name).map_err(conflict_error)?;
        // A poll that was in flight must not undo an operator's change or removal.
        if self
            .state
            .foreign_domain(name)
            .map_or(Revision(0), |stored| stored.revision)
            != record.revision
        {
            return Err(conflict_error(format!(
                "trust domain {name} changed meanwhile; try again"
            )));
        }
        let stored = TrustDomainRecord {
            revision: self.revision,
            ..record.clone()
        };
        self.state.foreign_domains.insert(name.clone(), stored.into());
        self.mark_written(RecordKey::ForeignDomain(name.clone()));
        Ok(CommandReply::Done)
    }

    pub(super) fn remove_trust_domain(&mut self, name: &TrustDomain) -> CommandResult {
        if self.state.foreign_domains.remove(name).is_none() {
            return Err(not_found_error("trust domain", name));
        }
        self.mark_written(RecordKey::ForeignDomain(name.clone()));
        Ok(CommandReply::Done)
    }
}
