//! Identity formats: SPIFFE IDs, trust bundles, SNI and ALPN values, JWTs. TLS and private keys are in
//! `mesh::identity`. Deterministic, no I/O.

mod bundle;
mod id;
mod jwks;
pub mod jwt;
#[doc(hidden)]
pub mod jwt_svid;
mod pod_sni;
mod revocation;
pub mod sni;
pub mod system;
mod tenant_operator;

pub use bundle::{BundleError, TrustBundle, encode_pem};
pub use id::{SpiffeId, SpiffeIdError, TrustDomain};
pub use pod_sni::PodSni;
pub use revocation::{RevocationId, RevocationKind, RevocationSet};
pub use sni::{
    ALPN_H2, ALPN_HTTP_CLIENT, ALPN_HTTP1, ALPN_MUX, ALPN_NONE, ALPN_TCP_CLIENT, Alpn, MeshSni, SniError,
    has_istio_token,
};
pub use system::SystemRole;
pub use tenant_operator::TenantOperator;
