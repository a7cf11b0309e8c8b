//! Terminates clients' TLS 1.2 and 1.3 with a listener's certificates. Sessions resume through tickets, except where client
//! certificates are verified: a resumed session would skip that.

#[cfg(test)]
mod tests;

use std::{collections::HashMap, io, sync::Arc};

use mesh::edge::{CertificateRef, ClientValidation};
use parking_lot::Mutex;
use rustls::{
    ServerConfig, SignatureAlgorithm, SupportedProtocolVersion,
    client::verify_server_name,
    crypto::aws_lc_rs::Ticketer,
    server::{ClientHello, NoServerSessionStorage, ParsedCertificate, ProducesTickets, ResolvesServerCert},
    sign::CertifiedKey,
};
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tracing::warn;

use super::certificates::{CRYPTO_PROVIDER, CertificateSnapshot};
use crate::secrets::client_verifier::ClientVerifier;

pub(super) const ALPN_HTTP2: &[u8] = b"h2";
/// The protocols of an HTTPS listener, in order of preference.
pub(super) const ALPN_HTTP: &[&[u8]] = &[ALPN_HTTP2, b"http/1.1", b"http/1.0"];
const TLS13_ONLY: &[&SupportedProtocolVersion] = &[&rustls::version::TLS13];

/// What a listener demands of its clients.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct ClientRequirements {
    pub(super) validation: Option<Arc<ClientValidation>>,
    pub(super) requires_tls13: bool,
}

/// Configurations without certificates, for one generation. `None` stands for requirements whose CAs are unusable.
#[derive(Default)]
struct TemplateCache {
    generation: u64,
    templates: HashMap<ClientRequirements, Option<Arc<PreparedHandshake>>>,
}

/// Prepares the handshakes of all listeners.
pub(super) struct TlsTerminator {
    /// Its keys rotate, and never leave the process. `None` if they could not be generated.
    ticketer: Option<Arc<dyn ProducesTickets>>,
    /// Locked once per handshake, for a lookup.
    cache: Mutex<TemplateCache>,
}

impl TlsTerminator {
    pub(super) fn new() -> Self {
        let ticketer = Ticketer::new().inspect_err(|error| warn!(%error, "TLS session resumption is disabled"));
        Self {
            ticketer: ticketer.ok(),
            cache: Mutex::default(),
        }
    }

    /// Returns `None` if none of the certificates is usable, or none of the CAs that the requirements name.
    pub(super) fn prepare(
        &self,
        loaded: &CertificateSnapshot,
        certificates: &[CertificateRef],
        requirements: ClientRequirements,
        alpn: &[&[u8]],
    ) -> Option<PreparedHandshake> {
        let pairs: Vec<_> = certificates.iter().filter_map(|name| loaded.key_pair(name)).collect();
        let template = self.find_template(loaded, requirements).filter(|_| !pairs.is_empty())?;
        let mut config = template.config.clone();
        config.cert_resolver = Arc::new(CertificateSelector(pairs));
        config.alpn_protocols = alpn.iter().map(|protocol| protocol.to_vec()).collect();
        let verifier = template.verifier.clone();
        Some(PreparedHandshake { config, verifier })
    }

    fn find_template(
        &self,
        loaded: &CertificateSnapshot,
        requirements: ClientRequirements,
    ) -> Option<Arc<PreparedHandshake>> {
        let mut cache = self.cache.lock();
        if std::mem::replace(&mut cache.generation, loaded.generation) != loaded.generation {
            cache.templates.clear();
        }
        let build = |requirements: &ClientRequirements| self.build_template(loaded, requirements).map(Arc::new);
        cache.templates.entry(requirements).or_insert_with_key(build).clone()
    }

    fn build_template(
        &self,
        loaded: &CertificateSnapshot,
        requirements: &ClientRequirements,
    ) -> Option<PreparedHandshake> {
        let versions = match requirements.requires_tls13 {
            true => TLS13_ONLY,
            false => rustls::ALL_VERSIONS,
        };
        let builder = ServerConfig::builder_with_provider(Arc::clone(&CRYPTO_PROVIDER))
            .with_protocol_versions(versions)
            .expect("the provider has suites for TLS 1.2 and 1.3");
        let (builder, verifier) = match &requirements.validation {
            None => (builder.with_no_client_auth(), None),
            Some(validation) => {
                let verifier = ClientVerifier::new(Arc::clone(validation), loaded.authorities(&validation.authorities))
                    .inspect_err(|error| warn!(%error, "no usable CA for client certificates; TLS handshakes fail"));
                let verifier = Arc::new(verifier.ok()?);
                (
                    builder.with_client_cert_verifier(Arc::<ClientVerifier>::clone(&verifier)),
                    Some(verifier),
                )
            }
        };
        let mut config = builder.with_cert_resolver(Arc::new(CertificateSelector(Vec::new())));
        // Scanners such as testssl.sh report a server that follows its clients' order.
        config.ignore_client_order = true;
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        if let Some(ticketer) = self.ticketer.as_ref().filter(|_| verifier.is_none()) {
            config.ticketer = Arc::clone(ticketer);
            // Each resumption issues a new ticket, so one is enough.
            config.send_tls13_tickets = 1;
        }
        Some(PreparedHandshake { config, verifier })
    }
}

/// The configuration for one handshake.
pub(super) struct PreparedHandshake {
    config: ServerConfig,
    verifier: Option<Arc<ClientVerifier>>,
}

impl PreparedHandshake {
    /// Runs the handshake. Also returns the client's certificate, if it has a valid one.
    pub(super) async fn accept<T: AsyncRead + AsyncWrite + Unpin>(
        self,
        io: T,
    ) -> io::Result<(TlsStream<T>, Option<CertificateDer<'static>>)> {
        let tls = TlsAcceptor::from(Arc::new(self.config)).accept(io).await?;
        let presented = self.verifier.zip(tls.get_ref().1.peer_certificates());
        let leaf = presented.and_then(|(verifier, chain)| verifier.verified_leaf(chain));
        Ok((tls, leaf))
    }
}

/// Selects among a listener's certificates that the client supports: one for its SNI, and then one that is not RSA,
/// whose signatures cost the most.
#[derive(Debug)]
struct CertificateSelector(Vec<Arc<CertifiedKey>>);

impl ResolvesServerCert for CertificateSelector {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if let [only] = &self.0[..] {
            return Some(Arc::clone(only));
        }
        let name = hello.server_name().and_then(|name| ServerName::try_from(name).ok());
        let has_name = |pair: &CertifiedKey| {
            let leaf = pair
                .cert
                .first()
                .and_then(|leaf| ParsedCertificate::try_from(leaf).ok());
            let both = leaf.zip(name.as_ref());
            both.is_some_and(|(leaf, name)| verify_server_name(&leaf, name).is_ok())
        };
        let supported = self
            .0
            .iter()
            .filter(|pair| pair.key.choose_scheme(hello.signature_schemes()).is_some());
        let best = supported.min_by_key(|pair| (!has_name(pair), pair.key.algorithm() == SignatureAlgorithm::RSA));
        best.cloned()
    }
}
