//! The Isthmus side of the benchmark: a single-node region, and the proxies and gateways to measure. They run as
//! black-box processes with ordinary configuration files.

use std::{fs, net::SocketAddr, path::Path, time::Duration};

use bench::BenchAgent;
pub(crate) use bench::NAMESPACE;
use futures_util::{TryStreamExt, stream};
use lab::{LabRegion, LocalFederation, PortBlock, export_to_all, join_token};
use mesh::identity::LocalIdentity;
use proto::registry::v1 as pb;
use serde_json::json;

use crate::{BenchContext, backend::BenchBackend, contender::ProxyBinary, process::PinnedProcess};

const REGION: &str = "eu";
/// How long a daemon may take to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of workloads registered concurrently.
const CONCURRENCY: usize = 64;

/// Builds the configuration of every measured proxy. Worker threads default to the available cores, which is one, as
/// for HAProxy and Envoy.
fn render_proxy_config(common: &CommonDaemonConfig, account: &str, listen: [SocketAddr; 3], services: &str) -> String {
    let CommonDaemonConfig { id, head, tables, .. } = common;
    let [outbound, inbound, dns] = listen;
    // Keep connections open while other proxies are measured, and subscribe to all services so that no request waits
    // for discovery.
    format!(
        "{head}{tables}\
         [workload]\nid = \"{id}\"\nnamespace = \"{NAMESPACE}\"\nservice_account = \"{account}\"\naddress = \"127.0.0.1\"\n\
         [inbound]\nlisten = \"{inbound}\"\napplication_idle = \"10m\"\n\
         [dns]\nlisten = \"{dns}\"\n\
         [outbound]\nlisten = \"{outbound}\"\npool_idle = \"10m\"\neverything = true\n\
         {services}"
    )
}

/// Configuration shared by proxies and gateways.
struct CommonDaemonConfig {
    id: String,
    /// Top-level keys, which must precede all tables.
    head: String,
    tables: String,
    pages: SocketAddr,
}

/// The running Isthmus region that the benchmark's proxies connect to.
pub(crate) struct BenchRegion {
    lab: LocalFederation,
    ports: PortBlock,
    program: ProxyBinary,
    core: usize,
}

impl BenchRegion {
    /// Starts the region's registry.
    pub(crate) async fn bootstrap(bench: &BenchContext, program: &ProxyBinary, dir: &Path) -> anyhow::Result<Self> {
        Self::bootstrap_nodes(bench, program, dir, 1).await
    }

    /// Starts a registry of `nodes` nodes.
    pub(crate) async fn bootstrap_nodes(
        bench: &BenchContext,
        program: &ProxyBinary,
        dir: &Path,
        nodes: usize,
    ) -> anyhow::Result<Self> {
        let mut lab = bench::configure_bench_regions(&program.path, dir, &[REGION], nodes)?;
        let region = lab.region(REGION).map_err(anyhow::Error::msg)?;
        region.bootstrap_registry().await.map_err(anyhow::Error::msg)?;
        Ok(Self {
            lab,
            ports: PortBlock::reserve(48).map_err(anyhow::Error::msg)?,
            program: program.clone(),
            core: bench.cores.proxies,
        })
    }

    /// Starts a proxy that serves `pay` (HTTP on port 80, gRPC on port 90), or a client-only one if there is no
    /// backend. Returns its outbound address.
    pub(crate) async fn start_proxy(
        &mut self,
        id: &str,
        serves: Option<&BenchBackend>,
    ) -> anyhow::Result<(SocketAddr, PinnedProcess)> {
        let common = self.prepare_daemon_config(id, NAMESPACE, id).await?;
        if serves.is_some() {
            bench::grant_services(&self.lab.regions[0], id, ["pay"].iter()).await?;
        }
        let services = serves.map(|backend| {
            let service = |port: u16, protocol: &str, application: SocketAddr| {
                format!(
                    "[[service]]\nname = \"pay\"\nport = {port}\nprotocol = \"{protocol}\"\napp = \"{application}\"\n\
                     [service.health]\nkind = \"none\"\n"
                )
            };
            service(80, "http", backend.http) + &service(90, "grpc", backend.grpc)
        });
        let listen = [self.allocate_port()?, self.allocate_port()?, self.allocate_port()?];
        let settings = render_proxy_config(&common, id, listen, &services.unwrap_or_default());
        Ok((listen[0], self.start_daemon("proxy", &common, &settings).await?))
    }

    /// Starts an ingress that routes every path to `pay` over HTTPS, and gRPC calls to its gRPC port. Returns its address.
    pub(crate) async fn start_ingress(
        &mut self,
        chain: &str,
        key: &str,
    ) -> anyhow::Result<(SocketAddr, PinnedProcess)> {
        let common = self
            .prepare_daemon_config("ingress", NAMESPACE, "public-isthmus")
            .await?;
        let (listen, CommonDaemonConfig { id, head, tables, .. }) = (self.allocate_port()?, &common);
        let secret = self
            .lab
            .dir()
            .join(id)
            .join("certificates")
            .join(NAMESPACE)
            .join("site");
        fs::create_dir_all(&secret)?;
        fs::write(secret.join("tls.crt"), chain)?;
        fs::write(secret.join("tls.key"), key)?;
        let object = |kind: &str, spec| {
            let metadata = json!({"name": "public", "namespace": NAMESPACE});
            json!({"apiVersion": "gateway.networking.k8s.io/v1", "kind": kind, "metadata": metadata, "spec": spec})
        };
        let rule = |prefix: &str, port: u16| {
            let path = json!({"type": "PathPrefix", "value": prefix});
            json!({"matches": [{"path": path}], "backendRefs": [{"name": "pay", "port": port}]})
        };
        let tls = json!({"certificateRefs": [{"name": "site"}]});
        let listener = json!({"name": "https", "port": listen.port(), "protocol": "HTTPS", "tls": tls});
        let rules = [rule("/", 80), rule("/bench.Pay", 90)];
        self.apply_objects(&[
            object(
                "Gateway",
                json!({"gatewayClassName": "isthmus", "listeners": [listener]}),
            ),
            object("HTTPRoute", json!({"parentRefs": [{"name": "public"}], "rules": rules})),
        ])
        .await?;
        let settings = format!(
            "{head}{tables}[workload]\nid = \"{id}\"\nnamespace = \"{NAMESPACE}\"\n\
             [ingress]\ngateway = \"public\"\nbind = \"127.0.0.1\"\n"
        );
        Ok((listen, self.start_daemon("ingress", &common, &settings).await?))
    }

    /// The region's registry nodes.
    pub(crate) fn registry(&mut self) -> &mut LabRegion {
        &mut self.lab.regions[0]
    }

    /// Starts the gateway and returns its listen address.
    pub(crate) async fn start_gateway(&mut self) -> anyhow::Result<(SocketAddr, PinnedProcess)> {
        let common = self
            .prepare_daemon_config("gateway", "isthmus-system", "gateway")
            .await?;
        let listen = self.allocate_port()?;
        let CommonDaemonConfig { id, head, tables, .. } = &common;
        let settings = format!("id = \"{id}\"\nlisten = \"{listen}\"\n{head}{tables}");
        Ok((listen, self.start_daemon("gateway", &common, &settings).await?))
    }

    async fn prepare_daemon_config(
        &mut self,
        id: &str,
        namespace: &str,
        account: &str,
    ) -> anyhow::Result<CommonDaemonConfig> {
        let admin = self.lab.regions[0].admin().await.map_err(anyhow::Error::msg)?;
        let token = join_token(&admin, namespace, account).await;
        let token = token.map_err(anyhow::Error::msg)?;
        let (ready, metrics, pages) = (self.allocate_port()?, self.allocate_port()?, self.allocate_port()?);
        let head = format!(
            "region = \"{REGION}\"\ncluster = \"{REGION}\"\nzone = \"a\"\nregistry = [\"{}\"]\ndata_dir = {:?}\n",
            self.api_address(),
            self.lab.dir().join(id),
        );
        let tables = format!(
            "[identity]\ntoken = \"{token}\"\n\
             [admin]\nready = \"{ready}\"\nmetrics = \"{metrics}\"\npages = \"{pages}\"\n"
        );
        Ok(CommonDaemonConfig {
            id: id.to_owned(),
            head,
            tables,
            pages,
        })
    }

    /// Starts a daemon and waits until it is ready.
    async fn start_daemon(
        &self,
        kind: &str,
        common: &CommonDaemonConfig,
        settings: &str,
    ) -> anyhow::Result<PinnedProcess> {
        let file = self.lab.dir().join(format!("{}.toml", common.id));
        fs::write(&file, settings)?;
        let arguments = [kind, "--log", "warn", "--config"];
        let mut process = PinnedProcess::start(self.core, &self.program, &arguments, &file)?;
        process.child.wait_ready(common.pages, "/ready", READY_TIMEOUT).await?;
        Ok(process)
    }

    fn allocate_port(&mut self) -> anyhow::Result<SocketAddr> {
        self.ports.take().map_err(anyhow::Error::msg)
    }

    /// The registry's API address.
    fn api_address(&self) -> SocketAddr {
        self.lab.regions[0].nodes[0].api
    }

    /// Exports a service, so that gateways route to it.
    pub(crate) async fn export_service(&self, service: &str) -> anyhow::Result<()> {
        let admin = self.lab.regions[0].admin().await.map_err(anyhow::Error::msg)?;
        let service = format!("{service}.{NAMESPACE}");
        export_to_all(&admin, &service).await.map_err(anyhow::Error::msg)
    }

    /// Applies objects, and fails if any is rejected.
    pub(crate) async fn apply_objects(&self, objects: &[serde_json::Value]) -> anyhow::Result<()> {
        let admin = self.lab.regions[0].admin().await.map_err(anyhow::Error::msg)?;
        lab::apply_objects(&admin, objects).await.map_err(anyhow::Error::msg)
    }

    /// Obtains the identity shared by all workloads that the benchmark registers, and allows it to serve `services`.
    pub(crate) async fn issue_identity(&self, services: &[&str]) -> anyhow::Result<LocalIdentity> {
        bench::issue_serving_identity(&self.lab.regions[0], services.iter()).await
    }

    /// Registers workloads with inbound address `address`, each serving its services on port 80, then disconnects.
    /// Their leases outlast the run.
    pub(crate) async fn register_workloads(
        &self,
        identity: &LocalIdentity,
        address: SocketAddr,
        workloads: impl Iterator<Item = Vec<String>>,
    ) -> anyhow::Result<()> {
        let channels = bench::open_channels(self.api_address(), identity, 1).await?;
        let attached = workloads.enumerate().map(|(at, services)| {
            let workload = build_workload(format!("w-{}-{at}", address.port()), address, services);
            Ok(BenchAgent::attach(&channels[0], workload))
        });
        stream::iter(attached)
            .try_buffer_unordered(CONCURRENCY)
            .map_ok(drop)
            .try_collect()
            .await
    }
}

fn build_workload(id: String, address: SocketAddr, services: Vec<String>) -> pb::Workload {
    pb::Workload {
        cluster: REGION.to_owned(),
        address: address.ip().to_string(),
        inbound_port: address.port().into(),
        services: services.into_iter().map(bench::build_service).collect(),
        labels: Default::default(),
        ..bench::build_workload(id, "")
    }
}
