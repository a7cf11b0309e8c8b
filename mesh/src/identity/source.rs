//! The process's SVID and trust bundles, both replaceable at run time. Handshakes use the latest of each. A bundle
//! change starts a new generation of TLS configurations.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;
use thiserror::Error;
use tokio::sync::watch;

use super::{
    ALPN_H2, Alpn, BundleError, CertVerifyError, ClientAuth, ExpectedPeer, PeerSide, RevocationId, RevocationSet,
    SpiffeId, Svid, TrustBundle, TrustDomain, sni,
    tls::{self, SvidResolver, TlsConfigCache, TlsProfile},
    verify::{self, TrustStore},
};
use crate::{
    model::{RegionId, Timestamp},
    runtime::clock,
};

/// An error creating or updating a `LocalIdentity`.
#[derive(Debug, Error)]
pub enum IdentityError {
    /// The bundle of the SVID's trust domain is missing.
    #[error("no trust bundle for {0}, the trust domain of this process's certificate")]
    NoBundle(TrustDomain),
    /// A renewed SVID has a different SPIFFE ID.
    #[error("new certificate is for {got}, but this process is {own}")]
    OtherId { got: SpiffeId, own: SpiffeId },
    /// The certificate is expired, or not signed by its own trust domain.
    #[error("this process's certificate is not valid")]
    Svid(#[source] CertVerifyError),
}

/// Shared handle to this process's SVID and trust bundles.
#[derive(Clone, Debug)]
pub struct LocalIdentity(Arc<IdentityState>);

#[derive(Debug)]
struct IdentityState {
    own: Arc<SvidResolver>,
    trust: Arc<TrustStore>,
    configs: ArcSwap<TlsConfigCache>,
    changed: watch::Sender<u64>,
    /// The last generation that changed trust anchors, as opposed to revocations.
    anchors_generation: AtomicU64,
    /// The registry refuses this process as revoked, and so never sends it that revocation.
    is_refused: AtomicBool,
    /// Serializes writers. Readers never take it.
    write_lock: Mutex<()>,
}

impl LocalIdentity {
    pub(crate) fn is_clone_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Creates an identity from an SVID and the initial bundles.
    ///
    /// # Errors
    /// Fails if the bundle of the SVID's trust domain is missing or does not validate the SVID.
    pub fn new(svid: Svid, bundles: impl IntoIterator<Item = Arc<TrustBundle>>) -> Result<Self, IdentityError> {
        let trust = Arc::new(TrustStore::default());
        trust.replace(bundles, None);
        verify_own_svid(&trust, &svid)?;
        Ok(Self(Arc::new(IdentityState {
            own: Arc::new(SvidResolver::new(svid)),
            trust,
            configs: ArcSwap::default(),
            changed: watch::Sender::new(0),
            anchors_generation: AtomicU64::new(0),
            is_refused: AtomicBool::new(false),
            write_lock: Mutex::new(()),
        })))
    }

    #[must_use]
    pub fn svid(&self) -> Svid {
        self.0.own.svid()
    }

    /// Returns this process's SPIFFE ID.
    #[must_use]
    pub fn id(&self) -> SpiffeId {
        self.svid().id().clone()
    }

    #[must_use]
    pub fn trust_domain(&self) -> TrustDomain {
        self.svid().id().trust_domain()
    }

    /// The bundle that is trusted for a domain.
    #[must_use]
    pub fn bundle(&self, domain: &TrustDomain) -> Option<Arc<TrustBundle>> {
        self.0.trust.bundle(domain)
    }

    /// The bundles of this trust domain, its peers and the foreign trust domains.
    #[must_use]
    pub fn all_bundles(&self) -> BTreeMap<TrustDomain, Arc<TrustBundle>> {
        self.0.trust.all_bundles()
    }

    /// Replaces the bundles of foreign trust domains with those of `view`. A change starts a new generation.
    pub fn replace_foreign_bundles(&self, view: &crate::model::View) {
        let bundles: Vec<_> = view.foreign_domains().values().map(|domain| &domain.bundle).collect();
        let _guard = self.0.write_lock.lock();
        if self.0.trust.replace_foreign(&bundles) {
            self.announce_new_anchors();
        }
    }

    fn announce_new_anchors(&self) {
        self.0.changed.send_modify(|generation| {
            *generation += 1;
            self.0.anchors_generation.store(*generation, Ordering::SeqCst);
        });
    }

    pub(super) fn anchors_generation(&self) -> u64 {
        self.0.anchors_generation.load(Ordering::SeqCst)
    }

    /// Replaces the revoked identities. A change starts a new generation.
    pub fn replace_revocations(&self, revocations: RevocationSet) {
        let (_guard, new) = (self.0.write_lock.lock(), Arc::new(revocations));
        if self.0.trust.revocations.swap(Arc::clone(&new)) != new {
            self.0.changed.send_modify(|generation| *generation += 1);
        }
    }

    #[doc(hidden)]
    #[must_use]
    pub fn find_revocation(&self, id: &SpiffeId, name: Option<&str>) -> Option<RevocationId> {
        self.0.trust.revocations.load().find(id, name)
    }

    pub(super) fn has_lapse_notice(&self, id: &SpiffeId, name: &str) -> bool {
        self.0
            .trust
            .revocations
            .load()
            .contains(&RevocationId::lapse_notice(id, name))
    }

    pub(crate) fn set_refused(&self, is_refused: bool) {
        self.0.is_refused.store(is_refused, Ordering::Relaxed);
    }

    /// Whether this process's own certificate is neither expired nor revoked.
    #[must_use]
    pub fn is_usable(&self, now: Timestamp) -> bool {
        let svid = self.svid();
        now < svid.not_after()
            && !self.0.is_refused.load(Ordering::Relaxed)
            && self.find_revocation(svid.id(), svid.name()).is_none()
    }

    /// Replaces the SVID for all future handshakes.
    ///
    /// # Errors
    /// Fails if the SVID has a different ID or is not currently valid.
    pub fn replace_svid(&self, svid: Svid) -> Result<(), IdentityError> {
        let own = self.id();
        if *svid.id() != own {
            let got = svid.id().clone();
            return Err(IdentityError::OtherId { got, own });
        }
        verify_own_svid(&self.0.trust, &svid)?;
        self.0.own.replace(svid);
        Ok(())
    }

    /// Sets the certificate for clients that have missed a root rotation.
    pub fn set_svid_under_previous_root(&self, svid: Svid) {
        self.0.own.under_previous_root.store(Some(Arc::new(svid)));
    }

    /// Replaces the trust bundles, keeping the local trust domain's if it is not among them. Returns whether any
    /// anchors changed, which starts a new generation.
    pub fn replace_bundles(&self, bundles: impl IntoIterator<Item = Arc<TrustBundle>>) -> bool {
        let _guard = self.0.write_lock.lock();
        let (svid, domain) = (self.svid(), self.trust_domain());
        // A cached view can be from before the root of this process's certificate.
        let known = self.bundle(&domain).map_or(0, |bundle| bundle.sequence());
        let is_outdated = |bundle: &Arc<TrustBundle>| {
            *bundle.trust_domain() == domain
                && bundle.sequence() < known
                && verify_own_svid(&BootstrapTrust::from_bundle(Arc::clone(bundle)).trust, &svid).is_err()
        };
        let changed = self
            .0
            .trust
            .replace(bundles.into_iter().filter(|it| !is_outdated(it)), Some(&domain));
        if changed {
            self.0.configs.store(Arc::default());
            self.announce_new_anchors();
        }
        changed
    }

    /// Subscribes to the generation counter, which increases when bundles or revocations change. Connection owners
    /// should then verify their peers again.
    #[must_use]
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.0.changed.subscribe()
    }

    /// Returns the TLS server configuration, cached per generation.
    #[must_use]
    pub fn server_config(&self, client_auth: ClientAuth, alpn: Alpn) -> Arc<rustls::ServerConfig> {
        self.cached_server_config(client_auth, alpn, TlsProfile::DataPlane)
    }

    /// Like [`Self::server_config`], without TLS 1.2.
    #[doc(hidden)]
    #[must_use]
    pub fn tls13_server_config(&self, client_auth: ClientAuth, alpn: Alpn) -> Arc<rustls::ServerConfig> {
        self.cached_server_config(client_auth, alpn, TlsProfile::DataPlaneTls13)
    }

    /// Returns the TLS server configuration for control plane connections (TLS 1.3 and HTTP/2 only), cached per
    /// generation. It accepts revoked clients, so that the server can tell them why it refuses their calls.
    #[must_use]
    pub fn control_config(&self, client_auth: ClientAuth) -> Arc<rustls::ServerConfig> {
        self.cached_server_config(client_auth, ALPN_H2, TlsProfile::ControlPlane)
    }

    /// Builds a TLS server configuration that asks for no client certificate.
    #[must_use]
    pub fn public_server_config(&self) -> Arc<rustls::ServerConfig> {
        Arc::new(tls::build_public_server_config(&self.0.own))
    }

    fn cached_server_config(&self, auth: ClientAuth, alpn: Alpn, profile: TlsProfile) -> Arc<rustls::ServerConfig> {
        tls::get_or_build_config(&self.0.configs.load().servers, (auth, alpn, profile), || {
            tls::build_server_config(&self.0.own, &self.0.trust, auth, alpn, profile)
        })
    }

    /// Returns the TLS client configuration, cached per generation and expected peer.
    #[must_use]
    pub fn client_config(&self, expect: &ExpectedPeer, alpn: Alpn) -> Arc<rustls::ClientConfig> {
        tls::get_or_build_config(&self.0.configs.load().clients, (expect.clone(), alpn), || {
            let mut config = tls::build_client_config(Some(&self.0.own), &self.0.trust, expect, alpn);
            if sni::has_istio_token(alpn.iter().copied()) {
                let mut from = [sni::ALPN_FROM, self.trust_domain().as_str().as_bytes()].concat();
                from.truncate(u8::MAX.into()); // An ALPN token holds at most 255 bytes.
                config.alpn_protocols.push(from);
            }
            config
        })
    }

    /// Verifies an established connection's peer against the current bundles, as of the handshake time `since`. Later
    /// expiry is ignored, because the peer presents its renewed certificate only when it reconnects.
    ///
    /// # Errors
    /// Fails if the peer is no longer trusted.
    pub fn reverify_peer(
        &self,
        chain: &[CertificateDer<'_>],
        side: PeerSide,
        since: Timestamp,
    ) -> Result<(), CertVerifyError> {
        let (leaf, intermediates) = chain.split_first().ok_or(CertVerifyError::NoCertificate)?;
        let since = verify::to_unix_time(since);
        let id = self.0.trust.verify(leaf, intermediates, side, since)?;
        self.0.trust.check_not_revoked(&id, leaf)
    }
}

fn verify_own_svid(trust: &TrustStore, svid: &Svid) -> Result<(), IdentityError> {
    let domain = svid.id().trust_domain();
    if trust.bundle(&domain).is_none() {
        return Err(IdentityError::NoBundle(domain));
    }
    let (leaf, intermediates) = svid.chain().split_first().expect("an SVID has a leaf");
    // Tolerate a CA clock that is ahead of ours. Peers check validity with their own clocks.
    let now = verify::to_unix_time(clock::wall().max(svid.not_before()));
    let verified = trust.verify(leaf, intermediates, PeerSide::Server, now);
    verified.map(drop).map_err(IdentityError::Svid)
}

/// Trust anchors for verifying the registry before the process has an SVID.
#[derive(Clone, Debug)]
pub struct BootstrapTrust {
    trust: Arc<TrustStore>,
    domain: TrustDomain,
    is_previous_root: bool,
}

impl BootstrapTrust {
    /// Trusts the DER anchors of one trust domain.
    ///
    /// # Errors
    /// Fails if an anchor is not a CA certificate.
    pub fn new(domain: TrustDomain, region: &RegionId, anchors: Vec<Vec<u8>>) -> Result<Self, BundleError> {
        let bundle = TrustBundle::new(domain, region.clone(), 0, anchors)?;
        Ok(Self::from_bundle(Arc::new(bundle)))
    }

    pub(crate) fn from_bundle(bundle: Arc<TrustBundle>) -> Self {
        let (trust, domain) = (Arc::new(TrustStore::default()), bundle.trust_domain().clone());
        trust.replace([bundle], None);
        Self {
            trust,
            domain,
            is_previous_root: false,
        }
    }

    /// Asks the registry for its certificate from before the last root rotation.
    pub(crate) fn of_previous_root(&self) -> Self {
        Self {
            is_previous_root: true,
            ..self.clone()
        }
    }

    /// Returns the only trusted domain.
    #[must_use]
    pub fn trust_domain(&self) -> &TrustDomain {
        &self.domain
    }

    /// Builds a TLS client configuration without a client certificate. Not cached, since it is only used to join.
    #[must_use]
    pub fn client_config(&self, expect: &ExpectedPeer, alpn: Alpn) -> Arc<rustls::ClientConfig> {
        let mut config = tls::build_client_config(None, &self.trust, expect, alpn);
        config
            .alpn_protocols
            .extend(self.is_previous_root.then(|| tls::ALPN_PREVIOUS_ROOT.to_vec()));
        Arc::new(config)
    }
}
