//! Loads CA certificates for hosts outside the mesh, from the system or from a file. Does blocking I/O.

use std::sync::{Arc, OnceLock};

use rustls::{
    ClientConfig, ConfigBuilder, Error, RootCertStore,
    client::{
        WantsClientCert,
        danger::{ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::aws_lc_rs,
    server::ParsedCertificate,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject};
use sha2::{Digest, Sha256};
use x509_parser::time::ASN1Time;

use crate::{
    identity::{signature_algorithms, signature_methods},
    input::read_credential,
};

/// Starts a TLS client configuration that trusts the CAs in `file`, or the system's if it is `None`. Fails if there are none.
pub fn client_config_builder(file: Option<&str>) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, String> {
    let certificates = file.map_or_else(load_system_certificates, load_file_certificates);
    let certificates = certificates.map_err(|error| format!("cannot read CA certificates: {error}"))?;
    client_config_builder_for(certificates, file.unwrap_or("the system trust store"))
}

/// Starts a TLS client configuration that trusts `certificates`. Fails if there are none, and names `source`.
pub fn client_config_builder_for(
    certificates: Vec<CertificateDer<'_>>,
    source: &str,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, String> {
    let verifier = ServerVerifier::new(certificates);
    if verifier.roots.is_empty() {
        return Err(format!("there are no certificates in {source}"));
    }
    let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let builder = builder
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    Ok(builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier)))
}

/// A TLS configuration that trusts the system roots. Fails if there are none.
pub(super) fn system_tls_config() -> Result<Arc<ClientConfig>, String> {
    static TRUST: OnceLock<Result<Arc<ClientConfig>, String>> = OnceLock::new();
    let load = || match client_config_builder(None) {
        Ok(builder) => Ok(Arc::new(builder.with_no_client_auth())),
        Err(error) => Err(format!(
            "{error}; install ca-certificates, or correct SSL_CERT_FILE and SSL_CERT_DIR"
        )),
    };
    TRUST.get_or_init(load).clone()
}

/// Verifies a server as rustls does, but also accepts one that presents a trusted certificate itself. `openssl req
/// -x509` marks such a certificate as a CA, which curl and Go allow.
#[derive(Debug)]
pub struct ServerVerifier {
    roots: RootCertStore,
    digests: Vec<[u8; 32]>,
}

impl ServerVerifier {
    #[must_use]
    pub fn new(trusted: Vec<CertificateDer<'_>>) -> Self {
        let digests = trusted.iter().map(|der| Sha256::digest(der).into()).collect();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted);
        Self { roots, digests }
    }

    /// Verifies everything but the name.
    pub fn verify_chain<'a>(
        &self,
        leaf: &'a CertificateDer<'a>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ParsedCertificate<'a>, Error> {
        let parsed = ParsedCertificate::try_from(leaf)?;

        if !self.digests.contains(&Sha256::digest(leaf).into()) || !is_valid_now(leaf, now) {
            let algorithms = signature_algorithms().all;
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, algorithms)?;
        }
        Ok(parsed)
    }
}

/// Whether `now` is within a certificate's validity period.
#[must_use]
pub fn is_valid_now(der: &[u8], now: UnixTime) -> bool {
    let now = now
        .as_secs()
        .try_into()
        .ok()
        .and_then(|it| ASN1Time::from_timestamp(it).ok());
    let both = x509_parser::parse_x509_certificate(der).ok().zip(now);
    both.is_some_and(|((_, certificate), now)| certificate.validity().is_valid_at(now))
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        verify_server_name(&self.verify_chain(leaf, intermediates, now)?, name)?;
        Ok(ServerCertVerified::assertion())
    }

    signature_methods!();
}

/// Loads the certificates of a PEM file.
#[doc(hidden)]
pub fn load_file_certificates(file: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let text = read_credential(file).map_err(|error| format!("{file}: {error}"))?;
    Ok(CertificateDer::pem_slice_iter(text.as_bytes()).flatten().collect())
}

/// Loads the system trust store, or `SSL_CERT_FILE` and `SSL_CERT_DIR` if set. Unreadable files are an error only if
/// nothing loads. The store has hundreds of files, so the first successful load is kept for the life of the process.
pub fn load_system_certificates() -> Result<Vec<CertificateDer<'static>>, String> {
    static CACHED: OnceLock<Vec<CertificateDer<'static>>> = OnceLock::new();
    if let Some(certificates) = CACHED.get() {
        return Ok(certificates.clone());
    }
    let loaded = rustls_native_certs::load_native_certs();
    match (loaded.certs.is_empty(), loaded.errors.first()) {
        (true, Some(error)) => Err(error.to_string()),
        (true, None) => Ok(Vec::new()),
        (false, _) => Ok(CACHED.get_or_init(|| loaded.certs).clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_may_present_the_trusted_ca_certificate_itself() {
        let [trusted, other] = [(); 2].map(|()| {
            let mut params = rcgen::CertificateParams::new(["vault.test".to_owned()]).unwrap();
            (params.is_ca, params.not_after) = (
                rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained),
                rcgen::date_time_ymd(2030, 1, 1),
            );
            params
                .self_signed(&rcgen::KeyPair::generate().unwrap())
                .unwrap()
                .der()
                .clone()
        });
        let verifier = ServerVerifier::new(vec![trusted.clone()]);
        let accepts = |leaf, name: &str, seconds| {
            let now = UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds));
            verifier
                .verify_server_cert(leaf, &[], &name.try_into().unwrap(), &[], now)
                .is_ok()
        };
        assert!(accepts(&trusted, "vault.test", 1_700_000_000));
        assert!(!accepts(&trusted, "other.test", 1_700_000_000) && !accepts(&trusted, "vault.test", 2_000_000_000));
        assert!(!accepts(&other, "vault.test", 1_700_000_000));
    }
}
