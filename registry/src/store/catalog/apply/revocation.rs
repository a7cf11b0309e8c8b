//! Commands that revoke identities and record who issued credentials. Deterministic, no I/O.

use std::{sync::Arc, time::Duration};

use mesh::{
    identity::RevocationId,
    model::{Incarnation, RegionId, Timestamp},
};

use super::{BatchTransaction, CommandResult, collect_matching_keys, conflict_error, not_found_error};
use crate::store::catalog::{
    CommandRejection, CommandReply, LeaseHolderId, REMOVALS_LEVEL, RevocationChange, RevocationRecord,
    SHARED_ADMIN_LEVEL, cutoff::CredentialCutoff, record_key::RecordKey, revocation::OperatorRecord,
    shared_admin::is_shared_admin,
};

/// Maximum revocations of one region. Every proxy of every peer holds them.
const REVOCATIONS_MAX: usize = 10_000;
/// Leaves room for those that a peer lost in a restore.
const IMPORTED_MAX: usize = 2 * REVOCATIONS_MAX;
/// Maximum operators with unexpired credentials, few enough to revoke them all.
const OPERATORS_MAX: usize = REVOCATIONS_MAX / 2;
/// Maximum lapse notices of one region, within the room that peers have. Further ones wait.
const LAPSE_NOTICES_MAX: usize = REVOCATIONS_MAX / 2;
/// Long enough for proxies and peers that are reconnecting. Each machine that is shut down causes a notice.
const LAPSE_NOTICE_RETENTION: Duration = Duration::from_secs(3_600);

impl BatchTransaction<'_> {
    pub(super) fn change_revocations(&mut self, change: &RevocationChange) -> CommandResult {
        match change {
            RevocationChange::Revoke {
                id,
                by,
                reason,
                keep_added,
            } => {
                self.check_own_identity(id)?;
                if is_shared_admin(id)
                    && self.state.level() >= SHARED_ADMIN_LEVEL
                    && self.state.revocation(id).is_none()
                {
                    self.remove_all_tokens();
                }
                self.add_own_revocation(id, by, reason);
                if !keep_added {
                    for added in self.state.operators_added_by(id, self.at) {
                        self.add_own_revocation(&added, by, &format!("revoked with {}", id.subject()));
                    }
                }
                let own = self.state.revocations().filter(|(_, it)| it.imported_from.is_none());
                if own.count() > REVOCATIONS_MAX {
                    let text = format!(
                        "a region has at most {REVOCATIONS_MAX} revocations; undo those whose certificates have expired"
                    );
                    return Err(conflict_error(text));
                }
                self.remove_revoked_leases_and_tokens()?;
            }
            RevocationChange::Undo(id) => {
                self.check_own_identity(id)?;
                if self.state.revocation(id).is_none() {
                    return Err(not_found_error("revocation", id));
                }
                self.remove_revocation(id);
                self.set_cutoff(CredentialCutoff::RevocationUndone(id), Some(self.at));
            }
            RevocationChange::Import {
                peer,
                incarnation,
                added,
                removed,
            } => self.import_revocations(peer, *incarnation, added, removed)?,
            RevocationChange::RecordOperator { id, by, expires_at } => {
                self.record_operator(id, by.as_ref(), *expires_at)?
            }
            RevocationChange::RecordRenewal { notice, due_at } => {
                self.remove_revocation(notice);
                self.set_cutoff(CredentialCutoff::LapseDue(notice), *due_at);
            }
            RevocationChange::RecordToken { digest, by } => {
                self.check_not_revoked(by)?;
                self.state.token_creators.insert(*digest, Arc::new(by.clone()));
                self.mark_written(RecordKey::TokenCreator(*digest));
            }
        }
        Ok(CommandReply::Done)
    }

    fn check_own_identity(&self, id: &RevocationId) -> Result<(), CommandRejection> {
        match self.state.trust_domain() {
            Some(domain) if id.belongs_to(domain) => Ok(()),
            _ => Err(conflict_error(format!(
                "{id} belongs to another region; change it there"
            ))),
        }
    }

    fn check_not_revoked(&self, id: &RevocationId) -> Result<(), CommandRejection> {
        self.state.revocation(id).map_or(Ok(()), |_| Err(revoked_error(id)))
    }

    /// Keeps an existing record, whose time says when the last certificate expires.
    fn add_own_revocation(&mut self, id: &RevocationId, by: &str, reason: &str) {
        if self.state.revocation(id).is_none() {
            self.put_revocation(id, by, reason, None);
        }
    }

    fn put_revocation(&mut self, id: &RevocationId, by: &str, reason: &str, imported_from: Option<Incarnation>) {
        let record = RevocationRecord {
            at: self.state.revocation(id).map_or(self.at, |known| known.at),
            revision: self.revision,
            by: by.to_owned(),
            reason: reason.to_owned(),
            imported_from,
        };
        self.state.revocations.insert(id.clone(), Arc::new(record));
        self.mark_written(RecordKey::Revocation(id.clone()));
    }

    pub(super) fn remove_revocation(&mut self, id: &RevocationId) {
        if self.state.revocations.remove(id).is_some() {
            self.mark_written(RecordKey::Revocation(id.clone()));
        }
    }

    /// The key on a stolen disk can be used to create tokens under any name, and a token outlasts a root rotation.
    fn remove_all_tokens(&mut self) {
        let digests: Vec<_> = self.state.tokens().map(|token| token.digest).collect();
        for digest in digests {
            self.set_token(&digest, None);
        }
    }

    fn remove_revoked_leases_and_tokens(&mut self) -> Result<(), CommandRejection> {
        let state = &*self.state;
        let workloads = collect_matching_keys(&state.workloads, |it| {
            state
                .find_revocation(&it.lease.identity, Some(it.lease.id.as_str()))
                .is_some()
        });
        let gateways = collect_matching_keys(&state.gateways, |it| {
            state.is_own_region(&it.region) && state.find_revocation(&it.identity, None).is_some()
        });
        let tokens = collect_matching_keys(&state.token_creators, |by| state.revocation(by).is_some());
        let workloads = workloads.into_iter().map(LeaseHolderId::Workload);
        for holder in workloads.chain(gateways.into_iter().map(LeaseHolderId::Gateway)) {
            self.remove_lease(&holder)?;
        }
        for digest in tokens {
            self.set_token(&digest, None);
        }
        Ok(())
    }

    fn import_revocations(
        &mut self,
        peer: &RegionId,
        incarnation: Incarnation,
        added: &[RevocationId],
        removed: &[RevocationId],
    ) -> Result<(), CommandRejection> {
        let domain = self.known_peer(peer)?.record.bundle.trust_domain().clone();
        for id in removed.iter().filter(|id| id.belongs_to(&domain)) {
            self.remove_revocation(id);
        }
        for id in added.iter().filter(|id| id.belongs_to(&domain)) {
            self.put_revocation(id, "", "", Some(incarnation));
        }
        if self.state.imported_revocations(peer).len() > IMPORTED_MAX {
            return Err(conflict_error(format!(
                "region {peer} sent more than {IMPORTED_MAX} revocations"
            )));
        }
        Ok(())
    }

    fn record_operator(
        &mut self,
        id: &RevocationId,
        by: Option<&RevocationId>,
        expires_at: Timestamp,
    ) -> Result<(), CommandRejection> {
        self.check_not_revoked(id)?;
        let mut record = match self.state.operators.get(id) {
            Some(known) => OperatorRecord::clone(known),
            None if self.state.operators.len() < OPERATORS_MAX => OperatorRecord::default(),
            None => {
                let text = format!("{OPERATORS_MAX} operators have credentials already; wait until some expire");
                return Err(conflict_error(text));
            }
        };
        record.expires_at = record.expires_at.max(expires_at);
        record.added_by.retain(|_, expiry| *expiry > self.at);
        if let Some(by) = by {
            self.check_not_revoked(by)?;
            let expiry = record.added_by.entry(by.clone()).or_default();
            *expiry = expires_at.max(*expiry);
        }
        self.state.operators.insert(id.clone(), Arc::new(record));
        self.mark_written(RecordKey::Operator(id.clone()));
        Ok(())
    }

    /// Removes old lapse notices, and publishes those that are due.
    pub(super) fn sweep_lapse_notices(&mut self) {
        if self.state.level() < REMOVALS_LEVEL {
            return;
        }

        let (before, mut room) = (self.state.clone(), LAPSE_NOTICES_MAX);
        for (id, record) in before.revocations.iter().filter(|(id, _)| id.is_lapse_notice()) {
            if self.at.since(record.at) >= LAPSE_NOTICE_RETENTION {
                self.remove_revocation(id);
            } else if record.imported_from.is_none() {
                room = room.saturating_sub(1);
            }
        }

        for (key, _) in before.due_lapses(self.at).take(room) {
            self.state.cutoffs.remove(key);
            self.mark_written(RecordKey::Cutoff(key.clone()));
            if let Some(notice) = before.parse_lapse_key(key) {
                self.add_own_revocation(&notice, "", "");
            }
        }
    }

    pub(super) fn sweep_operators(&mut self) {
        for id in collect_matching_keys(&self.state.operators, |record| record.expires_at <= self.at) {
            self.state.operators.remove(&id);
            self.mark_written(RecordKey::Operator(id));
        }
    }
}

pub(super) fn revoked_error(id: &RevocationId) -> CommandRejection {
    conflict_error(format!("{} is revoked", id.subject()))
}
