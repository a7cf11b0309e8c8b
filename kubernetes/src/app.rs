//! Controller startup and shutdown. Every replica serves the injection webhook; the elected leader also reconciles.

use std::{collections::BTreeSet, io, path::PathBuf, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use mesh::{
    admin,
    identity::{Alpn, ClientAuth, LocalIdentity, system},
    model::{Namespace, ServiceAccount},
    net::{
        listen::{ListenError, listen_tcp},
        nodes::RegistryNodes,
    },
    ops::MetricsRegistry,
    renew::{ObtainIdentityError, TokenFileError, obtain_identity},
    runtime::{ExitPolicy, Readiness, Shutdown, TaskError, TaskSupervisor},
    subscribe::{Subscription, SubscriptionConfig, WatchInterest},
};
use thiserror::Error;
use tracing::info;

use crate::{
    config::Config,
    controller::{KubeController, RegistryAdminClient, encode_roots_pem},
    inject::InjectionConfig,
    webhook,
};

/// Shutdown deadline: enough to finish webhook requests and release the lease.
const JOIN_DEADLINE: Duration = Duration::from_secs(6);
/// The ALPN protocols that Kubernetes API servers use to call the webhook.
const ALPN: Alpn = &[b"h2", b"http/1.1"];
/// The file that holds the host name, which in a pod is the pod's name.
const HOST_NAME: &str = "/proc/sys/kernel/hostname";

/// Why the controller failed to start or stopped.
#[derive(Debug, Error)]
pub enum Error {
    #[error("controller cannot listen")]
    Listen(#[from] ListenError),
    #[error(transparent)]
    TokenFile(#[from] TokenFileError),
    #[error("cannot create data_dir {path}")]
    DataDir {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("controller cannot get a certificate")]
    Identity(#[from] ObtainIdentityError),
    #[error("no Kubernetes API server is configured; run the controller in a pod, or set KUBECONFIG")]
    Cluster(#[source] Box<kube::Error>),
    #[error("controller ended")]
    Task(#[from] TaskError),
}

/// Runs the controller until shutdown. Waits indefinitely for the registry; `/ready` reports what is missing.
pub async fn run(config: Config, stop: Shutdown) -> Result<(), Error> {
    let tasks = TaskSupervisor::new(stop.clone());
    tokio::select! {
        () = stop.triggered() => {}
        started = Box::pin(start(config, &tasks)) => started?,
    }
    tasks.join(JOIN_DEADLINE).await.map_err(Error::Task)
}

async fn start(config: Config, tasks: &TaskSupervisor) -> Result<(), Error> {
    let (metrics, ready) = (MetricsRegistry::default(), Readiness::default());
    tasks.spawn_until_shutdown("metrics-upkeep", ExitPolicy::StopProcess, metrics.clone().run_upkeep());
    let waiting = ready.hold("identity");
    serve_admin_endpoints(&config, tasks, &metrics, &ready)?;
    let listener = listen_tcp(config.webhook)?;
    let client = crate::client::connect_api_server()
        .await
        .map_err(|error| Error::Cluster(error.into()))?;
    let data_dir = |source| Error::DataDir {
        path: config.data_dir.clone(),
        source,
    };
    tokio::fs::create_dir_all(&config.data_dir).await.map_err(data_dir)?;
    let nodes = RegistryNodes::persisted_in(config.data_dir.join("nodes"), config.registry.clone());
    let mut options = config.identity.obtain_options(nodes.clone()).await?;
    let account = ServiceAccount::parse(system::SystemRole::Controller.as_str());
    options.expected = Namespace::parse(system::NAMESPACE).ok().zip(account.ok());
    let identity = obtain_identity(options, tasks, &metrics).await?;
    // Subscribe to the names of all services, but to no endpoints.
    let interest = WatchInterest::on_demand(BTreeSet::new());
    let settings = SubscriptionConfig::new(nodes.clone(), "controller".to_owned(), interest, None);
    let subscription = Subscription::spawn(settings, identity.clone(), tasks, &metrics, &ready);
    drop(waiting);

    let mesh = Arc::new(ArcSwap::from_pointee(InjectionConfig {
        region: config.region.to_string(),
        cluster: config.cluster.to_string(),
        trust_domain: identity.trust_domain().to_string(),
        roots_pem: encode_roots_pem(&identity),
        image: config.image,
        resources: config.sidecar_resources,
        cni: config.sidecar_cni,
        registry: config.registry,
    }));
    tasks.spawn_until_shutdown(
        "roots",
        ExitPolicy::StopProcess,
        watch_root_certificates(identity.clone(), Arc::clone(&mesh)),
    );
    // Each handshake uses the latest certificate. API servers present no client certificate.
    let tls = identity.server_config(ClientAuth::Optional, ALPN);
    let stop = tasks.shutdown();
    let serving = webhook::serve_webhook(listener, tls, Arc::clone(&mesh), metrics.clone(), stop.clone());
    tasks.spawn("webhook", ExitPolicy::StopProcess, serving);

    let host = tokio::fs::read_to_string(HOST_NAME).await.unwrap_or_default();
    let controller = KubeController {
        client,
        cluster: config.cluster,
        views: subscription.views(),
        same_mesh: config.same_mesh,
        ingress: config.ingress,
        mesh,
        metrics,
        name: format!("{}-{}", host.trim(), std::process::id()),
        registry: RegistryAdminClient {
            nodes,
            identity,
            region: config.region,
        },
    };
    info!(webhook = %config.webhook, name = controller.name, "controller started");
    tasks.spawn("controller", ExitPolicy::StopProcess, controller.run(stop.clone()));
    Ok(())
}

/// Keeps the root certificates injected into new pods up to date.
async fn watch_root_certificates(identity: LocalIdentity, mesh: Arc<ArcSwap<InjectionConfig>>) {
    let mut changed = identity.changed();
    while changed.changed().await.is_ok() {
        let mut newest = InjectionConfig::clone(&mesh.load());
        newest.roots_pem = encode_roots_pem(&identity);
        mesh.store(Arc::new(newest));
    }
}

/// Starts the admin endpoints. They come first, so that they can report what startup is waiting for.
fn serve_admin_endpoints(
    config: &Config,
    tasks: &TaskSupervisor,
    metrics: &MetricsRegistry,
    ready: &Readiness,
) -> Result<(), Error> {
    let shown = Config {
        identity: config.identity.redacted(),
        ..config.clone()
    };
    let readiness = admin::readiness_routes(ready.clone());
    let metrics = admin::metrics_routes(metrics.clone());
    let pages = admin::config_routes(format!("{shown:#?}\n"));
    let pages = readiness.clone().merge(metrics.clone()).merge(pages);
    for (name, address, routes) in [
        ("admin-ready", config.admin.ready, readiness),
        ("admin-metrics", config.admin.metrics, metrics),
        ("admin-pages", config.admin.pages, pages),
    ] {
        let serving = admin::serve_admin(listen_tcp(address)?, routes, tasks.shutdown().clone());
        tasks.spawn(name, ExitPolicy::StopProcess, serving);
    }
    Ok(())
}
