//! Looks up the DNS records of a name in a `View`. Message encoding and sockets are handled elsewhere.
//! Deterministic, no I/O.

mod cluster_local;
pub(super) mod consul;
pub(super) mod endpoint_name;

use std::{cmp::Ordering, collections::BTreeSet, net::IpAddr};

use hickory_proto::rr::{
    Name, RData, Record, RecordType,
    rdata::{NS, SRV, TXT},
};

use super::name::{DnsNameKind, DnsZone, classify_dns_name};
use crate::{
    model::{
        Endpoint, EndpointState, Locality, Namespace, PodAddresses, RegionId, Service, ServiceEntry, ServiceName,
        Timestamp, View, is_virtual_address,
    },
    route::{FailoverPolicies, rank_peer_region},
};

/// TTL of the `dns-version` record, as given in the specification. The version only changes with a release.
const VERSION_TTL_SECONDS: u32 = 28_800;
/// The implemented version of the multicluster DNS specification.
const VERSION: &str = "1.0.0";

/// Per-query inputs to a lookup, other than the view.
#[derive(Clone, Copy, Debug)]
pub struct QueryContext<'a> {
    /// The client's locality. Closer endpoints are listed first.
    pub from: &'a Locality,
    /// The current time, which determines the traffic overrides that are active.
    pub now: Timestamp,
    /// Arbitrary number that rotates equally close endpoints, to spread clients that pick the first record.
    pub shuffle: u64,
    /// TTL in seconds of all records except `dns-version`.
    pub ttl: u32,
    /// Virtual pod addresses of the client's proxy. With `None`, real pod addresses are returned.
    pub pods: Option<&'a PodAddresses>,
    /// The namespace in which a bare service name is looked up.
    pub search: Option<&'a Namespace>,
}

impl QueryContext<'_> {
    pub(super) fn classify(&self, labels: &[&str]) -> DnsNameKind {
        match (labels, self.search) {
            ([bare], Some(namespace)) => match classify_dns_name(&[bare, namespace.as_str()]) {
                alias @ DnsNameKind::Alias(_) => alias,
                _ => classify_dns_name(labels),
            },
            _ => classify_dns_name(labels),
        }
    }

    /// False for a virtual address in a family that the client has no route for.
    pub(super) fn can_reach(&self, address: IpAddr) -> bool {
        !is_virtual_address(address) || self.pods.is_none_or(|pods| pods.has_family_of(address))
    }
}

/// The result of looking up a name.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum DnsZoneLookup {
    /// The name is outside the mesh zones.
    Outside,
    /// The name does not exist.
    NxDomain(DnsZone),
    /// The lookup needs this service's endpoints, which are not in the view.
    EndpointsNotLoaded(ServiceName),
    /// The name exists. Empty `answers` means NODATA.
    Records {
        /// The authoritative zone.
        zone: DnsZone,
        answers: Vec<Record>,
        /// Addresses of SRV targets. May be omitted if they do not fit.
        additionals: Vec<Record>,
    },
}

/// Looks up the records of type `kind` for `name`.
pub(super) fn find_records(view: &View, context: QueryContext<'_>, name: &Name, kind: RecordType) -> DnsZoneLookup {
    let lowercase = |label| String::from_utf8_lossy(label).to_ascii_lowercase();
    let labels: Vec<String> = name.iter().map(lowercase).collect();
    let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
    let search = DnsRecordSearch {
        view,
        context,
        name,
        kind,
    };
    search.resolve(context.classify(&labels))
}

struct DnsRecordSearch<'a> {
    view: &'a View,
    context: QueryContext<'a>,
    name: &'a Name,
    kind: RecordType,
}

impl DnsRecordSearch<'_> {
    fn resolve(&self, name_kind: DnsNameKind) -> DnsZoneLookup {
        const SET: DnsZone = DnsZone::ClusterSet;
        match name_kind {
            DnsNameKind::Outside => DnsZoneLookup::Outside,
            DnsNameKind::NxDomain(zone) => DnsZoneLookup::NxDomain(zone),
            DnsNameKind::EmptyNonTerminal(zone) => empty_lookup(zone),
            DnsNameKind::Apex(zone) => self.apex_records(zone),
            DnsNameKind::Version if self.kind != RecordType::TXT => empty_lookup(SET),
            DnsNameKind::Version => {
                let version = RData::TXT(TXT::try_from(VERSION.to_owned()).expect("the version is short"));
                let record = Record::from_rdata(self.name.clone(), VERSION_TTL_SECONDS, version);
                lookup_with_answers(SET, vec![record])
            }
            // A service whose endpoints are not loaded may exist, so its parent names must not be NXDOMAIN.
            DnsNameKind::Namespace(namespace) => self.namespace_records(SET, &namespace, |name, entry| {
                let may_exist =
                    |service| service_exists(self.view, service, entry) || !self.view.holds_endpoints_of(name);
                entry.service.as_deref().is_some_and(may_exist)
            }),
            DnsNameKind::Alias(service) if self.view.service(&service).is_none() => DnsZoneLookup::Outside,
            DnsNameKind::Alias(service) => {
                self.with_service(&service, |service, entry| self.alias_records(service, entry))
            }
            DnsNameKind::AliasEndpoint(service, hostname) => self.alias_endpoint_records(&service, &hostname),
            DnsNameKind::AliasPort(service, port) => self.alias_port_records(&service, &port),
            DnsNameKind::Service(service) => {
                self.with_service(&service, |service, entry| self.service_records(service, entry))
            }
            DnsNameKind::Transport(service, transport) => self.with_service(&service, |service, _| {
                let has_named_port = service.ports.iter().any(|port| !port.name.is_empty());
                nodata_or_nxdomain(SET, transport == "tcp" && has_named_port)
            }),
            DnsNameKind::Port(service, port, transport) => self.with_service(&service, |service, entry| {
                if transport != "tcp" || !service.ports.iter().any(|it| it.name.eq_ignore_ascii_case(&port)) {
                    return DnsZoneLookup::NxDomain(SET);
                }
                self.srv_records(service, entry, Some(&port))
            }),
            DnsNameKind::Cluster(service, cluster) => self.with_service(&service, |service, entry| {
                // The specification gives this name no records. If endpoint names exist below it, return NODATA:
                // NXDOMAIN would make resolvers that follow RFC 8020 deny those names too.
                nodata_or_nxdomain(
                    SET,
                    headless_endpoints(self.view, service, entry, &cluster).next().is_some(),
                )
            }),
            DnsNameKind::Endpoint(service, hostname, cluster) => self.with_service(&service, |service, entry| {
                let named =
                    headless_endpoints(self.view, service, entry, &cluster).filter(|it| endpoint_label(it) == hostname);
                self.endpoint_address_records(SET, &named.collect::<Vec<_>>())
            }),
            DnsNameKind::RegionName(region) => nodata_or_nxdomain(DnsZone::Region, self.knows_region(&region)),
            DnsNameKind::RegionNamespace(namespace, region) => {
                self.namespace_records(DnsZone::Region, &namespace, |name, entry| {
                    let is_unloaded = || !self.view.holds_endpoints_of(name) && self.knows_region(&region);
                    !self.endpoints_in_region(entry, &region).is_empty() || is_unloaded()
                })
            }
            DnsNameKind::RegionService(region, service) => self.region_records(&region, &service),
        }
    }

    fn region_records(&self, region: &RegionId, name: &ServiceName) -> DnsZoneLookup {
        let Some((service, entry)) = self.view.service(name) else {
            return DnsZoneLookup::NxDomain(DnsZone::Region);
        };
        if self.knows_region(region.as_str()) && !self.view.holds_endpoints_of(name) {
            return DnsZoneLookup::EndpointsNotLoaded(name.clone());
        }

        let endpoints = self.endpoints_in_region(entry, region.as_str());
        match self.context.pods {
            // Only the endpoints of a headless service take the service's ports at their own addresses.
            Some(pods) if !service.headless && !endpoints.is_empty() => {
                let addresses = service
                    .virtual_ips
                    .iter()
                    .map(|ip| pods.swap_region_address(*ip, region));
                self.address_records(DnsZone::Region, addresses)
            }
            _ => self.endpoint_address_records(DnsZone::Region, &endpoints),
        }
    }

    fn apex_records(&self, zone: DnsZone) -> DnsZoneLookup {
        let record = match self.kind {
            RecordType::SOA => zone.soa_record(self.view, self.context.ttl),
            RecordType::NS => Record::from_rdata(zone.origin(), self.context.ttl, RData::NS(NS(zone.name_server()))),
            _ => return empty_lookup(zone),
        };
        lookup_with_answers(zone, vec![record])
    }

    /// NODATA if `exists` is true for any service in the namespace, otherwise NXDOMAIN.
    fn namespace_records(
        &self,
        zone: DnsZone,
        namespace: &str,
        exists: impl Fn(&ServiceName, &ServiceEntry) -> bool,
    ) -> DnsZoneLookup {
        let found = self
            .view
            .services_in(namespace)
            .any(|(name, entry)| exists(name, entry));
        nodata_or_nxdomain(zone, found)
    }

    fn with_service(
        &self,
        name: &ServiceName,
        found: impl FnOnce(&Service, &ServiceEntry) -> DnsZoneLookup,
    ) -> DnsZoneLookup {
        match self.view.service(name) {
            Some((service, _)) if service.headless && !self.view.holds_endpoints_of(name) => {
                DnsZoneLookup::EndpointsNotLoaded(name.clone())
            }
            // A headless service without ready endpoints is NXDOMAIN.
            Some((service, entry)) if service_exists(self.view, service, entry) => found(service, entry),
            _ => DnsZoneLookup::NxDomain(DnsZone::ClusterSet),
        }
    }

    fn service_records(&self, service: &Service, entry: &ServiceEntry) -> DnsZoneLookup {
        if self.kind == RecordType::SRV {
            return self.srv_records(service, entry, None);
        }
        if service.headless {
            return self.endpoint_address_records(
                DnsZone::ClusterSet,
                &self.select_endpoints(ready_endpoints(self.view, entry)),
            );
        }
        self.address_records(DnsZone::ClusterSet, service.virtual_ips.iter().copied())
    }

    /// SRV records of one named port, or of all; one for each port and target.
    fn srv_records(&self, service: &Service, entry: &ServiceEntry, port: Option<&str>) -> DnsZoneLookup {
        if self.kind != RecordType::SRV {
            return empty_lookup(DnsZone::ClusterSet);
        }
        let endpoints = self.select_endpoints(ready_endpoints(self.view, entry).filter(|_| service.headless));
        self.srv_records_for(service, &endpoints, port, clusterset_target)
    }

    /// SRV records that point to `endpoints` if the service is headless, and otherwise to the service itself.
    fn srv_records_for(
        &self,
        service: &Service,
        endpoints: &[&Endpoint],
        port: Option<&str>,
        name_target: fn(&ServiceName, Option<&Endpoint>) -> Option<Name>,
    ) -> DnsZoneLookup {
        let mut targets: Vec<(u16, u16, Name, IpAddr)> = Vec::new();
        if service.headless {
            for &endpoint in endpoints {
                // Use the locality tier as priority, so RFC 2782 clients try the closest endpoints first.
                let tier = self.locality_tier(endpoint);
                let Some(target) = name_target(&service.name, Some(endpoint)) else {
                    continue; // Names over 255 bytes cannot be encoded.
                };
                let weight = endpoint.weight.min(1000) as u16;
                let addresses = self.reachable_addresses(endpoint).into_iter();
                targets.extend(addresses.map(|address| (tier, weight, target.clone(), address)));
            }
        } else if let Some(target) = name_target(&service.name, None) {
            let addresses = service.virtual_ips.iter();
            targets.extend(addresses.map(|address| (0, 100, target.clone(), *address)));
        }
        let named = service.ports.iter().filter(|it| !it.name.is_empty());
        let (mut seen, mut answers) = (BTreeSet::new(), Vec::new());
        for port in named.filter(|it| port.is_none_or(|port| it.name.eq_ignore_ascii_case(port))) {
            for (priority, weight, target, _) in &targets {
                if seen.insert((port.number, target.clone())) {
                    let srv = SRV::new(*priority, *weight, port.number, target.clone());
                    answers.push(Record::from_rdata(self.name.clone(), self.context.ttl, RData::SRV(srv)));
                }
            }
        }
        let (mut seen_addresses, mut additionals) = (BTreeSet::new(), Vec::new());
        for (.., target, address) in targets.iter().filter(|_| !answers.is_empty()) {
            if self.context.can_reach(*address) && seen_addresses.insert((target.clone(), *address)) {
                additionals.push(Record::from_rdata(target.clone(), self.context.ttl, (*address).into()));
            }
        }
        DnsZoneLookup::Records {
            zone: DnsZone::ClusterSet,
            answers,
            additionals,
        }
    }

    /// Selects a region's usable endpoints: `Ready` first, then `Serving` as a fallback.
    fn endpoints_in_region<'e>(&'e self, entry: &'e ServiceEntry, region: &str) -> Vec<&'e Endpoint> {
        let able = |state| matches!(state, EndpointState::Ready | EndpointState::Serving);
        let endpoints = allowed_endpoints(self.view, entry);
        let in_region = endpoints.filter(|it: &&Endpoint| it.locality.region.as_str() == region);
        self.select_endpoints(in_region.filter(|it| able(it.state)))
    }

    /// Sorts endpoints by state and locality, and rotates equal ones.
    fn select_endpoints<'e>(&self, endpoints: impl Iterator<Item = &'e Endpoint>) -> Vec<&'e Endpoint> {
        let mut endpoints: Vec<_> = endpoints.collect();
        if endpoints.is_empty() {
            return endpoints;
        }
        let turn = (self.context.shuffle % endpoints.len() as u64) as usize;
        endpoints.rotate_left(turn);
        let order = FailoverPolicies::for_service(self.view, &endpoints[0].service).order();
        endpoints.sort_by(|one, other| {
            let by_tier = || self.locality_tier(one).cmp(&self.locality_tier(other));
            let by_state_and_tier = one.state.cmp(&other.state).then_with(by_tier);
            by_state_and_tier.then_with(|| self.compare_regions(order, one, other))
        });
        endpoints
    }

    /// Ranks an endpoint's locality: 0 is the same zone, 1 the same region, 2 another region, and 3 an endpoint that a
    /// drill fully evacuates or has cut off.
    fn locality_tier(&self, endpoint: &Endpoint) -> u16 {
        let (here, there) = (self.context.from, &endpoint.locality);
        let (view, now) = (self.view, self.context.now);
        if view.evacuated_percent(endpoint, now) >= 100 || view.is_data_link_cut(&here.region, &there.region, now) {
            3
        } else if here == there {
            0
        } else {
            1 + u16::from(here.region != there.region)
        }
    }

    /// Orders remote regions as in `order`, then by round-trip time. Unmeasured regions come last, ordered by name.
    fn compare_regions(&self, order: &[RegionId], one: &Endpoint, other: &Endpoint) -> Ordering {
        let rank = |endpoint: &Endpoint| rank_peer_region(self.view, order, &endpoint.locality.region);
        rank(one).cmp(&rank(other))
    }

    fn endpoint_address_records(&self, zone: DnsZone, endpoints: &[&Endpoint]) -> DnsZoneLookup {
        if endpoints.is_empty() {
            return DnsZoneLookup::NxDomain(zone);
        }
        let addresses = endpoints.iter().flat_map(|endpoint| self.reachable_addresses(endpoint));
        self.address_records(zone, addresses)
    }

    /// Returns the addresses at which the client can reach `endpoint`.
    fn reachable_addresses(&self, endpoint: &Endpoint) -> Vec<IpAddr> {
        match self.context.pods {
            None => vec![endpoint.address],
            // A gateway forwards only to proxies.
            Some(pods) if endpoint.is_direct() && !pods.is_local(endpoint) => Vec::new(),
            Some(pods) => pods.published_addresses(endpoint),
        }
    }

    /// Builds deduplicated records for the addresses of the queried family, in the given order.
    fn address_records(&self, zone: DnsZone, addresses: impl Iterator<Item = IpAddr>) -> DnsZoneLookup {
        let mut seen = BTreeSet::new();
        let addresses = addresses.filter(|address| self.context.can_reach(*address));
        let data = addresses.filter(|address| seen.insert(*address)).map(RData::from);
        let queried = data.filter(|data| data.record_type() == self.kind);
        let answers = queried.map(|data| Record::from_rdata(self.name.clone(), self.context.ttl, data));
        lookup_with_answers(zone, answers.collect())
    }

    fn knows_region(&self, region: &str) -> bool {
        let own = self.view.region().is_some_and(|own| own.as_str() == region);
        own || self.view.regions().any(|status| status.region.as_str() == region)
    }
}

fn service_exists(view: &View, service: &Service, entry: &ServiceEntry) -> bool {
    !service.headless || ready_endpoints(view, entry).next().is_some()
}

/// The ready endpoints in one cluster, if the service is headless.
fn headless_endpoints<'e>(
    view: &'e View,
    service: &Service,
    entry: &'e ServiceEntry,
    cluster: &str,
) -> impl Iterator<Item = &'e Endpoint> {
    ready_endpoints(view, entry).filter(move |endpoint| service.headless && endpoint.cluster.as_str() == cluster)
}

/// Iterates over the endpoints of a service that no FailoverPolicy excludes.
fn allowed_endpoints<'a>(view: &'a View, entry: &'a ServiceEntry) -> impl Iterator<Item = &'a Endpoint> {
    let first = entry.endpoints.values().next();
    let policies = first.map_or_else(FailoverPolicies::default, |first| {
        FailoverPolicies::for_service(view, &first.service)
    });
    let endpoints = entry.endpoints.values().map(AsRef::as_ref);
    endpoints.filter(move |endpoint: &&Endpoint| policies.excluded_by(&endpoint.locality.region).is_none())
}

fn ready_endpoints<'a>(view: &'a View, entry: &'a ServiceEntry) -> impl Iterator<Item = &'a Endpoint> {
    allowed_endpoints(view, entry).filter(|endpoint| endpoint.state == EndpointState::Ready)
}

fn lookup_with_answers(zone: DnsZone, answers: Vec<Record>) -> DnsZoneLookup {
    DnsZoneLookup::Records {
        zone,
        answers,
        additionals: Vec::new(),
    }
}

fn empty_lookup(zone: DnsZone) -> DnsZoneLookup {
    lookup_with_answers(zone, Vec::new())
}

/// NODATA if the name exists, otherwise NXDOMAIN.
fn nodata_or_nxdomain(zone: DnsZone, exists: bool) -> DnsZoneLookup {
    if exists {
        empty_lookup(zone)
    } else {
        DnsZoneLookup::NxDomain(zone)
    }
}

/// Returns an endpoint's DNS label: its hostname, or else its address with dashes, as the conformance tests expect.
fn endpoint_label(endpoint: &Endpoint) -> String {
    if endpoint.hostname.is_empty() {
        endpoint.address.to_string().replace(['.', ':'], "-")
    } else {
        endpoint.hostname.to_ascii_lowercase()
    }
}

/// `<service>.<namespace>.svc.<zone>.local`.
fn build_service_name(service: &ServiceName, zone: &str) -> Option<Name> {
    let labels = [service.name(), service.namespace().as_str(), "svc", zone, "local"];
    Name::from_labels(labels.map(str::as_bytes)).ok()
}

/// The SRV target of a service, or of one of its endpoints, in `clusterset.local`.
fn clusterset_target(service: &ServiceName, endpoint: Option<&Endpoint>) -> Option<Name> {
    let name = build_service_name(service, "clusterset")?;
    let Some(endpoint) = endpoint else { return Some(name) };
    let name = name.prepend_label(endpoint.cluster.as_str()).ok()?;
    name.prepend_label(endpoint_label(endpoint).as_str()).ok()
}
