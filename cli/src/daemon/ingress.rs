//! Runs an ingress, with its certificates from a directory or from the cluster's Secrets.

use std::sync::Arc;

use kubernetes::secrets::ClusterSecrets;
use mesh::{renew::ObtainIdentityError, runtime::Shutdown};
use proxy::edge::{IngressConfig, RunningIngress, SecretDirectory, SecretSource, SecretUpdates, start_ingress};
use tokio::signal::unix::{SignalKind, signal};

use super::{
    config::parse_ingress_config, hot_restart::run_restartable, init_logging, launch, reload::ReloadableConfig,
    stop_on_signals,
};
use crate::{
    args::{ConfigSource, IngressArgs},
    failure::{CliResult, OrFail},
};

#[derive(Debug)]
struct KubernetesSecretSource(ClusterSecrets);

impl SecretSource for KubernetesSecretSource {
    fn watch(&self, namespace: &str, name: &str) -> SecretUpdates {
        self.0.watch(namespace, name)
    }
}

/// Runs an ingress from its configuration file or as a pod, until shutdown.
pub(crate) async fn run_ingress(args: &IngressArgs) -> CliResult {
    init_logging(&args.log_args())?;
    let stop = stop_on_signals()?;
    let settings = ConfigSource {
        config: args.config.clone(),
        set: args.overrides(),
    };
    let (file, config) = ReloadableConfig::read(settings, parse_ingress_config)?;
    file.reload_on_hangup(signal(SignalKind::hangup())?, |_| false, drop, &stop);
    let cluster = match args.kubernetes {
        true => Some(ClusterSecrets::new(kubernetes::connect_api_server().await.or_fail()?)),
        false => None,
    };
    let identity = config.proxy.identity.clone();
    let ingress = async {
        match start_with_secrets(config, cluster, stop.clone()).await? {
            Some(running) => running.finish().await.or_fail(),
            None => Ok(()),
        }
    };
    run_restartable("ingress", &identity, &stop, Box::pin(ingress)).await
}

pub(crate) fn load_ingress_config(settings: ConfigSource) -> CliResult<IngressConfig> {
    ReloadableConfig::read(settings, parse_ingress_config).map(|(_, config)| config)
}

/// Starts an ingress. Without a cluster, its Secrets are those in `ingress.certificates`. Returns `None` if it was
/// stopped while it waited for its identity.
pub(crate) async fn start_with_secrets(
    config: IngressConfig,
    cluster: Option<ClusterSecrets>,
    stop: Shutdown,
) -> CliResult<Option<RunningIngress>> {
    launch::raise_own_file_limit();
    let secrets: Arc<dyn SecretSource> = match cluster {
        Some(cluster) => Arc::new(KubernetesSecretSource(cluster)),
        None => Arc::new(SecretDirectory::new(&config.edge.certificates)),
    };
    match start_ingress(config, secrets, stop).await {
        Err(proxy::Error::Identity(ObtainIdentityError::Stopped)) => Ok(None),
        started => started.map(Some).or_fail(),
    }
}
