//! Verifies X509-SVID chains: the SPIFFE validation rules first, then RFC 5280 path validation against the bundle of
//! the leaf's trust domain. Bundles are never merged, and a missing bundle fails verification.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use arc_swap::ArcSwap;
use rustls::CommonState;
use rustls_pki_types::{CertificateDer, TrustAnchor, UnixTime};
use thiserror::Error;
use x509_parser::{certificate::X509Certificate, error::X509Error, extensions::GeneralName};

use super::{RevocationId, RevocationSet, SpiffeId, SpiffeIdError, TrustBundle, TrustDomain, crypto::crypto_provider};
use crate::{
    model::Timestamp,
    phrases::{UNKNOWN_TRUST_DOMAIN, WRONG_CA},
};

/// The peer's role in the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PeerSide {
    /// The peer accepted the connection.
    Server,
    /// The peer opened the connection.
    Client,
}

/// The reason a peer certificate was rejected.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum CertVerifyError {
    #[error("peer presented no certificate")]
    NoCertificate,
    /// Invalid DER, or a duplicate or malformed extension.
    #[error("certificate is not valid X.509")]
    Malformed,
    /// No URI SAN, as in an ordinary TLS certificate.
    #[error("certificate has no URI name; an SVID has one")]
    NoUri,
    #[error("certificate has {0} URI names, an SVID has one")]
    ManyUris(usize),
    #[error("certificate's URI name is not a SPIFFE ID")]
    Id(#[source] SpiffeIdError),
    /// The ID has no path, so it names a trust domain and not a workload.
    #[error("certificate is for {0}, an ID without a path, which is for signing only")]
    NoPath(SpiffeId),
    /// The leaf is a CA certificate, which must not be used to authenticate.
    #[error("certificate of {0} is a CA certificate, which cannot be used to authenticate")]
    Ca(SpiffeId),
    #[error("certificate of {0} has no critical key usage")]
    NoKeyUsage(SpiffeId),
    /// The leaf's key usage lacks `digitalSignature`, so it cannot sign handshakes.
    #[error("certificate of {0} has no digitalSignature in its key usage")]
    NoDigitalSignature(SpiffeId),
    /// The leaf's key usage allows signing certificates or CRLs, which an SVID must not.
    #[error("certificate of {0} has keyCertSign or cRLSign in its key usage")]
    SigningKeyUsage(SpiffeId),
    #[error("certificate of {0} has an extended key usage without both serverAuth and clientAuth")]
    ExtendedKeyUsage(SpiffeId),
    /// The certificate has no subject, so its SAN extension must be marked critical, but is not.
    #[error("certificate of {0} has an empty subject and alternative names that are not critical")]
    SanNotCritical(SpiffeId),
    /// A CA certificate of the chain has an ID with a path, or one of another trust domain.
    #[error("signing certificate of {0}'s chain has an ID with a path or of another trust domain")]
    Issuer(SpiffeId),
    /// The peer's trust domain is not federated with this one.
    #[error("{phrase} {0}; check that its region is a peer (`isthmus peer list`)", phrase = UNKNOWN_TRUST_DOMAIN)]
    UnknownTrustDomain(TrustDomain),
    /// The trust domain's bundle is empty.
    #[error("all keys of trust domain {0} are revoked")]
    Revoked(TrustDomain),
    /// The certificate is valid, but its workload, account or operator is revoked.
    #[error("{} of trust domain {} is revoked", .0.subject(), .0.trust_domain())]
    RevokedIdentity(RevocationId),
    /// The issuer is not in the trust domain's bundle.
    #[error("certificate of {0} is {phrase} of its own trust domain", phrase = WRONG_CA)]
    WrongCa(SpiffeId),
    #[error("certificate of {0} has expired")]
    Expired(SpiffeId),
    #[error("certificate of {0} is not valid yet; compare the clocks of both machines")]
    NotYetValid(SpiffeId),
    /// RFC 5280 path validation failed for another reason.
    #[error("certificate chain of {id} is not valid: {reason}")]
    Path { id: SpiffeId, reason: webpki::Error },
    /// The certificate is valid, but for an unexpected identity.
    #[error("peer is {got}, not {expected}")]
    Unexpected { got: SpiffeId, expected: String },
}

impl CertVerifyError {
    /// Extracts the verification error from a handshake that failed on this side.
    #[must_use]
    pub fn from_tls_error(error: &rustls::Error) -> Option<&Self> {
        let rustls::Error::InvalidCertificate(rustls::CertificateError::Other(other)) = error else {
            return None;
        };
        other.0.downcast_ref()
    }

    /// Like [`Self::from_tls_error`], for the error of a TLS stream.
    #[doc(hidden)]
    #[must_use]
    pub fn from_io_error(error: &std::io::Error) -> Option<&Self> {
        Self::from_tls_error(error.get_ref()?.downcast_ref()?)
    }
}

impl From<CertVerifyError> for rustls::Error {
    fn from(error: CertVerifyError) -> Self {
        let other = rustls::OtherError(Arc::new(error));
        Self::InvalidCertificate(rustls::CertificateError::Other(other))
    }
}

/// Returns the peer's SPIFFE ID after a handshake, or `None` if it presented no certificate.
///
/// # Errors
/// Fails if the leaf is not an SVID. The handshake has already verified the chain.
pub fn peer_spiffe_id(connection: &CommonState) -> Result<Option<SpiffeId>, CertVerifyError> {
    let chain = connection.peer_certificates();
    chain.and_then(<[_]>::first).map(validate_leaf_cert).transpose()
}

/// Validates a leaf certificate without its chain and returns its SPIFFE ID.
///
/// # Errors
/// Returns the first violated rule.
pub fn validate_leaf_cert(der: &CertificateDer<'_>) -> Result<SpiffeId, CertVerifyError> {
    let cert = parse_certificate(der)?;
    let id = spiffe_id_from_san(&cert)?.ok_or(CertVerifyError::NoUri)?;
    if id.path().is_empty() {
        return Err(CertVerifyError::NoPath(id));
    }
    let constraints = cert.basic_constraints().map_err(to_malformed_error)?;
    if constraints.is_some_and(|it| it.value.ca) {
        return Err(CertVerifyError::Ca(id));
    }
    let Some(usage) = cert.key_usage().map_err(to_malformed_error)?.filter(|it| it.critical) else {
        return Err(CertVerifyError::NoKeyUsage(id));
    };
    if !usage.value.digital_signature() {
        return Err(CertVerifyError::NoDigitalSignature(id));
    }
    if usage.value.key_cert_sign() || usage.value.crl_sign() {
        return Err(CertVerifyError::SigningKeyUsage(id));
    }
    let extended = cert.extended_key_usage().map_err(to_malformed_error)?;
    if extended.is_some_and(|it| !(it.value.server_auth && it.value.client_auth)) {
        return Err(CertVerifyError::ExtendedKeyUsage(id));
    }
    let names = cert.subject_alternative_name().map_err(to_malformed_error)?;
    if cert.subject().iter().next().is_none() && names.is_some_and(|it| !it.critical) {
        return Err(CertVerifyError::SanNotCritical(id));
    }
    Ok(id)
}

/// Returns the certificate's DNS SAN, or `None` unless there is exactly one.
#[must_use]
pub fn leaf_dns_name(der: &CertificateDer<'_>) -> Option<Arc<str>> {
    let cert = parse_certificate(der).ok()?;
    let names = cert.subject_alternative_name().ok()??;
    let mut names = names.value.general_names.iter().filter_map(|name| match name {
        GeneralName::DNSName(name) => Some(*name),
        _ => None,
    });
    let name = names.next()?;
    names.next().is_none().then(|| name.into())
}

/// Returns the time at which a certificate expires, or `None` if it cannot be parsed.
#[must_use]
pub fn leaf_expiry(der: &CertificateDer<'_>) -> Option<Timestamp> {
    leaf_validity(der).map(|[_, end]| end)
}

/// The start and the end of a certificate's validity.
pub(crate) fn leaf_validity(der: &CertificateDer<'_>) -> Option<[Timestamp; 2]> {
    let validity = parse_certificate(der).ok()?.tbs_certificate.validity;
    Some([validity.not_before, validity.not_after].map(|at| Timestamp(at.timestamp().saturating_mul(1000))))
}

/// Checks that a CA certificate has either no SPIFFE ID or that of the leaf's trust domain.
fn check_issuer(der: &CertificateDer<'_>, leaf: &SpiffeId) -> Result<(), CertVerifyError> {
    let id = spiffe_id_from_san(&parse_certificate(der)?)?;
    if id.is_some_and(|id| !id.path().is_empty() || id.trust_domain() != leaf.trust_domain()) {
        return Err(CertVerifyError::Issuer(leaf.clone()));
    }
    Ok(())
}

fn parse_certificate<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, CertVerifyError> {
    match x509_parser::parse_x509_certificate(der) {
        Ok(([], cert)) => Ok(cert),
        _ => Err(CertVerifyError::Malformed),
    }
}

fn to_malformed_error(_: X509Error) -> CertVerifyError {
    CertVerifyError::Malformed
}

/// Returns the SPIFFE ID in the single URI SAN, or `None` if there is no URI SAN.
fn spiffe_id_from_san(cert: &X509Certificate<'_>) -> Result<Option<SpiffeId>, CertVerifyError> {
    let names = cert.subject_alternative_name().map_err(to_malformed_error)?;
    let names = names.map(|it| it.value.general_names.as_slice()).unwrap_or_default();
    if names.iter().any(|name| matches!(name, GeneralName::Invalid(..))) {
        return Err(CertVerifyError::Malformed);
    }
    let mut uris = names.iter().filter_map(|name| match name {
        GeneralName::URI(uri) => Some(*uri),
        _ => None,
    });
    let Some(uri) = uris.next() else {
        return Ok(None);
    };
    match uris.count() {
        0 => SpiffeId::parse(uri).map(Some).map_err(CertVerifyError::Id),
        more => Err(CertVerifyError::ManyUris(more + 1)),
    }
}

/// One trust domain's bundle, parsed for webpki.
#[derive(Debug)]
struct TrustDomainAnchors {
    bundle: Arc<TrustBundle>,
    anchors: Vec<TrustAnchor<'static>>,
}

impl TrustDomainAnchors {
    fn from_bundle(bundle: Arc<TrustBundle>) -> Self {
        let anchors = bundle
            .anchors()
            // Skip CA certificates that webpki cannot use.
            .filter_map(|der| Some(webpki::anchor_from_trusted_cert(&der).ok()?.to_owned()))
            .collect();
        Self { bundle, anchors }
    }
}

type AnchorsByDomain = HashMap<TrustDomain, Arc<TrustDomainAnchors>>;

/// The bundles by trust domain. Readers take no lock.
#[derive(Debug, Default)]
pub(super) struct TrustStore {
    domains: ArcSwap<AnchorsByDomain>,
    /// Trust domains outside the mesh. They verify only clients, and never a name that `domains` has.
    foreign: ArcSwap<AnchorsByDomain>,
    pub(super) revocations: ArcSwap<RevocationSet>,
}

impl TrustStore {
    /// Replaces all bundles, retaining the one for `kept` if it is not among them. Returns whether any anchors changed.
    /// Callers must serialize calls.
    pub(super) fn replace(
        &self,
        bundles: impl IntoIterator<Item = Arc<TrustBundle>>,
        kept: Option<&TrustDomain>,
    ) -> bool {
        let old = self.domains.load();
        let mut new = AnchorsByDomain::new();
        for bundle in bundles {
            let domain = bundle.trust_domain().clone();
            let anchors = match old.get(&domain) {
                Some(known) if known.bundle == bundle => Arc::clone(known),
                _ => Arc::new(TrustDomainAnchors::from_bundle(bundle)),
            };
            new.insert(domain, anchors);
        }
        if let Some((domain, anchors)) = kept.and_then(|domain| old.get_key_value(domain)) {
            new.entry(domain.clone()).or_insert_with(|| Arc::clone(anchors));
        }
        let same = |domain: &TrustDomain, anchors: &Arc<TrustDomainAnchors>| {
            old.get(domain)
                .is_some_and(|known| known.bundle.anchors().eq(anchors.bundle.anchors()))
        };
        let changed = new.len() != old.len() || !new.iter().all(|(domain, anchors)| same(domain, anchors));
        self.domains.store(Arc::new(new));
        changed
    }

    /// Replaces the bundles of foreign trust domains. Returns whether any changed. Callers must serialize calls.
    pub(super) fn replace_foreign(&self, bundles: &[&TrustBundle]) -> bool {
        let old = self.foreign.load();
        let is_known = |bundle: &&TrustBundle| {
            old.get(bundle.trust_domain())
                .is_some_and(|known| *known.bundle == **bundle)
        };
        if old.len() == bundles.len() && bundles.iter().all(is_known) {
            return false;
        }
        let parse = |bundle: &&TrustBundle| {
            let anchors = TrustDomainAnchors::from_bundle(Arc::new(TrustBundle::clone(bundle)));
            (bundle.trust_domain().clone(), Arc::new(anchors))
        };
        self.foreign.store(Arc::new(bundles.iter().map(parse).collect()));
        true
    }

    pub(super) fn all_bundles(&self) -> BTreeMap<TrustDomain, Arc<TrustBundle>> {
        let mut bundles = BTreeMap::new();
        for domains in [self.foreign.load(), self.domains.load()] {
            bundles.extend(domains.iter().map(|(name, it)| (name.clone(), Arc::clone(&it.bundle))));
        }
        bundles
    }

    pub(super) fn bundle(&self, domain: &TrustDomain) -> Option<Arc<TrustBundle>> {
        Some(Arc::clone(&self.domains.load().get(domain)?.bundle))
    }

    /// Checks a leaf whose SPIFFE ID is `id`.
    pub(super) fn check_not_revoked(&self, id: &SpiffeId, leaf: &CertificateDer<'_>) -> Result<(), CertVerifyError> {
        let revocations = self.revocations.load();
        if revocations.is_empty() {
            return Ok(());
        }
        let found = revocations.find(id, leaf_dns_name(leaf).as_deref());
        found.map_or(Ok(()), |found| Err(CertVerifyError::RevokedIdentity(found)))
    }

    /// Verifies a chain, except for revocation, and returns the leaf's SPIFFE ID.
    pub(super) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        side: PeerSide,
        now: UnixTime,
    ) -> Result<SpiffeId, CertVerifyError> {
        let id = validate_leaf_cert(leaf)?;
        for der in intermediates {
            check_issuer(der, &id)?;
        }
        let domain = id.trust_domain();
        let domains = self.domains.load();
        let foreign = self.foreign.load();
        let foreign = foreign.get(&domain).filter(|_| side == PeerSide::Client);
        let Some(own) = domains.get(&domain).or(foreign) else {
            return Err(CertVerifyError::UnknownTrustDomain(domain));
        };
        if own.anchors.is_empty() {
            return Err(CertVerifyError::Revoked(domain));
        }
        let usage = match side {
            PeerSide::Server => webpki::KeyUsage::server_auth(),
            PeerSide::Client => webpki::KeyUsage::client_auth(),
        };
        let algorithms = crypto_provider().signature_verification_algorithms;
        let leaf = webpki::EndEntityCert::try_from(leaf).map_err(|_| CertVerifyError::Malformed)?;
        leaf.verify_for_usage(algorithms.all, &own.anchors, intermediates, now, usage, None, None)
            .map_err(|reason| map_path_error(id.clone(), reason))?;
        Ok(id)
    }
}

fn map_path_error(id: SpiffeId, reason: webpki::Error) -> CertVerifyError {
    match reason {
        webpki::Error::CertExpired { .. } => CertVerifyError::Expired(id),
        webpki::Error::CertNotValidYet { .. } => CertVerifyError::NotYetValid(id),
        webpki::Error::UnknownIssuer | webpki::Error::InvalidSignatureForPublicKey => CertVerifyError::WrongCa(id),
        reason => CertVerifyError::Path { id, reason },
    }
}

/// Converts a `Timestamp` to webpki's time type.
pub(super) fn to_unix_time(now: Timestamp) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(u64::try_from(now.0).unwrap_or(0)))
}

#[cfg(test)]
mod tests;
