//! Runs Isthmus in the WAN lab. It uses the command line only, so that any version can be measured, and sets nothing but
//! names and addresses unless the scenario says so.

mod operations;

use std::{fs, net::SocketAddr, path::Path, process::Command, time::Duration};

use anyhow::ensure;
use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt, Full};
use mesh::runtime::TaskSupervisor;
use serde_json::Value;

use super::{
    application::HEALTH_PATH,
    client::open_http1,
    manifests::{authorization_policy, routing_manifest},
    network::WanNetwork,
    processes::ProcessSet,
    scenario::Scenario,
    topology::{
        APPLICATION_PORT, FEDERATION_PORT, Machine, OUTBOUND_PORT, Protocol, Region, Replica, UPSTREAM_PORT,
        service_name,
    },
    versions::{MixedVersions, ProcessRole},
};

const API_PORT: u16 = 15012;
const REGISTRY_HTTP_PORT: u16 = 15014;
const PAGES_PORT: u16 = 15000;
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts and queries the Isthmus processes of one run.
pub(super) struct IsthmusDeployment<'a> {
    pub(super) executable: &'a Path,
    /// If set, chooses the executable of each process instead.
    pub(super) mixed: Option<&'a MixedVersions>,
    pub(super) scenario: &'a Scenario,
    pub(super) network: &'a WanNetwork,
    pub(super) processes: &'a ProcessSet,
    pub(super) tasks: &'a TaskSupervisor,
}

impl IsthmusDeployment<'_> {
    /// Starts a region's registry and gateway, and creates the tokens for its replicas.
    pub(super) async fn start_region(&self, region: Region) -> anyhow::Result<()> {
        let (machine, name) = (region.control_machine(), format!("{region}-registry"));
        let (address, data_dir) = (machine.address(), self.processes.path(&name));
        let config = format!(
            "region = \"{region}\"\ndata_dir = {data_dir:?}\n[node]\nzone = \"a\"\n[advertise]\n\
             api = \"{address}:{API_PORT}\"\nraft = \"{address}:15013\"\nfederation = \"{address}:{FEDERATION_PORT}\"\n"
        );
        let file = self.write(&format!("{name}.toml"), &config)?;
        self.run_cli(region, &["registry", "init", "--config", &file]).await?;
        self.start_daemon(region, ProcessRole::Infrastructure, "registry", &name, &config)?;
        self.wait_ready(machine, REGISTRY_HTTP_PORT, "/readyz").await?;

        let name = format!("{region}-gateway");
        self.create_token(region, "isthmus-system", "gateway").await?;
        for hop in 0..=self.scenario.relays {
            self.create_token(region, "shop", &service_name(hop)).await?;
        }
        let common = self.common_config(region, &name, "a", "gateway");
        let config = format!("id = \"{name}\"\nadvertise = \"{address}:15443\"\n{common}");
        self.start_daemon(region, ProcessRole::Infrastructure, "gateway", &name, &config)?;
        self.wait_ready(machine, PAGES_PORT, "/ready").await
    }

    /// Starts the proxy of a replica and waits until it is ready.
    pub(super) async fn start_replica(&self, replica: Replica) -> anyhow::Result<()> {
        let (machine, name) = (replica.machine(), replica.to_string());
        let service = service_name(replica.hop);
        let mut config = self.proxy_config(machine, &name, self.scenario.zone_of(replica), &service);
        let capacity = self.scenario.declared_capacity[replica.region.index()];
        if capacity > 0 {
            config += &format!("capacity_rps = {capacity}\n");
        }
        let (protocol, health) = match self.scenario.protocol {
            Protocol::Http => ("http", format!("kind = \"http\"\npath = \"{HEALTH_PATH}\"")),
            Protocol::Grpc => ("grpc", "kind = \"tcp\"".to_owned()),
            Protocol::Tcp => ("tcp", "kind = \"tcp\"".to_owned()),
        };
        config += &format!(
            "[[service]]\nname = \"{service}\"\nport = 80\nprotocol = \"{protocol}\"\napp = \"{}:{APPLICATION_PORT}\"\n\
             [service.health]\n{health}\n",
            machine.loopback()
        );
        self.start_daemon(replica.region, ProcessRole::ServerProxy, "proxy", &name, &config)?;
        self.wait_ready(machine, PAGES_PORT, "/ready").await
    }

    /// Peers all regions, exports the service and applies the scenario's rules.
    pub(super) async fn federate(&self) -> anyhow::Result<()> {
        use Region::{Ap, Eu, Us};
        for (inviter, joiner) in [(Eu, Us), (Eu, Ap), (Us, Ap)] {
            let token = self.run_cli(inviter, &["peer", "token"]).await?;
            self.run_cli(joiner, &["peer", "join", &token]).await?;
        }
        for region in Region::ALL {
            for hop in (0..=self.scenario.relays).filter(|_| !self.scenario.replicas(region).is_empty()) {
                let service = format!("{}.shop", service_name(hop));
                self.run_cli(region, &["export", &service, "--to", "all"]).await?;
            }
        }
        if let Some(rule) = self.scenario.rule {
            let file = self.write("rule.json", &routing_manifest(rule).to_string())?;
            self.run_cli(Eu, &["apply", "--file", &file]).await?;
        }
        for (region, [one, other]) in [(Eu, [Us, Ap]), (Us, [Eu, Ap]), (Ap, [Eu, Us])] {
            if self.scenario.same_mesh {
                self.run_cli(region, &["peer", "same-mesh", one.name(), other.name()])
                    .await?;
            }
            if self.scenario.has_policy || self.scenario.denies_guests[region.index()] {
                let file = self.write("policy.json", &authorization_policy().to_string())?;
                self.run_cli(region, &["apply", "--file", &file]).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn start_client_proxy(&self, machine: Machine, name: &str, account: &str) -> anyhow::Result<()> {
        self.create_token(machine.region, "shop", account).await?;
        let mut config = self.proxy_config(machine, name, "a", account);
        if self.scenario.protocol == Protocol::Tcp {
            let listen = SocketAddr::from((machine.loopback(), UPSTREAM_PORT));
            config += &format!("[[upstream]]\nlisten = \"{listen}\"\nservice = \"pay.shop\"\nport = 80\n");
        }
        self.start_daemon(machine.region, ProcessRole::ClientProxy, "proxy", name, &config)?;
        self.wait_ready(machine, PAGES_PORT, "/ready").await
    }

    /// Fails unless a client's proxy knows all replicas and their gateways.
    pub(super) async fn check_view(&self, machine: Machine) -> anyhow::Result<()> {
        let view: Value = serde_json::from_slice(&self.fetch_page(machine, PAGES_PORT, "/view").await?)?;
        let endpoints = view["endpoints"].as_array().into_iter().flatten();
        let ready = endpoints.filter(|endpoint| endpoint["state"] == "ready").count();
        let gateways = view["gateways"].as_array().map_or(0, Vec::len);
        let counts = self.scenario.replica_counts;
        let regions = counts.iter().filter(|count| **count > 0).count();
        let replicas = match self.scenario.relays {
            0 => usize::from(counts.iter().sum::<u8>()),
            _ => regions,
        };
        ensure!(ready >= replicas, "{ready} of {replicas} replicas are ready");
        ensure!(gateways >= regions, "{gateways} of {regions} gateways are known");
        Ok(())
    }

    /// Saves a proxy's routing state and metrics beside its log.
    pub(super) async fn save_pages(&self, machine: Machine, name: &str) -> anyhow::Result<()> {
        // `outbound` comes last, because older releases do not have it.
        for page in ["view", "metrics", "outbound"] {
            let text = self.fetch_page(machine, PAGES_PORT, &format!("/{page}")).await?;
            fs::write(self.processes.path(&format!("{name}.{page}")), text)?;
        }
        Ok(())
    }

    fn common_config(&self, region: Region, name: &str, zone: &str, account: &str) -> String {
        let (registry, data_dir) = (region.control_machine().address(), self.processes.path(name));
        let token = self.processes.path(&format!("{region}-{account}.token"));
        format!(
            "region = \"{region}\"\ncluster = \"{region}\"\nzone = \"{zone}\"\nregistry = [\"{registry}:{API_PORT}\"]\n\
             data_dir = {data_dir:?}\n[identity]\ntoken_file = {token:?}\n"
        )
    }

    /// Ends inside the `[workload]` table.
    fn proxy_config(&self, machine: Machine, name: &str, zone: &str, account: &str) -> String {
        let (address, loopback) = (machine.address(), machine.loopback());
        let common = self.common_config(machine.region, name, zone, account);
        format!(
            "{common}[outbound]\nlisten = \"{loopback}:{OUTBOUND_PORT}\"\n[inbound]\nlisten = \"{address}:15006\"\n\
             [dns]\nlisten = \"{loopback}:15053\"\n[admin]\nready = \"{loopback}:15021\"\n\
             metrics = \"{loopback}:15090\"\npages = \"{loopback}:{PAGES_PORT}\"\n\
             [workload]\nid = \"{name}\"\nnamespace = \"shop\"\nservice_account = \"{account}\"\naddress = \"{address}\"\n"
        )
    }

    /// Writes a file and returns its path.
    fn write(&self, file: &str, text: &str) -> anyhow::Result<String> {
        let path = self.processes.path(file);
        fs::write(&path, text)?;
        Ok(path.display().to_string())
    }

    fn executable(&self, region: Region, role: ProcessRole) -> &Path {
        self.mixed
            .map_or(self.executable, |mixed| mixed.executable(region, role))
    }

    fn start_daemon(
        &self,
        region: Region,
        role: ProcessRole,
        daemon: &str,
        name: &str,
        config: &str,
    ) -> anyhow::Result<()> {
        let file = self.write(&format!("{name}.toml"), config)?;
        let mut command = Command::new(self.executable(region, role));
        command.args(["--die-with-parent", daemon, "--config", &file]);
        self.processes.start(name, self.network.namespace(region), command)
    }

    async fn create_token(&self, region: Region, namespace: &str, account: &str) -> anyhow::Result<()> {
        let arguments = [
            "token",
            "--uses=20",
            "--namespace",
            namespace,
            "--service-account",
            account,
        ];
        let token = self.run_cli(region, &arguments).await?;
        self.write(&format!("{region}-{account}.token"), &token)?;
        Ok(())
    }

    fn cli_command(&self, region: Region, arguments: &[&str]) -> Command {
        let credentials = self.processes.path(&format!("{region}-registry/operator"));
        let mut command = Command::new(self.executable(region, ProcessRole::Infrastructure));
        // The user's environment may select another region.
        command.env_clear().env("ISTHMUS_CREDENTIALS", credentials);
        command.arg("--die-with-parent").args(arguments);
        command
    }

    async fn run_cli(&self, region: Region, arguments: &[&str]) -> anyhow::Result<String> {
        let mut command = self.cli_command(region, arguments).into();
        self.network.namespace(region).run(&mut command).await
    }

    async fn wait_ready(&self, machine: Machine, port: u16, path: &str) -> anyhow::Result<()> {
        let what = format!("{}:{port}{path} in {}", machine.loopback(), machine.region);
        let probe = async || self.fetch_page(machine, port, path).await.map(drop);
        self.processes.wait_for(&what, probe).await
    }

    async fn fetch_page(&self, machine: Machine, port: u16, path: &str) -> anyhow::Result<Bytes> {
        let address = SocketAddr::from((machine.loopback(), port));
        let fetch = async {
            let socket = self.network.namespace(machine.region).tcp_socket()?;
            let mut sender = open_http1(socket.connect(address).await?, self.tasks).await?;
            let request = Request::get(path).header("host", "localhost");
            let response = sender.send_request(request.body(Full::new(Bytes::new()))?).await?;
            let status = response.status();
            let body = response.into_body().collect().await?.to_bytes();
            ensure!(status.is_success(), "{status}: {}", String::from_utf8_lossy(&body));
            anyhow::Ok(body)
        };
        tokio::time::timeout(PAGE_TIMEOUT, fetch).await?
    }
}
