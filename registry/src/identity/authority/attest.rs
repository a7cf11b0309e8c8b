//! Decides which identity a caller gets: the one that its token grants, or the one in its current certificate. Callers
//! never choose. Deterministic, no I/O.

use std::time::Duration;

use mesh::identity::{SpiffeId, SystemRole, TrustDomain, system};
use thiserror::Error;

use crate::store::catalog::TokenGrant;

#[doc(hidden)]
pub use crate::compat::authority_attest::*;

/// Default lifetime of certificates whose access only their expiry ends.
pub const TTL: Duration = Duration::from_secs(3600);
/// Maximum lifetime of any certificate. Used for operators, whose certificates are not renewed automatically.
pub const TTL_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// The credential that a caller presents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttestationProof<'a> {
    /// The grant of a token that was just redeemed.
    Token(&'a TokenGrant),
    /// The identity in the connection's verified, unexpired client certificate.
    Svid(&'a SpiffeId),
}

/// The identity and lifetime approved for a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApprovedIdentity {
    pub id: SpiffeId,
    pub ttl: Duration,
}

/// Why a caller may not obtain a certificate.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum AttestationError {
    /// Peering tokens grant no certificate, because peers have their own root.
    #[error("this is a peering token; use it with `isthmus peer join`")]
    PeerToken,
    /// Workload tokens cannot grant the registry identity or an unknown system account.
    #[error("a workload token cannot be used for {0}")]
    Infrastructure(SpiffeId),
    /// Identities of other regions must be renewed there.
    #[error("{0} belongs to another trust domain; its own region renews it")]
    Foreign(SpiffeId),
}

/// Returns the identity and lifetime that `proof` entitles the caller to in `domain`.
pub fn approve_identity(
    proof: AttestationProof<'_>,
    domain: &TrustDomain,
) -> Result<ApprovedIdentity, AttestationError> {
    let id = match proof {
        AttestationProof::Token(TokenGrant::Workload {
            namespace,
            service_account,
        }) => {
            let id = domain.workload_id(namespace, service_account);
            let granted = system::parse_system_role(&id).is_some_and(|role| role != SystemRole::Registry);
            if namespace.as_str() == system::NAMESPACE && !granted {
                return Err(AttestationError::Infrastructure(id));
            }
            id
        }
        AttestationProof::Token(TokenGrant::Node) => system::registry_id(domain),
        AttestationProof::Token(TokenGrant::Peer { .. }) => return Err(AttestationError::PeerToken),
        AttestationProof::Svid(id) if id.trust_domain() != *domain => {
            return Err(AttestationError::Foreign(id.clone()));
        }
        AttestationProof::Svid(id) => id.clone(),
    };
    let is_operator = system::parse_system_role(&id).is_some_and(SystemRole::is_operator);
    let ttl = if is_operator { TTL_MAX } else { TTL };
    Ok(ApprovedIdentity { id, ttl })
}

#[cfg(test)]
mod tests {
    use mesh::model::{Namespace, ServiceAccount};

    use super::*;

    fn build_workload_grant(namespace: &str, account: &str) -> TokenGrant {
        TokenGrant::Workload {
            namespace: Namespace::parse(namespace).unwrap(),
            service_account: ServiceAccount::parse(account).unwrap(),
        }
    }

    #[test]
    fn token_grants_only_its_own_identity() {
        let domain = TrustDomain::parse("eu").unwrap();
        for (grant, expected) in [
            (
                build_workload_grant("shop", "pay"),
                Some(("spiffe://eu/ns/shop/sa/pay", TTL)),
            ),
            (
                build_workload_grant("shop", "registry"),
                Some(("spiffe://eu/ns/shop/sa/registry", TTL)),
            ),
            (
                TokenGrant::Node,
                Some(("spiffe://eu/ns/isthmus-system/sa/registry", TTL)),
            ),
            (
                build_workload_grant("isthmus-system", "gateway"),
                Some(("spiffe://eu/ns/isthmus-system/sa/gateway", TTL)),
            ),
            (
                build_workload_grant("isthmus-system", "operator"),
                Some(("spiffe://eu/ns/isthmus-system/sa/operator", TTL_MAX)),
            ),
            (build_workload_grant("isthmus-system", "registry"), None),
            (build_workload_grant("isthmus-system", "other"), None),
            (TokenGrant::Peer { for_region: None }, None),
        ] {
            let got = approve_identity(AttestationProof::Token(&grant), &domain).ok();
            let got = got.as_ref().map(|warrant| (warrant.id.as_str(), warrant.ttl));
            assert_eq!(got, expected, "{grant:?}");
        }
    }

    #[test]
    fn certificate_is_renewed_only_in_its_own_region() {
        let domain = TrustDomain::parse("eu").unwrap();
        let own = SpiffeId::parse("spiffe://eu/ns/shop/sa/pay").unwrap();
        let foreign = SpiffeId::parse("spiffe://us/ns/shop/sa/pay").unwrap();
        assert_eq!(
            approve_identity(AttestationProof::Svid(&own), &domain).map(|it| it.id),
            Ok(own)
        );
        assert_eq!(
            approve_identity(AttestationProof::Svid(&foreign), &domain),
            Err(AttestationError::Foreign(foreign.clone()))
        );
    }
}
