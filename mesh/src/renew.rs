//! Obtains and renews the process's SVID. Uses the saved SVID if it is valid, otherwise exchanges it or a join token for a new one,
//! and renews it early. A registry outage has no effect until the certificate expires.

mod application;
mod error;
mod expiry;
mod join_credential;
mod oidc;
mod persist;
mod settings;

use std::{path::PathBuf, sync::Arc, time::Duration};

#[doc(hidden)]
pub use application::call_registry;
pub use application::request_application_svid;
pub use error::ObtainIdentityError;
#[doc(hidden)]
pub use expiry::{ExpiryForecast, hold_readiness_while_expired, renewal_interval, renewal_time};
pub use join_credential::PodCredentials;
use metrics::{Counter, Gauge};
#[doc(hidden)]
pub use oidc::OidcCredentials;
use proto::registry::{v1 as pb, v1::certificates_client::CertificatesClient};
pub use settings::{IdentityConfig, TokenFileError};
use tokio::time::Instant;
use tonic::{Code, Response, Status, transport::Channel};
use tracing::{error, info, warn};

use self::{
    error::CertIssueError,
    join_credential::{JoinCredential, JoinProof},
    persist::{IdentitySaver, IssuedSvid, SavedIdentity, load_saved_identity},
};
#[doc(hidden)]
pub use crate::compat::renew::*;
use crate::{
    identity::{BootstrapTrust, ExpectedPeer, KeyRequest, LocalIdentity, Svid, SystemRole, TrustBundle, TrustDomain},
    model::{Timestamp, WorkloadId},
    net::{
        grpc::{self, ChannelTimeouts, ClientCredentials, RefusalReason},
        nodes::RegistryNodes,
    },
    ops::MetricsRegistry,
    runtime::{ExitPolicy, ExponentialBackoff, Shutdown, TaskSupervisor, clock},
};

/// The log target. It differs from the module path so that existing log filters keep working.
const LOG_TARGET: &str = "mesh::identity::renew";
/// How many times the registry may reject the join token before joining fails. A single rejection may come from a node
/// that has not replicated the token yet.
const REFUSALS_MAX: u32 = 4;
/// How often to check the certificate's age, since the wall clock may jump (for example after a suspend).
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Spreads the renewals for a new root over half of the shortest `rotation.withdraw_wait`.
const NEW_ROOT_JITTER: Duration = Duration::from_secs(30);
/// The longest pause after a renewal, whatever the wall clock does.
const RENEWAL_PAUSE_MAX: Duration = Duration::from_secs(10);
/// Timeout of one RPC, including connecting.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Initial and maximum backoff after a failed renewal.
const RENEW_RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// Options for obtaining an identity.
#[derive(Clone, Debug)]
pub struct ObtainIdentityOptions {
    /// Directory for the SVID and bundles (mode 0700). With `None`, nothing is saved and every start needs a token.
    pub directory: Option<PathBuf>,
    /// An encoded workload join token. Required if there is no valid saved SVID.
    pub token: Option<String>,
    /// Kubernetes service account credentials, used instead of a join token.
    pub pod: Option<PodCredentials>,
    #[doc(hidden)]
    pub oidc: Option<OidcCredentials>,
    /// The region's registry nodes. If empty, the addresses in the token are used.
    pub nodes: RegistryNodes,
    /// The expected identity, if known. A saved SVID that does not match is ignored; an issued one is rejected.
    pub expected: Option<(crate::model::Namespace, crate::model::ServiceAccount)>,
    /// The workload that the certificate is bound to. `None` for gateways and operators.
    pub workload: Option<WorkloadId>,
    /// Initial and maximum backoff between join attempts. Default 200 ms to 5 s.
    pub retry: (Duration, Duration),
}

impl ObtainIdentityOptions {
    /// Creates options with default values.
    #[must_use]
    pub fn new(directory: Option<PathBuf>, token: Option<String>, nodes: impl Into<RegistryNodes>) -> Self {
        Self {
            directory,
            token,
            pod: None,
            oidc: None,
            nodes: nodes.into(),
            expected: None,
            workload: None,
            retry: (Duration::from_millis(200), Duration::from_secs(5)),
        }
    }
}

/// Returns the saved identity if it is valid. Otherwise exchanges the token for one, retrying until the registry is
/// available. Spawns a task that renews the identity until shutdown.
///
/// # Errors
/// Fails only on errors that a retry cannot fix.
pub async fn obtain_identity(
    mut settings: ObtainIdentityOptions,
    tasks: &TaskSupervisor,
    metrics: &MetricsRegistry,
) -> Result<LocalIdentity, ObtainIdentityError> {
    let credential = JoinCredential::read(settings.token.as_deref(), settings.pod.clone())?;
    let credential = credential.or_else(|| settings.oidc.clone().map(JoinCredential::Oidc));
    if let Some(credential) = credential
        .as_ref()
        .filter(|_| settings.nodes.all_addresses().is_empty())
    {
        settings.nodes = credential.addresses().to_vec().into();
    }
    let saved = load_saved_identity(settings.directory.clone()).await;
    let is_own = saved
        .svid
        .as_ref()
        .is_none_or(|svid| is_expected_identity(svid, &settings, credential.as_ref()));
    let saved = if is_own { saved } else { SavedIdentity::default() };
    let saver = IdentitySaver::spawn(settings.directory.clone(), tasks);
    let identity = match saved
        .svid
        .clone()
        .map(|svid| LocalIdentity::new(svid, saved.bundles.clone()))
    {
        Some(Ok(identity)) => {
            info!(target: LOG_TARGET, id = %identity.id(), seconds_left = seconds_until_expiry(&identity.svid()), "certificate loaded from disk");
            identity
        }
        _ => {
            let expired = saved.chain.zip(saved.bundles.into_iter().next());
            let expired = expired.map(|(chain, bundle)| JoinCredential::Expired {
                chain,
                svid: saved.svid,
                bundle,
            });
            let credentials = order_credentials(expired.as_ref(), credential.as_ref());
            let issued = join_mesh(&settings, credentials, tasks.shutdown()).await?;
            let identity = accept_issued_svid(&settings, &issued)?;
            saver.save(issued).await;
            identity
        }
    };
    let (left_help, failed_help) = (
        "time until the certificate expires",
        "failed attempts to renew the certificate",
    );
    let renewer = SvidRenewer {
        identity: identity.clone(),
        settings,
        credential,
        saver,
        seconds_left: metrics.gauge("isthmus_certificate_seconds_left", left_help, &[]),
        renewed: metrics.counter("isthmus_certificate_renewed_total", "renewals of the certificate", &[]),
        failed: metrics.counter("isthmus_certificate_renew_failed_total", failed_help, &[]),
    };
    tasks.spawn_until_shutdown("identity", ExitPolicy::StopProcess, renewer.run());
    Ok(identity)
}

/// Whether a saved identity has the trust domain, SPIFFE ID and workload name that this process should have.
fn is_expected_identity(svid: &Svid, settings: &ObtainIdentityOptions, credential: Option<&JoinCredential>) -> bool {
    let expected = settings.expected.as_ref();
    // SVIDs from older versions have no workload name. They are accepted and renewed immediately.
    let names = settings.workload.as_ref().zip(svid.name());
    credential.is_none_or(|credential| *credential.trust_domain() == svid.id().trust_domain())
        && expected.is_none_or(|expected| svid.id().workload().as_ref() == Some(expected))
        && names.is_none_or(|(workload, name)| workload.as_str() == name)
}

/// The credentials to try. An expired certificate comes first, to spare the token's uses. A pod never needs it.
fn order_credentials<'a>(
    expired: Option<&'a JoinCredential>,
    given: Option<&'a JoinCredential>,
) -> Vec<&'a JoinCredential> {
    match (expired, given) {
        (_, Some(pod @ JoinCredential::Pod(_))) => vec![pod],
        (Some(keyless @ JoinCredential::Expired { svid: None, .. }), _) => given.into_iter().chain([keyless]).collect(),
        _ => expired.into_iter().chain(given).collect(),
    }
}

/// Requests a certificate without having a valid one. The credential's roots may be those from before a rotation.
async fn exchange_credential(
    settings: &ObtainIdentityOptions,
    credential: &JoinCredential,
    key: &KeyRequest,
) -> Result<IssuedSvid, CertIssueError> {
    let trust = credential
        .trust()
        .map_err(|error| CertIssueError::InvalidResponse(error.to_string()))?;
    let request = |trust: BootstrapTrust| async move {
        let proof = credential.load_proof().await?;
        request_certificate(settings, &trust.into(), credential.trust_domain(), proof, key).await
    };
    match request(trust.clone()).await {
        Err(CertIssueError::Dial(_)) => request(trust.of_previous_root()).await,
        result => result,
    }
}

/// Requests a certificate once, trying each address. A retry must have the same `key`: only then does the registry
/// repeat a lost response without another use of the token.
async fn request_certificate(
    settings: &ObtainIdentityOptions,
    credentials: &ClientCredentials,
    domain: &TrustDomain,
    proof: JoinProof,
    key: &KeyRequest,
) -> Result<IssuedSvid, CertIssueError> {
    let old_key = proof.key_of.as_ref().map(KeyRequest::for_same_key).transpose()?;
    let key = old_key.as_ref().unwrap_or(key);
    let request = pb::IssueRequest {
        csr: key.der().to_vec().into(),
        join_token: proof.join_token,
        workload_id: settings.workload.as_ref().map(ToString::to_string).unwrap_or_default(),
        pod: proof.pod,
    };
    let issue = |channel: Channel| async move { CertificatesClient::new(channel).issue(request).await };
    let reply = call_any_node(&settings.nodes, credentials, domain, issue).await?;
    let svid = key.complete(reply.chain.iter().map(|der| der.to_vec()).collect())?;
    let bundles = reply.bundles.into_iter().map(TrustBundle::try_from);
    let bundles = bundles.map(|bundle| bundle.map(Arc::new)).collect::<Result<_, _>>()?;
    Ok(IssuedSvid { svid, bundles })
}

async fn call_any_node<R, F: Future<Output = Result<Response<R>, Status>>>(
    nodes: &RegistryNodes,
    credentials: &ClientCredentials,
    domain: &TrustDomain,
    issue: impl Clone + FnOnce(Channel) -> F,
) -> Result<R, CertIssueError> {
    // Waiting for a rate limit costs the registry less than a handshake.
    let is_rate_limited = |status: &Status| RefusalReason::of(status) == RefusalReason::RateLimited;
    if let ClientCredentials::Identity(identity) = credentials
        && let Some(channel) = nodes.open_channel(identity)
        && let Ok(reply) = tokio::time::timeout(CALL_TIMEOUT / 2, issue.clone()(channel)).await
        && reply.as_ref().err().is_none_or(is_rate_limited)
    {
        return Ok(reply?.into_inner());
    }
    let addresses = &nodes.all_addresses();
    let attempt = async {
        let timeouts = ChannelTimeouts {
            connect: CALL_TIMEOUT / 2,
            call: Some(CALL_TIMEOUT),
        };
        let expect = ExpectedPeer::System(SystemRole::Registry, domain.clone());
        let channel = grpc::connect_any_node(addresses, credentials, &expect, timeouts).await?;
        Ok::<_, CertIssueError>(issue(channel).await?.into_inner())
    };
    // One slow address must not use up the time of the others.
    let total_timeout = CALL_TIMEOUT * u32::try_from(addresses.len().clamp(1, 8)).unwrap_or(1);
    let timely = tokio::time::timeout(total_timeout, attempt).await;
    timely.map_err(|_| CertIssueError::TimedOut)?
}

/// Obtains a certificate, retrying with backoff until each of the `credentials` has failed for good.
async fn join_mesh(
    settings: &ObtainIdentityOptions,
    credentials: Vec<&JoinCredential>,
    stop: &Shutdown,
) -> Result<IssuedSvid, ObtainIdentityError> {
    let mut backoff = ExponentialBackoff::new(settings.retry.0, settings.retry.1);
    let mut refusals = vec![0; credentials.len()];
    let key = KeyRequest::generate().map_err(ObtainIdentityError::Key)?;
    loop {
        let mut failures = Vec::new();
        for (credential, refusals) in credentials.iter().zip(&mut refusals) {
            credential.trust()?;
            if let Err(expired) = credential.check_not_expired() {
                warn!(target: LOG_TARGET, error = %expired, "the token cannot be used");
                failures.push(expired.into());
                continue;
            }
            let attempt = Box::pin(exchange_credential(settings, credential, &key));
            let error = match stop
                .run_until_triggered(attempt)
                .await
                .ok_or(ObtainIdentityError::Stopped)?
            {
                Ok(issued) => return Ok(issued),
                Err(error) => error,
            };
            warn!(target: LOG_TARGET, %error, "no certificate yet");
            if let CertIssueError::Status(status) = &error
                && let Code::Unauthenticated | Code::PermissionDenied | Code::InvalidArgument = status.code()
            {
                *refusals += 1;
                failures.extend((*refusals >= REFUSALS_MAX).then(|| credential.rejection_error(status.message())));
            }
        }
        if failures.len() == credentials.len() {
            return Err(failures.into_iter().next().unwrap_or(ObtainIdentityError::NoToken));
        }
        let wait = tokio::time::sleep(backoff.next_wait());
        stop.run_until_triggered(wait)
            .await
            .ok_or(ObtainIdentityError::Stopped)?;
    }
}

fn accept_issued_svid(
    settings: &ObtainIdentityOptions,
    issued: &IssuedSvid,
) -> Result<LocalIdentity, ObtainIdentityError> {
    if let Some((namespace, account)) = &settings.expected
        && issued.svid.id().workload() != Some((namespace.clone(), account.clone()))
    {
        return Err(ObtainIdentityError::OtherId {
            got: issued.svid.id().clone(),
            namespace: namespace.clone(),
            account: account.clone(),
        });
    }
    let identity = LocalIdentity::new(issued.svid.clone(), issued.bundles.iter().cloned())?;
    info!(target: LOG_TARGET, id = %identity.id(), "certificate issued");
    Ok(identity)
}

struct SvidRenewer {
    identity: LocalIdentity,
    settings: ObtainIdentityOptions,
    credential: Option<JoinCredential>,
    saver: IdentitySaver,
    seconds_left: Gauge,
    renewed: Counter,
    failed: Counter,
}

impl SvidRenewer {
    async fn run(self) {
        // The first renewal has no minimum delay, so a saved certificate that is due is renewed immediately.
        let mut earliest = clock::now();
        loop {
            let svid = self.identity.svid();
            let life = svid.not_after().since(svid.not_before());
            let jitter = renewal_interval(life).mul_f64(fastrand::f64() * expiry::RENEWAL_JITTER);
            let due = match (&self.settings.workload, svid.name()) {
                (Some(_), None) => Timestamp(0),
                _ => renewal_time(&svid).plus(jitter),
            };
            tokio::select! {
                () = self.wait_until(due, earliest) => {}
                () = self.wait_for_new_root() => {}
            }
            let mut backoff = ExponentialBackoff::new(RENEW_RETRY.0.min(life / 20), RENEW_RETRY.1.min(life / 10));
            let mut key = None;
            while let Err(error) = self.renew(&mut key).await {
                self.failed.increment(1);
                self.log_renewal_failure(&error);
                self.seconds_left.set(seconds_until_expiry(&self.identity.svid()));
                tokio::time::sleep(backoff.next_wait()).await;
            }
            // A backdated certificate may already be past half its lifetime. Avoid renewing it in a tight loop.
            let left = self.identity.svid().not_after().since(clock::wall());
            earliest = clock::now() + (left / 3).clamp(Duration::from_millis(100), RENEWAL_PAUSE_MAX);
        }
    }

    /// A rotation keeps the old root for the current `certificates.lifetime`, and this certificate may date from a longer one.
    async fn wait_for_new_root(&self) {
        let domain = self.identity.trust_domain();
        let count_roots = || self.identity.bundle(&domain).map_or(0, |bundle| bundle.anchors().len());
        let mut known = count_roots();
        while count_roots() <= known {
            known = known.min(count_roots());
            tokio::time::sleep(EXPIRY_CHECK_INTERVAL).await;
        }
        tokio::time::sleep(NEW_ROOT_JITTER.mul_f64(fastrand::f64())).await;
    }

    /// Waits until `due` on the wall clock, which can jump in both directions, and at least until `earliest`.
    async fn wait_until(&self, due: Timestamp, earliest: Instant) {
        loop {
            let (now, svid) = (clock::wall(), self.identity.svid());
            self.seconds_left.set(seconds_until_expiry(&svid));
            if now >= due || svid.is_from_future(now) {
                return tokio::time::sleep_until(earliest).await;
            }
            tokio::time::sleep(due.since(now).min(EXPIRY_CHECK_INTERVAL)).await;
        }
    }

    /// TLS refuses an SVID that is not valid now, and a root that it does not know. The SVID then goes in the request.
    async fn request_renewal(&self, key: &KeyRequest) -> Result<IssuedSvid, CertIssueError> {
        let (svid, domain) = (self.identity.svid(), self.identity.trust_domain());
        let is_valid = seconds_until_expiry(&svid) > 0.0 && !svid.is_from_future(clock::wall());
        let mut first_error = None;
        if is_valid {
            let credentials = self.identity.clone().into();
            match request_certificate(&self.settings, &credentials, &domain, JoinProof::default(), key).await {
                Err(error @ CertIssueError::Dial(_)) => first_error = Some(error),
                result => return result,
            }
        }
        let expired = self.identity.bundle(&domain).map(|bundle| JoinCredential::Expired {
            chain: svid.chain_pem(),
            svid: Some(svid),
            bundle,
        });
        for credential in order_credentials(expired.as_ref(), self.credential.as_ref().filter(|_| !is_valid)) {
            match Box::pin(exchange_credential(&self.settings, credential, key)).await {
                Ok(issued) => return Ok(issued),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        Err(first_error.unwrap_or(CertIssueError::Expired))
    }

    /// Falls back to the platform's token if the registry refuses, as it does under a binding with `renewWithToken`.
    async fn request_renewal_or_join(&self, key: &KeyRequest) -> Result<IssuedSvid, CertIssueError> {
        let renewed = self.request_renewal(key).await;
        if matches!(&renewed, Err(CertIssueError::Status(status)) if status.code() == Code::PermissionDenied)
            && let Some(OidcCredentials { source, .. }) = self.settings.oidc.clone()
            && let Some(bundle) = self.identity.bundle(&self.identity.trust_domain())
        {
            let credential = JoinCredential::Oidc(OidcCredentials { source, bundle });
            return Box::pin(exchange_credential(&self.settings, &credential, key)).await;
        }
        renewed
    }

    /// `key` keeps the new key from one attempt to the next.
    async fn renew(&self, key: &mut Option<KeyRequest>) -> Result<(), CertIssueError> {
        let key = match key {
            Some(key) => key,
            None => key.insert(KeyRequest::generate()?),
        };
        let (domain, issued) = (self.identity.trust_domain(), self.request_renewal_or_join(key).await?);
        // Verifying the new certificate may need a newer trust bundle, for example after a CA rotation. The registry
        // watch may not have delivered it yet.
        let known = self.identity.bundle(&domain).map_or(0, |bundle| bundle.sequence());
        let is_newer = |bundle: &Arc<TrustBundle>| *bundle.trust_domain() == domain && bundle.sequence() > known;
        if issued.bundles.iter().any(is_newer) {
            self.identity.replace_bundles(issued.bundles.iter().cloned());
        }
        if !expiry::wait_until_better(&issued.svid, &self.identity.svid()).await {
            return Ok(());
        }
        let replaced = self.identity.replace_svid(issued.svid.clone());
        replaced.map_err(|error| CertIssueError::InvalidResponse(error.to_string()))?;
        self.renewed.increment(1);
        info!(target: LOG_TARGET, id = %self.identity.id(), seconds_left = seconds_until_expiry(&issued.svid), "certificate renewed");
        self.saver.save(issued).await;
        Ok(())
    }

    fn log_renewal_failure(&self, reason: &CertIssueError) {
        let svid = self.identity.svid();
        let (left, life) = (seconds_until_expiry(&svid), svid.not_after().since(svid.not_before()));
        if left <= 0.0 {
            error!(target: LOG_TARGET, error = %reason, "certificate expired and cannot be renewed; no new connections are possible");
        } else if left < life.as_secs_f64() / 4.0 {
            warn!(target: LOG_TARGET, error = %reason, seconds_left = left, "certificate is overdue for renewal, less than a quarter of its lifetime is left; check that the registry is running and still accepts this workload");
        } else {
            info!(target: LOG_TARGET, error = %reason, seconds_left = left, "certificate not renewed yet; retrying");
        }
    }
}

fn seconds_until_expiry(svid: &Svid) -> f64 {
    let left = svid.not_after().0.saturating_sub(clock::wall().0);
    left as f64 / 1000.0
}

#[cfg(test)]
mod tests;
