//! OpenID Connect issuers, their keys and their bindings. They have no resource key, so they reach no proxy and no peer.
//! Deterministic, no I/O.

use std::{sync::Arc, time::Duration};

use imbl::OrdMap;
use mesh::{
    model::Timestamp,
    rules::{RecordSpec, oidc::OidcBinding},
};

use super::{CatalogState, OidcIssuerRecord, WorkloadAccount, cutoff::CredentialCutoff};

/// Certificates are backdated by a minute, and clocks differ by up to half of that.
const BACKDATING_MIN: Duration = Duration::from_secs(30);

impl CatalogState {
    pub(crate) fn oidc_issuers(&self) -> &OrdMap<String, Arc<OidcIssuerRecord>> {
        &self.oidc_issuers
    }

    pub(crate) fn oidc_bindings(&self) -> &OrdMap<String, Arc<OidcBinding>> {
        &self.oidc_bindings
    }

    pub(crate) fn oidc_issuer_spec(&self, name: &str) -> Option<RecordSpec> {
        let issuer = self.oidc_issuers.get(name)?.spec.clone();
        Some(RecordSpec::OidcIssuer(name.to_owned(), issuer.into()))
    }

    pub(crate) fn oidc_binding_spec(&self, name: &str) -> Option<RecordSpec> {
        let binding = OidcBinding::clone(self.oidc_bindings.get(name)?);
        Some(RecordSpec::OidcBinding(name.to_owned(), binding.into()))
    }

    /// Whether a binding is suspended, because the name of its removed tenant or issuer may now stand for another.
    pub(crate) fn is_binding_suspended(&self, name: &str) -> bool {
        self.cutoff(CredentialCutoff::BindingLostTenant(name)).is_some()
            || self.cutoff(CredentialCutoff::BindingLostIssuer(name)).is_some()
    }

    /// Whether a certificate cannot renew itself: its account has a binding with `renewWithToken`, or had one then.
    pub(crate) fn renewal_needs_token(&self, account: &WorkloadAccount, not_before: Timestamp) -> bool {
        self.has_token_binding(account) || self.has_lost_token_binding(account, not_before)
    }

    /// Whether a certificate is its holder's last, because the binding with `renewWithToken` is gone.
    pub(crate) fn has_lost_token_binding(&self, account: &WorkloadAccount, not_before: Timestamp) -> bool {
        let ended_at = self.cutoff(CredentialCutoff::TokenBindingEnded(account));
        ended_at >= Some(not_before.plus(BACKDATING_MIN)) && !self.has_token_binding(account)
    }

    pub(crate) fn has_token_binding(&self, account: &WorkloadAccount) -> bool {
        self.oidc_bindings
            .values()
            .any(|it| token_only_account(it).as_ref() == Some(account))
    }
}

pub(super) fn token_only_account(binding: &OidcBinding) -> Option<WorkloadAccount> {
    let binding = binding.renew_with_token.then_some(binding)?;
    let (namespace, name) = (binding.namespace.clone()?, binding.service_account.clone()?);
    Some(WorkloadAccount { namespace, name })
}
