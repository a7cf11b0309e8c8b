//! Times that separate dead credentials from live ones under the same name. They never expire, so a clock that jumps
//! cannot remove one. Deterministic, no I/O.

use mesh::{
    identity::RevocationId,
    model::{TenantId, Timestamp},
};

use super::{CatalogState, WorkloadAccount};

/// An event whose time the catalog keeps.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CredentialCutoff<'a> {
    /// The upgrade to [`super::CUTOFF_LEVEL`] or the last restore. Revocations from before it may be lost.
    HistoryBegan,
    RevocationUndone(&'a RevocationId),
    TenantCreated(&'a TenantId),
    /// A binding with `renewWithToken` was changed or removed.
    TokenBindingEnded(&'a WorkloadAccount),
}

impl CatalogState {
    /// The stored key.
    pub(super) fn cutoff_key(&self, cutoff: CredentialCutoff<'_>) -> String {
        match cutoff {
            CredentialCutoff::HistoryBegan => format!("history/{}", self.incarnation().0),
            CredentialCutoff::RevocationUndone(id) => format!("undone/{id}"),
            CredentialCutoff::TenantCreated(id) => format!("tenant/{id}"),
            CredentialCutoff::TokenBindingEnded(account) => format!("oidc/{account}"),
        }
    }

    pub(crate) fn cutoff(&self, cutoff: CredentialCutoff<'_>) -> Option<Timestamp> {
        self.cutoffs.get(&self.cutoff_key(cutoff)).copied()
    }
}
