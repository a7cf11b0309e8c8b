//! Parses `[consul]`, and describes the services that the application registers through Consul's API.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
};

use mesh::{
    consul::{AddressMode, InstanceMetadata, METADATA_LABELS_MAX},
    model::{Protocol, ServiceName},
    ops::ConfigSection,
};

use super::{Config, LocalService};

/// `[consul]`: Consul's HTTP API and `.consul` names. On if the table is present, unless `consul.enabled` is false.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsulConfig {
    /// `consul.listen`. Default `127.0.0.1:8500`, where clients expect their agent.
    pub listen: SocketAddr,
    /// `consul.token_file`: the token with which other hosts may read. Required unless `listen` is loopback.
    pub token_file: Option<PathBuf>,
    /// `consul.addresses`. Default `virtual` with `outbound.capture`, and `loopback` without.
    pub addresses: AddressMode,
    /// `consul.failover`: lists peers' instances while this region has no usable one. Default false, as in Consul.
    pub failover: bool,
    /// `consul.dns_forward`: the DNS servers for `.consul` names that the mesh does not have. Default none.
    pub dns_forward: Vec<SocketAddr>,
    /// `consul.tags`: the tags of services that the application does not register itself. Default none.
    pub tags: Vec<String>,
    /// `consul.protocol` of registered services. Default: that of an HTTP or gRPC check of their port, or else tcp.
    pub protocol: Option<Protocol>,
    /// `consul.service_port` of registered services. Default: the application's port.
    pub service_port: Option<u16>,
    /// `consul.blocked_max`: concurrent blocking queries. Default 4096; a scraper has one for each service.
    pub blocked_max: u16,
}

/// Leaves room in the labels for the workload's others.
const TAG_BYTES_MAX: usize = 6144;

impl ConsulConfig {
    pub(super) fn read(file: &ConfigSection, is_captured: bool) -> Option<Self> {
        let (is_present, section) = (file.has("consul"), file.section("consul"));
        let is_enabled = section.get_or("enabled", is_present);
        let addresses = match section.optional::<String>("addresses").as_deref() {
            None | Some("virtual") if is_captured => AddressMode::Virtual,
            None | Some("loopback") => AddressMode::Loopback,
            Some("instance") => AddressMode::Instance,
            Some(other) => {
                let fix = "use \"loopback\", \"instance\" or, with outbound.capture, \"virtual\"";
                section.add_error("addresses", format!("{other:?} is not available; {fix}"));
                AddressMode::Loopback
            }
        };
        let config = Self {
            listen: section.get_or("listen", SocketAddr::from((Ipv4Addr::LOCALHOST, 8500))),
            token_file: section.optional("token_file"),
            addresses,
            failover: section.get_or("failover", false),
            dns_forward: section.get_or("dns_forward", Vec::new()),
            tags: section.get_or("tags", Vec::new()),
            protocol: section.optional("protocol"),
            service_port: section.optional("service_port"),
            blocked_max: section.get_nonzero("blocked_max", 4096, "must be 1 to 65535"),
        };
        if !config.listen.ip().is_loopback() && config.token_file.is_none() {
            section.add_error(
                "token_file",
                "is missing; other hosts can reach consul.listen, and need a token",
            );
        }
        if config.tags.join(",").len() > TAG_BYTES_MAX {
            section.add_error("tags", format!("are longer than {TAG_BYTES_MAX} bytes in all"));
        }
        if config.service_port == Some(0) {
            section.add_error("service_port", "must be 1 to 65535");
        }
        section.finish_section();
        is_enabled.then_some(config)
    }
}

/// A service that the application registered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegisteredService {
    pub(crate) name: ServiceName,
    /// `None` if the configuration or a ServiceSelector declares the service.
    pub(crate) served: Option<LocalService>,
    pub(crate) metadata: InstanceMetadata,
}

impl Config {
    /// The services from the file and from ServiceSelectors.
    pub(crate) fn declared_services(&self) -> impl Iterator<Item = &LocalService> {
        self.services.iter().chain(&self.selected)
    }

    /// What Consul's clients learn about one of this workload's services.
    pub(crate) fn instance_metadata(&self, name: &ServiceName) -> InstanceMetadata {
        let mut metadata = match self.registered.iter().find(|registered| registered.name == *name) {
            Some(registered) => registered.metadata.clone(),
            None => InstanceMetadata {
                id: name.name().to_owned(),
                tags: self.consul.iter().flat_map(|consul| consul.tags.clone()).collect(),
                ..InstanceMetadata::default()
            },
        };
        let ports = self.all_services().filter(|service| service.name == *name);
        metadata.applications = ports.map(|service| (service.port, service.app)).collect();
        metadata.node = self.workload.id.to_string();
        metadata
    }

    /// The labels with the metadata of as many services as fit, registered ones first, and the services that do not.
    pub(crate) fn consul_labels(&self) -> (BTreeMap<String, String>, Vec<ServiceName>) {
        let (mut labels, mut omitted) = (BTreeMap::new(), Vec::new());
        let declared = self
            .declared_services()
            .filter(|_| self.consul.is_some())
            .map(|it| &it.name);
        for name in self.registered.iter().map(|it| &it.name).chain(declared) {
            let mut parts = self.instance_metadata(name).to_labels(name);
            parts.retain(|(key, _)| !labels.contains_key(key));
            match labels.len() + parts.len() <= METADATA_LABELS_MAX {
                true => labels.extend(parts),
                false => omitted.push(name.clone()),
            }
        }
        (labels, omitted)
    }
}
