//! Gives the outbound proxy a Gateway's BackendTLSPolicies and its client certificate.

use std::{
    fmt,
    sync::{Arc, Weak},
};

use mesh::edge::{CertificateRef, CompiledGateway};
use rustls::{SignatureScheme, client::ResolvesClientCert, sign::CertifiedKey};

use super::state::EdgeState;

/// Applies the backend TLS settings of `gateway`. Call it before publishing its routes, so that none starts in plaintext.
pub(super) fn apply_backend_tls(state: &Arc<EdgeState>, gateway: &Arc<CompiledGateway>) {
    let certificate = BackendCertificate {
        state: Arc::downgrade(state),
        name: gateway.backend_certificate().cloned(),
    };
    state.outbound.set_backend_tls(gateway, Arc::new(certificate));
}

/// Presents the version of the certificate that is current at each handshake.
struct BackendCertificate {
    /// Weak, because the state holds the outbound proxy.
    state: Weak<EdgeState>,
    name: Option<CertificateRef>,
}

impl ResolvesClientCert for BackendCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.state.upgrade()?.certificates.key_pair(self.name.as_ref()?)
    }

    fn has_certs(&self) -> bool {
        self.name.is_some()
    }
}

impl fmt::Debug for BackendCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name.fmt(f)
    }
}
