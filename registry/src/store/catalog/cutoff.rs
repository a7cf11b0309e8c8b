//! Times that separate dead credentials from live ones under the same name. Those that refuse a credential never
//! expire, so a clock that jumps cannot remove one. Deterministic, no I/O.

use mesh::{
    identity::{RevocationId, jwt::hash_to_base64url},
    model::{RegionId, TenantId, Timestamp},
};

use super::{CatalogState, WorkloadAccount};

/// A region that is created at this feature level issues certificates that outlast its registry by a day.
pub(super) const LONG_CERTIFICATES_LEVEL: u32 = 13;
const LAPSE_PREFIX: &str = "lapse/";

/// An event whose time the catalog keeps.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CredentialCutoff<'a> {
    /// The upgrade to [`super::CUTOFF_LEVEL`] or the last restore. Revocations from before it may be lost.
    HistoryBegan,
    /// The original's machines or peers claimed the last restore, which ended the original's nodes.
    RestoreClaimed,
    /// An operator readmitted machines after the last restore.
    Readmitted,
    /// The region reached [`LONG_CERTIFICATES_LEVEL`] when it was already in use.
    UpgradedFromShortCertificates,
    /// An operator set the account's grant after the last restore, which overrides all receipts.
    GrantSet(&'a WorkloadAccount),
    RevocationUndone(&'a RevocationId),
    TenantCreated(&'a TenantId),
    /// A binding with `renewWithToken` was changed or removed.
    TokenBindingEnded(&'a WorkloadAccount),
    /// The tenant of the binding with this name was removed, and the binding has not been applied since.
    BindingLostTenant(&'a str),
    /// Likewise for its issuer.
    BindingLostIssuer(&'a str),
    /// The issuer with this URL was removed.
    IssuerRemoved(&'a str),
    PeerRemoved(&'a RegionId),
    /// A workload's newest certificate expires. It counts only in this incarnation, because a restore loses renewals.
    LapseDue(&'a RevocationId),
}

impl CatalogState {
    /// The stored key.
    pub(super) fn cutoff_key(&self, cutoff: CredentialCutoff<'_>) -> String {
        match cutoff {
            CredentialCutoff::HistoryBegan => format!("history/{}", self.incarnation().0),
            CredentialCutoff::RestoreClaimed => format!("claimed/{}", self.incarnation().0),
            CredentialCutoff::Readmitted => format!("readmitted/{}", self.incarnation().0),
            CredentialCutoff::UpgradedFromShortCertificates => "short-certificates".to_owned(),
            CredentialCutoff::GrantSet(account) => format!("grant/{}/{account}", self.incarnation().0),
            CredentialCutoff::RevocationUndone(id) => format!("undone/{id}"),
            CredentialCutoff::TenantCreated(id) => format!("tenant/{id}"),
            CredentialCutoff::TokenBindingEnded(account) => format!("oidc/{account}"),
            CredentialCutoff::BindingLostTenant(name) => format!("lost-tenant/{name}"),
            CredentialCutoff::BindingLostIssuer(name) => format!("lost-issuer/{name}"),
            CredentialCutoff::IssuerRemoved(url) => format!("issuer/{}", hash_to_base64url(url.as_bytes())),
            CredentialCutoff::PeerRemoved(region) => format!("peer/{region}"),
            CredentialCutoff::LapseDue(notice) => format!("{LAPSE_PREFIX}{} {notice}", self.incarnation().0),
        }
    }

    pub(crate) fn cutoff(&self, cutoff: CredentialCutoff<'_>) -> Option<Timestamp> {
        self.cutoffs.get(&self.cutoff_key(cutoff)).copied()
    }

    /// Whether the region is from a release whose certificates lasted an hour, which its operators may rely on.
    pub(crate) fn began_with_short_certificates(&self) -> bool {
        self.level() < LONG_CERTIFICATES_LEVEL || self.cutoff(CredentialCutoff::UpgradedFromShortCertificates).is_some()
    }

    /// The keys and times of [`CredentialCutoff::LapseDue`] up to `now`, of all incarnations.
    pub(crate) fn due_lapses(&self, now: Timestamp) -> impl Iterator<Item = (&String, &Timestamp)> {
        let from_first = self.cutoffs.range(LAPSE_PREFIX.to_owned()..);
        from_first
            .take_while(|(key, _)| key.starts_with(LAPSE_PREFIX))
            .filter(move |(_, at)| **at <= now)
    }

    /// The notice in such a key, unless it is from another incarnation.
    pub(super) fn parse_lapse_key(&self, key: &str) -> Option<RevocationId> {
        let notice: RevocationId = key.split_once(' ')?.1.parse().ok()?;
        (self.cutoff_key(CredentialCutoff::LapseDue(&notice)) == key).then_some(notice)
    }
}
