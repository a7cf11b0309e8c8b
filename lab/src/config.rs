//! Generates the configuration files of the local test federation: ordinary ones, with loopback ports and short
//! intervals.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
};

use admin_client::failure::CliResult;

use super::PortBlock;

/// Number of ports that a registry node needs.
pub(super) const REGISTRY_PORTS: usize = 5;
/// Number of ports that a gateway needs.
pub(super) const GATEWAY_PORTS: usize = 4;
/// Number of ports that a proxy and its application need.
pub(super) const PROXY_PORTS: usize = 7;
/// Number of ports that an ingress with two listeners needs.
pub(super) const INGRESS_PORTS: usize = 5;

/// Values for a registry node's configuration file.
pub(super) struct RegistryNodeConfigValues<'a> {
    pub(super) region: &'a str,
    pub(super) name: &'a str,
    pub(super) zone: &'a str,
    pub(super) data_dir: PathBuf,
    pub(super) api: SocketAddr,
    pub(super) raft: SocketAddr,
    pub(super) http: SocketAddr,
    pub(super) federation: SocketAddr,
    pub(super) dns: SocketAddr,
}

impl RegistryNodeConfigValues<'_> {
    pub(super) fn to_toml(&self) -> String {
        format!(
            "region = {:?}\ndata_dir = {:?}\n\n\
             [node]\nname = {:?}\nzone = {:?}\n\n\
             [listen]\napi = \"{}\"\nraft = \"{}\"\nhttp = \"{}\"\nfederation = \"{}\"\ndns = \"{}\"\n",
            self.region, self.data_dir, self.name, self.zone, self.api, self.raft, self.http, self.federation, self.dns
        )
    }
}

/// The admin listeners of a gateway or proxy.
#[derive(Clone, Copy)]
pub(super) struct AdminListenAddrs {
    pub(super) ready: SocketAddr,
    pub(super) metrics: SocketAddr,
    pub(super) pages: SocketAddr,
}

impl AdminListenAddrs {
    pub(super) fn allocate(ports: &mut PortBlock) -> CliResult<Self> {
        Ok(Self {
            ready: ports.take()?,
            metrics: ports.take()?,
            pages: ports.take()?,
        })
    }

    fn to_toml(self) -> String {
        let Self { ready, metrics, pages } = self;
        format!("\n[admin]\nready = \"{ready}\"\nmetrics = \"{metrics}\"\npages = \"{pages}\"\n")
    }
}

/// Values for a gateway's configuration file. Each lab region has one cluster of the same name.
pub(super) struct GatewayConfigValues<'a> {
    pub(super) region: &'a str,
    pub(super) name: &'a str,
    pub(super) data_dir: PathBuf,
    pub(super) token: PathBuf,
    pub(super) registry: &'a [SocketAddr],
    pub(super) listen: SocketAddr,
    pub(super) admin: AdminListenAddrs,
}

impl GatewayConfigValues<'_> {
    pub(super) fn to_toml(&self) -> String {
        let (region, id, listen) = (self.region, self.name, self.listen);
        let (registry, data_dir, token) = (format_address_list(self.registry), &self.data_dir, &self.token);
        let head = format!(
            "region = {region:?}\ncluster = {region:?}\nid = {id:?}\nlisten = \"{listen}\"\nregistry = {registry}\n\
             data_dir = {data_dir:?}\n\n[identity]\ntoken_file = {token:?}\n"
        );
        head + &self.admin.to_toml()
    }
}

/// The workload that a proxy serves.
pub(super) struct WorkloadConfigValues<'a> {
    pub(super) region: &'a str,
    pub(super) name: String,
    pub(super) zone: &'a str,
    pub(super) namespace: &'a str,
    pub(super) service_account: &'a str,
    /// The service that the workload serves on port 80; `None` for a client-only workload.
    pub(super) service: Option<&'a str>,
}

/// Values for a proxy's configuration file.
pub(super) struct ProxyConfigValues<'a> {
    pub(super) workload: &'a WorkloadConfigValues<'a>,
    pub(super) data_dir: PathBuf,
    pub(super) token: PathBuf,
    pub(super) registry: &'a [SocketAddr],
    /// The other regions, in failover order.
    pub(super) failover: Vec<&'a String>,
    pub(super) outbound: SocketAddr,
    pub(super) inbound: SocketAddr,
    pub(super) dns: SocketAddr,
    pub(super) admin: AdminListenAddrs,
    pub(super) application: SocketAddr,
}

impl ProxyConfigValues<'_> {
    pub(super) fn to_toml(&self) -> String {
        let workload = self.workload;
        let (region, zone, id) = (workload.region, workload.zone, &workload.name);
        let (namespace, account) = (workload.namespace, workload.service_account);
        let (registry, data_dir, token) = (format_address_list(self.registry), &self.data_dir, &self.token);
        let (outbound, inbound, dns, address) = (self.outbound, self.inbound, self.dns, self.inbound.ip());
        // Subscribe to the services up front, so that the first scenario starts with a complete view and every proxy
        // sees the convergence probe's endpoints.
        let mut text = format!(
            "region = {region:?}\ncluster = {region:?}\nzone = {zone:?}\nregistry = {registry}\ndata_dir = {data_dir:?}\n\n\
             [workload]\nid = {id:?}\nnamespace = {namespace:?}\nservice_account = {account:?}\naddress = \"{address}\"\n\n\
             [identity]\ntoken_file = {token:?}\n\n\
             [outbound]\nservices = [\"pay.shop\", \"probe.shop\"]\nlisten = \"{outbound}\"\nfailover = {:?}\n\n\
             [inbound]\nlisten = \"{inbound}\"\n\n[dns]\nlisten = \"{dns}\"\n",
            self.failover
        );
        text += &self.admin.to_toml();
        if let Some(service) = workload.service {
            text += &format!(
                "\n[[service]]\nname = {service:?}\nport = 80\nprotocol = \"http\"\napp = \"{}\"\n\n\
                 [service.health]\nkind = \"http\"\npath = \"/healthz\"\ninterval = \"500ms\"\n",
                self.application
            );
        }
        text
    }
}

/// Values for the configuration file of an ingress.
pub(super) struct IngressConfigValues<'a> {
    pub(super) region: &'a str,
    pub(super) name: &'a str,
    pub(super) namespace: &'a str,
    pub(super) gateway: &'a str,
    pub(super) data_dir: PathBuf,
    pub(super) token: PathBuf,
    pub(super) registry: &'a [SocketAddr],
    /// The other regions, in failover order.
    pub(super) failover: Vec<&'a String>,
    pub(super) admin: AdminListenAddrs,
}

impl IngressConfigValues<'_> {
    pub(super) fn to_toml(&self) -> String {
        let (region, id, namespace, gateway) = (self.region, self.name, self.namespace, self.gateway);
        let (registry, data_dir, token) = (format_address_list(self.registry), &self.data_dir, &self.token);
        // All of the lab's clients have one address.
        let head = format!(
            "region = {region:?}\ncluster = {region:?}\nregistry = {registry}\ndata_dir = {data_dir:?}\n\n\
             [workload]\nid = {id:?}\nnamespace = {namespace:?}\n\n[identity]\ntoken_file = {token:?}\n\n\
             [ingress]\ngateway = {gateway:?}\nbind = \"127.0.0.1\"\nconnections_per_source = 50000\n\n\
             [outbound]\nfailover = {:?}\n",
            self.failover
        );
        head + &self.admin.to_toml()
    }
}

/// Builds the command line of a workload's application.
pub(super) fn build_app_command(
    executable: &Path,
    listen: SocketAddr,
    workload: &WorkloadConfigValues<'_>,
) -> Vec<String> {
    let (executable, listen) = (executable.display().to_string(), listen.to_string());
    let program = ["--", &executable, "--die-with-parent", "demo-app", "--listen", &listen];
    let identity = ["--region", workload.region, "--name", &workload.name];
    program.into_iter().chain(identity).map(str::to_owned).collect()
}

fn format_address_list(addresses: &[SocketAddr]) -> String {
    let quoted: Vec<_> = addresses.iter().map(|address| format!("\"{address}\"")).collect();
    format!("[{}]", quoted.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reserve_test_ports() -> PortBlock {
        PortBlock::reserve(20).unwrap()
    }

    #[test]
    fn generated_node_config_parses() {
        let mut ports = reserve_test_ports();
        let node = RegistryNodeConfigValues {
            region: "eu",
            name: "eu-registry-1",
            zone: "a",
            data_dir: "/tmp/it's \"odd\"".into(),
            api: ports.take().unwrap(),
            raft: ports.take().unwrap(),
            http: ports.take().unwrap(),
            federation: ports.take().unwrap(),
            dns: ports.take().unwrap(),
        };
        let config = registry::Config::parse(&node.to_toml()).unwrap();
        assert_eq!(config.listen.api, node.api);
        assert_eq!(config.data_dir, node.data_dir);
    }

    #[test]
    fn generated_gateway_config_parses() {
        let mut ports = reserve_test_ports();
        let registry = [ports.take().unwrap(), ports.take().unwrap()];
        let gateway = GatewayConfigValues {
            region: "eu",
            name: "eu-gateway",
            data_dir: "/tmp/gateway".into(),
            token: "/tmp/token".into(),
            registry: &registry,
            listen: ports.take().unwrap(),
            admin: AdminListenAddrs::allocate(&mut ports).unwrap(),
        };
        let config = eastwest_gateway::Config::parse(&gateway.to_toml()).unwrap();
        assert_eq!((config.listen, config.registry.len()), (gateway.listen, 2));
    }

    #[test]
    fn generated_proxy_config_parses_with_and_without_service() {
        for service in [Some("pay"), None] {
            let mut ports = reserve_test_ports();
            let workload = WorkloadConfigValues {
                region: "eu",
                name: "eu-pay-1".into(),
                zone: "a",
                namespace: "shop",
                service_account: "pay",
                service,
            };
            let (registry, other) = ([ports.take().unwrap()], "us".to_owned());
            let proxy = ProxyConfigValues {
                workload: &workload,
                data_dir: "/tmp/proxy".into(),
                token: "/tmp/token".into(),
                registry: &registry,
                failover: vec![&other],
                outbound: ports.take().unwrap(),
                inbound: ports.take().unwrap(),
                dns: ports.take().unwrap(),
                admin: AdminListenAddrs::allocate(&mut ports).unwrap(),
                application: ports.take().unwrap(),
            };
            let config = proxy::Config::parse(&proxy.to_toml()).unwrap();
            assert_eq!(config.services.len(), usize::from(service.is_some()));
            assert_eq!(config.outbound.failover[0].as_str(), other);
        }
    }
}
