//! Certificates for HAProxy and Envoy, like those that the registry issues: ECDSA P-256 with a SPIFFE ID.

use std::{fs, path::Path};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType,
};

/// The SPIFFE ID of the client-side proxy.
pub(crate) const CALLER: &str = "spiffe://eu/ns/bench/sa/caller";
/// The SPIFFE ID of the server-side proxy.
pub(crate) const CALLEE: &str = "spiffe://eu/ns/bench/sa/callee";

/// File name of the root certificate.
pub(crate) const ROOT: &str = "root.pem";
/// File name of the client's certificate and key.
pub(crate) const CALLER_FILE: &str = "caller.pem";
/// File name of the server's certificate and key.
pub(crate) const CALLEE_FILE: &str = "callee.pem";

/// Generates all certificates and writes them to `dir`.
pub(crate) fn write_certificates(dir: &Path) -> anyhow::Result<()> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let root = params.self_signed(&key)?;
    let issuer = Issuer::new(params, key);
    fs::write(dir.join(ROOT), root.pem())?;
    for (id, file) in [(CALLER, CALLER_FILE), (CALLEE, CALLEE_FILE)] {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        // HAProxy 2.8 cannot read a URI SAN, so repeat the ID in the common name.
        params.distinguished_name.push(DnType::CommonName, id);
        params.subject_alt_names = vec![SanType::URI(id.try_into()?)];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let certificate = params.signed_by(&key, &issuer)?;
        fs::write(dir.join(file), certificate.pem() + &key.serialize_pem())?;
    }
    Ok(())
}
