//! Identities of a region's infrastructure. They share a reserved namespace that no tenant can own.
//! Deterministic, no I/O.

use std::fmt;

use super::{SpiffeId, TrustDomain};

#[doc(hidden)]
pub use crate::compat::spiffe_system::*;

/// The reserved infrastructure namespace. Only gateway and operator tokens, which operators create, may use it.
pub const NAMESPACE: &str = "isthmus-system";

/// The controller's host name, used by the Kubernetes API server and included in the controller's certificate.
pub const CONTROLLER_HOST: &str = "isthmus-controller.isthmus-system.svc";

/// Service account of a cluster's shared proxy. Its own certificate only lets it watch the catalog; it requests
/// certificates for the accounts that it serves.
pub const SHARED_PROXY: &str = "shared-proxy";

/// The Kubernetes service account whose tokens grant the operator role `read`. The name has a prefix because the
/// cluster role `view` may create tokens for it in every namespace.
pub const VIEWER: &str = "isthmus-viewer";

/// The operator name whose revocation covers administrators' certificates that have no name.
pub const UNNAMED_ADMIN: &str = "shared-admin-1";

/// The role of a system identity. Each role has a service account of the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SystemRole {
    /// A node of a region's registry.
    Registry,
    /// An east-west gateway.
    Gateway,
    /// The Kubernetes controller, which syncs cluster state to the registry.
    Controller,
    /// An operator with full access to the region.
    Operator,
    /// An operator who manages failover drills, service exports and tenants, but cannot grant access.
    OperatorOperate,
    /// An operator with read-only access.
    OperatorRead,
}

impl SystemRole {
    /// The name of the role's service account.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Registry => "registry",
            Self::Gateway => "gateway",
            Self::Controller => "controller",
            Self::Operator => "operator",
            Self::OperatorOperate => "operator-operate",
            Self::OperatorRead => "operator-read",
        }
    }

    /// Whether this is an operator role, as opposed to a daemon.
    #[must_use]
    pub const fn is_operator(self) -> bool {
        matches!(self, Self::Operator | Self::OperatorOperate | Self::OperatorRead)
    }

    /// The identity of this role in a trust domain.
    #[must_use]
    pub fn id(self, domain: &TrustDomain) -> SpiffeId {
        domain.with_path(&format!("/ns/{NAMESPACE}/sa/{}", self.as_str()))
    }
}

impl fmt::Display for SystemRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The identity of all nodes of a region's registry.
#[must_use]
pub fn registry_id(domain: &TrustDomain) -> SpiffeId {
    SystemRole::Registry.id(domain)
}

/// The identity of a region's gateways.
#[must_use]
pub fn gateway_id(domain: &TrustDomain) -> SpiffeId {
    SystemRole::Gateway.id(domain)
}

/// The identity of a region's operators.
#[must_use]
pub fn operator_id(domain: &TrustDomain) -> SpiffeId {
    SystemRole::Operator.id(domain)
}

/// Returns the system role of `id`. The caller must check the trust domain separately.
#[must_use]
pub fn parse_system_role(id: &SpiffeId) -> Option<SystemRole> {
    let in_namespace = id.path().strip_prefix("/ns/")?.strip_prefix(NAMESPACE)?;
    let account = in_namespace.strip_prefix("/sa/")?;
    let roles = [
        SystemRole::Registry,
        SystemRole::Gateway,
        SystemRole::Controller,
        SystemRole::Operator,
        SystemRole::OperatorOperate,
        SystemRole::OperatorRead,
    ];
    roles.into_iter().find(|role| role.as_str() == account)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_system_identities_have_a_role() {
        let domain = TrustDomain::parse("eu").unwrap();
        assert_eq!(
            registry_id(&domain).as_str(),
            "spiffe://eu/ns/isthmus-system/sa/registry"
        );
        for (text, expected) in [
            ("spiffe://eu/ns/isthmus-system/sa/registry", Some(SystemRole::Registry)),
            ("spiffe://us/ns/isthmus-system/sa/gateway", Some(SystemRole::Gateway)),
            (
                "spiffe://eu/ns/isthmus-system/sa/controller",
                Some(SystemRole::Controller),
            ),
            ("spiffe://eu/ns/isthmus-system/sa/operator", Some(SystemRole::Operator)),
            (
                "spiffe://eu/ns/isthmus-system/sa/operator-read",
                Some(SystemRole::OperatorRead),
            ),
            ("spiffe://eu/ns/isthmus-system/sa/other", None),
            ("spiffe://eu/ns/isthmus-system/sa/registry/x", None),
            ("spiffe://eu/ns/isthmus-system2/sa/registry", None),
            ("spiffe://eu/ns/shop/sa/registry", None),
            ("spiffe://eu", None),
        ] {
            assert_eq!(parse_system_role(&SpiffeId::parse(text).unwrap()), expected, "{text}");
        }
    }
}
