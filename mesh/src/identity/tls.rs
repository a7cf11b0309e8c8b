//! Builds TLS configurations from an identity: TLS 1.3 (1.2 for Istio peers), post-quantum key exchange preferred,
//! certificates resolved per handshake and SPIFFE peer verification. Configurations are rebuilt when bundles change.
//!
//! Session resumption is disabled: it skips peer verification and reports the previous certificate, which may have
//! expired or been revoked since.

mod expect;
mod verifier;

use std::{collections::HashMap, hash::Hash, sync::Arc};

use arc_swap::{ArcSwap, ArcSwapOption};
use rustls::{
    SignatureScheme,
    client::ResolvesClientCert,
    server::{ClientHello, NoServerSessionStorage, ResolvesServerCert},
    sign::CertifiedKey,
};

pub use self::expect::{ClientAuth, ExpectedPeer};
use self::verifier::SpiffeVerifier;
use super::{Alpn, Svid, crypto::crypto_provider, verify::TrustStore};

/// Maximum cached configurations per generation. The cache is cleared when it is full.
const CONFIGS_MAX: usize = 1_024;

/// Offered by a client that may have missed a root rotation. Never selected.
pub(super) const ALPN_PREVIOUS_ROOT: &[u8] = b"isthmus-previous-root";

/// The kind of connections that a server accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum TlsProfile {
    /// TLS 1.3 only, between Isthmus processes. Rules out renegotiation and older cipher suites.
    ControlPlane,
    /// TLS 1.3 and 1.2, between workloads, since Istio peers may only support 1.2.
    DataPlane,
    /// TLS 1.3 only, between workloads.
    DataPlaneTls13,
}

const TLS13_ONLY: &[&rustls::SupportedProtocolVersion] = &[&rustls::version::TLS13];

impl TlsProfile {
    const fn versions(self) -> &'static [&'static rustls::SupportedProtocolVersion] {
        match self {
            Self::ControlPlane | Self::DataPlaneTls13 => TLS13_ONLY,
            Self::DataPlane => rustls::ALL_VERSIONS,
        }
    }
}

/// Supplies the process's current SVID to each handshake.
#[derive(Debug)]
pub(super) struct SvidResolver {
    current: ArcSwap<Svid>,
    /// For clients that offer [`ALPN_PREVIOUS_ROOT`].
    pub(super) under_previous_root: ArcSwapOption<Svid>,
}

impl SvidResolver {
    pub(super) fn new(svid: Svid) -> Self {
        Self {
            current: ArcSwap::from_pointee(svid),
            under_previous_root: ArcSwapOption::empty(),
        }
    }

    pub(super) fn svid(&self) -> Svid {
        Svid::clone(&self.current.load())
    }

    pub(super) fn replace(&self, svid: Svid) {
        self.current.store(Arc::new(svid));
    }
}

impl ResolvesServerCert for SvidResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if let Some(previous) = &*self.under_previous_root.load()
            && hello
                .alpn()
                .into_iter()
                .flatten()
                .any(|token| token == ALPN_PREVIOUS_ROOT)
        {
            return Some(Arc::clone(previous.certified_key()));
        }
        Some(Arc::clone(self.current.load().certified_key()))
    }
}

impl ResolvesClientCert for SvidResolver {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(self.current.load().certified_key()))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Lock-free cache of one generation's TLS configurations. If two threads build the same entry concurrently, either one
/// is kept.
#[derive(Debug, Default)]
pub(super) struct TlsConfigCache {
    pub(super) servers: TlsConfigsByKey<(ClientAuth, Alpn, TlsProfile), rustls::ServerConfig>,
    pub(super) clients: TlsConfigsByKey<(ExpectedPeer, Alpn), rustls::ClientConfig>,
}

type TlsConfigsByKey<K, V> = ArcSwap<HashMap<K, Arc<V>>>;

pub(super) fn get_or_build_config<K: Clone + Eq + Hash, V>(
    map: &TlsConfigsByKey<K, V>,
    key: K,
    make: impl FnOnce() -> V,
) -> Arc<V> {
    if let Some(known) = map.load().get(&key) {
        return Arc::clone(known);
    }
    let made = Arc::new(make());
    map.rcu(|old| {
        let mut new = if old.len() < CONFIGS_MAX {
            HashMap::clone(old)
        } else {
            HashMap::new()
        };
        new.entry(key.clone()).or_insert_with(|| Arc::clone(&made));
        new
    });
    map.load().get(&key).map_or(made, Arc::clone)
}

pub(super) fn build_server_config(
    own: &Arc<SvidResolver>,
    trust: &Arc<TrustStore>,
    client_auth: ClientAuth,
    alpn: Alpn,
    profile: TlsProfile,
) -> rustls::ServerConfig {
    let verifier = SpiffeVerifier {
        trust: Arc::clone(trust),
        expect: None,
        client_auth,
        // The control plane refuses a revoked client after the handshake, with a reason.
        refuses_revoked: profile != TlsProfile::ControlPlane,
    };
    let mut config = rustls::ServerConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(profile.versions())
        .expect("the provider has suites for TLS 1.2 and 1.3")
        .with_client_cert_verifier(Arc::new(verifier))
        .with_cert_resolver(Arc::clone(own) as Arc<dyn ResolvesServerCert>);
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.alpn_protocols = alpn.iter().map(|token| token.to_vec()).collect();
    config
}

pub(super) fn build_public_server_config(own: &Arc<SvidResolver>) -> rustls::ServerConfig {
    rustls::ServerConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()
        .expect("the provider has suites for TLS 1.2 and 1.3")
        .with_no_client_auth()
        .with_cert_resolver(Arc::clone(own) as Arc<dyn ResolvesServerCert>)
}

pub(super) fn build_client_config(
    own: Option<&Arc<SvidResolver>>,
    trust: &Arc<TrustStore>,
    expect: &ExpectedPeer,
    alpn: Alpn,
) -> rustls::ClientConfig {
    let verifier = SpiffeVerifier {
        trust: Arc::clone(trust),
        expect: Some(expect.clone()),
        client_auth: ClientAuth::Required,
        refuses_revoked: true,
    };
    let builder = rustls::ClientConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()
        .expect("the provider has suites for TLS 1.2 and 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match own {
        Some(own) => builder.with_client_cert_resolver(Arc::clone(own) as Arc<dyn ResolvesClientCert>),
        None => builder.with_no_client_auth(),
    };
    config.resumption = rustls::client::Resumption::disabled();
    config.alpn_protocols = alpn.iter().map(|token| token.to_vec()).collect();
    config
}

#[cfg(test)]
mod tests;
