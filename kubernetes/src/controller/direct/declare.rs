//! Reads the endpoints without a sidecar from a Service's EndpointSlices. Deterministic, no I/O.

use std::net::IpAddr;

use mesh::{
    limits::{DIRECT_ENDPOINTS, SERVICE_PORTS},
    model::{
        ClusterId, DirectSource, DirectTarget, DirectTls, EndpointState, FRONTED_ADDRESS_LABEL, KUBERNETES_ZONE_LABEL,
        Labels, Port, ServiceName, Zone, check_direct_address, fit_labels,
    },
    rules::personal_data,
};
use proto::{
    admin::v1::{DeclaredEndpoint, SetDirectEndpointsRequest},
    registry::v1 as pb,
};

use crate::discovery::{DiscoveryIndex, PodInfo, ServiceEndpoint, ServiceInfo};

/// What the registry is told about one Service. The default takes the Service out of the mesh.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct DirectService {
    pub(super) ports: Vec<Port>,
    headless: bool,
    pub(super) endpoints: Vec<DirectEndpoint>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DirectEndpoint {
    pub(super) address: IpAddr,
    pub(super) target: DirectTarget,
    pub(super) state: EndpointState,
    pub(super) labels: Labels,
    zone: Option<Zone>,
    hostname: Option<Box<str>>,
}

impl DirectService {
    /// Lists the endpoints that kube-proxy would use and no sidecar registers. If the Service's TLS annotations are
    /// invalid there are none, because plain text was not intended.
    pub(super) fn from_index(index: &DiscoveryIndex, service: &ServiceInfo) -> Self {
        let mut found = index.endpoints(&service.name);
        // A dual-stack pod is in a slice of each family, and must count once.
        let has_v4 = found.iter().any(|it| it.endpoint.address.is_ipv4());
        let is_v4 = service.cluster_ips.first().map_or(has_v4, IpAddr::is_ipv4);
        found.retain(|it| it.endpoint.address.is_ipv4() == is_v4);
        let read = |found: &ServiceEndpoint<'_>| read_endpoint(service, found, service.direct_tls.clone().ok()?);
        let ports = service.ports.iter().take(SERVICE_PORTS.max);
        let ports = ports.map(|port| Port::for_selected(&port.name, port.number, port.protocol));
        Self {
            ports: ports.collect(),
            headless: service.is_headless,
            endpoints: found.iter().filter_map(read).take(DIRECT_ENDPOINTS.max).collect(),
        }
    }

    pub(super) fn to_request(&self, service: &ServiceName, cluster: &ClusterId) -> SetDirectEndpointsRequest {
        let declare = |endpoint: &DirectEndpoint| DeclaredEndpoint {
            address: endpoint.address.to_string(),
            target: Some((&endpoint.target).into()),
            state: pb::EndpointState::from(endpoint.state).into(),
            zone: endpoint.zone.as_ref().map(ToString::to_string).unwrap_or_default(),
            weight: 0,
            labels: fit_labels(endpoint.labels.iter(), |_| false),
            hostname: endpoint.hostname.as_deref().unwrap_or_default().to_owned(),
        };
        SetDirectEndpointsRequest {
            service: service.to_string(),
            cluster: cluster.to_string(),
            ports: self.ports.iter().cloned().map(Into::into).collect(),
            headless: self.headless,
            endpoints: self.endpoints.iter().map(declare).collect(),
        }
    }
}

/// Whether a sidecar registers for the Service, or will once it runs.
pub(super) fn has_sidecar_endpoint(index: &DiscoveryIndex, service: &ServiceInfo) -> bool {
    let endpoints = index.endpoints(&service.name);
    endpoints
        .iter()
        .any(|it| find_own_pod(service, it).is_some_and(|pod| registers_itself(service, pod)))
}

/// A pod whose old sidecar cannot register is called in plain text, as kube-proxy would.
fn registers_itself(service: &ServiceInfo, pod: &PodInfo) -> bool {
    pod.has_sidecar && (!pod.has_legacy_sidecar || service.selects(&pod.labels))
}

/// An endpoint's pod, unless it is in another namespace: a sidecar registers only in its own.
fn find_own_pod<'a>(service: &ServiceInfo, found: &ServiceEndpoint<'a>) -> Option<&'a PodInfo> {
    found.pod.filter(|pod| pod.name.namespace == service.name.namespace)
}

fn read_endpoint(service: &ServiceInfo, found: &ServiceEndpoint<'_>, tls: Option<DirectTls>) -> Option<DirectEndpoint> {
    let (endpoint, pod) = (found.endpoint, find_own_pod(service, found));
    // A pod that is not known yet may have a sidecar.
    if endpoint.pod.is_some() && found.pod.is_none() || pod.is_some_and(|pod| registers_itself(service, pod)) {
        return None;
    }
    check_direct_address(endpoint.address).ok()?;
    // Others are left out instead of marked unhealthy, since clients try unhealthy endpoints as a last resort.
    let state = match endpoint.conditions.preference() {
        (true, _) => EndpointState::Ready,
        (false, true) => EndpointState::Serving,
        (false, false) => return None,
    };
    let ports = service.ports.iter().take(SERVICE_PORTS.max);
    let ports = ports.filter_map(|port| Some((port.number, found.slice.target_port(port)?)));
    let target = DirectTarget {
        ports: ports.collect(),
        tls,
        source: DirectSource::EndpointSlice,
    };
    // A pod must be in the same zone as with a sidecar, or clients would prefer its neighbors that have one.
    let zone = pod.map_or(endpoint.zone.as_deref(), |pod| pod.labels.get(KUBERNETES_ZONE_LABEL));
    let mut labels = pod.map(|pod| pod.labels.clone()).unwrap_or_default();
    if service.has_personal_data {
        labels = personal_data::tag_endpoint(&labels);
    }
    // Lets clients recognize the pod behind the shared proxy, which knows it by its first address.
    if let Some(first) = pod
        .and_then(|pod| pod.addresses.first())
        .filter(|first| **first != endpoint.address)
    {
        let first = first.to_string();
        labels = labels.iter().chain([(FRONTED_ADDRESS_LABEL, first.as_str())]).collect();
    }
    (!target.ports.is_empty()).then(|| DirectEndpoint {
        address: endpoint.address,
        target,
        state,
        labels: labels.iter().chain(endpoint.placement_labels(service)).collect(),
        zone: zone.and_then(|zone| zone.parse().ok()),
        hostname: endpoint.hostname.clone(),
    })
}
