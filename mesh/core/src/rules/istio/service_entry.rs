//! ServiceEntry: external hosts and their endpoints, or a mesh service in other clusters. Deterministic, no I/O.

use std::{collections::BTreeMap, net::IpAddr};

use serde_json::Value;

use crate::{
    model::{Labels, Namespace, RegionId, ServiceName, is_virtual_address},
    names::host::parse_host_name,
    rules::{IpRange, ObjectMetadata, SpecField, routing::fields::read_export_to},
};

/// A parsed ServiceEntry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceEntrySpec {
    /// External host names in lower case. `*.example.com` matches all subdomains.
    pub hosts: Vec<Box<str>>,
    /// The hosts that are mesh services. For these, `endpoints` names the clusters that should export them.
    pub services: Vec<ServiceName>,
    /// Addresses that route to the first of `services`.
    pub addresses: Vec<IpAddr>,
    /// All of `addresses`, as blocks. A Sidecar with `REGISTRY_ONLY` allows connections to them.
    pub address_blocks: Vec<IpRange>,
    /// The client namespaces from `exportTo`, or `None` for all.
    pub clients: Option<Vec<Namespace>>,
    /// The declared ports. Empty allows any.
    pub ports: Vec<ServiceEntryPort>,
    /// Explicit endpoints. If empty, the host name is resolved.
    pub endpoints: Vec<ServiceEntryEndpoint>,
    /// `resolution: NONE`: a captured connection keeps the address that the application chose.
    pub is_passthrough: bool,
    pub(crate) subject_alt_names: Vec<Box<str>>,
}

/// A port of a ServiceEntry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceEntryPort {
    /// The port that clients connect to.
    pub number: u16,
    /// The name that endpoints use to override the port.
    pub name: Box<str>,
    /// The port that the host listens on.
    pub target: u16,
    /// Whether the port's protocol carries no host name: neither a Host header nor an SNI.
    pub is_opaque: bool,
    pub(crate) is_http2: bool,
}

/// An endpoint of a ServiceEntry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceEntryEndpoint {
    /// An address or a name.
    pub address: Box<str>,
    /// Port overrides by port name.
    pub ports: BTreeMap<Box<str>, u16>,
    /// The endpoint's share of connections, relative to the other endpoints. At least 1.
    pub weight: u32,
    pub(crate) labels: Labels,
    /// From `locality`.
    pub(crate) region: Option<RegionId>,
}

impl ServiceEntrySpec {
    /// Whether a ServiceEntry may assign this address to a service. Only unroutable addresses in 240.0.0.0/8 outside
    /// the virtual IP range qualify.
    #[must_use]
    pub fn is_assignable_address(address: IpAddr) -> bool {
        matches!(address, IpAddr::V4(v4) if v4.octets()[0] == 240) && !is_virtual_address(address)
    }

    pub(crate) fn has_host(&self, host: &str) -> bool {
        self.hosts.iter().any(|name| host_matches(name, host))
    }

    /// Whether the entry covers `port`. An entry without ports covers all.
    #[must_use]
    pub fn has_port(&self, port: u16) -> bool {
        self.ports.is_empty() || self.ports.iter().any(|own| own.number == port)
    }

    /// The `targetPort` of a port.
    #[must_use]
    pub fn target_port(&self, port: u16) -> u16 {
        let known = self.ports.iter().find(|own| own.number == port);
        known.map_or(port, |known| known.target)
    }

    /// Whether the entry's hosts need virtual addresses for captured traffic: their names may not resolve in DNS, or
    /// the protocol carries no host name.
    #[must_use]
    pub fn needs_virtual_address(&self) -> bool {
        !self.endpoints.is_empty() || !self.is_passthrough && self.ports.iter().any(|port| port.is_opaque)
    }

    /// Returns the addresses and ports to connect to for a port of `host`.
    #[must_use]
    pub fn upstream_addresses(&self, host: &str, port: u16) -> Vec<(String, u16)> {
        let known = self.ports.iter().find(|own| own.number == port);
        let target = self.target_port(port);
        let own = |endpoint: &ServiceEntryEndpoint| known.and_then(|known| endpoint.ports.get(&known.name).copied());
        if self.endpoints.is_empty() {
            return vec![(host.to_owned(), target)];
        }
        let address = |endpoint: &ServiceEntryEndpoint| (endpoint.address.to_string(), own(endpoint).unwrap_or(target));
        self.endpoints.iter().map(address).collect()
    }
}

/// Whether `host` matches `name`, which may start with `*.`.
pub(in crate::rules) fn host_matches(name: &str, host: &str) -> bool {
    match name.strip_prefix('*') {
        Some(end) => host.len() > end.len() && host.to_ascii_lowercase().ends_with(end),
        None => name.eq_ignore_ascii_case(host),
    }
}

/// Parses a ServiceEntry's `spec`.
pub(in crate::rules) fn read_service_entry(spec: &SpecField<'_>, metadata: &ObjectMetadata) -> ServiceEntrySpec {
    let own = &metadata.namespace;
    let resolution = spec.get("resolution");
    let resolution_text = resolution.text().unwrap_or("NONE");
    let is_dns = matches!(resolution_text, "DNS" | "DNS_ROUND_ROBIN" | "DYNAMIC_DNS");
    if !is_dns && !matches!(resolution_text, "NONE" | "STATIC") {
        resolution.reject(format!("{resolution_text:?} is unknown; write NONE, STATIC or DNS"));
    }
    let location = spec.get("location");
    if !matches!(location.text(), None | Some("MESH_EXTERNAL" | "MESH_INTERNAL")) {
        location.reject("is neither MESH_EXTERNAL nor MESH_INTERNAL");
    }
    let (hosts, services) = read_hosts(&spec.get("hosts"), own, location.text() == Some("MESH_INTERNAL"));
    let ports = read_ports(&spec.get("ports"));
    let selector = spec.get("workloadSelector");
    let endpoints_field = spec.get("endpoints");
    endpoints_field.reject_if_combined(&selector);
    if !endpoints_field.is_some() {
        selector.warn_if_present("is not supported: mesh workloads are found by the service that they register for");
    }
    let endpoints = read_endpoints(&endpoints_field, &ports, resolution_text);
    if resolution_text == "DNS" && endpoints.is_empty() && hosts.iter().any(|host| host.starts_with('*')) {
        resolution.reject("is DNS, and a wildcard has no address; name the host, or write NONE");
    }
    let (mut addresses, mut address_blocks) = (Vec::new(), Vec::new());
    for address in spec.get("addresses").items() {
        address_blocks.extend(address.text().and_then(|text| text.parse::<IpRange>().ok()));
        if is_dns && address.text().is_some_and(|text| text.contains('/')) {
            address.reject("is a range of addresses, and resolution is DNS; write NONE or STATIC");
        }
        let own = address.text().and_then(|text| text.parse().ok());
        match own.filter(|own| ServiceEntrySpec::is_assignable_address(*own)) {
            Some(own) if !services.is_empty() => addresses.push(own),
            _ if services.is_empty() => address.warn(
                "is only allowed under a Sidecar's REGISTRY_ONLY: routes match hosts by name, and an EgressPolicy \
                 must list the address itself",
            ),
            _ => address
                .warn("does not route to the service; choose an address in 240.0.0.0/8, but not in 240.240.0.0/16"),
        }
    }
    let names = spec.get("subjectAltNames");
    names.warn_if_present("applies only to the tls of a DestinationRule in this namespace that lists no names itself");
    // Earlier releases stored any value here.
    let names = names.raw().and_then(Value::as_array).into_iter().flatten();
    ServiceEntrySpec {
        subject_alt_names: names.filter_map(Value::as_str).map(Box::from).collect(),
        clients: read_export_to(&spec.get("exportTo"), own),
        hosts,
        services,
        addresses,
        address_blocks,
        ports,
        endpoints,
        is_passthrough: resolution_text == "NONE",
    }
}

fn read_hosts(field: &SpecField<'_>, own: &Namespace, is_internal: bool) -> (Vec<Box<str>>, Vec<ServiceName>) {
    let items = field.items();
    if items.is_empty() {
        field.reject("is missing");
    }
    let (mut hosts, mut services) = (Vec::new(), Vec::new());
    for item in &items {
        let Some(text) = item.text() else { continue };
        let lower = text.trim_end_matches('.').to_ascii_lowercase();
        let service = parse_host_name(text, own).ok().map(|name| name.service);
        let service = service.filter(|service| is_internal || service.to_string() != lower);
        let plain = lower.strip_prefix("*.").unwrap_or(&lower);
        let is_good = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if let Some(service) = service {
            services.push(service);
        } else if plain.is_empty() || !plain.bytes().all(is_good) {
            item.reject(format!(
                "{text:?} is not a host; write api.example.com or *.example.com"
            ));
        } else {
            if let Some(name) = lower.strip_suffix(".global").filter(|_| is_internal) {
                item.warn_keep_checking(format!(
                    "is treated as a host outside the mesh; a service has one name in all clusters, write \
                     {name}.svc.cluster.local"
                ));
            }
            hosts.push(lower.into());
        }
    }
    (hosts, services)
}

fn read_ports(field: &SpecField<'_>) -> Vec<ServiceEntryPort> {
    let mut ports: Vec<ServiceEntryPort> = Vec::new();
    for item in field.items() {
        let (number, name, target) = (item.get("number"), item.get("name"), item.get("targetPort"));
        let protocol = item.get("protocol").text().unwrap_or_default().to_ascii_uppercase();
        let Some(port) = number.integer().filter(|port: &u16| *port > 0) else {
            number.reject("is not a port from 1 to 65535");
            continue;
        };
        let text = name.text().unwrap_or_default();
        if ports.iter().any(|other| other.number == port) {
            number.reject(format!("{port} is listed twice"));
        }
        if ports.iter().any(|other| !text.is_empty() && *other.name == *text) {
            name.reject(format!("{text} is listed twice"));
        }
        ports.push(ServiceEntryPort {
            number: port,
            name: text.into(),
            target: target.integer().unwrap_or(port),
            is_http2: matches!(protocol.as_str(), "HTTP2" | "GRPC"),
            is_opaque: matches!(protocol.as_str(), "TCP" | "MONGO" | "MYSQL" | "REDIS"),
        });
    }
    ports
}

fn read_endpoints(field: &SpecField<'_>, ports: &[ServiceEntryPort], resolution: &str) -> Vec<ServiceEntryEndpoint> {
    let items = field.items();
    if resolution == "NONE" && !items.is_empty() {
        field.reject("needs resolution STATIC or DNS");
    }
    if resolution == "DNS_ROUND_ROBIN" && items.len() > 1 {
        field.reject("has several entries, but DNS_ROUND_ROBIN allows one; write DNS");
    }
    let read = |item: &SpecField<'_>| {
        let address = item.get("address");
        let text = address.text().unwrap_or_default();
        if text.is_empty() {
            address.reject("is missing");
        } else if resolution == "STATIC" && text.parse::<IpAddr>().is_err() {
            address.reject("is a name, and resolution is STATIC; write DNS");
        }
        let warning = "is not supported: endpoints are chosen by weight";
        item.warn_keys(&["network", "serviceAccount"], warning);
        // Earlier releases stored any value in these two.
        let labels = item
            .get("labels")
            .raw()
            .and_then(Value::as_object)
            .into_iter()
            .flatten();
        let locality = item.get("locality").raw().and_then(Value::as_str);
        item.get("locality").warn_if_present(
            "counts only for the regions that a FailoverPolicy excludes: endpoints are chosen by weight",
        );
        let mut own = BTreeMap::new();
        for (name, number) in item.get("ports").entries() {
            if !ports.iter().any(|port| *port.name == *name) {
                number.reject("is not the name of one of the ports");
            }
            own.extend(number.integer().map(|number| (name.into(), number)));
        }
        ServiceEntryEndpoint {
            address: text.into(),
            ports: own,
            labels: labels
                .filter_map(|(key, value)| Some((key.as_str(), value.as_str()?)))
                .collect(),
            region: locality.and_then(|text| text.split('/').next()?.parse().ok()),
            weight: read_weight(&item.get("weight")),
        }
    };
    items.iter().map(read).collect()
}

/// As in Istio, a missing weight or 0 counts as 1. A malformed one only warns, because earlier releases stored it.
fn read_weight(field: &SpecField<'_>) -> u32 {
    let weight = field.peek().and_then(|value| u32::try_from(value.as_u64()?).ok());
    if weight.is_none() {
        field.warn_if_present("is not a whole number from 0 to 4294967295, and counts as 1");
    }
    weight.unwrap_or(1).max(1)
}

#[cfg(test)]
mod tests;
