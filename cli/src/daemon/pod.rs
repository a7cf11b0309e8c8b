//! Runs a registry node, gateway or shared proxy as a Kubernetes pod, filling in its configuration from the cluster.
//! The daemons themselves are unaware of Kubernetes.

mod cert_manager;
mod config_cache;
mod directory;
mod restore;
mod shared;

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use kubernetes::{
    cluster::{self, KubeClusterClient, RegionTrust},
    discovery::ClusterDiscovery,
};
use mesh::{
    model::Namespace,
    runtime::{Shutdown, clock},
};
use registry::{
    NodeEnvironment, NodeJoinCredential, Running,
    authority::pods::{PodAuthError, PodAuthenticator, PodIdentity},
};
use tokio::time::sleep;
use tracing::{info, warn};

use self::{cert_manager::build_signer, config_cache::ClusterConfigCache, directory::WatchedPodDirectory};
pub(crate) use self::{restore::RestoreVolume, shared::run_shared_proxy_pod};
use crate::{
    args::ConfigSource,
    failure::{CliError, CliExitCode, CliResult, OrFail},
};

/// Names of the Helm chart's Services that other clusters connect to.
const FEDERATION: &str = "isthmus-federation";
const GATEWAY: &str = "isthmus-gateway";
/// How often the cluster is polled for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for leaving the Raft group, within the pod's 30 s termination grace period.
const LEAVE_MAX: Duration = Duration::from_secs(15);
/// The most nodes that a registry can have.
const NODES_MAX: u32 = 5;

/// Authenticates pods for the registry through the Kubernetes API.
struct TokenReviewAuthenticator(Arc<KubeClusterClient>);

impl PodAuthenticator for TokenReviewAuthenticator {
    fn whose<'a>(&'a self, token: &'a str) -> BoxFuture<'a, Result<PodIdentity, PodAuthError>> {
        Box::pin(async move { to_registry_identity(self.0.authenticate_token(token).await) })
    }

    fn bare<'a>(&'a self, namespace: &'a Namespace, name: &'a str) -> BoxFuture<'a, Result<PodIdentity, PodAuthError>> {
        Box::pin(async move { to_registry_identity(self.0.sidecarless_pod_identity(namespace.as_str(), name).await) })
    }
}

fn to_registry_identity(
    result: Result<cluster::TokenSubject, cluster::KubeClusterError>,
) -> Result<PodIdentity, PodAuthError> {
    let refused = |cause: &dyn ToString| PodAuthError::Refused(cause.to_string());
    let holder = match result {
        Ok(holder) => holder,
        Err(cluster::KubeClusterError::Token(cause)) => return Err(PodAuthError::Refused(cause)),
        Err(error) => return Err(PodAuthError::Away(error.to_string())),
    };
    Ok(PodIdentity {
        namespace: holder.namespace.parse().map_err(|cause| refused(&cause))?,
        service_account: holder.account.parse().map_err(|cause| refused(&cause))?,
        pod: holder.pod,
    })
}

/// Connects to the cluster and adds the federation address to a registry node's configuration. Waits for the end of
/// a restore.
pub(crate) async fn add_registry_config(
    settings: &mut ConfigSource,
    stop: &Shutdown,
) -> CliResult<Arc<KubeClusterClient>> {
    let cluster = KubeClusterClient::in_cluster().await.or_fail()?;
    let cache = ClusterConfigCache::for_config(settings)?;
    let address = cluster.external_address(FEDERATION).await;
    let reachable = address.is_ok().then_some(&cluster);
    settings.set.extend(match address {
        Ok(address) => cache.store(
            address
                .iter()
                .map(|address| format_federation_override(address))
                .collect(),
        ),
        Err(error) => {
            warn!(%error, "starting with the cached federation address");
            cache.load().unwrap_or_default()
        }
    });

    let restored = stop
        .run_until_triggered(Box::pin(restore::wait_for_restore(reachable, settings)))
        .await;
    restored.ok_or_else(|| CliError::failed("stopped before the node started"))??;
    Ok(Arc::new(cluster))
}

fn format_federation_override(address: &str) -> String {
    format!("advertise.federation={address}")
}

/// Runs a registry node until shutdown. The first node creates the region, and the others join automatically.
pub(crate) async fn run_registry_pod(
    cluster: Arc<KubeClusterClient>,
    extended: registry::ExtendedConfig,
    stop: Shutdown,
) -> CliResult {
    let config = extended.base.clone();
    let failed = |error: registry::RegistryNodeError| CliError::new(CliExitCode::Failed, error);
    let invitation = match registry::is_new_node(&config).map_err(failed)? {
        true => create_or_join_region(&cluster, &config, &stop).await?,
        false => None,
    };
    let discovery = ClusterDiscovery::default();
    let machine = NodeEnvironment {
        pod_directory: Some(Arc::new(WatchedPodDirectory(discovery.clone()))),
        pods: Some(Arc::new(TokenReviewAuthenticator(Arc::clone(&cluster)))),
        signer: build_signer(&cluster, &config),
        ..NodeEnvironment::real(&config)
    };
    let own = Shutdown::default();
    let starting = Box::pin(registry::start_extended(machine, extended, invitation, own.clone()));
    let Some(started) = stop.run_until_triggered(starting).await else {
        return Ok(());
    };
    let running = started.map_err(|error| match &error {
        registry::RegistryNodeError::Unreachable { .. }
        | registry::RegistryNodeError::Replica(_)
        | registry::RegistryNodeError::Spoiled { .. } => failed(error).with_hint(advise_restore()),
        _ => failed(error),
    })?;
    info!(node = %running.node, addresses = ?running.addresses, "registry node started");
    tokio::select! {
        () = stop.triggered() => {}
        () = sync_trust_and_address(&cluster, &config, &running) => {}
        () = Box::pin(cluster.refresh_keys_forever()) => {}
        () = Box::pin(cluster.run_discovery(&discovery)) => {}
    }
    let has_left = is_pod_scaled_down(&cluster, &config).await && leave_raft_group(&running).await;
    own.trigger();
    let finished = running.wait_until_stopped().await;
    if has_left {
        return registry::forget_node(&config).map_err(failed);
    }
    finished.map_err(failed)
}

fn advise_restore() -> String {
    format!(
        "if most registry volumes are lost or damaged, run `isthmus --context NAME {}`, or pass a file, such as \
         a salvaged snapshot, which is newer: \
         docs/guides/kubernetes-backups.md",
        cluster::RESTORE_COMMAND
    )
}

/// Whether the StatefulSet was scaled down and this pod will not return. Its node would otherwise remain a dead voter.
async fn is_pod_scaled_down(cluster: &KubeClusterClient, config: &registry::Config) -> bool {
    let Some((set, number, _)) = parse_pod_ordinal(&config.advertise.raft) else {
        return false;
    };
    let surplus = cluster.is_scaled_away(set, number).await;
    surplus.unwrap_or_else(|error| {
        warn!(%error, "cannot determine whether this pod will be recreated; its node stays a member");
        false
    })
}

async fn leave_raft_group(running: &Running) -> bool {
    let until = clock::now() + LEAVE_MAX;
    loop {
        let error = match running.leave_region().await {
            Ok(()) => {
                info!(node = %running.node, "left the region: the StatefulSet was scaled down");
                return true;
            }
            Err(error) => error,
        };
        if clock::now() >= until {
            warn!(%error, "cannot leave the region; remove node {} with `isthmus registry remove-node`", running.node);
            return false;
        }
        // Wait and retry: another node may be leaving the Raft group at the same time.
        sleep(POLL_INTERVAL / 10).await;
    }
}

/// Creates the region or returns an invitation to join it, for a node with an empty volume. An empty volume alone does
/// not imply a new region: the data may have been lost.
async fn create_or_join_region(
    cluster: &Arc<KubeClusterClient>,
    config: &registry::Config,
    stop: &Shutdown,
) -> CliResult<Option<NodeJoinCredential>> {
    let stopped = || CliError::failed("stopped before the region existed");
    loop {
        match cluster.fetch_trust().await {
            Ok(Some(trust)) => {
                let addresses = list_sibling_addresses(&config.advertise.raft);
                let pod = trust.pod_join_config().or_fail()?;
                info!(region = %trust.region, "joining the region with an empty volume; {}", advise_restore());
                return Ok(Some(NodeJoinCredential::Pod { pod, addresses }));
            }
            Ok(None) if parse_pod_ordinal(&config.advertise.raft).is_none_or(|(_, ordinal, _)| ordinal == 0) => {
                // This can wait for a person to approve the signing request.
                let creating = Box::pin(registry::init_region_with_signer(config, build_signer(cluster, config)));
                stop.run_until_triggered(creating)
                    .await
                    .ok_or_else(stopped)?
                    .or_fail()?;
                info!(region = %config.region, "created the region");
                return Ok(None);
            }
            Ok(None) => info!("waiting for the first node to create the region"),
            Err(error) => warn!(%error, "cannot find out whether the region exists; retrying"),
        }
        stop.run_until_triggered(sleep(POLL_INTERVAL / 5))
            .await
            .ok_or_else(stopped)?;
    }
}

/// Publishes the region's trust roots to the cluster, and the federation address to the region, until the node stops.
async fn sync_trust_and_address(cluster: &KubeClusterClient, config: &registry::Config, running: &Running) {
    let stop = running.shutdown_signal();
    let mut announced = config.advertise.federation.clone();
    let mut tick = tokio::time::interval(POLL_INTERVAL);
    while stop.run_until_triggered(tick.tick()).await.is_some() {
        if let Some(bundle) = running.newest_bundle() {
            let trust = RegionTrust {
                region: config.region.clone(),
                cluster: config.node.cluster.clone(),
                trust_domain: bundle.trust_domain().clone(),
                roots: bundle.pem(),
            };
            match cluster.publish_trust(&trust).await {
                Ok(true) => info!("wrote ConfigMap {}", cluster::TRUST),
                Ok(false) => {}
                Err(error) => warn!(%error, "cannot write ConfigMap {}; retrying", cluster::TRUST),
            }
        }
        let address = match cluster.external_address(FEDERATION).await {
            Ok(Some(address)) if address != announced => address,
            Ok(_) => continue,
            Err(error) => {
                warn!(%error, "cannot look up Service {FEDERATION}; retrying");
                continue;
            }
        };
        match running.announce_federation(address.clone()).await {
            Ok(()) => {
                info!(
                    from = announced,
                    to = address,
                    "announced the address for other regions"
                );
                ClusterConfigCache::in_dir(&config.data_dir).store(vec![format_federation_override(&address)]);
                announced = address;
            }
            Err(error) => warn!(%error, "cannot announce the address for other regions; retrying"),
        }
    }
}

/// Adds the advertised address and trust roots to a gateway's configuration. Waits until the region exists and the
/// gateway's Service has an address.
pub(crate) async fn add_gateway_config(settings: &mut ConfigSource, stop: &Shutdown) -> CliResult<KubeClusterClient> {
    let cluster = KubeClusterClient::in_cluster().await.or_fail()?;
    let cache = ClusterConfigCache::for_config(settings)?;
    loop {
        let found = async {
            Ok::<_, cluster::KubeClusterError>((cluster.fetch_trust().await?, cluster.external_address(GATEWAY).await?))
        };
        match found.await {
            Ok((Some(trust), Some(address))) => {
                settings.set.extend(cache.store(vec![
                    format!("advertise={address}"),
                    format!("identity.pod_token_file={}", cluster::TOKEN_FILE),
                    format!("identity.anchors={}", trust.roots),
                    format!("identity.trust_domain={}", trust.trust_domain),
                ]));
                return Ok(cluster);
            }
            Ok((None, _)) => info!("waiting for the registry to create the region"),
            Ok((_, None)) => {
                info!("waiting for Service {GATEWAY} to get an address: a load balancer's, or type NodePort")
            }
            Err(error) => {
                if let Some(known) = cache.load() {
                    warn!(%error, "starting with the cached cluster configuration");
                    settings.set.extend(known);
                    return Ok(cluster);
                }
                warn!(%error, "cannot look up the region and the gateway's address; retrying");
            }
        }
        if stop.run_until_triggered(sleep(POLL_INTERVAL)).await.is_none() {
            return Err(CliError::failed("stopped before the gateway had an address"));
        }
    }
}

/// Adds the region's trust roots to the configuration of a workload outside the system namespace, which cannot mount
/// them. Waits until the region exists.
pub(super) async fn add_trust_config(settings: &mut ConfigSource, stop: &Shutdown) -> CliResult {
    let cluster = KubeClusterClient::in_cluster().await.or_fail()?;
    let cache = ClusterConfigCache::for_config(settings)?;
    loop {
        let found = match cluster.fetch_trust().await {
            Ok(trust) => trust.map(|trust| {
                cache.store(vec![
                    format!("identity.pod_token_file={}", cluster::TOKEN_FILE),
                    format!("identity.anchors={}", trust.roots),
                    format!("identity.trust_domain={}", trust.trust_domain),
                ])
            }),
            Err(error) => {
                warn!(%error, "cannot read ConfigMap {}", cluster::TRUST);
                cache.load()
            }
        };
        if let Some(found) = found {
            settings.set.extend(found);
            return Ok(());
        }
        info!("waiting for the region's trust roots");
        if stop.run_until_triggered(sleep(POLL_INTERVAL)).await.is_none() {
            return Err(CliError::failed("stopped before the region existed"));
        }
    }
}

/// Triggers shutdown when the gateway's address changes. The address is part of a gateway's identity, so the pod
/// restarts with the new one.
pub(crate) async fn stop_on_address_change(cluster: KubeClusterClient, settings: ConfigSource, stop: Shutdown) {
    let is_known = |address: &str| settings.set.contains(&format!("advertise={address}"));
    while stop.run_until_triggered(sleep(POLL_INTERVAL)).await.is_some() {
        if let Ok(Some(now)) = cluster.external_address(GATEWAY).await
            && !is_known(&now)
        {
            warn!(to = now, "the gateway's address has changed; restarting");
            return stop.trigger();
        }
    }
}

/// Splits a StatefulSet pod address such as `isthmus-registry-1.nodes:15013` into set name, ordinal and suffix.
fn parse_pod_ordinal(address: &str) -> Option<(&str, u32, &str)> {
    let end = address.find(['.', ':'])?;
    let (set, ordinal) = address[..end].rsplit_once('-')?;
    Some((set, ordinal.parse().ok()?, &address[end..]))
}

/// Returns the addresses of all other possible pods of the StatefulSet.
fn list_sibling_addresses(own: &str) -> Vec<String> {
    let Some((set, ordinal, rest)) = parse_pod_ordinal(own) else {
        return Vec::new();
    };
    let others = (0..NODES_MAX).filter(|other| *other != ordinal);
    others.map(|other| format!("{set}-{other}{rest}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sibling_addresses_derive_from_own_address() {
        let own = "isthmus-registry-1.isthmus-registry-nodes.isthmus-system.svc:15013";
        let others = list_sibling_addresses(own);
        assert_eq!(others.len(), 4);
        assert_eq!(
            others[0],
            "isthmus-registry-0.isthmus-registry-nodes.isthmus-system.svc:15013"
        );
        assert!(!others.contains(&own.to_owned()));
        assert_eq!(parse_pod_ordinal("10.0.0.1:15013"), None);
    }
}
