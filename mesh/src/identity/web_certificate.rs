//! A certificate from files, for clients that verify a host name and not a SPIFFE ID.

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use arc_swap::ArcSwapOption;
use rustls::{
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use tracing::warn;

use super::crypto::crypto_provider;
use crate::input::read_credential;

/// Certificates are renewed days before they expire, so this mostly shortens the wait after a repair.
const RELOAD_INTERVAL: Duration = Duration::from_secs(30);

/// Presents its certificate to clients that ask for `host`, and the server's usual one to all others.
#[derive(Debug)]
pub struct WebCertificate {
    host: String,
    files: [PathBuf; 2],
    current: ArcSwapOption<CertifiedKey>,
    fallback: Arc<dyn ResolvesServerCert>,
}

impl WebCertificate {
    /// Adds the certificate to `tls`. `files` are the chain and its key, as PEM. They need not exist yet. Blocking.
    pub fn install(tls: &mut rustls::ServerConfig, host: String, files: [PathBuf; 2]) -> Arc<Self> {
        let pair = read_key_pair(&files).inspect_err(|error| warn!(%error, %host, "cannot load the certificate"));
        let resolver = Arc::new(Self {
            current: ArcSwapOption::new(pair.ok().map(Arc::new)),
            fallback: Arc::clone(&tls.cert_resolver),
            host,
            files,
        });
        tls.cert_resolver = Arc::clone(&resolver) as Arc<dyn ResolvesServerCert>;
        resolver
    }

    /// Follows changes of the files. Runs until dropped.
    pub async fn keep_reloaded(self: Arc<Self>) {
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            let files = self.files.clone();
            let loaded = tokio::task::spawn_blocking(move || read_key_pair(&files)).await;
            match loaded.unwrap_or_else(|error| Err(io::Error::other(error))) {
                Ok(pair) => self.current.store(Some(Arc::new(pair))),
                Err(error) => warn!(%error, host = %self.host, "cannot reload the certificate"),
            }
        }
    }
}

impl ResolvesServerCert for WebCertificate {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if hello
            .server_name()
            .is_some_and(|name| name.eq_ignore_ascii_case(&self.host))
        {
            return self.current.load_full();
        }
        self.fallback.resolve(hello)
    }
}

fn read_key_pair([chain, key]: &[PathBuf; 2]) -> io::Result<CertifiedKey> {
    let read = || -> Result<CertifiedKey, Box<dyn std::error::Error>> {
        let (chain, key) = (read_credential(chain)?, read_credential(key)?);
        let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).collect::<Result<Vec<_>, _>>()?;
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes())?;
        Ok(CertifiedKey::from_der(chain, key, &crypto_provider())?)
    };
    read().map_err(|error| {
        io::Error::other(format!(
            "{chain:?} and {key:?} are not a PEM chain and its key: {error}"
        ))
    })
}
