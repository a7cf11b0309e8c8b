//! A directory with the configuration files, data and logs of the upgrade test's daemons. The files use only
//! configuration keys of release 0.1.0, and an upgrade does not change them.

use std::{
    collections::BTreeMap,
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
};

use anyhow::{Result, anyhow};
use lab::PortBlock;

use super::{OperatorCli, UpgradableDaemon};

/// Number of ports to reserve: enough for the 30 daemons of the upgrade test.
const PORTS: usize = 190;

/// A proxy and its application.
#[derive(Clone, Copy, Debug)]
pub struct UpgradeWorkload {
    /// The workload ID, which starts with the region: `eu-pay-1`.
    pub name: &'static str,
    /// The workload's namespace.
    pub namespace: &'static str,
    /// The workload's service account.
    pub account: &'static str,
    /// The service that the workload serves on port 80, if any.
    pub service: Option<&'static str>,
}

impl UpgradeWorkload {
    /// A replica of `<service>.shop` whose account has the name of the service.
    pub(super) const fn server(name: &'static str, service: &'static str) -> Self {
        Self {
            name,
            namespace: "shop",
            account: service,
            service: Some(service),
        }
    }

    /// A workload that only calls others.
    pub(super) const fn client(name: &'static str, namespace: &'static str) -> Self {
        Self {
            name,
            namespace,
            account: "client",
            service: None,
        }
    }
}

/// The daemons of an upgrade test, by names that start with the region: `eu-1`, `eu-gateway-2`. Dropping this kills
/// their processes.
pub struct UpgradeDeployment {
    /// Contains `<name>.toml`, `<name>.log` and the data directory `<name>` of each daemon.
    pub dir: PathBuf,
    /// The loopback address on which the daemons listen.
    pub(super) ip: IpAddr,
    pub(super) daemons: BTreeMap<String, UpgradableDaemon>,
    ports: PortBlock,
}

impl UpgradeDeployment {
    /// Creates `dir` if necessary, and reserves ports.
    pub fn new(dir: &Path) -> Result<Self> {
        fs::create_dir_all(dir)?;
        Ok(Self {
            dir: dir.canonicalize()?,
            ip: Ipv4Addr::LOCALHOST.into(),
            daemons: BTreeMap::new(),
            ports: PortBlock::reserve(PORTS).map_err(|failure| anyhow!("{failure}"))?,
        })
    }

    /// Returns the daemon with this name. Panics if it was not added.
    pub fn daemon(&mut self, name: &str) -> &mut UpgradableDaemon {
        let daemon = self.daemons.get_mut(name);
        daemon.unwrap_or_else(|| panic!("no daemon {name}"))
    }

    /// Writes the configuration of a registry node, with more TOML tables in `settings`.
    pub fn add_node(&mut self, name: &str, settings: &str) -> Result<&mut UpgradableDaemon> {
        let [api, raft, http, federation, dns] = self.allocate_addresses()?;
        let text = format!(
            "[node]\nname = '{name}'\nzone = 'zone-{name}'\n\
             [listen]\napi = '{api}'\nraft = '{raft}'\nhttp = '{http}'\nfederation = '{federation}'\ndns = '{dns}'\n{settings}"
        );
        self.add_daemon(name, "registry", (api, http), &text)
    }

    /// Writes the configuration of a gateway. Add the nodes of its region first.
    pub fn add_gateway(&mut self, name: &str) -> Result<&mut UpgradableDaemon> {
        let [listen, admin] = self.allocate_addresses()?;
        let agent = self.agent_settings(name, admin);
        // Shorten the drain timeout from its default of 30 s, because pooled tunnels can stay open until it expires.
        let text = format!("id = '{name}'\nlisten = '{listen}'\n{agent}[timeouts]\ndrain = '3s'\n");
        self.add_daemon(name, "gateway", (listen, admin), &text)
    }

    /// Writes the configuration of a proxy. Add the nodes of its region first.
    pub fn add_proxy(&mut self, workload: UpgradeWorkload) -> Result<&mut UpgradableDaemon> {
        let UpgradeWorkload {
            name,
            namespace,
            account,
            service,
        } = workload;
        let [outbound, inbound, dns, admin, app] = self.allocate_addresses()?;
        let mut text = self.agent_settings(name, admin);
        text += &format!(
            "[workload]\nid = '{name}'\nnamespace = '{namespace}'\nservice_account = '{account}'\n\
             [workload.labels]\napp = '{}'\n\
             [outbound]\nlisten = '{outbound}'\nservices = ['pay.shop', 'ship.shop']\n\
             [inbound]\nlisten = '{inbound}'\n[dns]\nlisten = '{dns}'\n",
            service.unwrap_or(account)
        );
        let mut application = String::new();
        if let Some(service) = service {
            text += &format!(
                "[[service]]\nname = '{service}'\nport = 80\nprotocol = 'http'\napp = '{app}'\n\
                 [service.health]\nkind = 'http'\npath = '/'\ninterval = '1s'\n"
            );
            application = format!("--listen {app} --region {} --name {name}", parse_region_prefix(name));
        }
        let proxy = self.add_daemon(name, "proxy", (outbound, admin), &text)?;
        proxy.application = application.split_whitespace().map(str::to_owned).collect();
        Ok(proxy)
    }

    /// The configuration keys common to gateways and proxies. Sets the token file only if it exists.
    fn agent_settings(&self, name: &str, admin: SocketAddr) -> String {
        let (region, ip) = (parse_region_prefix(name), self.ip);
        let registry: Vec<_> = self.nodes(region).map(|node| node.address.to_string()).collect();
        let mut text = format!(
            "cluster = '{region}'\nregistry = {registry:?}\n\
             [admin]\nready = '{ip}:0'\nmetrics = '{ip}:0'\npages = '{admin}'\n"
        );
        let token = self.token_file(name);
        if token.exists() {
            text += &format!("[identity]\ntoken_file = {token:?}\n");
        }
        text
    }

    fn add_daemon(
        &mut self,
        name: &str,
        subcommand: &'static str,
        (address, admin): (SocketAddr, SocketAddr),
        text: &str,
    ) -> Result<&mut UpgradableDaemon> {
        let (config, data_dir) = (self.dir.join(format!("{name}.toml")), self.dir.join(name));
        let region = parse_region_prefix(name);
        fs::write(&config, format!("region = '{region}'\ndata_dir = {data_dir:?}\n{text}"))?;
        let daemon = UpgradableDaemon {
            name: name.to_owned(),
            address,
            config,
            subcommand,
            admin,
            application: Vec::new(),
            binary: PathBuf::new(),
            child: None,
        };
        Ok(self.daemons.entry(name.to_owned()).or_insert(daemon))
    }

    pub(super) fn allocate_addresses<const N: usize>(&mut self) -> Result<[SocketAddr; N]> {
        let mut addresses = [SocketAddr::new(self.ip, 0); N];
        for address in &mut addresses {
            address.set_port(self.ports.take().map_err(|failure| anyhow!("{failure}"))?.port());
        }
        Ok(addresses)
    }

    fn token_file(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.token"))
    }

    /// The registry nodes of a region, by name.
    pub(super) fn nodes(&self, region: &str) -> impl Iterator<Item = &UpgradableDaemon> {
        let daemons = self.daemons.values();
        daemons.filter(move |daemon| daemon.is_registry_node() && parse_region_prefix(&daemon.name) == region)
    }

    /// Returns a CLI that runs `binary` with the credentials in the data directory of the node `<region>-1`.
    #[must_use]
    pub fn operator_cli(&self, region: &str, binary: &Path) -> OperatorCli {
        let addresses: Vec<_> = self.nodes(region).map(|node| node.address.to_string()).collect();
        OperatorCli {
            binary: binary.to_owned(),
            dir: self.dir.clone(),
            credentials: self.dir.join(format!("{region}-1/operator")),
            registry: addresses.join(","),
        }
    }

    /// Creates a region with the nodes `<region>-1` to `<region>-<nodes>`.
    pub(super) async fn create_region(
        &mut self,
        region: &str,
        nodes: u32,
        binary: &Path,
        settings: &str,
    ) -> Result<()> {
        let first = format!("{region}-1");
        self.add_node(&first, settings)?;
        let operator = self.operator_cli(region, binary);
        operator.run(&format!("registry init --config {first}.toml")).await?;
        self.daemon(&first).start_and_wait(binary).await?;
        for number in 2..=nodes {
            let token = operator.run("registry node-token").await?;
            let node = self.add_node(&format!("{region}-{number}"), settings)?;
            node.start(binary, &["--join", &token])?;
            node.wait_until_ready().await?;
        }
        Ok(())
    }

    /// Creates a single-use join token with `binary`, and adds a gateway that uses it.
    pub(super) async fn add_enrolled_gateway(&mut self, name: &str, binary: &Path) -> Result<&mut UpgradableDaemon> {
        self.create_token(name, "isthmus-system", "gateway", binary).await?;
        self.add_gateway(name)
    }

    /// Creates a single-use join token with `binary`, and adds a proxy that uses it.
    pub(super) async fn add_enrolled_proxy(
        &mut self,
        workload: UpgradeWorkload,
        binary: &Path,
    ) -> Result<&mut UpgradableDaemon> {
        self.create_token(workload.name, workload.namespace, workload.account, binary)
            .await?;
        self.add_proxy(workload)
    }

    async fn create_token(&self, name: &str, namespace: &str, account: &str, binary: &Path) -> Result<()> {
        let line = format!("token --namespace {namespace} --service-account {account}");
        let token = self.operator_cli(parse_region_prefix(name), binary).run(&line).await?;
        Ok(fs::write(self.token_file(name), token)?)
    }

    /// Waits until all started daemons are ready.
    pub(super) async fn wait_until_ready(&mut self) -> Result<()> {
        for daemon in self.daemons.values_mut().filter(|daemon| daemon.child.is_some()) {
            daemon.wait_until_ready().await?;
        }
        Ok(())
    }

    /// Fails if any daemon exited without being stopped.
    pub(super) fn check_alive(&mut self) -> Result<()> {
        self.daemons.values_mut().try_for_each(UpgradableDaemon::check_alive)
    }

    /// Kills all daemons and waits for their exit.
    pub async fn kill_all(&mut self) {
        for daemon in self.daemons.values_mut() {
            daemon.kill().await;
        }
    }
}

pub(super) fn parse_region_prefix(name: &str) -> &str {
    name.split('-').next().unwrap_or(name)
}
