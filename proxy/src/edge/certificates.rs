//! The certificates that the edge presents and trusts. One task follows their Secrets and files, and handshakes read an
//! immutable snapshot, so a reload affects no open connection.

mod loader;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::{self, Write as _},
    sync::Arc,
};

use arc_swap::ArcSwap;
use mesh::{
    edge::{CaCertificates, CertificateRef, ClientValidation, EdgeListener, NamespacedName},
    identity::leaf_expiry,
    model::Timestamp,
    ops::write_metric_header,
};
use rustls::sign::CertifiedKey;
use rustls_pki_types::{CertificateDer, pem::PemObject};
use tokio::sync::{Notify, futures::Notified};

pub(super) use self::loader::CertificateLoader;
use crate::secrets::credentials::{self, Credentials};
pub(super) use crate::secrets::credentials::{Authorities, CRYPTO_PROVIDER};
pub use crate::secrets::source::{SecretData, SecretDirectory, SecretSource, SecretUpdates};

/// A Secret or a set of files that is watched as one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum CredentialOrigin {
    Secret(NamespacedName),
    KeyPairFiles { certificate: Arc<str>, key: Arc<str> },
    AuthorityFile(Arc<str>),
}

impl CredentialOrigin {
    fn of_certificate(name: &CertificateRef) -> Self {
        match name.clone() {
            CertificateRef::Secret(secret) => Self::Secret(secret),
            CertificateRef::Files { certificate, key } => Self::KeyPairFiles { certificate, key },
        }
    }

    /// Returns `None` for certificates that the Gateway itself holds.
    fn of_authorities(name: &CaCertificates) -> Option<Self> {
        match name {
            CaCertificates::Pem(_) => None,
            CaCertificates::Secret(secret) => Some(Self::Secret(secret.clone())),
            CaCertificates::File(path) => Some(Self::AuthorityFile(Arc::clone(path))),
        }
    }
}

impl fmt::Display for CredentialOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Secret(secret) => secret.fmt(f),
            Self::KeyPairFiles { certificate: path, .. } | Self::AuthorityFile(path) => f.write_str(path),
        }
    }
}

/// The certificates in use at one moment.
#[derive(Clone, Default)]
pub(super) struct CertificateSnapshot {
    /// Increases with each change of a certificate or a listener.
    pub(super) generation: u64,
    /// Has an entry once the source has answered, also for a Secret that does not exist.
    loaded: BTreeMap<CredentialOrigin, Arc<Credentials>>,
    /// Those that have held a CA, also before a restart.
    seen_authorities: BTreeSet<CredentialOrigin>,
    /// Those of all listeners that verify clients.
    validations: Vec<Arc<ClientValidation>>,
}

impl CertificateSnapshot {
    fn insert(&mut self, origin: CredentialOrigin, loaded: Credentials) {
        if !loaded.authorities.certificates.is_empty() {
            self.seen_authorities.insert(origin.clone());
        }
        self.loaded.insert(origin, Arc::new(loaded));
    }

    /// Whether the source has answered for everything that the listener refers to.
    pub(super) fn covers(&self, listener: &EdgeListener) -> bool {
        let authorities = listener.client_validation.iter().flat_map(|it| &it.authorities);
        let certificates = listener.certificates.iter().map(CredentialOrigin::of_certificate);
        let mut origins = certificates.chain(authorities.filter_map(CredentialOrigin::of_authorities));
        origins.all(|origin| self.loaded.contains_key(&origin))
    }

    pub(super) fn key_pair(&self, name: &CertificateRef) -> Option<Arc<CertifiedKey>> {
        self.loaded
            .get(&CredentialOrigin::of_certificate(name))?
            .key_pair
            .clone()
    }

    /// Joins the CAs that are loaded.
    pub(super) fn authorities(&self, names: &[CaCertificates]) -> Authorities {
        let mut all = Authorities::default();
        for name in names {
            if let CaCertificates::Pem(pem) = name {
                let certificates = CertificateDer::pem_slice_iter(pem.as_bytes());
                all.certificates.extend(certificates.map_while(Result::ok));
            } else if let Some(loaded) = CredentialOrigin::of_authorities(name).and_then(|it| self.loaded.get(&it)) {
                if !self.is_overridden(name, names) {
                    all.certificates.extend_from_slice(&loaded.authorities.certificates);
                }
                all.revocations.extend(loaded.authorities.revocations.iter().cloned());
            }
        }
        all
    }

    /// As in Istio, `<name>-cacert` replaces the `ca.crt` of `<name>`, which is often the issuer of the server's certificate.
    /// Deleting it must not admit that issuer's other certificates.
    fn is_overridden(&self, name: &CaCertificates, names: &[CaCertificates]) -> bool {
        let CaCertificates::Secret(secret) = name else {
            return false;
        };
        let separate = NamespacedName::new(secret.namespace.clone(), &format!("{}-cacert", secret.name));
        let origin = CredentialOrigin::Secret(separate.clone());
        let loaded = self.loaded.get(&origin);
        names.contains(&CaCertificates::Secret(separate))
            && loaded.is_some_and(|it| !it.is_empty() || it.error.is_some() || self.seen_authorities.contains(&origin))
    }

    /// Whether this is Istio's `<name>-cacert`, which need not exist if the Secret `<name>` has the CA, or each of
    /// its listeners has one from another Secret.
    fn is_spare_ca_secret(&self, origin: &CredentialOrigin) -> bool {
        let CredentialOrigin::Secret(secret) = origin else {
            return false;
        };
        if self.seen_authorities.contains(origin) {
            return false;
        }
        let main = secret.name.strip_suffix("-cacert");
        let main = main.map(|name| CaCertificates::Secret(NamespacedName::new(secret.namespace.clone(), name)));
        let has_ca = |names: &[CaCertificates]| !self.authorities(names).certificates.is_empty();
        let lists = self.validations.iter().map(|it| it.authorities.as_slice());
        // From `caCertCredentialName`.
        if lists
            .clone()
            .any(|names| matches!(names, [CaCertificates::Secret(only)] if only == secret))
        {
            return false;
        }
        let mut lists = lists
            .filter(|names| main.as_ref().is_some_and(|main| names.contains(main)))
            .peekable();
        has_ca(main.as_slice()) || lists.peek().is_some() && lists.all(has_ca)
    }

    /// Each Secret or file that is missing or invalid, with the reason.
    fn problems(&self) -> impl Iterator<Item = (String, String)> {
        self.loaded.iter().filter_map(|(origin, loaded)| {
            let is_missing = loaded.is_empty() && !self.is_spare_ca_secret(origin);
            let reason = loaded
                .error
                .as_ref()
                .map(ToString::to_string)
                .or_else(|| is_missing.then(|| "not found".to_owned()));
            Some((origin.to_string(), reason?))
        })
    }

    /// Whether a handshake with a listener that terminates TLS can succeed.
    pub(super) fn can_serve(&self, listener: &EdgeListener, now: Timestamp) -> bool {
        let mut pairs = listener.certificates.iter().filter_map(|name| self.key_pair(name));
        pairs.any(|pair| credentials::is_valid_at(&pair, now))
            && listener
                .client_validation
                .iter()
                .all(|it| !self.authorities(&it.authorities).certificates.is_empty())
    }

    /// Renders the gauges on each scrape, so that a certificate's series disappear with it.
    fn render_metrics(&self, text: &mut String) {
        let (mut valid, mut expiry, mut seen) = (String::new(), String::new(), BTreeSet::new());
        // One file may be named with two keys, or also as a CA.
        for (origin, loaded) in self.loaded.iter().filter(|(origin, _)| seen.insert(origin.to_string())) {
            let name = origin.to_string().replace(['"', '\\', '\n'], "_");
            let has_content = !loaded.is_empty();
            if !has_content && loaded.error.is_none() && self.is_spare_ca_secret(origin) {
                continue;
            }
            let is_valid = u8::from(has_content && loaded.error.is_none());
            // Writing to a `String` cannot fail.
            let _ = writeln!(valid, "{VALID_METRIC}{{certificate=\"{name}\"}} {is_valid}");
            let leaf = loaded.key_pair.as_ref().and_then(|pair| pair.cert.first());
            if let Some(at) = leaf.and_then(leaf_expiry) {
                let _ = writeln!(expiry, "{EXPIRY_METRIC}{{certificate=\"{name}\"}} {}", at.0 / 1000);
            }
        }
        for (name, help, series) in [(VALID_METRIC, VALID_HELP, valid), (EXPIRY_METRIC, EXPIRY_HELP, expiry)] {
            if !series.is_empty() {
                write_metric_header(text, name, "gauge", help);
                text.push_str(&series);
            }
        }
    }
}

const VALID_METRIC: &str = "isthmus_ingress_certificate_valid";
const VALID_HELP: &str = "0 if a Secret or file that the Gateway refers to is missing or its newest version is invalid";
const EXPIRY_METRIC: &str = "isthmus_ingress_certificate_expiry_timestamp_seconds";
const EXPIRY_HELP: &str = "when the certificate in use expires, in seconds since the Unix epoch";

/// Shared handle to the certificates that the Gateway refers to. Readers take no lock.
#[derive(Clone, Default)]
pub(crate) struct CertificateStore {
    current: Arc<ArcSwap<CertificateSnapshot>>,
    changes: Arc<Notify>,
}

impl CertificateStore {
    /// The chain and key of a certificate, if it is loaded and valid. The `Arc` changes only when the certificate does.
    pub(crate) fn key_pair(&self, name: &CertificateRef) -> Option<Arc<CertifiedKey>> {
        self.current.load().key_pair(name)
    }

    pub(super) fn snapshot(&self) -> Arc<CertificateSnapshot> {
        self.current.load_full()
    }

    /// Completes at the first snapshot that is published after this call.
    pub(super) fn changed(&self) -> Notified<'_> {
        self.changes.notified()
    }

    pub(super) fn render_metrics(&self, text: &mut String) {
        self.snapshot().render_metrics(text);
    }

    fn publish(&self, snapshot: CertificateSnapshot) {
        self.current.store(Arc::new(snapshot));
        self.changes.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_ca_secret_is_invalid_only_if_it_is_needed() {
        let secret = |name| CredentialOrigin::Secret(NamespacedName::new("shop".parse().unwrap(), name));
        for has_ca in [false, true] {
            let (mut main, mut snapshot, mut text) =
                (Credentials::default(), CertificateSnapshot::default(), String::new());
            main.authorities
                .certificates
                .extend(has_ca.then(|| CertificateDer::from(vec![0])));
            snapshot.loaded.insert(secret("site"), Arc::new(main));
            snapshot.loaded.insert(secret("site-cacert"), Arc::default());
            snapshot.render_metrics(&mut text);
            assert_eq!(text.contains("site-cacert\"} 0"), !has_ca, "{text}");
        }
    }

    fn put_secret(snapshot: &mut CertificateSnapshot, name: &str, ca: Option<u8>) -> CaCertificates {
        let (name, mut loaded) = (
            NamespacedName::new("shop".parse().unwrap(), name),
            Credentials::default(),
        );
        loaded
            .authorities
            .certificates
            .extend(ca.map(|it| CertificateDer::from(vec![it])));
        snapshot.insert(CredentialOrigin::Secret(name.clone()), loaded);
        CaCertificates::Secret(name)
    }

    #[test]
    fn deleted_ca_secret_does_not_restore_the_bundled_ca() {
        let mut snapshot = CertificateSnapshot::default();
        let main = put_secret(&mut snapshot, "site", Some(1));
        for (separate, trusted) in [(None, Some(1)), (Some(2), Some(2)), (None, None), (Some(3), Some(3))] {
            let names = [main.clone(), put_secret(&mut snapshot, "site-cacert", separate)];
            assert_eq!(
                snapshot.authorities(&names).certificates.first().map(|it| it[0]),
                trusted
            );
            assert_eq!(snapshot.problems().count(), usize::from(trusted.is_none()));
        }
    }

    #[test]
    fn one_ca_is_enough_for_a_listener_with_several_secrets() {
        for ca in [None, Some(1)] {
            let mut snapshot = CertificateSnapshot::default();
            let secrets = [("rsa", None), ("rsa-cacert", ca), ("ec", None), ("ec-cacert", None)];
            let authorities = secrets.map(|(name, ca)| put_secret(&mut snapshot, name, ca)).to_vec();
            snapshot.validations.push(Arc::new(ClientValidation {
                mode: mesh::edge::ClientCertificateMode::Required,
                authorities,
                subject_alt_names: Vec::new(),
            }));
            assert_eq!(
                snapshot.problems().any(|(name, _)| name.ends_with("ec-cacert")),
                ca.is_none()
            );
        }
    }
}
