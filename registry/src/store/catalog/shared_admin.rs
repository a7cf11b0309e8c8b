//! The administrator's credentials that belong to no person: those on a node's disk and those from Kubernetes. They
//! share a numbered operator name, so that revoking it ends every copy while new ones get the next number.
//! Deterministic, no I/O.

use std::sync::Arc;

use mesh::identity::{RevocationId, RevocationKind, SpiffeId, SystemRole, TrustDomain, system};

use super::CatalogState;

/// Without a number, the name stands for the credentials in use.
pub(crate) const SHARED_ADMIN: &str = "shared-admin";

pub(crate) fn is_shared_admin_name(name: &str) -> bool {
    let numbered = name.rsplit_once('-');
    name == SHARED_ADMIN || numbered.is_some_and(|(stem, number)| stem == SHARED_ADMIN && number.parse::<u32>().is_ok())
}

pub(crate) fn is_shared_admin(id: &RevocationId) -> bool {
    id.kind() == RevocationKind::Operator && is_shared_admin_name(id.name())
}

impl CatalogState {
    /// The first name that is not revoked.
    pub(crate) fn shared_admin_name(&self, domain: &TrustDomain) -> String {
        let id = system::operator_id(domain);
        let mut names = (1..=u32::MAX).map(|number| format!("{SHARED_ADMIN}-{number}"));
        let found = names.find(|name| self.find_revocation(&id, Some(name.as_str())).is_none());
        found.expect("the number of revocations is limited")
    }

    /// The name for a new certificate of the system account `id`. The first shared name is left out, because older
    /// nodes would take it for a person's.
    pub(crate) fn system_certificate_name(&self, id: &SpiffeId) -> Option<Arc<str>> {
        let is_admin = system::parse_system_role(id) == Some(SystemRole::Operator);
        let name = is_admin.then(|| self.shared_admin_name(&id.trust_domain()))?;
        (name != system::UNNAMED_ADMIN).then(|| name.into())
    }
}
