//! Test harness: a region's nodes, each with its own directory, listener and tasks.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::BoxFuture;
use mesh::{
    identity::{ClientAuth, LocalIdentity, SystemRole, csr::KeyRequest},
    model::{NodeId, RegionId},
    net::grpc::{GrpcServerOptions, serve_grpc},
    ops::MetricsRegistry,
    runtime::{ExitPolicy, Shutdown, TaskSupervisor, clock},
};
use proto::raft::v1::{JoinReply, JoinRequest};
use tempfile::TempDir;
use tonic::{Status, service::Routes};

use crate::{
    identity::authority::{IssuingCa, RootCa},
    store::{
        catalog::{CatalogCommand, CommandReply},
        raft::{JoinHandler, NodeAddresses, RaftConfig, RaftReplica},
        watch::{CatalogPublisher, PublishedEntry},
    },
};

/// A timeout long enough for a heavily loaded machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Records each published catalog revision, and whether it replaced the whole state.
#[derive(Default)]
pub(super) struct PublishedRevisionRecorder(Mutex<Vec<(u64, bool)>>);

impl CatalogPublisher for PublishedRevisionRecorder {
    fn publish(&self, published: PublishedEntry) {
        self.0.lock().unwrap().push((published.revision.0, published.reset));
    }
}

impl PublishedRevisionRecorder {
    pub(super) fn revisions(&self) -> Vec<(u64, bool)> {
        self.0.lock().unwrap().clone()
    }
}

struct RejectAllJoins;

impl JoinHandler for RejectAllJoins {
    fn join(&self, _: JoinRequest) -> BoxFuture<'_, Result<JoinReply, Status>> {
        Box::pin(async { Err(Status::permission_denied("nobody is admitted")) })
    }
}

pub(super) struct RunningRaftNode {
    pub(super) replica: RaftReplica,
    pub(super) tasks: TaskSupervisor,
    pub(super) published: Arc<PublishedRevisionRecorder>,
    pub(super) metrics: MetricsRegistry,
}

pub(super) struct RaftTestCluster {
    _folder: TempDir,
    base: PathBuf,
    root: RootCa,
    authority: IssuingCa,
    nodes: BTreeMap<u64, (NodeAddresses, std::net::SocketAddr)>,
    pub(super) running: BTreeMap<u64, RunningRaftNode>,
    pub(super) snapshot_every: u64,
    pub(super) replace_after: Duration,
    pub(super) log_mib: u64,
    pub(super) disk_reserve_mib: u64,
}

impl RaftTestCluster {
    pub(super) fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let base = folder.path().to_owned();
        Self::with_base_dir(folder, base)
    }

    /// Creates a cluster whose data directories are under `base`.
    pub(super) fn with_base_dir(folder: TempDir, base: PathBuf) -> Self {
        let (region, now) = (RegionId::parse("eu").unwrap(), clock::wall());
        let domain = mesh::identity::TrustDomain::parse("eu").unwrap();
        let (authority, root) = IssuingCa::create(&region, &domain, now).unwrap();
        Self {
            _folder: folder,
            base,
            root,
            authority,
            nodes: BTreeMap::new(),
            running: BTreeMap::new(),
            snapshot_every: 10_000,
            replace_after: Duration::ZERO,
            log_mib: 64,
            disk_reserve_mib: 64,
        }
    }

    /// Starts a single-node cluster.
    pub(super) async fn start_single_node() -> Self {
        let mut world = Self::new();
        world.start(1).await;
        world.replica(1).initialise(world.node(1)).await.unwrap();
        world.leader().await;
        world
    }

    /// Starts a cluster of three voters.
    pub(super) async fn start_three_nodes() -> Self {
        Self::start_with_replace_after(Duration::ZERO).await
    }

    /// Starts three voters with the given `replace_after`.
    pub(super) async fn start_with_replace_after(replace_after: Duration) -> Self {
        let mut world = Self::new();
        world.replace_after = replace_after;
        world.start(1).await;
        world.replica(1).initialise(world.node(1)).await.unwrap();
        world.leader().await;
        for id in [2, 3] {
            world.start(id).await;
            world.add_node(1, id).await;
        }
        world
    }

    pub(super) fn identity(&self, role: SystemRole) -> LocalIdentity {
        let (request, now) = (KeyRequest::generate().unwrap(), clock::wall());
        let id = role.id(self.authority.trust_domain());
        let chain = self
            .authority
            .issue(request.der(), &id, Duration::from_secs(3600), now)
            .unwrap();
        let bundle = self.root.bundle(1).unwrap();
        LocalIdentity::new(request.complete(chain).unwrap(), [Arc::new(bundle)]).unwrap()
    }

    pub(super) fn node_data_dir(&self, id: u64) -> PathBuf {
        self.base.join(id.to_string())
    }

    pub(super) fn settings(&self, id: u64) -> RaftConfig {
        let mut settings = RaftConfig::new(self.node_data_dir(id), NodeId(id));
        settings.snapshot_every = self.snapshot_every;
        settings.replace_after = self.replace_after;
        settings.log_mib = self.log_mib;
        settings.disk_reserve_mib = self.disk_reserve_mib;
        settings
    }

    pub(super) fn node(&self, id: u64) -> NodeAddresses {
        self.nodes[&id].0.clone()
    }

    pub(super) fn replica(&self, id: u64) -> RaftReplica {
        self.running[&id].replica.clone()
    }

    pub(super) async fn start(&mut self, id: u64) {
        // A node keeps its address over restarts.
        let address = self
            .nodes
            .get(&id)
            .map_or_else(|| ([127, 0, 0, 1], 0).into(), |(_, address)| *address);
        let listener = mesh::net::listen::listen_tcp(address).unwrap();
        let address = listener.local_addr().unwrap();
        let node = NodeAddresses {
            raft_address: address.to_string(),
            api_address: format!("127.0.0.1:{id}"),
            federation_address: String::new(),
            zone: "a".into(),
        };
        self.nodes.insert(id, (node, address));
        let (tasks, metrics) = (TaskSupervisor::new(Shutdown::default()), MetricsRegistry::default());
        let identity = self.identity(SystemRole::Registry);
        let published = Arc::new(PublishedRevisionRecorder::default());
        let publish: Arc<dyn CatalogPublisher> = Arc::<PublishedRevisionRecorder>::clone(&published);
        let replica = RaftReplica::open(self.settings(id), identity.clone(), publish, &metrics, &tasks)
            .await
            .unwrap();
        let routes = Routes::new(replica.service(identity.clone(), Arc::new(RejectAllJoins)));
        let mut options = GrpcServerOptions::new("raft", ClientAuth::Optional);
        options.drain = Duration::from_millis(100);
        tasks.spawn(
            "serve",
            ExitPolicy::StopProcess,
            serve_grpc(listener, identity, options, routes, tasks.clone(), metrics.clone()),
        );
        let running = RunningRaftNode {
            replica,
            tasks,
            published,
            metrics,
        };
        self.running.insert(id, running);
    }

    /// Adds node `id` through node `by`. Retries, because a busy machine may delay elections or catch-up.
    pub(super) async fn add_node(&self, by: u64, id: u64) {
        let until = clock::now() + TEST_TIMEOUT;
        while let Err(error) = self.replica(by).add_node(NodeId(id), self.node(id)).await {
            assert!(clock::now() < until, "{error}");
        }
    }

    /// Makes the node use a new address at its next start.
    pub(super) fn forget_address(&mut self, id: u64) {
        self.nodes.remove(&id);
    }

    /// The `Init` command, which a new region commits first.
    pub(super) fn init_command(&self) -> CatalogCommand {
        CatalogCommand::Init {
            region: RegionId::parse("eu").unwrap(),
            trust_domain: self.authority.trust_domain().clone(),
            incarnation: mesh::model::Incarnation(7),
            bundle: self.root.bundle(1).unwrap(),
            authority: self.authority.to_record(),
        }
    }

    pub(super) async fn stop(&mut self, id: u64) {
        let running = self.running.remove(&id).unwrap();
        running.tasks.shutdown().trigger();
        running.tasks.join(TEST_TIMEOUT).await.unwrap();
    }

    pub(super) async fn restart(&mut self, id: u64) {
        self.stop(id).await;
        self.start(id).await;
    }

    /// Waits until a node reports itself as leader and returns its ID.
    pub(super) async fn leader(&self) -> u64 {
        eventually("a leader", || {
            let leads = |(id, running): (&u64, &RunningRaftNode)| running.replica.position().is_leader.then_some(*id);
            self.running.iter().find_map(leads)
        })
        .await
    }
}

/// Polls until the closure returns `Some`.
pub(super) async fn eventually<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let until = clock::now() + TEST_TIMEOUT;
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(clock::now() < until, "timed out waiting for: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Allocates a node ID. Every commit yields a new ID, which exposes lost and duplicated writes.
pub(super) async fn allocate_node_id(replica: &RaftReplica) -> u64 {
    let until = clock::now() + TEST_TIMEOUT;
    loop {
        match replica.propose(CatalogCommand::AllocateNode).await {
            Ok(committed) => match committed.reply {
                CommandReply::Node(NodeId(id)) => return id,
                other => panic!("{other:?}"),
            },
            Err(error) => assert!(clock::now() < until, "{error}"),
        }
    }
}

pub(super) fn next_node_id(replica: &RaftReplica) -> u64 {
    replica.state().next_node().0
}

pub(super) fn list_file_names(path: &Path) -> Vec<String> {
    let names = std::fs::read_dir(path).unwrap();
    names
        .map(|name| name.unwrap().file_name().to_string_lossy().into_owned())
        .collect()
}
