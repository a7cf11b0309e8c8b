//! The names that Kubernetes gives a service in `cluster.local`, for services that may run in another cluster. The
//! cluster's own DNS is authoritative for that zone, so whatever the mesh cannot resolve is forwarded.

use hickory_proto::rr::{Name, RecordType};

use super::{
    DnsRecordSearch, DnsZone, DnsZoneLookup, allowed_endpoints, empty_lookup, endpoint_label, ready_endpoints,
};
use crate::model::{Endpoint, Service, ServiceEntry, ServiceName};

impl DnsRecordSearch<'_> {
    /// `<service>.<namespace>.svc.cluster.local`. A headless service with ready endpoints in this region resolves to
    /// those alone, whatever peers export.
    pub(super) fn alias_records(&self, service: &Service, entry: &ServiceEntry) -> DnsZoneLookup {
        if !service.headless {
            return self.service_records(service, entry);
        }
        let is_home = |endpoint: &&Endpoint| endpoint.locality.region == self.context.from.region;
        let home = self.select_endpoints(ready_endpoints(self.view, entry).filter(is_home));
        if home.is_empty() {
            self.service_records(service, entry)
        } else if self.kind == RecordType::SRV {
            self.srv_records_for(service, &home, None, super::clusterset_target)
        } else {
            self.endpoint_address_records(DnsZone::ClusterSet, &home)
        }
    }

    /// `<hostname>.<service>.<namespace>.svc.cluster.local`: one endpoint of a headless service.
    pub(super) fn alias_endpoint_records(&self, name: &ServiceName, hostname: &str) -> DnsZoneLookup {
        let Some((service, entry)) = self.view.service(name).filter(|(service, _)| service.headless) else {
            return DnsZoneLookup::Outside;
        };
        if !self.view.holds_endpoints_of(name) {
            return DnsZoneLookup::EndpointsNotLoaded(name.clone());
        }
        let mut named = self.primary_cluster_endpoints(service, entry);
        named.retain(|endpoint| endpoint_label(endpoint) == hostname);
        match self.endpoint_address_records(DnsZone::ClusterSet, &named) {
            // The mesh knows one address of a local pod; the cluster's DNS may know another.
            DnsZoneLookup::Records { answers, .. } if answers.is_empty() && self.is_in_own_cluster(named[0]) => {
                DnsZoneLookup::Outside
            }
            DnsZoneLookup::NxDomain(_) => DnsZoneLookup::Outside,
            found => found,
        }
    }

    /// `_<port>._tcp.<service>.<namespace>.svc.cluster.local`. Its targets are in `cluster.local` too, because clients
    /// such as MongoDB's reject targets in another domain.
    pub(super) fn alias_port_records(&self, name: &ServiceName, port: &str) -> DnsZoneLookup {
        let has_port = |service: &Service| service.ports.iter().any(|it| !it.name.is_empty() && it.name == port);
        let Some((service, entry)) = self.view.service(name).filter(|(service, _)| has_port(service)) else {
            return DnsZoneLookup::Outside;
        };
        if !self.view.holds_endpoints_of(name) {
            return DnsZoneLookup::EndpointsNotLoaded(name.clone());
        }
        let endpoints = self.primary_cluster_endpoints(service, entry);
        match endpoints.first() {
            None => DnsZoneLookup::Outside,
            Some(endpoint) if self.is_in_own_cluster(endpoint) => DnsZoneLookup::Outside,
            Some(_) if self.kind != RecordType::SRV => empty_lookup(DnsZone::ClusterSet),
            Some(_) => {
                let endpoints = self.select_endpoints(endpoints.into_iter());
                self.srv_records_for(service, &endpoints, Some(port), cluster_local_target)
            }
        }
    }

    /// The ready endpoints of the one cluster that these names refer to: the client's, or else one in its region if
    /// that defines the service, or else one in the oldest origin. Health plays no part in the choice, because `db-0`
    /// of another cluster is another database.
    pub(super) fn primary_cluster_endpoints<'e>(
        &'e self,
        service: &Service,
        entry: &'e ServiceEntry,
    ) -> Vec<&'e Endpoint> {
        let own = &self.context.from.region;
        let is_defined_here = service.origins.contains(own);
        let candidates =
            allowed_endpoints(self.view, entry).filter(|it| !is_defined_here || it.locality.region == *own);
        let primary = candidates.min_by_key(|&endpoint| {
            let age = service.origins.iter().position(|it| *it == endpoint.locality.region);
            (!self.is_in_own_cluster(endpoint), age, &endpoint.cluster)
        });
        let is_primary = |endpoint: &&Endpoint| primary.is_some_and(|primary| primary.cluster == endpoint.cluster);
        ready_endpoints(self.view, entry).filter(is_primary).collect()
    }

    fn is_in_own_cluster(&self, endpoint: &Endpoint) -> bool {
        self.context.pods.is_some_and(|pods| pods.is_local(endpoint))
    }
}

/// The SRV target of a service, or of one of its endpoints, in `cluster.local`.
fn cluster_local_target(service: &ServiceName, endpoint: Option<&Endpoint>) -> Option<Name> {
    let name = super::build_service_name(service, "cluster")?;
    match endpoint {
        Some(endpoint) => name.prepend_label(endpoint_label(endpoint).as_str()).ok(),
        None => Some(name),
    }
}
