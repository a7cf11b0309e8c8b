//! Classifies a queried name by its labels alone: its zone, and what it refers to there. Deterministic, no I/O.

use hickory_proto::rr::{Name, RData, Record, rdata::SOA};

use crate::model::{Namespace, RegionId, ServiceName, View};

/// A zone for which this server is authoritative.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DnsZone {
    /// The `clusterset.local` zone, for mesh-wide service names.
    ClusterSet,
    /// The `region.isthmus` zone, for names pinned to one region.
    Region,
    /// The `consul` zone, which is served only on request.
    Consul,
}

impl DnsZone {
    fn labels(self) -> &'static [&'static str] {
        match self {
            Self::ClusterSet => &["clusterset", "local"],
            Self::Region => &["region", "isthmus"],
            Self::Consul => &["consul"],
        }
    }

    /// The zone's name. The labels are always valid, so the fallback to the root is unreachable.
    pub(super) fn origin(self) -> Name {
        Name::from_labels(self.labels().iter().copied().map(str::as_bytes)).unwrap_or_else(|_| Name::root())
    }

    /// Builds the SOA record for negative responses and SOA queries. `ttl` is the negative caching time.
    pub(super) fn soa_record(self, view: &View, ttl: u32) -> Record {
        let origin = self.origin();
        let below = |label: &str| origin.prepend_label(label).unwrap_or_else(|_| origin.clone());
        // Serials are 32 bits and may wrap (RFC 1982). Zone transfers are unsupported, so the serial is informational.
        let serial = (view.cursor().revision.0 & u64::from(u32::MAX)) as u32;
        let soa = SOA::new(self.name_server(), below("hostmaster"), serial, 7200, 1800, 86_400, ttl);
        Record::from_rdata(origin.clone(), ttl, RData::SOA(soa))
    }

    pub(super) fn name_server(self) -> Name {
        let labels = ["ns", "dns"].into_iter().chain(self.labels().iter().copied());
        Name::from_labels(labels.map(str::as_bytes)).unwrap_or_else(|_| Name::root())
    }
}

/// Classification of a DNS name, based only on its labels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum DnsNameKind {
    Outside,
    NxDomain(DnsZone),
    Apex(DnsZone),
    /// A name that has no records, but exists because it has subdomains.
    EmptyNonTerminal(DnsZone),
    Version,
    Namespace(String),
    Service(ServiceName),
    /// A short service name such as `pay.shop`, which proxies also route. Treated as external if no service matches.
    Alias(ServiceName),
    /// `<hostname>.<alias>`: one endpoint of a headless service, as Kubernetes names it.
    AliasEndpoint(ServiceName, String),
    /// `_<port>._tcp.<alias>`: the SRV name of a service port, as Kubernetes names it.
    AliasPort(ServiceName, String),
    /// `_<proto>.<service>…`: the parent of a service's SRV names.
    Transport(ServiceName, String),
    /// `_<port>._<proto>.<service>…`: the SRV name of a service port.
    Port(ServiceName, String, String),
    /// `<cluster>.<service>…`, which the multicluster DNS specification reserves.
    Cluster(ServiceName, String),
    /// `<hostname>.<cluster>.<service>…`: one endpoint of a headless service. The cluster may have two labels.
    Endpoint(ServiceName, String, String),
    /// `[svc.]<region>.region.isthmus`: the parent of the names pinned to one region.
    RegionName(String),
    RegionNamespace(String, String),
    RegionService(RegionId, ServiceName),
}

pub(super) fn classify_dns_name(labels: &[&str]) -> DnsNameKind {
    match labels {
        [head @ .., "clusterset", "local"] => classify_clusterset_zone_name(head),
        [head @ .., "region", "isthmus"] => classify_region_zone_name(head),
        [below @ .., name, namespace, "svc", "cluster", "local"]
        | [below @ .., name, namespace, "svc"]
        | [below @ .., name, namespace] => classify_alias(below, name, namespace),
        _ => DnsNameKind::Outside,
    }
}

/// Whether a name is in a zone for which this server is authoritative. Such names are never forwarded.
pub(super) fn is_in_mesh_zone(name: &Name) -> bool {
    [DnsZone::ClusterSet, DnsZone::Region]
        .iter()
        .any(|zone| zone.origin().zone_of(name))
}

fn classify_alias(below: &[&str], name: &str, namespace: &str) -> DnsNameKind {
    match (parse_service_name(name, namespace), below) {
        (Some(service), []) => DnsNameKind::Alias(service),
        (Some(service), [hostname]) => DnsNameKind::AliasEndpoint(service, (*hostname).to_owned()),
        (Some(service), [port, "_tcp"]) if port.starts_with('_') => {
            DnsNameKind::AliasPort(service, port[1..].to_owned())
        }
        _ => DnsNameKind::Outside,
    }
}

fn parse_service_name(name: &str, namespace: &str) -> Option<ServiceName> {
    ServiceName::new(name, Namespace::parse(namespace).ok()?).ok()
}

fn classify_clusterset_zone_name(head: &[&str]) -> DnsNameKind {
    const ZONE: DnsZone = DnsZone::ClusterSet;
    let head = match head {
        [] => return DnsNameKind::Apex(ZONE),
        ["dns-version"] => return DnsNameKind::Version,
        ["dns"] | ["ns", "dns"] | ["svc"] => return DnsNameKind::EmptyNonTerminal(ZONE),
        [head @ .., "svc"] => head,
        _ => return DnsNameKind::NxDomain(ZONE),
    };
    let (below, name, namespace) = match head {
        [namespace] => return DnsNameKind::Namespace((*namespace).to_owned()),
        [below @ .., name, namespace] => (below, *name, *namespace),
        [] => return DnsNameKind::EmptyNonTerminal(ZONE),
    };
    let Some(service) = parse_service_name(name, namespace) else {
        return DnsNameKind::NxDomain(ZONE);
    };
    match below {
        [] => DnsNameKind::Service(service),
        [port, transport] if port.starts_with('_') && transport.starts_with('_') => {
            DnsNameKind::Port(service, port[1..].to_owned(), transport[1..].to_owned())
        }
        [transport] if transport.starts_with('_') => DnsNameKind::Transport(service, transport[1..].to_owned()),
        [cluster] => DnsNameKind::Cluster(service, (*cluster).to_owned()),
        [hostname, cluster @ ..] => DnsNameKind::Endpoint(service, (*hostname).to_owned(), cluster.join(".")),
    }
}

fn classify_region_zone_name(head: &[&str]) -> DnsNameKind {
    const ZONE: DnsZone = DnsZone::Region;
    match head {
        [] => DnsNameKind::Apex(ZONE),
        ["dns"] | ["ns", "dns"] => DnsNameKind::EmptyNonTerminal(ZONE),
        [region] | ["svc", region] => DnsNameKind::RegionName((*region).to_owned()),
        [namespace, "svc", region] => DnsNameKind::RegionNamespace((*namespace).to_owned(), (*region).to_owned()),
        [name, namespace, "svc", region] => match (parse_service_name(name, namespace), RegionId::parse(region)) {
            (Some(service), Ok(region)) => DnsNameKind::RegionService(region, service),
            _ => DnsNameKind::NxDomain(ZONE),
        },
        _ => DnsNameKind::NxDomain(ZONE),
    }
}
