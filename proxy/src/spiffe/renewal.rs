//! Renews the application's SVID and publishes it with the current bundles. It is saved, so that it outlasts a restart
//! while the registry is down.

use std::{io, path::PathBuf, time::Duration};

use mesh::{
    identity::{LocalIdentity, Svid, TrustDomain},
    model::Timestamp,
    net::nodes::RegistryNodes,
    ops::{MetricsRegistry, format_error_chain, retry_save},
    renew::{renewal_interval, renewal_time, request_application_svid},
    runtime::{ExponentialBackoff, ReadinessGuard, clock, handover::HANDOVER},
};
use tokio::sync::watch;
use tracing::{info, warn};

use super::{SpiffeConfig, credentials::ApplicationCredentials, files};

/// How often expiry is checked and a failed write is retried. The wall clock may jump, so there is no single timer.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Initial and maximum backoff after a failed renewal.
const RETRY: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(15));

pub(super) struct ApplicationSvidRenewer {
    pub(super) identity: LocalIdentity,
    pub(super) nodes: RegistryNodes,
    pub(super) saved_in: PathBuf,
    pub(super) config: SpiffeConfig,
    pub(super) metrics: MetricsRegistry,
    /// `None` while there is no valid certificate.
    pub(super) publisher: watch::Sender<Option<ApplicationCredentials>>,
}

impl ApplicationSvidRenewer {
    /// Runs until dropped. Publishing does not wait for a renewal, so bundles stay current during an outage.
    pub(super) async fn run(self, unready: ReadinessGuard) {
        let directory = self.saved_in.clone();
        let saved = run_blocking(move || Svid::load(&directory)).await;
        let saved = saved.inspect_err(|error| warn!(%error, "cannot load the application certificate"));
        let (issued, current) = watch::channel(saved.unwrap_or_default());
        let saving = self.keep_saved(current.clone());
        tokio::join!(self.keep_renewed(issued), saving, self.keep_published(current, unready));
    }

    fn verify(&self, svid: Option<Svid>) -> Option<ApplicationCredentials> {
        let mut credentials = ApplicationCredentials::verify(svid?, &self.identity).ok()?;
        // The application's own TLS is beyond the proxy's checks, so it trusts a foreign domain only on request.
        let is_region = |domain: &TrustDomain| self.identity.bundle(domain).is_some();
        credentials
            .bundles
            .retain(|domain, _| is_region(domain) || self.config.federates_with.contains(domain));
        Some(credentials)
    }

    async fn keep_renewed(&self, issued: watch::Sender<Option<Svid>>) {
        let mut due = issued.borrow().as_ref().map_or(Timestamp(0), renewal_time);
        loop {
            let current = issued.borrow().clone();
            let is_outdated = current.as_ref().is_some_and(|svid| self.has_outdated_lifetime(svid));
            if clock::wall() >= due || is_outdated || self.verify(current).is_none() {
                let (svid, now) = (self.obtain().await, clock::wall());
                let interval = renewal_interval(svid.not_after().since(now));
                due = now.plus(interval.mul_f64(0.8 + fastrand::f64() / 5.0));
                issued.send_replace(Some(svid));
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    async fn keep_saved(&self, mut issued: watch::Receiver<Option<Svid>>) {
        while issued.changed().await.is_ok() {
            let save = || {
                let (svid, directory) = (issued.borrow_and_update().clone(), self.saved_in.clone());
                let write = move || svid.map_or(Ok(()), |svid| svid.save(&directory));
                async { run_blocking(write).await.map_err(io::Error::other) }
            };
            retry_save("the application certificate", save).await;
        }
    }

    /// After `certificates.lifetime` was lowered, `svid` could outlast its root. The proxy's newer certificate shows that.
    fn has_outdated_lifetime(&self, svid: &Svid) -> bool {
        let own = self.identity.svid();
        svid.not_before() < own.not_before() && svid.not_after() > own.not_after()
    }

    async fn obtain(&self) -> Svid {
        let mut backoff = ExponentialBackoff::new(RETRY.0, RETRY.1);
        loop {
            let issued = request_application_svid(&self.identity, &self.nodes).await;
            match issued.and_then(|svid| ApplicationCredentials::verify(svid, &self.identity)) {
                Ok(credentials) => {
                    info!(id = %credentials.svid.id(), "application certificate issued");
                    return credentials.svid;
                }
                Err(error) => warn!(%error, "cannot get an application certificate for [spiffe]; retrying"),
            }
            tokio::time::sleep(backoff.next_wait()).await;
        }
    }

    async fn keep_published(&self, mut issued: watch::Receiver<Option<Svid>>, unready: ReadinessGuard) {
        let help = "time until the certificate that the application was last given expires";
        let seconds_left = self.metrics.gauge("isthmus_spiffe_certificate_seconds_left", help, &[]);
        let (mut trust, mut unready) = (self.identity.changed(), Some(unready));
        let mut written: Option<ApplicationCredentials> = None;
        loop {
            let current = self.verify(issued.borrow_and_update().clone());
            if *self.publisher.borrow() != current {
                self.publisher.send_replace(current.clone());
            }
            if let Some(current) = current
                && written.as_ref() != Some(&current)
            {
                match self.write_files(&current).await {
                    Ok(()) => {
                        written = Some(current);
                        drop(unready.take());
                    }
                    Err(error) => warn!(%error, "cannot write to spiffe.directory; retrying"),
                }
            }
            let expiry = written.as_ref().map_or(Timestamp(0), |it| it.svid.not_after());
            seconds_left.set(expiry.since(clock::wall()).as_secs_f64());
            tokio::select! {
                Ok(()) = issued.changed() => {}
                Ok(()) = trust.changed() => {}
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
        }
    }

    async fn write_files(&self, credentials: &ApplicationCredentials) -> Result<(), String> {
        let Some(directory) = self.config.directory.clone() else {
            return Ok(());
        };
        let (contents, access) = (files::render_files(credentials), self.config.access);
        run_blocking(move || HANDOVER.write_in_turn(&directory, || files::replace_files(&directory, &contents, access)))
            .await
    }
}

async fn run_blocking<T: Send + 'static, E: std::error::Error + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, String> {
    let finished = tokio::task::spawn_blocking(move || work().map_err(|error| format_error_chain(&error))).await;
    finished.map_err(|error| error.to_string())?
}
