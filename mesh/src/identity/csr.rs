//! Certificate signing requests for SVIDs. The private key is generated locally and never sent to the CA.

use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256};

use super::{Svid, SvidError};

/// A new P-256 key and the PKCS#10 request that proves its possession.
pub struct KeyRequest {
    key: KeyPair,
    der: Vec<u8>,
}

impl std::fmt::Debug for KeyRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KeyRequest(..)")
    }
}

impl KeyRequest {
    /// Generates a key and a CSR. The subject is empty because the CA assigns the identity.
    ///
    /// # Errors
    /// Fails if the system's random number generator is unavailable.
    pub fn generate() -> Result<Self, SvidError> {
        Self::for_key(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(SvidError::Generate)?)
    }

    /// A CSR for the key of `svid`. It proves who has that certificate, where TLS would refuse it.
    pub fn for_same_key(svid: &Svid) -> Result<Self, SvidError> {
        Self::for_key(KeyPair::try_from(svid.key_pkcs8()).map_err(SvidError::Generate)?)
    }

    fn for_key(key: KeyPair) -> Result<Self, SvidError> {
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        let request = params.serialize_request(&key).map_err(SvidError::Generate)?;
        let der = request.der().to_vec();
        Ok(Self { key, der })
    }

    /// Returns the certificate signing request as PKCS#10 DER.
    #[must_use]
    pub fn der(&self) -> &[u8] {
        &self.der
    }

    /// Combines the issued certificate chain with the private key.
    ///
    /// # Errors
    /// Fails if the chain is not an SVID or does not match the key.
    pub fn complete(&self, chain: Vec<Vec<u8>>) -> Result<Svid, SvidError> {
        Svid::parse(chain, self.key.serialize_der())
    }
}
