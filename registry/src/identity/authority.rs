//! The region's certificate authority: a root kept outside the catalog, an issuing certificate available to every node,
//! and the attestation rules. It signs only for its own trust domain.

pub mod attest;
mod certificate;
pub(crate) mod external;
mod issue;
pub(crate) mod jwt_keys;
#[doc(hidden)]
pub mod oidc;
pub mod pods;
mod root;
pub mod rotate;
mod signer;
mod vault;

pub use attest::{ApprovedIdentity, AttestationError, AttestationProof};
pub(crate) use certificate::parse_validity_period;
pub use issue::IssuingCa;
pub(crate) use issue::{CertificateSubject, read_certificates};
pub use pods::PodAuthenticator;
pub use root::RootCa;
pub use signer::{CaSigner, SignedChain, SignerError};
pub use vault::{VaultLogin, VaultSigner};

use std::time::Duration;

use mesh::{
    identity::{BundleError, IdentityError, SpiffeId, SvidError, TrustDomain},
    model::Timestamp,
};
use thiserror::Error;

#[doc(hidden)]
pub use crate::compat::authority::*;

/// Lifetime of operator certificates. Long, because people do not renew hourly.
pub(crate) const OPERATOR_LIFETIME: Duration = attest::TTL_MAX;

/// Errors from loading a CA or signing a certificate.
#[derive(Debug, Error)]
pub enum AuthorityError {
    /// The CSR is malformed or not signed by its own key.
    #[error("invalid certificate request: malformed, unknown kind of key, or not signed by its own key")]
    Request,
    /// The identity is outside this CA's trust domain.
    #[error("{id} is not in trust domain {domain}, the only one that this authority signs for")]
    ForeignId {
        /// The requested identity.
        id: SpiffeId,
        domain: TrustDomain,
    },
    /// The CA certificate has expired.
    #[error("issuing certificate of {domain} expired at {}; see `isthmus ca status`", mesh::rules::expiry::format_time(*.not_after))]
    Expired { domain: TrustDomain, not_after: Timestamp },
    /// An operator-supplied file lacks the expected PEM block.
    #[error("{file} has no PEM block of type {label}")]
    Pem {
        file: &'static str,
        /// The expected PEM label.
        label: &'static str,
    },
    /// An operator-supplied certificate cannot sign SVIDs.
    #[error("{file} is not a CA certificate for {domain}: {reason}")]
    NotCa {
        file: &'static str,
        domain: TrustDomain,
        reason: &'static str,
    },
    /// The key does not match the certificate, or is not PKCS#8.
    #[error("{file} does not match the certificate; give its key as unencrypted PKCS#8")]
    Key { file: &'static str },
    /// A certificate issued as a self-test did not verify against the trust anchors.
    #[error("certificates of this authority do not verify against the root certificate")]
    Chain(#[source] IdentityError),
    /// A certificate issued as a self-test was not a valid SVID.
    #[error("certificates of this authority are not valid SVIDs")]
    Svid(#[source] SvidError),
    /// A trust anchor is not a CA certificate.
    #[error("root certificate is not usable as a trust anchor")]
    Anchor(#[source] BundleError),
    /// Key generation or signing failed.
    #[error("cannot sign")]
    Sign(#[source] rcgen::Error),
    /// The system's random number generator failed.
    #[error("the system random number generator failed")]
    Random(#[source] getrandom::Error),
}

#[cfg(test)]
mod tests;
