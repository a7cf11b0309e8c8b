//! Verifies X.509 v1 client certificates, which webpki cannot parse. Older versions of `openssl x509 -req` create them by
//! default. Deterministic, no I/O.

use mesh::net::roots::is_valid_now;
use rustls::DigitallySignedStruct;
use rustls_pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime};
use x509_parser::{
    parse_x509_certificate,
    prelude::{X509Certificate, X509Version},
};

use super::credentials::CRYPTO_PROVIDER;

fn parse_v1(der: &[u8]) -> Option<X509Certificate<'_>> {
    let (rest, leaf) = parse_x509_certificate(der).ok()?;
    (rest.is_empty() && leaf.version() == X509Version::V1 && leaf.extensions().is_empty()).then_some(leaf)
}

/// Whether `der` is a current v1 certificate that one of the CAs has signed directly. Name constraints are not evaluated,
/// so a CA that has any does not count.
pub(super) fn is_issued_by(der: &[u8], authorities: &[CertificateDer<'_>], now: UnixTime) -> bool {
    let Some(leaf) = parse_v1(der).filter(|_| is_valid_now(der, now)) else {
        return false;
    };
    let algorithms = CRYPTO_PROVIDER.signature_verification_algorithms.all;
    let mut issuers = authorities.iter().filter_map(|it| parse_x509_certificate(it).ok());
    issuers.any(|(_, issuer)| {
        let is_v1_root = issuer.version() == X509Version::V1 && issuer.subject() == issuer.issuer();
        issuer.subject().as_raw() == leaf.issuer().as_raw()
            && (issuer.is_ca() || is_v1_root)
            && matches!(issuer.name_constraints(), Ok(None))
            && has_signed(
                &issuer,
                algorithms,
                leaf.tbs_certificate.as_ref(),
                &leaf.signature_value.data,
            )
    })
}

/// Whether `der` is a v1 certificate whose key has signed a TLS 1.2 handshake.
pub(super) fn has_signed_handshake(der: &[u8], message: &[u8], signed: &DigitallySignedStruct) -> bool {
    let mut schemes = CRYPTO_PROVIDER.signature_verification_algorithms.mapping.iter();
    let both = parse_v1(der).zip(schemes.find(|(scheme, _)| *scheme == signed.scheme));
    both.is_some_and(|(leaf, (_, algorithms))| has_signed(&leaf, algorithms, message, signed.signature()))
}

fn has_signed(
    signer: &X509Certificate<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let info = signer.public_key();
    let key: &[u8] = &info.subject_public_key.data;
    // The key's algorithm identifier precedes its bits.
    let header = info.raw.strip_suffix(key).unwrap_or_default();
    algorithms.iter().any(|algorithm| {
        let id = algorithm.public_key_alg_id();
        let id: &[u8] = id.as_ref();
        header.windows(id.len()).any(|it| it == id) && algorithm.verify_signature(key, message, signature).is_ok()
    })
}
