//! Addresses at which an application reaches individual pods. Pods in other clusters get virtual addresses, since
//! cluster networks may overlap. Deterministic, no I/O.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use super::{
    ClusterId, Endpoint, RegionId,
    service::{VIRTUAL_POD_V4_OCTET, VIRTUAL_POD_V6_PREFIX, VIRTUAL_V4, VIRTUAL_V6},
};

/// The label that holds the Kubernetes node of a client or endpoint.
pub const NODE_LABEL: &str = "isthmus.dev/node";

/// Marks a workload whose headless services use one port number for different applications.
#[doc(hidden)]
pub const SHARED_PORT_LABEL: &str = "isthmus.dev/shared-port";

/// Maps endpoints to pod addresses. Shared by a proxy's DNS server and its outbound path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodAddresses {
    local_cluster: ClusterId,
    key: u128,
    /// Set if the application runs in a Kubernetes pod.
    pod_families: Option<IpFamilies>,
}

/// The address families in which an application can open connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IpFamilies {
    Ipv4,
    Ipv6,
    Both,
}

impl PodAddresses {
    /// Creates the mapping. The hash `key` must be secret, or a peer region could craft a pod whose virtual address
    /// collides with another's.
    #[must_use]
    pub fn new(local_cluster: ClusterId, key: u128) -> Self {
        Self {
            local_cluster,
            key,
            pod_families: None,
        }
    }

    /// Marks the application as running in a Kubernetes pod that has these address families.
    #[must_use]
    pub fn in_pod(mut self, families: IpFamilies) -> Self {
        self.pod_families = Some(families);
        self
    }

    /// The application's cluster, if it runs in a Kubernetes pod.
    #[must_use]
    pub fn kubernetes_cluster(&self) -> Option<&ClusterId> {
        self.pod_families.map(|_| &self.local_cluster)
    }

    /// Whether the application can open connections in the family of `address`.
    #[must_use]
    pub fn has_family_of(&self, address: IpAddr) -> bool {
        match self.pod_families {
            Some(IpFamilies::Ipv4) => address.is_ipv4(),
            Some(IpFamilies::Ipv6) => address.is_ipv6(),
            Some(IpFamilies::Both) | None => true,
        }
    }

    /// Whether the endpoint is in the local cluster.
    #[must_use]
    pub fn is_local(&self, endpoint: &Endpoint) -> bool {
        endpoint.cluster == self.local_cluster
    }

    /// The addresses that DNS returns: the pod's, unless those and a port do not identify the service.
    #[doc(hidden)]
    #[must_use]
    pub fn published_addresses(&self, endpoint: &Endpoint) -> Vec<IpAddr> {
        match endpoint.labels.get(SHARED_PORT_LABEL).is_some() && !endpoint.is_direct() {
            true => self.endpoint_addresses(endpoint).to_vec(),
            false => self.addresses_for(endpoint),
        }
    }

    /// Returns a local endpoint's real address, or else one virtual address per IP family.
    #[must_use]
    pub fn addresses_for(&self, endpoint: &Endpoint) -> Vec<IpAddr> {
        if self.is_local(endpoint) {
            return vec![endpoint.address];
        }
        self.hash_to_addresses((&endpoint.locality.region, &endpoint.cluster, endpoint.address))
            .to_vec()
    }

    /// The virtual addresses of one endpoint, even a local one. Unlike a pod's, they take the service's ports.
    #[must_use]
    pub fn endpoint_addresses(&self, endpoint: &Endpoint) -> [IpAddr; 2] {
        self.hash_to_addresses((&endpoint.service, &endpoint.id))
    }

    /// Maps a service's virtual address to the one that stands for the service in `region` alone, and back again.
    #[doc(hidden)]
    #[must_use]
    pub fn swap_region_address(&self, address: IpAddr, region: &RegionId) -> IpAddr {
        let (mask_v4, mask_v6) = self.hash_to_families(region);
        match address {
            IpAddr::V4(v4) => Ipv4Addr::from_bits(v4.to_bits() ^ VIRTUAL_V4.0.to_bits() ^ mask_v4.to_bits()).into(),
            IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() ^ VIRTUAL_V6.0.to_bits() ^ mask_v6.to_bits()).into(),
        }
    }

    fn hash_to_addresses(&self, subject: impl Hash) -> [IpAddr; 2] {
        let (v4, v6) = self.hash_to_families(subject);
        [v4.into(), v6.into()]
    }

    fn hash_to_families(&self, subject: impl Hash) -> (Ipv4Addr, Ipv6Addr) {
        let mut hasher = DefaultHasher::new();
        (self.key, subject).hash(&mut hasher);
        let hash = hasher.finish();
        let [second, third, ..] = hash.to_be_bytes();
        (
            Ipv4Addr::new(VIRTUAL_POD_V4_OCTET, second, third, (hash % 254) as u8 + 1),
            Ipv6Addr::from_bits(VIRTUAL_POD_V6_PREFIX | u128::from(hash)),
        )
    }
}
