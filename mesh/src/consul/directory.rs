//! Chooses the instances that a client sees, and an address for each that works for this client.
//!
//! Interchangeable instances share the service's address, so that routes and retries apply. If the client can tell them
//! apart or selects some, each gets its own: a connection meant for the tag `primary` must not reach a replica, even
//! one that registers later.

use std::{fmt, io, net::SocketAddr, sync::Arc};

use super::ServiceInstance;
use crate::model::{Endpoint, Namespace, PodAddresses, RegionId, ServiceName, View};

/// Which addresses Consul's clients get.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AddressMode {
    /// Virtual addresses, for a client whose traffic is captured.
    Virtual,
    /// Loopback ports of the proxy that forward to the virtual addresses.
    Loopback,
    /// The applications' own addresses, for scrapers. Instances in other clusters are omitted.
    Instance,
}

/// Opens loopback ports for [`AddressMode::Loopback`].
pub trait LoopbackForwarder: Send + Sync {
    /// Returns the port that forwards to `target`, a virtual address of `endpoint` or of its service.
    ///
    /// # Errors
    /// Fails if no more ports can be opened.
    fn forward(&self, target: SocketAddr, endpoint: &Arc<Endpoint>) -> io::Result<SocketAddr>;
}

/// The catalog as one workload's Consul clients see it.
#[derive(Clone)]
pub struct ConsulDirectory {
    pub region: RegionId,
    /// The namespace of bare service names.
    pub namespace: Namespace,
    pub addresses: AddressMode,
    /// Whether peers' instances are listed while this region has no usable one.
    pub failover: bool,
    /// The DNS servers for names in the zone that the mesh does not have.
    pub dns_forward: Vec<SocketAddr>,
    pub pods: PodAddresses,
    pub loopback: Arc<dyn LoopbackForwarder>,
}

impl fmt::Debug for ConsulDirectory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsulDirectory")
            .field("addresses", &self.addresses)
            .finish_non_exhaustive()
    }
}

/// Two directories are equal if they belong to the same proxy and give the same addresses.
impl PartialEq for ConsulDirectory {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.loopback, &other.loopback) && self.addresses == other.addresses
    }
}

impl ConsulDirectory {
    /// The instances in `region`, by default this one, that the client can reach.
    #[must_use]
    pub fn list_instances(&self, view: &View, name: &ServiceName, region: Option<&RegionId>) -> Vec<ServiceInstance> {
        let mut instances = ServiceInstance::list(view, name, region.unwrap_or(&self.region));
        if self.failover && region.is_none() && !instances.iter().any(ServiceInstance::is_usable) {
            let peers = view.regions().filter(|peer| peer.region != self.region);
            instances.extend(peers.flat_map(|peer| ServiceInstance::list(view, name, &peer.region)));
        }
        instances.retain(|instance| !self.own_addresses(view, instance).is_empty());
        instances
    }

    /// Whether `instances`, the result of [`Self::list_instances`] for `region`, can share the service's address.
    #[must_use]
    pub fn are_interchangeable(&self, instances: &[ServiceInstance], region: Option<&RegionId>) -> bool {
        let is_like_first = |other: &ServiceInstance| {
            let (first, metadata) = (&instances[0].metadata, &other.metadata);
            !other.service.headless && first.tags == metadata.tags && first.weights == metadata.weights
        };
        self.addresses != AddressMode::Instance
            && region.is_none_or(|region| *region == self.region)
            && instances.iter().all(is_like_first)
    }

    /// The addresses to give to the client, IPv4 first. `is_shared` asks for those of the service.
    ///
    /// # Errors
    /// Fails if a loopback port cannot be opened.
    pub fn find_addresses(
        &self,
        view: &View,
        instance: &ServiceInstance,
        is_shared: bool,
    ) -> io::Result<Vec<SocketAddr>> {
        let mut addresses: Vec<SocketAddr> = match is_shared {
            true => instance
                .service
                .virtual_ips
                .iter()
                .map(|ip| SocketAddr::new(*ip, instance.port))
                .collect(),
            false => self.own_addresses(view, instance),
        };
        addresses.retain(|address| self.pods.has_family_of(address.ip()));
        match addresses.first() {
            Some(target) if self.addresses == AddressMode::Loopback => {
                Ok(vec![self.loopback.forward(*target, &instance.endpoint)?])
            }
            _ => Ok(addresses),
        }
    }

    fn own_addresses(&self, view: &View, instance: &ServiceInstance) -> Vec<SocketAddr> {
        let (endpoint, port) = (&instance.endpoint, instance.port);
        if self.addresses == AddressMode::Instance || endpoint.is_direct() {
            return Vec::from_iter(
                instance
                    .application_address(view, port)
                    .filter(|_| self.pods.is_local(endpoint)),
            );
        }
        self.pods
            .endpoint_addresses(endpoint)
            .map(|ip| SocketAddr::new(ip, port))
            .to_vec()
    }
}
