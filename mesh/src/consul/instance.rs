//! An endpoint as an instance of a Consul service. Deterministic, no I/O.

use std::{net::SocketAddr, sync::Arc};

use serde::{Deserialize, Serialize};

use super::{InstanceMetadata, metadata::service_state_label};
use crate::{
    model::{Endpoint, EndpointState, Port, RegionId, Service, ServiceName, View},
    route::FailoverPolicies,
};

/// The status of a Consul check, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CheckStatus {
    Passing,
    Warning,
    Critical,
}

impl CheckStatus {
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            "passing" => Some(Self::Passing),
            "warning" => Some(Self::Warning),
            "critical" => Some(Self::Critical),
            _ => None,
        }
    }
}

/// One endpoint with one of its ports.
#[derive(Clone, Debug)]
pub struct ServiceInstance {
    pub service: Arc<Service>,
    pub endpoint: Arc<Endpoint>,
    /// Its `node` and `id` are never empty.
    pub metadata: InstanceMetadata,
    /// The service port: the registered one, or else 80, or else the lowest HTTP port, or else the lowest.
    pub port: u16,
}

impl ServiceInstance {
    /// The instances of a service in one region. Empty if a FailoverPolicy excludes the region.
    #[must_use]
    pub fn list(view: &View, name: &ServiceName, region: &RegionId) -> Vec<Self> {
        let is_allowed = FailoverPolicies::for_service(view, name).excluded_by(region).is_none();
        let Some((service, entry)) = view.service(name).filter(|_| is_allowed) else {
            return Vec::new();
        };
        let endpoints = entry.endpoints.values().filter(|it| it.locality.region == *region);
        endpoints.filter_map(|endpoint| Self::new(service, endpoint)).collect()
    }

    fn new(service: &Arc<Service>, endpoint: &Arc<Endpoint>) -> Option<Self> {
        let mut metadata = InstanceMetadata::from_labels(&endpoint.labels, &service.name);
        for name in [&mut metadata.node, &mut metadata.id] {
            if name.is_empty() {
                *name = endpoint.id.to_string();
            }
        }
        let rank = |it: &&Port| {
            (
                Some(it.number) != metadata.port,
                it.number != 80,
                !it.protocol.is_http(),
                it.number,
            )
        };
        let served = service
            .ports
            .iter()
            .filter(|port| endpoint.ports.contains(&port.number));
        let port = served.min_by_key(rank)?.number;
        Some(Self {
            service: Arc::clone(service),
            endpoint: Arc::clone(endpoint),
            metadata,
            port,
        })
    }

    #[must_use]
    pub fn status(&self) -> CheckStatus {
        let has_warning = self.endpoint.labels.get(&service_state_label(&self.endpoint.service)) == Some("warning");
        match self.endpoint.state {
            EndpointState::Ready if !self.endpoint.unverified && !has_warning => CheckStatus::Passing,
            EndpointState::Ready | EndpointState::Serving => CheckStatus::Warning,
            EndpointState::Draining | EndpointState::Maintenance | EndpointState::Unhealthy => CheckStatus::Critical,
        }
    }

    #[must_use]
    pub fn is_usable(&self) -> bool {
        self.status() != CheckStatus::Critical
    }

    /// Compares without case, as Consul does.
    #[must_use]
    pub fn has_tag(&self, tag: &str) -> bool {
        self.metadata.tags.iter().any(|own| own.eq_ignore_ascii_case(tag))
    }

    /// The `Meta` of the instance's node.
    #[must_use]
    pub fn node_meta(&self) -> [(&'static str, &str); 2] {
        [
            ("cluster", self.endpoint.cluster.as_str()),
            ("zone", self.endpoint.locality.zone.as_str()),
        ]
    }

    /// Where the application serves a service port inside its cluster, if that is known.
    #[must_use]
    pub fn application_address(&self, view: &View, port: u16) -> Option<SocketAddr> {
        let endpoint = &self.endpoint;
        let port = match (endpoint.direct_target(), self.metadata.applications.get(&port)) {
            (Some(target), _) => target.port(port)?,
            (None, Some(application)) if application.ip().is_loopback() => application.port(),
            (None, Some(application)) => return Some(*application),
            (None, None) => view
                .kubernetes_service(&endpoint.service, &endpoint.cluster)?
                .application_port(port)?,
        };
        Some(SocketAddr::new(
            endpoint.fronted_address().unwrap_or(endpoint.address),
            port,
        ))
    }
}
