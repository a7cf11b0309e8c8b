//! Workload identity: SPIFFE IDs, trust bundles and TLS. Each peer is verified only against its own trust domain's
//! bundle.

mod application;
mod crypto;
pub mod csr;
mod source;
mod svid;
#[cfg(test)]
pub(crate) mod testing;
mod tls;
pub mod token;
mod verified_peer;
mod verify;
mod web_certificate;

pub use application::{APPLICATION_UNIT, is_application_certificate};
#[doc(hidden)]
pub use crypto::certificate_fingerprint;
pub use crypto::verify_signature;
pub(crate) use crypto::{signature_algorithms, signature_methods};
pub use csr::KeyRequest;
pub use mesh_core::spiffe::*;
pub use source::{BootstrapTrust, IdentityError, LocalIdentity};
pub(crate) use svid::{CHAIN_FILE, KEY_FILE};
pub use svid::{Svid, SvidError, replace_private_file, write_private_file};
pub use tls::{ClientAuth, ExpectedPeer};
pub use token::{JoinToken, TokenError, TokenKind, TokenSecret};
pub use verified_peer::VerifiedPeer;
pub(crate) use verify::leaf_validity;
pub use verify::{CertVerifyError, PeerSide, leaf_dns_name, leaf_expiry, peer_spiffe_id, validate_leaf_cert};
#[doc(hidden)]
pub use web_certificate::WebCertificate;

#[doc(hidden)]
pub use crate::compat::identity::*;

#[cfg(test)]
mod tests;
