//! Pre- and post-installation checks, which change nothing. Each finding states what was observed and the command to run
//! next.

mod admission;
mod components;
mod connections;
mod egress_gateway;
mod exposure;
mod finding;
mod network_policy;
mod platform;
mod prerequisites;
mod sidecars;

use k8s_openapi::api::admissionregistration::v1::{MutatingWebhookConfiguration, ValidatingWebhookConfiguration};
use kube::{Api, Client, config::KubeconfigError};
use mesh::identity::system::NAMESPACE;
use thiserror::Error;

pub use self::{
    exposure::warn_about_open_federation_port,
    finding::{CheckSeverity, InstallFinding},
};
use self::{finding::CheckResult, sidecars::DryRun};
use crate::cluster::{KubeClusterClient, KubeClusterError, with_api_timeout};

/// Why nothing could be checked.
#[derive(Debug, Error)]
pub enum CheckError {
    /// There is no such context, or no kubeconfig.
    #[error("cannot read the kubeconfig; `kubectl config get-contexts` lists the available contexts")]
    Config(#[source] KubeconfigError),
    #[error("the cluster's API server is not responding")]
    Away(#[source] kube::Error),
}

/// Connects to a kubeconfig context, by default the current one.
pub(super) async fn client_for_context(context: Option<&str>) -> Result<Client, CheckError> {
    crate::client::connect_context(context)
        .await
        .map_err(|error| match error {
            kube::Error::InferKubeconfig(error) => CheckError::Config(error),
            error => CheckError::Away(error),
        })
}

/// Checks the cluster of a kubeconfig context, by default the current one. Fails if the API server cannot be reached,
/// or does not show whether Isthmus is installed and running.
pub async fn check_cluster(context: Option<&str>) -> Result<Vec<InstallFinding>, CheckError> {
    let client = client_for_context(context).await?;
    let version = with_api_timeout(client.apiserver_version()).await;
    let version = version.map_err(into_check_error)?;
    let mut findings = vec![prerequisites::check_version(&version)];
    let webhooks = Api::<MutatingWebhookConfiguration>::all(client.clone());
    let webhook = with_api_timeout(webhooks.get_opt("isthmus")).await;
    let trust = KubeClusterClient::with_client(client.clone()).fetch_trust().await;
    match (webhook.transpose(), trust) {
        (None, _) => {
            findings.extend(or_unknown("rights", prerequisites::check_permissions(&client).await));
            findings.extend(or_unknown("storage", prerequisites::check_storage(&client).await));
            findings.extend(or_unknown("platform", platform::check_platform(&client).await));
            let next = "isthmus install --region NAME | kubectl apply -f -";
            findings.push(InstallFinding::new(
                CheckSeverity::Ok,
                "installation",
                "not installed yet",
                next,
            ));
        }
        (Some(Err(error)), Ok(None) | Err(_)) => return Err(into_check_error(error)),
        // The role `view` cannot read webhooks, but the region's ConfigMap shows that Isthmus is installed.
        (Some(webhook), trust) => {
            let region = or_unknown("region", trust.map(|trust| vec![components::check_region(trust)]));
            let webhook = match webhook {
                Ok(mutating) => Ok(check_webhooks(&client, &mutating).await),
                Err(error) => Err(error),
            };
            let installation = check_installation(&client, region, or_unknown("webhook", webhook));
            findings.extend(Box::pin(installation).await.map_err(into_check_error)?);
        }
    }
    Ok(findings)
}

/// Compares the cluster's pods with the names of all registry nodes' subscribers.
#[doc(hidden)]
pub async fn check_connections(context: &str, subscribers: &[&str]) -> Result<Vec<InstallFinding>, CheckError> {
    let client = client_for_context(Some(context)).await?;
    Ok(or_unknown(
        "connections",
        connections::compare_pods(client, subscribers).await,
    ))
}

async fn check_webhooks(client: &Client, mutating: &MutatingWebhookConfiguration) -> Vec<InstallFinding> {
    let configurations = Api::<ValidatingWebhookConfiguration>::all(client.clone());
    let validation = match with_api_timeout(configurations.get_opt("isthmus")).await {
        Ok(validating) => components::check_validating_webhook(validating.as_ref(), mutating),
        Err(error) => InstallFinding::unknown("validation", &error),
    };
    vec![components::check_webhook_ca_bundle(mutating), validation]
}

fn into_check_error(error: KubeClusterError) -> CheckError {
    match error {
        KubeClusterError::Api(error) => CheckError::Away(error),
        other => CheckError::Away(kube::Error::Service(other.into())),
    }
}

fn or_unknown(check: &'static str, result: CheckResult) -> Vec<InstallFinding> {
    result.unwrap_or_else(|error| vec![InstallFinding::unknown(check, &error)])
}

async fn check_installation(
    client: &Client,
    region: Vec<InstallFinding>,
    mut webhook: Vec<InstallFinding>,
) -> CheckResult {
    let mut findings = components::check_components(client).await?;
    findings.extend(or_unknown("pods", check_rejected_components(client).await));
    let is_fault = |finding: &InstallFinding| finding.level == CheckSeverity::Fault;
    if let Some(down) = findings
        .iter_mut()
        .find(|one| one.check == "controller" && is_fault(one))
    {
        down.seen += "; pods that need a sidecar cannot start, and changes to rules do not reach the mesh";
        let seen = "the controller is down";
        webhook = vec![InstallFinding::new(CheckSeverity::Fault, "webhook", seen, "")];
    } else {
        findings.extend(or_unknown(
            "controller",
            components::check_controller_leader(client).await,
        ));
    }
    let dry_run = if webhook.iter().any(is_fault) {
        DryRun::Skip
    } else {
        DryRun::Try
    };
    findings.extend(region.into_iter().chain(webhook));
    findings.extend(or_unknown("addresses", exposure::check_external_services(client).await));
    findings.extend(or_unknown("sidecars", sidecars::check_sidecars(client, dry_run).await));
    Ok(findings)
}

/// Reports Isthmus's own workloads whose pods the API server rejects.
async fn check_rejected_components(client: &Client) -> CheckResult {
    let rejected = admission::find_rejected_workloads(client, NAMESPACE).await?;
    let describe = |workload: admission::RejectedWorkload| {
        let seen = format!("{} lacks pods: {}", workload.name, workload.rejection.message);
        let next = match seen.contains(platform::OPENSHIFT_REJECTION) {
            true => platform::format_openshift_fix("nonroot-v2", NAMESPACE),
            false => format!("kubectl describe namespace {NAMESPACE} shows its Pod Security level and quotas"),
        };
        InstallFinding::new(CheckSeverity::Fault, "pods", seen, next)
    };
    Ok(rejected.into_iter().map(describe).collect())
}
