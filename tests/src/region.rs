//! A test region: registry nodes, a gateway, and the workloads that a test adds.

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use admin_client::{RegistryAdminClient, load_credentials};
use mesh::{identity::LocalIdentity, ops::MetricsRegistry, runtime::TaskSupervisor};
use parking_lot::Mutex;
use proto::admin::v1::Node as Member;

use crate::{
    admin::TestOperator,
    application::TestApplication,
    component::TestComponent,
    eventually,
    ground::TestDirAndPorts,
    mock_cluster::FakePodAuthenticator,
    mock_pods::FakePodDirectory,
    relay::FaultRelay,
    sidecar::{TestSidecar, TestSidecarSpec},
};

const ADMIN_CALL_TIMEOUT: Duration = crate::TEST_TIMEOUT;

/// The listen addresses of a registry node.
#[derive(Clone, Copy, Debug)]
struct NodeListenAddrs {
    api: SocketAddr,
    raft: SocketAddr,
    http: SocketAddr,
    federation: SocketAddr,
    dns: SocketAddr,
}

/// An in-process registry node and its addresses.
pub struct TestRegistryNode {
    /// Starts and stops the node.
    pub part: TestComponent,
    /// The node's number in the region, from 1. It equals the Raft node ID until a node is replaced.
    pub number: u64,
    /// The gRPC API address, used by proxies, gateways and operators.
    pub api: SocketAddr,
    /// The address of the node's Raft listener.
    pub raft: SocketAddr,
    /// The HTTP address for health checks, metrics and JSON status.
    pub http: SocketAddr,
    /// The address that peer regions connect to.
    pub federation: SocketAddr,
    /// The address of the node's DNS server.
    pub dns: SocketAddr,
}

/// An in-process gateway and its addresses.
pub struct InProcessGateway {
    /// Starts and stops the gateway.
    pub part: TestComponent,
    /// The address that other clusters' proxies connect to.
    pub tunnels: SocketAddr,
    /// The address of the gateway's admin HTTP listener.
    pub pages: SocketAddr,
}

/// One region of an in-process test federation.
pub struct InProcessRegion {
    /// The region's name, which is also the name of its trust domain and of its only cluster.
    pub name: String,
    /// The Kubernetes pods that all registry nodes of the region see.
    pub pods: Arc<FakePodDirectory>,
    pub(crate) resources: Arc<TestDirAndPorts>,
    /// The lock guards only the list; nodes are handed out as `Arc`s.
    nodes: Mutex<Vec<Arc<TestRegistryNode>>>,
    gateway: Mutex<Option<Arc<InProcessGateway>>>,
}

impl InProcessRegion {
    pub(crate) async fn bootstrap(name: &str, resources: Arc<TestDirAndPorts>, nodes: u64) -> Self {
        let region = Self {
            name: name.to_owned(),
            pods: Arc::default(),
            resources,
            nodes: Mutex::default(),
            gateway: Mutex::default(),
        };
        let config = region.configure_node(1);
        Box::pin(registry::init_region(&config.1)).await.unwrap();
        region.start_node(1, config, None).await;
        for _ in 1..nodes {
            region.add_node().await;
        }
        region
    }

    fn configure_node(&self, number: u64) -> (NodeListenAddrs, registry::Config) {
        let resources = &self.resources;
        let sockets = NodeListenAddrs {
            api: resources.allocate_port(),
            raft: resources.allocate_port(),
            http: resources.allocate_port(),
            federation: resources.allocate_port(),
            dns: resources.allocate_port(),
        };
        let zone = ["a", "b", "c", "d", "e"][(number as usize - 1) % 5];
        let text = format!(
            "region = {name:?}\ndata_dir = {dir:?}\n[node]\nname = '{name}-{number}'\nzone = '{zone}'\n\
             [listen]\napi = '{api}'\nraft = '{raft}'\nhttp = '{http}'\nfederation = '{federation}'\ndns = '{dns}'\n\
             [stop]\ndeadline = '1s'\n",
            name = self.name,
            dir = self.node_dir(number),
            api = sockets.api,
            raft = sockets.raft,
            http = sockets.http,
            federation = sockets.federation,
            dns = sockets.dns,
        );
        let config = registry::Config::parse(&text);
        (sockets, config.unwrap_or_else(|faults| panic!("{faults}")))
    }

    /// A node's data directory.
    #[must_use]
    pub fn node_dir(&self, number: u64) -> PathBuf {
        self.resources.dir().join(format!("{}-registry-{number}", self.name))
    }

    async fn start_node(
        &self,
        number: u64,
        (sockets, config): (NodeListenAddrs, registry::Config),
        join: Option<String>,
    ) {
        let pods = Arc::clone(&self.pods);
        let part = TestComponent::new(
            format!("{}-registry-{number}", self.name),
            (sockets.http, "/readyz"),
            move |stop| {
                let (config, join, pods) = (config.clone(), join.clone(), Arc::clone(&pods));
                async move {
                    let machine = registry::NodeEnvironment {
                        pods: Some(Arc::new(FakePodAuthenticator)),
                        pod_directory: Some(pods),
                        ..registry::NodeEnvironment::real(&config)
                    };
                    let join = join.map(registry::NodeJoinCredential::Token);
                    let running = Box::pin(registry::start_on(machine, config, join, stop)).await?;
                    Ok(Box::pin(async move { Ok(running.wait_until_stopped().await?) }) as _)
                }
            },
        );
        let node = Arc::new(TestRegistryNode {
            part,
            number,
            api: sockets.api,
            raft: sockets.raft,
            http: sockets.http,
            federation: sockets.federation,
            dns: sockets.dns,
        });
        node.part.start_without_waiting();
        self.nodes.lock().push(Arc::clone(&node));
        node.part.wait_until_ready().await;
    }

    /// Adds a node and waits until it is a voter.
    pub async fn add_node(&self) -> Arc<TestRegistryNode> {
        let token = self.connect_admin().await.create_node_token().await;
        let number = self.nodes().last().map_or(1, |node| node.number + 1);
        self.start_node(number, self.configure_node(number), Some(token)).await;
        let node = self.node(number);
        let admin = self.connect_admin().await;
        eventually(&format!("{} votes", node.part.name), async || {
            let nodes = admin.region_status().await?.nodes;
            let votes = |row: &Member| row.voter && row.api_address == node.api.to_string();
            if nodes.iter().any(votes) {
                Ok(())
            } else {
                Err(format!("{nodes:?}"))
            }
        })
        .await;
        node
    }

    /// Restores a snapshot into a new node, which becomes the region's only member.
    pub async fn restore_node(&self, snapshot: &[u8]) -> Arc<TestRegistryNode> {
        let number = self.nodes().last().map_or(1, |node| node.number + 1);
        let plan = self.configure_node(number);
        let file = self.resources.dir().join(format!("{}-{number}.snapshot", self.name));
        std::fs::write(&file, snapshot).unwrap();
        Box::pin(registry::restore_node(&plan.1, std::fs::File::open(&file).unwrap()))
            .await
            .unwrap();
        self.start_node(number, plan, None).await;
        self.node(number)
    }

    /// Returns all registry nodes of the region, including stopped and removed ones.
    #[must_use]
    pub fn nodes(&self) -> Vec<Arc<TestRegistryNode>> {
        self.nodes.lock().clone()
    }

    /// Returns the registry node with this number.
    #[must_use]
    pub fn node(&self, number: u64) -> Arc<TestRegistryNode> {
        let node = self.nodes().into_iter().find(|node| node.number == number);
        node.unwrap_or_else(|| panic!("{} has no node {number}", self.name))
    }

    /// Returns the first registry node, which is the only one by default.
    #[must_use]
    pub fn first_node(&self) -> Arc<TestRegistryNode> {
        self.node(1)
    }

    /// The API addresses of all nodes.
    #[must_use]
    pub fn api_addresses(&self) -> Vec<String> {
        self.nodes().iter().map(|node| node.api.to_string()).collect()
    }

    /// The CLI flags that connect to the node at index `node`.
    #[must_use]
    pub fn cli_flags(&self, node: usize) -> [String; 2] {
        let credentials = self.node_dir(1).join("operator");
        [
            format!("--registry={}", self.api_addresses()[node]),
            format!("--credentials={}", credentials.display()),
        ]
    }

    /// The operator's identity.
    #[must_use]
    pub fn operator_identity(&self) -> LocalIdentity {
        load_credentials(&self.node_dir(1).join("operator")).unwrap_or_else(|failure| panic!("{failure}"))
    }

    /// Connects to the admin API of any running node.
    pub async fn connect_admin(&self) -> TestOperator {
        let nodes = self.nodes();
        let up = nodes.iter().filter(|node| node.part.is_running());
        let addresses: Vec<_> = up.map(|node| node.api.to_string()).collect();
        match RegistryAdminClient::dial(&addresses, self.operator_identity(), ADMIN_CALL_TIMEOUT).await {
            Ok(client) => TestOperator::new(client),
            Err(failure) => panic!("{}: {failure}", self.name),
        }
    }

    /// Connects to the admin API of a specific node.
    pub async fn connect_admin_to(&self, node: &TestRegistryNode) -> TestOperator {
        match RegistryAdminClient::dial(&[node.api.to_string()], self.operator_identity(), ADMIN_CALL_TIMEOUT).await {
            Ok(client) => TestOperator::new(client),
            Err(failure) => panic!("{}: {failure}", node.part.name),
        }
    }

    /// Checks that the registry serves a linearizable read.
    pub async fn check_registry_available(&self) -> Result<(), String> {
        self.connect_admin().await.region_status().await.map(drop)
    }

    /// Obtains an identity without a workload ID, as older proxies and non-workload clients have.
    pub async fn issue_identity(&self, namespace: &str, service_account: &str) -> LocalIdentity {
        self.issue_workload_identity(namespace, service_account, None).await
    }

    /// Obtains an identity with a join token, as a workload would.
    pub async fn issue_workload_identity(
        &self,
        namespace: &str,
        service_account: &str,
        workload: Option<&str>,
    ) -> LocalIdentity {
        let token = self
            .connect_admin()
            .await
            .create_join_token(namespace, service_account)
            .await;
        let mut settings = mesh::renew::ObtainIdentityOptions::new(None, Some(token), self.api_addresses());
        settings.workload = workload.map(|id| id.parse().unwrap());
        let (tasks, metrics) = (TaskSupervisor::default(), MetricsRegistry::default());
        mesh::renew::obtain_identity(settings, &tasks, &metrics).await.unwrap()
    }

    /// Starts the gateway and waits until it is ready.
    pub async fn start_gateway(&self) {
        self.start_gateway_advertising(None).await;
    }

    /// Starts the gateway, advertising the fault relay's address so that its traffic passes through the relay.
    pub async fn start_relayed_gateway(&self, relay: &FaultRelay) {
        self.start_gateway_advertising(Some(relay.address())).await;
        relay.set_target(self.gateway().tunnels);
    }

    async fn start_gateway_advertising(&self, advertised: Option<SocketAddr>) {
        let token = self
            .connect_admin()
            .await
            .create_join_token("isthmus-system", "gateway")
            .await;
        let (tunnels, pages) = (self.resources.allocate_port(), self.resources.allocate_port());
        let text = format!(
            "region = {name:?}\ncluster = {name:?}\nid = '{name}-gateway'\nlisten = '{tunnels}'\n\
             advertise = '{advertised}'\nregistry = {registry:?}\n\
             data_dir = {dir:?}\n[identity]\ntoken = {token:?}\n\
             [admin]\nready = '127.0.0.1:0'\nmetrics = '127.0.0.1:0'\npages = '{pages}'\n\
             [timeouts]\ndial = '1s'\ndrain = '1s'\n",
            name = self.name,
            advertised = advertised.unwrap_or(tunnels),
            registry = self.api_addresses(),
            dir = self.resources.dir().join(format!("{}-gateway", self.name)),
        );
        let config = eastwest_gateway::Config::parse(&text).unwrap_or_else(|faults| panic!("{faults}"));
        let part = TestComponent::new(format!("{}-gateway", self.name), (pages, "/ready"), move |stop| {
            let config = config.clone();
            async move {
                let running = Box::pin(eastwest_gateway::start(config, stop)).await?;
                Ok(Box::pin(async move { Ok(running.finish().await?) }) as _)
            }
        });
        let gateway = Arc::new(InProcessGateway { part, tunnels, pages });
        *self.gateway.lock() = Some(Arc::clone(&gateway));
        gateway.part.start().await;
    }

    /// Returns the region's gateway. Panics if none was started.
    #[must_use]
    pub fn gateway(&self) -> Arc<InProcessGateway> {
        let gateway = self.gateway.lock().clone();
        gateway.unwrap_or_else(|| panic!("{} has no gateway", self.name))
    }

    /// Starts a workload and its application, authorizes the services that it declares, and waits until its endpoints
    /// are ready.
    pub async fn start_workload(&self, plan: TestSidecarSpec) -> TestSidecar {
        let account = format!("{}/{}", plan.namespace, plan.account);
        let sidecar = self.configure_sidecar(plan).await;
        let admin = self.connect_admin().await;
        admin.grant_services(&account, &sidecar.services()).await;
        sidecar.start().await;
        for service in sidecar.services() {
            eventually(&format!("{} serves {service}", sidecar.id), async || {
                let endpoints = admin.list_endpoints(&service).await;
                endpoints.iter().any(|endpoint| {
                    endpoint.state() == proto::registry::v1::EndpointState::Ready
                        && endpoint.inbound_port == u32::from(sidecar.inbound.port())
                })
            })
            .await;
        }
        sidecar
    }

    /// Starts a workload without authorizing its services, and does not wait for its proxy.
    pub async fn start_unauthorized_workload(&self, plan: TestSidecarSpec) -> TestSidecar {
        let sidecar = self.configure_sidecar(plan).await;
        if let Some(application) = &sidecar.application {
            application.part.start().await;
        }
        sidecar.proxy.start_without_waiting();
        sidecar
    }

    /// Starts an application that has no proxy.
    pub async fn start_bare_application(&self, name: &str, address: IpAddr) -> TestApplication {
        let port = || SocketAddr::new(address, self.resources.allocate_port().port());
        let application = TestApplication::new(name, port(), port());
        application.part.start().await;
        application
    }

    /// Starts a client-only proxy.
    pub async fn start_client_sidecar(&self, plan: TestSidecarSpec) -> TestSidecar {
        let sidecar = self.configure_sidecar(plan).await;
        sidecar.start().await;
        sidecar
    }

    async fn configure_sidecar(&self, plan: TestSidecarSpec) -> TestSidecar {
        let token = self
            .connect_admin()
            .await
            .create_join_token(&plan.namespace, &plan.account)
            .await;
        TestSidecar::new(plan, &self.name, &self.api_addresses(), &token, &self.resources)
    }
}
