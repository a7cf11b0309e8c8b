//! Gives the registry the cluster's pods and EndpointSlices.

use std::net::IpAddr;

use kubernetes::discovery::{ClusterDiscovery, DiscoveryIndex, ObjectName, PodInfo, ServiceMembership, WatchedKind};
use mesh::model::Namespace;
use proto::registry::v1 as pb;
use registry::pod_directory::{ClusterPod, PodDirectory, PodDirectoryError, PodSnapshot};
use tokio::{sync::watch, time::Instant};

pub(super) struct WatchedPodDirectory(pub(super) ClusterDiscovery);

impl PodDirectory for WatchedPodDirectory {
    fn pod_by_address(&self, address: IpAddr) -> Result<Option<ClusterPod>, PodDirectoryError> {
        self.0.read(|index| {
            require_listed(index, WatchedKind::Pods)?;
            Ok(index.pod_by_address(address).and_then(to_cluster_pod))
        })
    }

    fn pod_by_name(&self, namespace: &Namespace, name: &str) -> Result<Option<PodSnapshot>, PodDirectoryError> {
        let name = ObjectName::new(namespace.as_str(), name);
        self.0.read(|index| {
            let listed = [WatchedKind::Pods, WatchedKind::EndpointSlices].map(|kind| require_listed(index, kind));
            let (pods_listed_at, slices_listed_at) = match listed {
                [_, Err(forbidden @ PodDirectoryError::Forbidden(_))] => return Err(forbidden),
                [pods, slices] => (pods?, slices?),
            };
            let slices_version = index.status(WatchedKind::EndpointSlices).resource_version;
            Ok(index.pod(&name).and_then(|pod| {
                Some(PodSnapshot {
                    pod: ClusterPod {
                        labels: index.labels_with_zone(pod),
                        ..to_cluster_pod(pod)?
                    },
                    version: to_observed_version(pod.resource_version, pods_listed_at),
                    open_ports: find_open_ports(index, pod),
                    memberships: pb::PodMemberships {
                        version: Some(to_observed_version(slices_version, slices_listed_at)),
                        services: index.memberships(pod).into_iter().map(to_wire_membership).collect(),
                    },
                })
            }))
        })
    }

    fn watch_pod(&self, namespace: &Namespace, name: &str) -> watch::Receiver<()> {
        self.0.watch_pod(&ObjectName::new(namespace.as_str(), name))
    }

    fn list_addresses(&self) -> Result<Vec<IpAddr>, PodDirectoryError> {
        self.0.read(|index| {
            require_listed(index, WatchedKind::Pods)?;
            Ok(index.list_pod_addresses())
        })
    }

    fn is_cluster_ip(&self, address: IpAddr) -> Result<bool, PodDirectoryError> {
        self.0.read(|index| {
            require_listed(index, WatchedKind::Services)?;
            Ok(index.services().any(|service| service.cluster_ips.contains(&address)))
        })
    }

    fn is_node_address(&self, address: IpAddr) -> Result<bool, PodDirectoryError> {
        self.0.read(|index| {
            require_listed(index, WatchedKind::Pods)?;
            Ok(index.is_node_address(address))
        })
    }

    fn is_current(&self) -> bool {
        let kinds = [WatchedKind::Pods, WatchedKind::EndpointSlices];
        let is_listed = |index: &DiscoveryIndex| kinds.iter().all(|kind| require_listed(index, *kind).is_ok());
        !self.0.is_cut_off() && self.0.read(is_listed)
    }
}

/// Returns when a kind was last listed.
fn require_listed(index: &DiscoveryIndex, kind: WatchedKind) -> Result<Instant, PodDirectoryError> {
    let status = index.status(kind);
    if status.is_forbidden {
        return Err(PodDirectoryError::Forbidden(kind.as_str()));
    }
    status.listed_at.ok_or(PodDirectoryError::NotSynced)
}

/// No port is open if the NetworkPolicies may not be read.
fn find_open_ports(index: &DiscoveryIndex, pod: &PodInfo) -> Option<pb::OpenPorts> {
    let ranges = match require_listed(index, WatchedKind::NetworkPolicies) {
        Ok(_) => index.open_ports(pod),
        Err(PodDirectoryError::Forbidden(_)) => Vec::new(),
        Err(PodDirectoryError::NotSynced) => return None,
    };
    let ranges = ranges.into_iter().map(|range| pb::PortRange {
        first: (*range.start()).into(),
        last: (*range.end()).into(),
    });
    Some(pb::OpenPorts {
        ranges: ranges.collect(),
    })
}

fn to_observed_version(resource_version: u64, listed_at: Instant) -> pb::ObservedVersion {
    pb::ObservedVersion {
        resource_version,
        listed_ms_ago: u64::try_from(listed_at.elapsed().as_millis()).unwrap_or(u64::MAX),
    }
}

fn to_cluster_pod(pod: &PodInfo) -> Option<ClusterPod> {
    Some(ClusterPod {
        namespace: pod.name.namespace.parse().ok()?,
        name: pod.name.name.to_string(),
        service_account: pod.account.clone(),
        labels: pod.labels.clone(),
        addresses: pod.addresses.to_vec(),
        has_sidecar: pod.has_sidecar,
        is_terminating: pod.is_terminating,
    })
}

fn to_wire_membership(membership: ServiceMembership) -> pb::PodMembership {
    let ports = membership.ports.into_iter();
    pb::PodMembership {
        service: membership.service.name.to_string(),
        ready: membership.conditions.ready,
        serving: membership.conditions.serving,
        terminating: membership.conditions.terminating,
        ports: ports.map(|(name, number)| (name.into(), number.into())).collect(),
        hostname: membership.hostname.unwrap_or_default().into(),
    }
}
