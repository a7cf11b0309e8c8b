//! Loads CA certificates for hosts outside the mesh, from the system or from a file. Does blocking I/O.

use std::sync::{Arc, OnceLock};

use rustls::{ClientConfig, ConfigBuilder, RootCertStore, client::WantsClientCert, crypto::aws_lc_rs};
use rustls_pki_types::{CertificateDer, pem::PemObject};

use crate::input::read_credential;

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
    let mut store = RootCertStore::empty();
    let (known, _) = store.add_parsable_certificates(certificates);
    if known == 0 {
        return Err(format!("there are no certificates in {source}"));
    }
    let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let builder = builder
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    Ok(builder.with_root_certificates(store))
}

fn load_file_certificates(file: &str) -> Result<Vec<CertificateDer<'static>>, String> {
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
