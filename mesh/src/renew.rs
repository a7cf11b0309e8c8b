//! Obtains and renews the process's SVID. Uses the saved SVID if it is valid, otherwise exchanges a join token for one,
//! and renews it at half its lifetime. A registry outage has no effect until the certificate expires.

mod application;
mod error;
mod join_credential;
mod persist;
mod settings;

use std::{path::PathBuf, sync::Arc, time::Duration};

use metrics::{Counter, Gauge};
use proto::registry::{v1 as pb, v1::certificates_client::CertificatesClient};
use tonic::{Code, Response, Status, transport::Channel};
use tracing::{error, info, warn};

use self::{
    error::CertIssueError,
    join_credential::{JoinCredential, JoinProof},
    persist::{IssuedSvid, load_saved_identity, save_issued_svid},
};
use crate::{
    identity::{ExpectedPeer, KeyRequest, LocalIdentity, Svid, SystemRole, TrustBundle, TrustDomain},
    model::{Timestamp, WorkloadId},
    net::{
        grpc::{self, ChannelTimeouts, ClientCredentials},
        nodes::RegistryNodes,
    },
    ops::MetricsRegistry,
    runtime::{ExitPolicy, ExponentialBackoff, Shutdown, TaskSupervisor, clock},
};

pub use application::request_application_svid;
pub use error::ObtainIdentityError;
pub use join_credential::PodCredentials;
pub use settings::{IdentityConfig, TokenFileError};

#[doc(hidden)]
pub use crate::compat::renew::*;

/// The log target. It differs from the module path so that existing log filters keep working.
const LOG_TARGET: &str = "mesh::identity::renew";
/// How many times the registry may reject the join token before joining fails. A single rejection may come from a node
/// that has not replicated the token yet.
const REFUSALS_MAX: u32 = 4;
/// How often to check the certificate's age, since the wall clock may jump (for example after a suspend).
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Spreads the renewals for a new root over half of the shortest `rotation.withdraw_wait`.
const NEW_ROOT_JITTER: Duration = Duration::from_secs(30);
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
    settings: ObtainIdentityOptions,
    tasks: &TaskSupervisor,
    metrics: &MetricsRegistry,
) -> Result<LocalIdentity, ObtainIdentityError> {
    let invitation = JoinCredential::read(settings.token.as_deref(), settings.pod.clone())?;
    let saved = match settings.directory.clone() {
        None => None,
        Some(directory) => load_saved_identity(directory).await,
    };
    let identity = match saved {
        Some(identity) if is_expected_identity(&identity, &settings, invitation.as_ref()) => {
            info!(target: LOG_TARGET, id = %identity.id(), seconds_left = seconds_until_expiry(&identity.svid()), "certificate loaded from disk");
            identity
        }
        _ => {
            let invitation = invitation.as_ref().ok_or(ObtainIdentityError::NoToken)?;
            join_mesh(&settings, invitation, tasks.shutdown()).await?
        }
    };
    let nodes = match &invitation {
        Some(invitation) if settings.nodes.all_addresses().is_empty() => invitation.addresses().to_vec().into(),
        _ => settings.nodes,
    };
    let (left_help, failed_help) = (
        "time until the certificate expires",
        "failed attempts to renew the certificate",
    );
    let renewer = SvidRenewer {
        identity: identity.clone(),
        directory: settings.directory,
        invitation,
        workload: settings.workload,
        nodes,
        seconds_left: metrics.gauge("isthmus_certificate_seconds_left", left_help, &[]),
        renewed: metrics.counter("isthmus_certificate_renewed_total", "renewals of the certificate", &[]),
        failed: metrics.counter("isthmus_certificate_renew_failed_total", failed_help, &[]),
    };
    let stop = tasks.shutdown().clone();
    tasks.spawn("identity", ExitPolicy::StopProcess, async move {
        stop.run_until_triggered(renewer.run()).await;
    });
    Ok(identity)
}

/// Whether a saved identity has the trust domain, SPIFFE ID and workload name that this process should have.
fn is_expected_identity(
    identity: &LocalIdentity,
    settings: &ObtainIdentityOptions,
    credential: Option<&JoinCredential>,
) -> bool {
    let (svid, expected) = (identity.svid(), settings.expected.as_ref());
    // SVIDs from older versions have no workload name. They are accepted and renewed immediately.
    let names = settings.workload.as_ref().zip(svid.name());
    credential.is_none_or(|credential| *credential.trust_domain() == identity.trust_domain())
        && expected.is_none_or(|expected| svid.id().workload().as_ref() == Some(expected))
        && names.is_none_or(|(workload, name)| workload.as_str() == name)
}

/// Requests a certificate once, trying each address.
async fn request_certificate(
    addresses: &[String],
    credentials: &ClientCredentials,
    domain: &TrustDomain,
    proof: JoinProof,
    workload: Option<&WorkloadId>,
) -> Result<IssuedSvid, CertIssueError> {
    let key = KeyRequest::generate()?;
    let request = pb::IssueRequest {
        csr: key.der().to_vec().into(),
        join_token: proof.join_token,
        workload_id: workload.map(ToString::to_string).unwrap_or_default(),
        pod: proof.pod,
    };
    let issue = |channel: Channel| async move { CertificatesClient::new(channel).issue(request).await };
    let reply = call_any_node(addresses, credentials, domain, issue).await?;
    let svid = key.complete(reply.chain.iter().map(|der| der.to_vec()).collect())?;
    let bundles = reply.bundles.into_iter().map(TrustBundle::try_from);
    let bundles = bundles.map(|bundle| bundle.map(Arc::new)).collect::<Result<_, _>>()?;
    Ok(IssuedSvid { svid, bundles })
}

async fn call_any_node<F: Future<Output = Result<Response<pb::IssueReply>, Status>>>(
    addresses: &[String],
    credentials: &ClientCredentials,
    domain: &TrustDomain,
    issue: impl FnOnce(Channel) -> F,
) -> Result<pb::IssueReply, CertIssueError> {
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

/// Obtains the first certificate, retrying with backoff.
async fn join_mesh(
    settings: &ObtainIdentityOptions,
    invitation: &JoinCredential,
    stop: &Shutdown,
) -> Result<LocalIdentity, ObtainIdentityError> {
    invitation.check_not_expired()?;
    let credentials = invitation.credentials()?;
    let mut addresses = settings.nodes.all_addresses();
    if addresses.is_empty() {
        addresses = invitation.addresses().to_vec();
    }
    let mut backoff = ExponentialBackoff::new(settings.retry.0, settings.retry.1);
    let mut refusals = 0;
    loop {
        let attempt = async {
            let (proof, domain) = (invitation.load_proof().await?, invitation.trust_domain());
            request_certificate(&addresses, &credentials, domain, proof, settings.workload.as_ref()).await
        };
        let error = match stop
            .run_until_triggered(attempt)
            .await
            .ok_or(ObtainIdentityError::Stopped)?
        {
            Ok(issued) => return accept_issued_svid(settings, issued).await,
            Err(error) => error,
        };
        if let CertIssueError::Status(status) = &error
            && let Code::Unauthenticated | Code::PermissionDenied | Code::InvalidArgument = status.code()
        {
            refusals += 1;
            if refusals >= REFUSALS_MAX {
                return Err(invitation.rejection_error(status.message()));
            }
        }
        invitation.check_not_expired()?;
        warn!(target: LOG_TARGET, %error, "no certificate yet; retrying");
        let wait = tokio::time::sleep(backoff.next_wait());
        stop.run_until_triggered(wait)
            .await
            .ok_or(ObtainIdentityError::Stopped)?;
    }
}

async fn accept_issued_svid(
    settings: &ObtainIdentityOptions,
    issued: IssuedSvid,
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
    save_issued_svid(settings.directory.clone(), issued).await;
    Ok(identity)
}

struct SvidRenewer {
    identity: LocalIdentity,
    directory: Option<PathBuf>,
    invitation: Option<JoinCredential>,
    workload: Option<WorkloadId>,
    nodes: RegistryNodes,
    seconds_left: Gauge,
    renewed: Counter,
    failed: Counter,
}

impl SvidRenewer {
    async fn run(self) {
        // The first renewal has no minimum delay, so a saved certificate that is past half its lifetime is renewed
        // immediately.
        let mut earliest = Timestamp(0);
        loop {
            // Add jitter so that workloads started together do not renew together.
            let svid = self.identity.svid();
            let life = svid.not_after().since(svid.not_before());
            let due = match (&self.workload, svid.name()) {
                (Some(_), None) => Timestamp(0),
                _ => svid.renew_at().plus(life.mul_f64(fastrand::f64() / 10.0)),
            };
            tokio::select! {
                () = self.wait_until(due.max(earliest)) => {}
                () = self.wait_for_new_root() => {}
            }
            let mut backoff = ExponentialBackoff::new(RENEW_RETRY.0.min(life / 20), RENEW_RETRY.1.min(life / 10));
            while let Err(error) = self.renew().await {
                self.failed.increment(1);
                self.log_renewal_failure(&error);
                let retry_at = clock::wall().plus(backoff.next_wait());
                self.wait_until(retry_at).await;
            }
            // A backdated certificate may already be past half its lifetime. Avoid renewing it in a tight loop.
            let now = clock::wall();
            let left = self.identity.svid().not_after().since(now);
            earliest = now.plus((left / 3).max(Duration::from_millis(100)));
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

    async fn wait_until(&self, due: Timestamp) {
        loop {
            let now = clock::wall();
            self.seconds_left.set(seconds_until_expiry(&self.identity.svid()));
            if now >= due {
                return;
            }
            tokio::time::sleep(due.since(now).min(EXPIRY_CHECK_INTERVAL)).await;
        }
    }

    async fn renew(&self) -> Result<(), CertIssueError> {
        let (domain, addresses) = (self.identity.trust_domain(), self.nodes.all_addresses());
        let (credentials, proof) = if seconds_until_expiry(&self.identity.svid()) <= 0.0 {
            // An expired SVID cannot authenticate, so fall back to the join token.
            let invitation = self.invitation.as_ref().ok_or(CertIssueError::Expired)?;
            let credentials = invitation.credentials();
            let credentials = credentials.map_err(|error| CertIssueError::InvalidResponse(error.to_string()))?;
            (credentials, invitation.load_proof().await?)
        } else {
            (self.identity.clone().into(), JoinProof::default())
        };
        let issued = request_certificate(&addresses, &credentials, &domain, proof, self.workload.as_ref()).await?;
        // Verifying the new certificate may need a newer trust bundle, for example after a CA rotation. The registry
        // watch may not have delivered it yet.
        let known = self.identity.bundle(&domain).map_or(0, |bundle| bundle.sequence());
        let is_newer = |bundle: &Arc<TrustBundle>| *bundle.trust_domain() == domain && bundle.sequence() > known;
        if issued.bundles.iter().any(is_newer) {
            self.identity.replace_bundles(issued.bundles.iter().cloned());
        }
        let replaced = self.identity.replace_svid(issued.svid.clone());
        replaced.map_err(|error| CertIssueError::InvalidResponse(error.to_string()))?;
        self.renewed.increment(1);
        info!(target: LOG_TARGET, id = %self.identity.id(), seconds_left = seconds_until_expiry(&issued.svid), "certificate renewed");
        save_issued_svid(self.directory.clone(), issued).await;
        Ok(())
    }

    fn log_renewal_failure(&self, reason: &CertIssueError) {
        let svid = self.identity.svid();
        let (left, life) = (seconds_until_expiry(&svid), svid.not_after().since(svid.not_before()));
        if left <= 0.0 {
            error!(target: LOG_TARGET, error = %reason, "certificate expired and cannot be renewed; no new connections are possible");
        } else if left < life.as_secs_f64() / 4.0 {
            warn!(target: LOG_TARGET, error = %reason, seconds_left = left, "certificate is overdue for renewal, less than a quarter of its lifetime is left; check that the registry is running");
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
