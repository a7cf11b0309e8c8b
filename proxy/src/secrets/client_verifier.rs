//! Verifies client certificates against a listener's CAs and names.

use std::sync::Arc;

use mesh::{
    edge::{ClientCertificateMode, ClientValidation},
    net::roots::is_valid_now,
};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
    client::danger::HandshakeSignatureValid,
    server::{
        VerifierBuilderError, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use rustls_pki_types::{CertificateDer, UnixTime};

use super::{
    credentials::{Authorities, CRYPTO_PROVIDER},
    x509_v1,
};
use crate::alt_names::SubjectAltNames;

#[derive(Debug)]
pub(crate) struct ClientVerifier {
    chains: Arc<dyn ClientCertVerifier>,
    authorities: Authorities,
    validation: Arc<ClientValidation>,
}

impl ClientVerifier {
    /// Fails if there is no usable CA.
    pub(crate) fn new(
        validation: Arc<ClientValidation>,
        authorities: Authorities,
    ) -> Result<Self, VerifierBuilderError> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(authorities.certificates.iter().cloned());
        let chains =
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&CRYPTO_PROVIDER)).build()?;
        Ok(Self {
            chains,
            authorities,
            validation,
        })
    }

    /// Returns the leaf of the chain that a completed handshake accepted, unless it was accepted without being valid.
    pub(crate) fn verified_leaf(&self, chain: &[CertificateDer<'static>]) -> Option<CertificateDer<'static>> {
        let (leaf, issuers) = chain.split_first()?;
        let is_valid = !self.accepts_invalid() || self.verify(leaf, issuers, UnixTime::now()).is_ok();
        is_valid.then(|| leaf.clone())
    }

    fn accepts_invalid(&self) -> bool {
        self.validation.mode == ClientCertificateMode::InsecureFallback
    }

    fn verify(&self, leaf: &CertificateDer<'_>, issuers: &[CertificateDer<'_>], now: UnixTime) -> Result<(), Error> {
        if issuers.iter().chain([leaf]).any(|it| self.authorities.is_revoked(it)) {
            return Err(CertificateError::Revoked.into());
        }
        // A self-signed certificate is its own CA, which webpki refuses.
        let is_listed = self.authorities.certificates.contains(leaf) && is_valid_now(leaf, now);
        if !is_listed && !x509_v1::is_issued_by(leaf, &self.authorities.certificates, now) {
            self.chains.verify_client_cert(leaf, issuers, now)?;
        }
        let allowed = &self.validation.subject_alt_names;
        if allowed.is_empty() || has_alt_name(leaf, allowed) {
            return Ok(());
        }
        Err(CertificateError::NotValidForName.into())
    }
}

/// Whether the certificate has one of these names or addresses.
fn has_alt_name(leaf: &CertificateDer<'_>, allowed: &[Box<str>]) -> bool {
    let names = SubjectAltNames::parse(leaf);
    allowed
        .iter()
        .any(|it| names.has_dns_name(it) || names.has_wildcard_for(it) || names.has_uri(it) || names.has_address(it))
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.validation.mode == ClientCertificateMode::Required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chains.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if !self.accepts_invalid() {
            self.verify(leaf, issuers, now)?;
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if x509_v1::has_signed_handshake(leaf, message, signature) {
            return Ok(HandshakeSignatureValid::assertion());
        }
        self.chains.verify_tls12_signature(message, leaf, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        // webpki cannot parse every certificate that a listener may admit, but it needs only the key.
        let (_, leaf) = x509_parser::parse_x509_certificate(leaf).map_err(|_| CertificateError::BadEncoding)?;
        let algorithms = &CRYPTO_PROVIDER.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature_with_raw_key(
            message,
            &leaf.public_key().raw.into(),
            signature,
            algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}
