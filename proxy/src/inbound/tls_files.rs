//! Builds the TLS configurations of a Sidecar's listeners from their files.

use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};

use mesh::{
    edge::{CaCertificates, ClientValidation},
    input::load_credential,
    rules::SidecarTls,
    runtime::clock,
};
use rustls::{ServerConfig, server::NoServerSessionStorage, sign::SingleCertAndKey};
use tokio::{sync::Mutex, time::Instant};

use crate::secrets::{
    client_verifier::ClientVerifier,
    credentials::{CRYPTO_PROVIDER, parse_authorities, parse_key_pair},
};

/// How long handshakes use one reading of the files. An ingress reads its own as often.
const READING_AGE_MAX: Duration = Duration::from_secs(1);

struct FileReading {
    settings: SidecarTls,
    read_at: Instant,
    config: Result<ServerConfig, String>,
}

/// Locked while files are read, so that a burst of handshakes reads them once.
#[derive(Default)]
pub(super) struct TlsFileCache(Mutex<Vec<FileReading>>);

impl TlsFileCache {
    pub(super) async fn load(&self, settings: &SidecarTls) -> Result<ServerConfig, String> {
        let mut readings = self.0.lock().await;
        readings.retain(|it| it.read_at.elapsed() < READING_AGE_MAX);
        if let Some(reading) = readings.iter().find(|it| it.settings == *settings) {
            return reading.config.clone();
        }
        let config = read_config(settings).await;
        readings.push(FileReading {
            settings: settings.clone(),
            read_at: clock::now(),
            config: config.clone(),
        });
        config
    }
}

async fn read_file(path: &str) -> Result<Vec<u8>, String> {
    let text = load_credential(Path::new(path)).await;
    text.map(String::into_bytes)
        .map_err(|error| format!("{path:?}: {error}"))
}

async fn read_config(settings: &SidecarTls) -> Result<ServerConfig, String> {
    let mut data = BTreeMap::new();
    data.insert("tls.crt".to_owned(), read_file(&settings.certificate_file).await?);
    data.insert("tls.key".to_owned(), read_file(&settings.key_file).await?);
    if settings.client_certificates.is_some() {
        data.insert("ca.crt".to_owned(), read_file(&settings.ca_file).await?);
    }
    build_config(settings, &data).map_err(|error| error.to_string())
}

fn build_config(
    settings: &SidecarTls,
    data: &BTreeMap<String, Vec<u8>>,
) -> Result<ServerConfig, Box<dyn std::error::Error>> {
    let builder = ServerConfig::builder_with_provider(Arc::clone(&CRYPTO_PROVIDER));
    let builder = match settings.requires_tls13 {
        true => builder.with_protocol_versions(&[&rustls::version::TLS13])?,
        false => builder.with_safe_default_protocol_versions()?,
    };
    let builder = match settings.client_certificates {
        None => builder.with_no_client_auth(),
        Some(mode) => {
            let validation = ClientValidation {
                mode,
                authorities: vec![CaCertificates::File(Arc::from(&*settings.ca_file))],
                subject_alt_names: settings.subject_alt_names.clone(),
            };
            let verifier = ClientVerifier::new(Arc::new(validation), parse_authorities(data)?)?;
            builder.with_client_cert_verifier(Arc::new(verifier))
        }
    };
    let pair = parse_key_pair(data)?.ok_or("there is no certificate")?;
    let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(pair)));
    // A resumed session would skip the client's verification.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}
