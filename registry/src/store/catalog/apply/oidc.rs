//! Commands for OpenID Connect issuers and bindings. Deterministic, no I/O.

use mesh::{
    model::{Revision, TenantId},
    rules::oidc::{OidcBinding, OidcIssuer},
};

use super::{BatchTransaction, CommandResult, collect_matching_keys, conflict_error, store::set_map_entry};
use crate::store::catalog::{
    CommandReply, OidcIssuerRecord, REMOVALS_LEVEL, cutoff::CredentialCutoff, oidc::token_only_account,
    record_key::RecordKey,
};

impl BatchTransaction<'_> {
    pub(super) fn set_oidc_issuer(&mut self, name: &str, spec: Option<&OidcIssuer>) -> CommandResult {
        let Some(spec) = spec else {
            if let Some(removed) = self.state.oidc_issuers.remove(name) {
                self.suspend_issuer_bindings(name, &removed.spec.url);
            }
            self.mark_written(RecordKey::OidcIssuer(name.to_owned()));
            return Ok(CommandReply::Done);
        };
        let stored = self.state.oidc_issuers.iter().find(|(_, it)| it.spec.url == spec.url);
        if let Some((other, _)) = stored.filter(|(other, _)| *other != name) {
            return Err(conflict_error(format!(
                "OidcIssuer {other} has the URL {} already",
                spec.url
            )));
        }
        // Keys are trusted only as long as their source is.
        let source = |it: &OidcIssuer| [&it.jwks, &it.jwks_uri, &it.ca_certificates].map(Clone::clone);
        let (jwks, error) = match stored {
            Some((_, it)) if source(&it.spec) == source(spec) => (it.jwks.clone(), it.error.clone()),
            _ => (spec.jwks.clone().unwrap_or_default(), String::new()),
        };
        self.put_oidc_issuer(name, spec.clone(), jwks, error);
        self.resume_issuer_bindings(name, &spec.url);
        Ok(CommandReply::Done)
    }

    fn suspend_issuer_bindings(&mut self, issuer: &str, url: &str) {
        if self.state.level() < REMOVALS_LEVEL {
            return;
        }

        self.set_cutoff(CredentialCutoff::IssuerRemoved(url), Some(self.at));
        for name in collect_matching_keys(&self.state.oidc_bindings, |it| it.issuer == issuer) {
            let lost = CredentialCutoff::BindingLostIssuer(&name);
            self.set_cutoff(lost, self.state.cutoff(lost).or(Some(self.at)));
        }
    }

    /// Resumes the bindings that were suspended when this URL was removed.
    fn resume_issuer_bindings(&mut self, issuer: &str, url: &str) {
        let removed_at = self.state.cutoff(CredentialCutoff::IssuerRemoved(url));
        for name in collect_matching_keys(&self.state.oidc_bindings, |it| it.issuer == issuer) {
            if self.state.cutoff(CredentialCutoff::BindingLostIssuer(&name)) == removed_at {
                self.set_cutoff(CredentialCutoff::BindingLostIssuer(&name), None);
            }
        }
    }

    pub(super) fn suspend_tenant_bindings(&mut self, is_removed: impl Fn(&TenantId) -> bool) {
        if self.state.level() < REMOVALS_LEVEL {
            return;
        }

        for name in collect_matching_keys(&self.state.oidc_bindings, |it| {
            it.tenant.as_ref().is_some_and(&is_removed)
        }) {
            self.set_cutoff(CredentialCutoff::BindingLostTenant(&name), Some(self.at));
        }
    }

    pub(super) fn put_oidc_keys(&mut self, name: &str, expected: Revision, jwks: &str, error: &str) -> CommandResult {
        let stored = self.state.oidc_issuers.get(name).filter(|it| it.revision == expected);
        let stored = stored.ok_or_else(|| conflict_error(format!("OidcIssuer {name} changed meanwhile")))?;
        self.put_oidc_issuer(name, stored.spec.clone(), jwks.to_owned(), error.to_owned());
        Ok(CommandReply::Done)
    }

    fn put_oidc_issuer(&mut self, name: &str, spec: OidcIssuer, jwks: String, error: String) {
        let record = OidcIssuerRecord {
            spec,
            jwks,
            error,
            revision: self.revision,
        };
        self.state.oidc_issuers.insert(name.to_owned(), record.into());
        self.mark_written(RecordKey::OidcIssuer(name.to_owned()));
    }

    pub(super) fn set_oidc_binding(&mut self, name: &str, spec: Option<&OidcBinding>) -> CommandReply {
        self.set_cutoff(CredentialCutoff::BindingLostTenant(name), None);
        self.set_cutoff(CredentialCutoff::BindingLostIssuer(name), None);

        let name = name.to_owned();
        let replaced = set_map_entry(&mut self.state.oidc_bindings, &name, spec.cloned().map(Into::into));
        if let Some(account) = replaced.and_then(|it| token_only_account(&it)) {
            self.set_cutoff(CredentialCutoff::TokenBindingEnded(&account), Some(self.at));
        }
        self.mark_written(RecordKey::OidcBinding(name));
        CommandReply::Done
    }
}
