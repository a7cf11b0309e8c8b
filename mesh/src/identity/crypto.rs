//! The cryptography provider for all TLS connections and certificate checks.

use std::sync::{Arc, OnceLock};

use rustls::crypto::{CryptoProvider, aws_lc_rs};

/// Returns the process-wide crypto provider, which every TLS configuration uses.
pub(super) fn crypto_provider() -> Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    Arc::clone(PROVIDER.get_or_init(|| Arc::new(aws_lc_rs::default_provider())))
}

/// Whether `signature` is valid under any algorithm that TLS accepts. `key` is a certificate's `subjectPublicKey`.
#[must_use]
pub fn verify_signature(key: &[u8], message: &[u8], signature: &[u8]) -> bool {
    let algorithms = crypto_provider().signature_verification_algorithms.all;
    algorithms
        .iter()
        .any(|algorithm| algorithm.verify_signature(key, message, signature).is_ok())
}
