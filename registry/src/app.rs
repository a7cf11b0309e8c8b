//! Assembles a node: opens its replica, binds its listeners and connects the other modules, which know each other only
//! through traits and handles. Makes no decisions itself.

mod background;
mod credentials;
mod listeners;
mod running;

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures_util::future::BoxFuture;
use mesh::{
    ops::MetricsRegistry,
    runtime::{ExitPolicy, Readiness, Shutdown, TaskSupervisor},
};
pub use running::Running;
use tokio::sync::{Semaphore, mpsc};
use tracing::{info, warn};

use self::{
    background::spawn_background_tasks,
    credentials::{load_identity, load_metadata_or_join, refresh_identity_from_catalog},
    listeners::{BoundListeners, serve_dns, wrap_listen_error},
};
use crate::{
    api::{self, peer_messages},
    config::{Config, ExtendedConfig},
    federation::{self, FederationHandle},
    measurements::{events::EventRecorder, traffic::TrafficStore},
    metrics::RegistryMetrics,
    node::{
        context::NodeContext,
        environment::NodeEnvironment,
        history::HistoryMonitor,
        lifecycle::{
            ConfiguredSigner, NodeDataDir, NodeJoinCredential, NodeMetadata, RegistryNodeError, replace_damaged_member,
            salvage_lone_node,
        },
    },
    operations::public_dns::serve_public_zone,
    registration::DuplicateIdDetector,
    store::{
        raft::{GrpcTransport, RaftReplica, ReplicaCheck, ReplicaEnv, storage::ReplicaStorage},
        watch::WatchHub,
    },
};

/// Extra time after the drain deadline for the replica to close its database.
const CLOSE_WAIT: Duration = Duration::from_secs(5);

/// Runs a node until shutdown. `join` is used only on the first start. Fails if a critical task exits.
pub async fn run(config: Config, join: Option<NodeJoinCredential>, stop: Shutdown) -> Result<(), RegistryNodeError> {
    run_extended(config.into(), join, stop).await
}

/// Like [`run`], with the tables that [`Config`] lacks.
#[doc(hidden)]
pub async fn run_extended(
    config: ExtendedConfig,
    join: Option<NodeJoinCredential>,
    stop: Shutdown,
) -> Result<(), RegistryNodeError> {
    let running = start_extended(NodeEnvironment::real(&config.base), config, join, stop).await?;
    info!(node = %running.node, addresses = ?running.addresses, "registry node started");
    running.wait_until_stopped().await
}

/// Starts a node and returns once it listens. See [`run`].
/// If startup fails, all tasks started so far are stopped.
pub async fn start(
    config: Config,
    join: Option<NodeJoinCredential>,
    stop: Shutdown,
) -> Result<Running, RegistryNodeError> {
    start_on(NodeEnvironment::real(&config), config, join, stop).await
}

/// Like [`start`], with a custom clock and disk for tests.
pub fn start_on(
    machine: NodeEnvironment,
    config: Config,
    join: Option<NodeJoinCredential>,
    stop: Shutdown,
) -> BoxFuture<'static, Result<Running, RegistryNodeError>> {
    start_extended(machine, config.into(), join, stop)
}

/// Like [`start_on`], with the tables that [`Config`] lacks.
#[doc(hidden)]
pub fn start_extended(
    machine: NodeEnvironment,
    config: ExtendedConfig,
    join: Option<NodeJoinCredential>,
    stop: Shutdown,
) -> BoxFuture<'static, Result<Running, RegistryNodeError>> {
    // Boxed, so that the node is compiled in this crate: an `async fn` is compiled by each crate that awaits it.
    Box::pin(start_node(machine, config, join, stop))
}

async fn start_node(
    machine: NodeEnvironment,
    mut extended: ExtendedConfig,
    join: Option<NodeJoinCredential>,
    stop: Shutdown,
) -> Result<Running, RegistryNodeError> {
    let signer = ConfiguredSigner::new(&extended.base, machine.signer.clone())?;
    let disk = NodeDataDir::new(&extended.base.data_dir);
    let record = load_metadata_or_join(&extended.base, &disk, join).await?;
    extended.base.trust_domain = record.trust_domain.clone();
    let config = &extended.base;
    let start = |record, check| Box::pin(try_start(extended.clone(), record, machine.clone(), check));
    let member = disk.read_member();
    let member = member.filter(|it| it.metadata.node == record.node && !it.others.is_empty());
    let check = member
        .as_ref()
        .map_or(ReplicaCheck::Readable, |_| ReplicaCheck::Complete);
    let running = match start(record.clone(), check).await {
        Err(RegistryNodeError::Replica(error)) if error.is_damage() => {
            let Some(member) = member else {
                salvage_lone_node(config);
                return Err(error.into());
            };
            warn!(
                %error,
                "asking the other nodes to replace this one. If no majority of them can be started, keep all data \
                 directories, and restore what `isthmus --local registry snapshot save` gets from the most recent node"
            );
            let replacing = stop.run_until_triggered(Box::pin(replace_damaged_member(config, member)));
            let replaced = replacing.await.ok_or(error)??;
            start(replaced, ReplicaCheck::Readable).await?
        }
        started => started?,
    };
    if let Some(signer) = signer {
        signer.start(&running.context);
    }
    let tasks = &running.context.tasks;
    let farewell = transfer_leadership_and_stop(stop, running.context.replica.clone(), tasks.shutdown().clone());
    tasks.spawn("farewell", ExitPolicy::Ignore, farewell);
    Ok(running)
}

async fn try_start(
    config: ExtendedConfig,
    record: NodeMetadata,
    machine: NodeEnvironment,
    check: ReplicaCheck,
) -> Result<Running, RegistryNodeError> {
    let tasks = TaskSupervisor::new(Shutdown::default());
    let started = Box::pin(assemble_node(config, record, check, machine, tasks.clone())).await;
    if started.is_err() {
        tasks.shutdown().trigger();
        // Report the startup error; ignore errors from stopping the tasks.
        let _ = tasks.join(CLOSE_WAIT).await;
    }
    started
}

/// On a shutdown request, transfers leadership first and keeps serving until then, then stops the node.
async fn transfer_leadership_and_stop(requested: Shutdown, replica: RaftReplica, stop: Shutdown) {
    if stop.run_until_triggered(requested.triggered()).await.is_none() {
        return;
    }
    replica.transfer_leadership().await;
    drop(replica);
    stop.trigger();
}

async fn assemble_node(
    ExtendedConfig {
        base: config,
        public_dns,
        jwt,
    }: ExtendedConfig,
    record: NodeMetadata,
    check: ReplicaCheck,
    machine: NodeEnvironment,
    tasks: TaskSupervisor,
) -> Result<Running, RegistryNodeError> {
    let (metrics, ready) = (MetricsRegistry::default(), Readiness::default());
    let disk = NodeDataDir::new(&config.data_dir);
    let meters = RegistryMetrics::new(&metrics);
    let (identity, certificate_kind) = load_identity(&disk, &record)?;
    let hub = WatchHub::new(&metrics);

    let settings = config.replica_config(record.node);
    let seams = ReplicaEnv {
        storage: ReplicaStorage {
            files: Arc::clone(&machine.files),
            ..ReplicaStorage::directory(settings.data_dir.clone())
        },
        transport: Arc::new(GrpcTransport::new(identity.clone(), tasks.clone())),
        clock: machine.clock,
    };
    let replica = RaftReplica::open_checked(seams, settings, check, hub.clone(), &metrics, &tasks).await?;
    refresh_identity_from_catalog(&config, &identity, certificate_kind, &replica, &disk)?;

    let history = HistoryMonitor::start(&config, record.node, disk.identity_dir(), &identity, &replica, &hub).await;
    let history = history.map_err(|reason| RegistryNodeError::Listen {
        what: "the region",
        source: reason.into(),
    })?;
    if let (Some(damage), ReplicaCheck::Complete) = (replica.compare_with_members().await, check) {
        return Err(damage.into());
    }

    let bound = BoundListeners::bind(&config)?;
    let views = hub.local_views(&tasks);
    let (words, heard) = mpsc::channel(peer_messages::PEER_MESSAGES_MAX);
    let federation = FederationHandle::start(federation::FederationDeps {
        replica: replica.clone(),
        hub: Arc::clone(&hub),
        identity: identity.clone(),
        addresses: vec![config.advertise.federation.clone()],
        words,
        tasks: tasks.clone(),
        metrics: metrics.clone(),
    });
    let wall = replica.clock().wall();
    let context = Arc::new(NodeContext {
        trust_domain: record.trust_domain,
        node: record.node,
        identity,
        replica,
        hub,
        views,
        federation,
        history,
        duplicate_ids: DuplicateIdDetector::default(),
        lost_clients: Arc::default(),
        traffic: TrafficStore::load(&config.data_dir, wall),
        loads: Default::default(),
        lockouts: Default::default(),
        stale_issuers: Default::default(),
        drill_traffic: Default::default(),
        drill_connections: Default::default(),
        objectives: Default::default(),
        events: EventRecorder::load(&config.data_dir, record.node.0, wall),
        health_cache: Default::default(),
        live_drills: parking_lot::Mutex::default(),
        metrics: meters,
        tasks: tasks.clone(),
        config,
        files: machine.files,
        pods: machine.pods,
        pod_directory: machine.pod_directory,
        redirects_pods: Default::default(),
        has_outdated_verifiers: Default::default(),
        public_dns: Default::default(),
        jwt_issuer: jwt,
        addresses: OnceLock::new(),
        diagnose_permits: Arc::new(Semaphore::new(api::DIAGNOSES_MAX)),
    });
    let dns = serve_dns(&context, &metrics).await?;
    if let Some(public_dns) = public_dns {
        let serving = serve_public_zone(&context, public_dns, &metrics).await;
        serving.map_err(wrap_listen_error("public_dns.listen"))?;
    }
    let addresses = bound.serve(&context, &metrics, &ready, dns)?;
    // Cannot fail: the addresses are set only here.
    let _ = context.addresses.set(addresses);
    spawn_background_tasks(&context, &ready, &metrics, heard);
    Ok(Running {
        addresses,
        node: record.node,
        ready,
        context,
    })
}
