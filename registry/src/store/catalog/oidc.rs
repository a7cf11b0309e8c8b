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

    /// Whether a certificate cannot renew itself: its account has a binding with `renewWithToken`, or had one then.
    pub(crate) fn renewal_needs_token(&self, account: &WorkloadAccount, not_before: Timestamp) -> bool {
        let mut accounts = self.oidc_bindings.values().filter_map(|it| token_only_account(it));
        accounts.any(|it| it == *account)
            || self.cutoff(CredentialCutoff::TokenBindingEnded(account)) >= Some(not_before.plus(BACKDATING_MIN))
    }
}

pub(super) fn token_only_account(binding: &OidcBinding) -> Option<WorkloadAccount> {
    let binding = binding.renew_with_token.then_some(binding)?;
    let (namespace, name) = (binding.namespace.clone()?, binding.service_account.clone()?);
    Some(WorkloadAccount { namespace, name })
}
