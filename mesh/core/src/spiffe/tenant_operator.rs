//! The identity of an operator who is limited to one tenant. Its path is neither a workload's nor a system role's, so
//! code and releases that do not know it grant it nothing. Deterministic, no I/O.

use std::collections::BTreeSet;

use super::{SpiffeId, SpiffeIdError, SystemRole, TrustDomain};
use crate::names::{Namespace, TenantId};

/// `spiffe://<trust domain>/tenant/<tenant>/<role>`, optionally followed by `/only/<namespace>.<namespace>...`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TenantOperator {
    pub tenant: TenantId,
    /// One of [`Self::ROLES`].
    pub role: SystemRole,
    /// For a tenant that a peer defines: its namespaces when the certificate was issued, so that the peer cannot add any.
    pub namespace_limit: Option<BTreeSet<Namespace>>,
}

impl TenantOperator {
    /// The roles that can be limited to a tenant.
    pub const ROLES: [SystemRole; 2] = [SystemRole::OperatorRead, SystemRole::OperatorOperate];

    /// Returns `None` for any other identity. The caller must check the trust domain separately.
    #[must_use]
    pub fn from_id(id: &SpiffeId) -> Option<Self> {
        let (tenant, rest) = id.path().strip_prefix("/tenant/")?.split_once('/')?;
        let (role, namespace_limit) = match rest.split_once("/only/") {
            Some((role, list)) => {
                let namespaces: Result<BTreeSet<_>, _> = list.split('.').map(Namespace::parse).collect();
                (role, Some(namespaces.ok()?))
            }
            None => (rest, None),
        };
        Some(Self {
            tenant: TenantId::parse(tenant).ok()?,
            role: Self::ROLES.into_iter().find(|known| known.as_str() == role)?,
            namespace_limit,
        })
    }

    /// Fails if the namespace limit is empty, or too long for a SPIFFE ID.
    pub fn to_id(&self, domain: &TrustDomain) -> Result<SpiffeId, SpiffeIdError> {
        let mut text = format!("spiffe://{domain}/tenant/{}/{}", self.tenant, self.role);
        if let Some(namespaces) = &self.namespace_limit {
            let names: Vec<_> = namespaces.iter().map(Namespace::as_str).collect();
            text += &format!("/only/{}", names.join("."));
        }
        SpiffeId::parse(&text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spiffe::system::parse_system_role;

    #[test]
    fn round_trips_and_is_neither_a_workload_nor_a_system_role() {
        for path in ["shop/operator-read", "ns/operator-operate/only/cart.sa"] {
            let id = SpiffeId::parse(&format!("spiffe://eu/tenant/{path}")).unwrap();
            let operator = TenantOperator::from_id(&id).unwrap();
            assert_eq!(operator.to_id(&id.trust_domain()).unwrap(), id);
            assert_eq!((id.workload(), parse_system_role(&id)), (None, None));
        }
    }

    #[test]
    fn other_roles_and_malformed_paths_are_rejected() {
        for path in [
            "shop",
            "shop/operator",
            "shop/operator-read/only",
            "shop/operator-read/only/a/b",
        ] {
            let id = SpiffeId::parse(&format!("spiffe://eu/tenant/{path}")).unwrap();
            assert_eq!(TenantOperator::from_id(&id), None, "{path}");
        }
    }
}
