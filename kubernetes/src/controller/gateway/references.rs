//! Follows the Secrets and ConfigMaps that Gateway API objects refer to, and their CRDs, each by its name. Keeps no
//! private key.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{
    StreamExt,
    stream::{self, AbortHandle, BoxStream, SelectAll},
};
use k8s_openapi::{
    api::core::v1::ConfigMap, apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition,
};
use kube::{Client, ResourceExt, core::ApiResource};
use mesh::{identity::encode_pem, ops::MetricsRegistry};
use rustls::{crypto::aws_lc_rs, sign::CertifiedKey};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use tracing::warn;

use crate::{
    discovery::ObjectName,
    secrets::{ClusterSecrets, SecretData},
    watch::{watch_cluster_object, watch_named_object},
};

/// Maximum watches of each kind. Each takes a connection to the API server.
const WATCHES_MAX: usize = 4096;
/// The annotation with the release of the Gateway API that a CRD belongs to.
const BUNDLE_VERSION: &str = "gateway.networking.k8s.io/bundle-version";

/// Starts the watch of one object. It yields `None` while the object is missing or invalid.
type StartWatch<T> = fn(&Client, &ObjectName) -> BoxStream<'static, Option<T>>;

/// What is known about the referenced objects of one kind.
pub(super) struct ReferencedObjects<T> {
    kind: &'static str,
    start: StartWatch<T>,
    watches: BTreeMap<ObjectName, AbortHandle>,
    /// Has no entry for an object until its watch has responded.
    values: BTreeMap<ObjectName, Option<T>>,
    updates: SelectAll<BoxStream<'static, (ObjectName, Option<T>)>>,
}

impl ReferencedObjects<()> {
    /// Secrets, which are valid if they have a certificate and its key.
    pub(super) fn secrets() -> Self {
        Self::new("Secret", |client, name| {
            let versions = ClusterSecrets::new(client.clone()).watch(&name.namespace, &name.name);
            versions.map(|data| check_key_pair(&data?)).boxed()
        })
    }
}

impl ReferencedObjects<String> {
    /// ConfigMaps, each with the certificates of its `ca.crt`.
    pub(super) fn ca_bundles() -> Self {
        Self::new("ConfigMap", |client, name| {
            let resource = ApiResource::erase::<ConfigMap>(&());
            let versions = watch_named_object(client, &resource, &name.namespace, &name.name);
            versions
                .map(|map| extract_certificates(map?.data["data"]["ca.crt"].as_str()?))
                .boxed()
        })
    }

    /// CRDs, each with its bundle version.
    pub(super) fn bundle_versions() -> Self {
        Self::new("CustomResourceDefinition", |client, name| {
            let resource = ApiResource::erase::<CustomResourceDefinition>(&());
            let versions = watch_cluster_object(client, &resource, &name.name);
            versions
                .map(|definition| definition?.annotations().get(BUNDLE_VERSION).cloned())
                .boxed()
        })
    }
}

impl<T: Send + 'static> ReferencedObjects<T> {
    fn new(kind: &'static str, start: StartWatch<T>) -> Self {
        Self {
            kind,
            start,
            watches: BTreeMap::new(),
            values: BTreeMap::new(),
            updates: SelectAll::new(),
        }
    }

    /// Watches exactly these objects. Those beyond the limit count as missing.
    pub(super) fn follow(&mut self, client: &Client, names: &BTreeSet<ObjectName>, metrics: &MetricsRegistry) {
        for (_, watch) in self.watches.iter().filter(|(name, _)| !names.contains(*name)) {
            watch.abort();
        }
        self.watches.retain(|name, _| names.contains(name));
        self.values.retain(|name, _| names.contains(name));
        for name in names {
            if self.watches.contains_key(name) {
                continue;
            }
            if self.watches.len() >= WATCHES_MAX {
                let help = "times that Gateways referred to more Secrets or ConfigMaps than can be watched";
                let labels = [("kind", self.kind)];
                let dropped = metrics.counter("isthmus_controller_watches_dropped_total", help, &labels);
                dropped.increment(1);
                let (kind, first) = (self.kind, name);
                warn!(%first, "Gateways refer to more than {WATCHES_MAX} {kind}s; the others count as missing");
                break;
            }
            let key = name.clone();
            let (updates, handle) = stream::abortable((self.start)(client, name));
            self.updates
                .push(updates.map(move |value| (key.clone(), value)).boxed());
            self.watches.insert(name.clone(), handle);
        }
    }

    /// Waits until an object has changed. Cancel-safe.
    pub(super) async fn changed(&mut self) {
        match self.updates.next().await {
            Some((name, value)) => drop(self.values.insert(name, value)),
            None => std::future::pending().await,
        }
    }

    /// Whether every watch has responded.
    pub(super) fn is_synced(&self) -> bool {
        self.values.len() == self.watches.len()
    }

    pub(super) fn is_valid(&self, name: &ObjectName) -> bool {
        self.values.get(name).is_some_and(Option::is_some)
    }

    /// The value of each object whose watch has responded.
    pub(super) fn values(&self) -> impl Iterator<Item = Option<&T>> {
        self.values.values().map(Option::as_ref)
    }

    /// The objects that exist and are valid.
    pub(super) fn valid(&self) -> impl Iterator<Item = (&ObjectName, &T)> {
        let values = self.values.iter();
        values.filter_map(|(name, value)| Some((name, value.as_ref()?)))
    }
}

/// `Some` if the Secret has a certificate and the key that belongs to it.
fn check_key_pair(data: &SecretData) -> Option<()> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(data.get("tls.crt")?).collect();
    let chain = chain.ok().filter(|chain| !chain.is_empty())?;
    let key = PrivateKeyDer::from_pem_slice(data.get("tls.key")?).ok()?;
    CertifiedKey::from_der(chain, key, &aws_lc_rs::default_provider())
        .ok()
        .map(drop)
}

/// Only the certificates of a PEM text, because every workload can read the registry. `None` if there are none.
fn extract_certificates(pem: &str) -> Option<String> {
    let mut text = String::new();
    for certificate in CertificateDer::pem_slice_iter(mesh::input::separate_pem_sections(pem).as_bytes()) {
        text += &encode_pem("CERTIFICATE", &certificate.ok()?);
    }
    (!text.is_empty()).then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A certificate and its key, as PEM.
    fn generate_pair() -> (String, String) {
        let key = rcgen::KeyPair::generate().unwrap();
        let parameters = rcgen::CertificateParams::new(["shop.example".to_owned()]).unwrap();
        (parameters.self_signed(&key).unwrap().pem(), key.serialize_pem())
    }

    #[test]
    fn secret_is_valid_only_with_the_key_of_its_certificate() {
        let ((certificate, key), (_, other_key)) = (generate_pair(), generate_pair());
        let is_valid = |certificate: &str, key: &str| {
            let data = [("tls.crt", certificate), ("tls.key", key)];
            check_key_pair(&data.map(|(name, pem)| (name.to_owned(), pem.into())).into()).is_some()
        };
        assert!(is_valid(&certificate, &key));
        assert!(!is_valid(&certificate, &other_key));
        assert!(!is_valid("Hello world", &key));
    }

    #[test]
    fn private_key_in_a_ca_bundle_is_not_copied() {
        let (certificate, key) = generate_pair();
        assert_eq!(extract_certificates(&format!("{key}{certificate}")), Some(certificate));
        assert_eq!(extract_certificates(&key), None);
    }
}
