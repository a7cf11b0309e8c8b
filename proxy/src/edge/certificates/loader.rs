//! Watches the Secrets and files that the Gateway refers to, and publishes their certificates.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use futures_util::{
    FutureExt, StreamExt,
    stream::{AbortHandle, BoxStream, SelectAll, abortable},
};
use mesh::{
    edge::{CaCertificates, CertificateRef, CompiledGateway},
    runtime::{ReadinessGuard, clock},
    subscribe::UsageReporter,
};
use tokio::{sync::watch, time::MissedTickBehavior};
use tracing::{info, warn};

use super::{CertificateSnapshot, CertificateStore, CredentialOrigin, SecretData, SecretSource, SecretUpdates};
use crate::secrets::{credentials::Credentials, source::watch_files};

/// How often certificates are compared with the clock and the routes.
const REVIEW_INTERVAL: Duration = Duration::from_secs(2);

type OriginVersion = (CredentialOrigin, Option<SecretData>);

/// The only writer of a [`CertificateStore`].
pub(in crate::edge) struct CertificateLoader {
    store: CertificateStore,
    secrets: Arc<dyn SecretSource>,
    snapshot: CertificateSnapshot,
    gateway: Option<Arc<CompiledGateway>>,
    watches: BTreeMap<CredentialOrigin, AbortHandle>,
    versions: SelectAll<BoxStream<'static, OriginVersion>>,
}

impl CertificateLoader {
    pub(in crate::edge) fn new(store: CertificateStore, secrets: Arc<dyn SecretSource>) -> Self {
        Self {
            store,
            secrets,
            snapshot: CertificateSnapshot::default(),
            gateway: None,
            watches: BTreeMap::new(),
            versions: SelectAll::new(),
        }
    }

    /// Follows the Gateway until its sender is dropped. Drops `ready` once every source has answered.
    pub(in crate::edge) async fn run(
        mut self,
        mut gateways: watch::Receiver<Arc<CompiledGateway>>,
        ready: Arc<ReadinessGuard>,
        reporter: Arc<UsageReporter>,
    ) {
        let mut ready = Some(ready);
        let mut gateway = Arc::clone(&gateways.borrow_and_update());
        self.watch_listeners(&gateway);
        let mut review = tokio::time::interval(REVIEW_INTERVAL);
        review.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            self.gateway = Some(Arc::clone(&gateway));
            ready.take_if(|_| self.snapshot.loaded.len() == self.watches.len());
            tokio::select! {
                changed = gateways.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let next = Arc::clone(&gateways.borrow_and_update());
                    if !next.has_same_listeners(&gateway) {
                        self.watch_listeners(&next);
                    }
                    gateway = next;
                }
                Some(()) = self.load_next() => {}
                _ = review.tick() => {
                    self.review();
                    reporter.set_certificate_problems(self.snapshot.problems());
                }
            }
        }
    }

    fn watch_listeners(&mut self, gateway: &CompiledGateway) {
        let validations = gateway.listeners().filter_map(|it| it.client_validation.clone());
        self.snapshot.validations = validations.collect();
        self.watch_only(gateway.certificates(), gateway.client_authorities());
    }

    /// Starts the watches that are missing and stops all others.
    pub(in crate::edge) fn watch_only<'a>(
        &mut self,
        certificates: impl IntoIterator<Item = &'a CertificateRef>,
        authorities: impl IntoIterator<Item = &'a CaCertificates>,
    ) {
        let certificates = certificates.into_iter().map(CredentialOrigin::of_certificate);
        let authorities = authorities.into_iter().filter_map(CredentialOrigin::of_authorities);
        let wanted: BTreeSet<_> = certificates.chain(authorities).collect();
        self.snapshot.loaded.retain(|origin, _| wanted.contains(origin));
        self.snapshot.seen_authorities.retain(|origin| wanted.contains(origin));
        self.watches.retain(|origin, watch| {
            if !wanted.contains(origin) {
                watch.abort();
            }
            !watch.is_aborted()
        });
        for origin in wanted {
            if !self.watches.contains_key(&origin) {
                let (versions, watch) = abortable(self.start_watch(&origin));
                self.watches.insert(origin.clone(), watch);
                self.versions
                    .push(versions.map(move |data| (origin.clone(), data)).boxed());
            }
        }
        self.publish();
    }

    fn start_watch(&self, origin: &CredentialOrigin) -> SecretUpdates {
        let file = |key, path: &str| (key, PathBuf::from(path));
        match origin {
            CredentialOrigin::Secret(secret) => self.secrets.watch(secret.namespace.as_str(), &secret.name),
            CredentialOrigin::KeyPairFiles { certificate, key } => {
                watch_files(vec![file("tls.crt", certificate), file("tls.key", key)])
            }
            CredentialOrigin::AuthorityFile(path) => watch_files(vec![file("ca.crt", path)]),
        }
    }

    /// Waits for new versions and publishes them together. Returns `None` if nothing is watched. Cancel-safe.
    pub(in crate::edge) async fn load_next(&mut self) -> Option<()> {
        let mut next = Some(self.versions.next().await?);
        while let Some((origin, data)) = next {
            self.apply_version(origin, data);
            next = self.versions.next().now_or_never().flatten();
        }
        self.publish();
        Some(())
    }

    fn apply_version(&mut self, origin: CredentialOrigin, data: Option<SecretData>) {
        // This is how `CaSecretHistory` reports a deletion.
        if data.as_ref().is_some_and(SecretData::is_empty) {
            self.snapshot.seen_authorities.insert(origin.clone());
        }
        let data = data.unwrap_or_default();
        let next = self
            .snapshot
            .loaded
            .entry(origin.clone())
            .or_default()
            .with_version(&data);
        let next = self.select_key_pair(&origin, next);
        self.store_credentials(origin, next);
    }

    fn review(&mut self) {
        for (origin, current) in self.snapshot.loaded.clone() {
            let next = self.select_key_pair(&origin, Credentials::clone(&current));
            if next.error != current.error
                || next.key_pair.as_ref().map(Arc::as_ptr) != current.key_pair.as_ref().map(Arc::as_ptr)
            {
                self.store_credentials(origin, next);
                self.publish();
            }
        }
    }

    fn select_key_pair(&self, origin: &CredentialOrigin, mut credentials: Credentials) -> Credentials {
        let list_hosts = |gateway: &CompiledGateway| {
            let users = gateway.listeners().filter(|listener| {
                listener
                    .certificates
                    .iter()
                    .any(|it| CredentialOrigin::of_certificate(it) == *origin)
            });
            users
                .flat_map(|listener| gateway.hosts(listener))
                .map(str::to_owned)
                .collect()
        };
        credentials.select_key_pair(
            || self.gateway.as_deref().map_or_else(Vec::new, list_hosts),
            clock::wall(),
        );
        credentials
    }

    fn store_credentials(&mut self, origin: CredentialOrigin, loaded: Credentials) {
        let certificate = origin.to_string();
        let is_optional = certificate.ends_with("-cacert") && !self.snapshot.seen_authorities.contains(&origin);
        match &loaded.error {
            Some(error) => warn!(certificate, %error, "invalid certificate; the last valid one, if any, stays in use"),
            None if loaded.is_empty() && is_optional => info!(certificate, "no separate CA"),
            None if loaded.is_empty() => warn!(certificate, "certificate not found; TLS handshakes that need it fail"),
            None => info!(certificate, "certificate loaded"),
        }
        self.snapshot.insert(origin, loaded);
    }

    fn publish(&mut self) {
        self.snapshot.generation += 1;
        self.store.publish(self.snapshot.clone());
    }
}
