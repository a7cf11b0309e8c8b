//! The configuration of an ingress: a proxy's file without the tables for an application, and with `[ingress]`. Does no
//! file I/O. Defaults are documented on the fields.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use mesh::{
    edge::{GATEWAY_CLASS, GatewaySelector, PublicTarget},
    model::{PUBLIC_TARGET_LABEL, ServiceAccount, ServiceName},
    ops::{ConfigErrors, ConfigSection},
    rules::IpRange,
};

use crate::config::{Config, read_ranges};

/// Ports below this one need a privilege to bind.
const FIRST_UNPRIVILEGED_PORT: u16 = 1024;
/// The default of `outbound.demand.services_max`: an ingress loads the endpoints of every backend.
const BACKEND_SERVICES_MAX: usize = 10_000;
/// The keys of a proxy's file that concern only an application.
const APPLICATION_KEYS: [&str; 8] = [
    "consul",
    "spiffe",
    "capture_required",
    "dns",
    "inbound",
    "rate_limit_service",
    "service",
    "upstream",
];

/// The whole configuration of `isthmus ingress`.
#[derive(Clone, Debug)]
pub struct IngressConfig {
    /// The keys that an ingress shares with a proxy.
    pub proxy: Config,
    /// The `[ingress]` table.
    pub edge: EdgeConfig,
}

/// The `[ingress]` table.
#[derive(Clone, Debug)]
pub struct EdgeConfig {
    /// `ingress.gateway`: the name of the Gateway API Gateway to serve, in `workload.namespace`. Default none: serve the
    /// Istio Gateways that select `workload.labels`.
    pub gateway: Option<String>,
    /// `ingress.bind`: the address on which the listeners' ports are opened. Default `::`, all addresses of both families.
    pub bind: IpAddr,
    /// `ingress.port_offset`: added to listener ports below 1024, for a process that may not bind them. With 8000, port
    /// 443 is served on 8443. Default 0.
    pub port_offset: u16,
    /// `ingress.certificates`: the directory of Secrets, as `NAMESPACE/NAME/tls.crt` and `tls.key`. Not used with
    /// `--kubernetes`. Default `<data_dir>/certificates`.
    pub certificates: PathBuf,
    /// `ingress.trusted_ranges`: the load balancers in front, whose forwarding headers and PROXY protocol are believed.
    /// Default none.
    pub trusted_ranges: Vec<IpRange>,
    /// `ingress.proxy_protocol_ports`: listener ports whose connections must begin with a PROXY protocol header and come
    /// from `trusted_ranges`. Default none.
    pub proxy_protocol_ports: Vec<u16>,
    /// `ingress.connections_max`: maximum open connections over all ports. Default 50000.
    pub connections_max: usize,
    /// `ingress.connections_per_source`: maximum open connections from one client address, or one IPv6 /64. Default 1000.
    pub connections_per_source: u32,
    /// `ingress.streams_max`: maximum concurrent requests on an HTTP/2 connection. Default 100.
    pub streams_max: u32,
    /// `ingress.body_bytes_max`: maximum size of a request body; a larger one gets 413. Default 0, which is no limit.
    pub body_bytes_max: u64,
    /// `ingress.handshake_timeout`: time for the PROXY protocol header and the TLS handshake. Default 10 s.
    pub handshake_timeout: Duration,
    /// `ingress.head_timeout`: time for a request's line and headers. Default 10 s.
    pub head_timeout: Duration,
    /// `ingress.body_timeout`: the time for each KiB of a request body, except in gRPC. Default 60 s.
    pub body_timeout: Duration,
    /// `ingress.write_timeout`: the longest time for which a client may accept none of a response. Default 60 s.
    pub write_timeout: Duration,
    /// `ingress.idle_timeout`: an HTTP connection without requests is closed after this time. Default 620 s, longer than
    /// the 600 s for which Google's load balancer reuses one.
    pub idle_timeout: Duration,
}

impl Default for EdgeConfig {
    fn default() -> Self {
        Self {
            gateway: None,
            bind: Ipv6Addr::UNSPECIFIED.into(),
            port_offset: 0,
            certificates: PathBuf::from("certificates"),
            trusted_ranges: Vec::new(),
            proxy_protocol_ports: Vec::new(),
            connections_max: 50_000,
            connections_per_source: 1_000,
            streams_max: 100,
            body_bytes_max: 0,
            handshake_timeout: Duration::from_secs(10),
            head_timeout: Duration::from_secs(10),
            body_timeout: Duration::from_secs(60),
            write_timeout: Duration::from_secs(60),
            idle_timeout: Duration::from_secs(620),
        }
    }
}

impl IngressConfig {
    /// Parses the contents of a configuration file.
    ///
    /// # Errors
    /// Returns all errors in the file at once.
    pub fn parse(text: &str) -> Result<Self, ConfigErrors> {
        let file = ConfigSection::parse(text)?;
        let proxy = Config::read(&file);
        for key in APPLICATION_KEYS.into_iter().filter(|key| file.has(key)) {
            file.add_error(key, "does not apply to an ingress, which has no application; remove it");
        }
        let has_services_max = file.section("outbound").section("demand").has("services_max");
        let section = file.section("ingress");
        let mut edge = EdgeConfig::read(&section);
        let public_target = read_public_target(&section);
        section.finish_section();
        let account = derive_gateway_account(&file, edge.gateway.as_deref());
        file.finish()?;
        let mut proxy = proxy.ok_or_else(Config::incomplete)?;
        if let Some(account) = account {
            proxy.workload.service_account = account;
        }
        if !section.has("certificates") {
            edge.certificates = proxy.data_dir.join(&edge.certificates);
        }
        if !has_services_max {
            proxy.outbound.demand.services_max = BACKEND_SERVICES_MAX;
        }
        // Registration requires an address. Nothing connects to it.
        proxy.workload.address.get_or_insert(Ipv4Addr::LOCALHOST.into());
        let mut config = Self { proxy, edge };
        if let Some(target) = public_target {
            let labels = &mut config.proxy.workload.labels;
            labels.insert(PUBLIC_TARGET_LABEL.to_owned(), target.to_string());
            if config.public_service().is_none() {
                let error = "ingress.public_addresses: needs a Gateway whose name has no dot and at most 51 characters";
                return Err(ConfigErrors(vec![error.to_owned()]));
            }
        }
        Ok(config)
    }

    /// The service that the ingress is an endpoint of, if it has a public address.
    pub(super) fn public_service(&self) -> Option<ServiceName> {
        let is_public = self.proxy.workload.labels.contains_key(PUBLIC_TARGET_LABEL);
        self.selector().public_service().filter(|_| is_public)
    }

    /// The Gateways that this ingress serves.
    #[must_use]
    pub fn selector(&self) -> GatewaySelector {
        let workload = &self.proxy.workload;
        let namespace = workload.namespace.clone();
        match &self.edge.gateway {
            Some(name) => GatewaySelector::Gateway(namespace, name.as_str().into()),
            None => GatewaySelector::Istio {
                namespace,
                labels: workload.labels.clone().into_iter().collect(),
            },
        }
    }

    /// Formats the configuration for `/config`, with the join token redacted.
    pub(crate) fn describe(&self) -> String {
        format!("{:#?}\n{}", self.edge, self.proxy.describe())
    }
}

/// `ingress.public_addresses`: what public DNS returns for this ingress. It is kept as a label of the workload.
fn read_public_target(section: &ConfigSection) -> Option<PublicTarget> {
    let entries: Vec<String> = section
        .optional("public_addresses")
        .filter(|it: &Vec<_>| !it.is_empty())?;
    let parsed = PublicTarget::parse(&entries.join(","));
    parsed
        .map_err(|error| section.add_error("public_addresses", error))
        .ok()
}

/// The account `<gateway>-isthmus`, unless the file sets one.
fn derive_gateway_account(file: &ConfigSection, gateway: Option<&str>) -> Option<ServiceAccount> {
    let gateway = gateway.filter(|name| is_gateway_name(name) && !file.section("workload").has("service_account"))?;
    let name = format!("{gateway}-{GATEWAY_CLASS}");
    let error = |_| format!("is missing, and the default {name:?} is not a valid account name");
    let account = ServiceAccount::parse(&name).map_err(error);
    account
        .map_err(|error| file.add_error("workload.service_account", error))
        .ok()
}

fn is_gateway_name(name: &str) -> bool {
    !name.is_empty() && !name.contains('/')
}

impl EdgeConfig {
    /// The address on which a listener's port is opened.
    #[must_use]
    pub fn listen_address(&self, port: u16) -> SocketAddr {
        match port < FIRST_UNPRIVILEGED_PORT {
            true => SocketAddr::new(self.bind, port.saturating_add(self.port_offset)),
            false => SocketAddr::new(self.bind, port),
        }
    }

    /// Whether `address` is in `trusted_ranges`.
    #[must_use]
    pub fn is_trusted(&self, address: IpAddr) -> bool {
        self.trusted_ranges.iter().any(|range| range.contains(address))
    }

    fn read(section: &ConfigSection) -> Self {
        let default = Self::default();
        let bind = section.optional::<String>("bind").and_then(|text| {
            let error = |_| section.add_error("bind", format!("{text:?} is not an IP address such as \"0.0.0.0\""));
            text.parse().map_err(error).ok()
        });
        let config = Self {
            gateway: section.optional("gateway"),
            bind: bind.unwrap_or(default.bind),
            port_offset: section.get_or("port_offset", default.port_offset),
            certificates: section.get_or("certificates", default.certificates),
            trusted_ranges: read_ranges(section, "trusted_ranges"),
            proxy_protocol_ports: section.get_or("proxy_protocol_ports", default.proxy_protocol_ports),
            connections_max: section.get_limit("connections_max", default.connections_max),
            connections_per_source: section.get_limit("connections_per_source", default.connections_per_source),
            streams_max: section.get_limit("streams_max", default.streams_max),
            body_bytes_max: section.get_or("body_bytes_max", default.body_bytes_max),
            handshake_timeout: section.get_timeout("handshake_timeout", default.handshake_timeout),
            head_timeout: section.get_timeout("head_timeout", default.head_timeout),
            body_timeout: section.get_timeout("body_timeout", default.body_timeout),
            write_timeout: section.get_timeout("write_timeout", default.write_timeout),
            idle_timeout: section.get_timeout("idle_timeout", default.idle_timeout),
        };
        config.validate(section);
        config
    }

    fn validate(&self, section: &ConfigSection) {
        let offset_max = u16::MAX - (FIRST_UNPRIVILEGED_PORT - 1);
        if self.port_offset > offset_max {
            section.add_error("port_offset", format!("must be at most {offset_max}"));
        }
        if !self.proxy_protocol_ports.is_empty() && self.trusted_ranges.is_empty() {
            let error = "would refuse every connection; list the load balancers in ingress.trusted_ranges";
            section.add_error("proxy_protocol_ports", error);
        }
        if self.gateway.as_deref().is_some_and(|name| !is_gateway_name(name)) {
            section.add_error(
                "gateway",
                "must be only the Gateway's name; its namespace is workload.namespace",
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINIMAL_CONFIG: &str = r#"
        region = "eu"
        cluster = "eu-1"
        registry = ["127.0.0.1:15012"]
        data_dir = "/var/lib/isthmus"
        [workload]
        id = "public-1"
        namespace = "shop"
    "#;

    fn parse_with(more: &str) -> Result<IngressConfig, ConfigErrors> {
        IngressConfig::parse(&format!("{MINIMAL_CONFIG}\n{more}"))
    }

    #[test]
    fn minimal_config_trusts_nobody_and_serves_istio_gateways() {
        let config = parse_with("").unwrap();
        assert!(matches!(config.selector(), GatewaySelector::Istio { .. }));
        assert_eq!(config.edge.certificates, PathBuf::from("/var/lib/isthmus/certificates"));
        assert!(!config.edge.is_trusted(Ipv4Addr::LOCALHOST.into()));
        assert_eq!(config.proxy.outbound.demand.services_max, BACKEND_SERVICES_MAX);
        let named = parse_with("[ingress]\ngateway = 'public'").unwrap();
        assert!(matches!(named.selector(), GatewaySelector::Gateway(..)));
        assert_eq!(named.proxy.workload.service_account.as_str(), "public-isthmus");
    }

    #[test]
    fn example_config_shows_actual_defaults() {
        let example = include_str!("../../../deploy/config/ingress.toml");
        let is_key = |key: &str| key.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
        let is_setting = |line: &&str| line.split_once(" = ").is_some_and(|(key, _)| is_key(key));
        let lines = example
            .lines()
            .map(|line| line.strip_prefix("# ").filter(is_setting).unwrap_or(line));
        let all = IngressConfig::parse(&lines.collect::<Vec<_>>().join("\n")).unwrap();
        let least = IngressConfig::parse(example).unwrap();
        assert_eq!(format!("{:?}", all.edge), format!("{:?}", least.edge));
        assert_eq!(
            (all.proxy.admin, all.proxy.drain),
            (least.proxy.admin, least.proxy.drain)
        );
    }

    #[test]
    fn port_offset_moves_only_privileged_ports() {
        let config = parse_with("[ingress]\nbind = '127.0.0.1'\nport_offset = 8000").unwrap();
        let addresses = [443, 1023, 1024].map(|port| config.edge.listen_address(port).to_string());
        assert_eq!(addresses, ["127.0.0.1:8443", "127.0.0.1:9023", "127.0.0.1:1024"]);
    }

    #[test]
    fn all_config_errors_are_reported_together() {
        let text = "[dns]\n[ingress]\ngateway = 'shop/public'\nbind = 'all'\ntrusted_ranges = ['10/8']\n\
                    proxy_protocol_ports = [443]\nhead_timeout = '0s'\nstreams_max = 0\nport_offset = 65000\ntypo = 1";
        let errors = parse_with(text).unwrap_err().0;
        let mut keys: Vec<_> = errors.iter().map(|error| error.split(':').next().unwrap()).collect();
        keys.sort_unstable();
        assert_eq!(
            keys.join(" ").replace("ingress.", ""),
            "dns bind gateway head_timeout port_offset proxy_protocol_ports streams_max trusted_ranges typo"
        );
    }
}
