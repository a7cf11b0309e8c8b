//! The index of pods, Services and EndpointSlices, and its queries. `update` applies watch events.

mod topology;
mod update;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
    ops::RangeInclusive,
    sync::Arc,
};

use mesh::model::{Labels, ServiceAccount};
use tokio::time::Instant;

pub(super) use self::update::IndexedObject;
use super::{
    ingress_policy::{IngressPolicy, find_open_ports},
    objects::{EndpointConditions, ObjectName, PodInfo, ServiceInfo, SliceEndpoint, SliceInfo},
};

/// The kinds of objects in the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchedKind {
    Pods,
    Services,
    EndpointSlices,
    NetworkPolicies,
    Nodes,
}

impl WatchedKind {
    /// The resource's name in RBAC rules.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pods => "pods",
            Self::Services => "services",
            Self::EndpointSlices => "endpointslices",
            Self::NetworkPolicies => "networkpolicies",
            Self::Nodes => "nodes",
        }
    }
}

/// The progress of one kind's watch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WatchStatus {
    /// When the last complete list was requested. Until there is one, a missing object may still exist.
    pub listed_at: Option<Instant>,
    /// The highest `resourceVersion` in that list and the events after it.
    pub resource_version: u64,
    /// Whether the API server keeps refusing to list or watch the kind.
    pub is_forbidden: bool,
}

impl WatchStatus {
    #[must_use]
    pub fn is_synced(&self) -> bool {
        self.listed_at.is_some()
    }
}

/// The pods and Services that may have changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiscoveryChanges {
    /// Anything may have changed, including a [`WatchStatus`]. The sets are then incomplete.
    pub is_everything: bool,
    /// Pods that changed, or whose endpoints in an EndpointSlice did.
    pub pods: BTreeSet<ObjectName>,
    /// Services that changed, or whose EndpointSlices, endpoints' pods or selected service accounts did.
    pub services: BTreeSet<ObjectName>,
}

impl DiscoveryChanges {
    #[must_use]
    pub fn everything() -> Self {
        Self {
            is_everything: true,
            ..Self::default()
        }
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.is_everything && self.pods.is_empty() && self.services.is_empty()
    }

    pub fn merge(&mut self, other: &Self) {
        self.is_everything |= other.is_everything;
        self.pods.extend(other.pods.iter().cloned());
        self.services.extend(other.services.iter().cloned());
    }
}

/// One endpoint of a Service.
#[derive(Clone, Copy, Debug)]
pub struct ServiceEndpoint<'a> {
    /// The EndpointSlice, which has the endpoint's ports.
    pub slice: &'a SliceInfo,
    pub endpoint: &'a SliceEndpoint,
    /// The pod that the endpoint names, or else the one that has its address. `None` while `endpoint.pod` is set means
    /// that the pod is gone, or that the watch of pods is behind.
    pub pod: Option<&'a PodInfo>,
}

/// What the EndpointSlices of one Service say about a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceMembership {
    pub service: ObjectName,
    pub conditions: EndpointConditions,
    /// The pod's port for each name of a Service port.
    pub ports: BTreeMap<Box<str>, u16>,
    pub hostname: Option<Box<str>>,
}

/// The number of pods with each combination of labels and service account. These pods share the key's labels.
type PodGroups = HashMap<(Labels, ServiceAccount), usize>;

/// The cluster's pods, Services and EndpointSlices. Its size follows the cluster's.
#[derive(Debug, Default)]
pub struct DiscoveryIndex {
    statuses: [WatchStatus; 5],
    pods: HashMap<ObjectName, Arc<PodInfo>>,
    /// An address has several pods if it is reused before the previous pod's last events arrive.
    pods_by_address: HashMap<IpAddr, Vec<Arc<PodInfo>>>,
    pod_groups_by_namespace: HashMap<Arc<str>, PodGroups>,
    services: BTreeMap<ObjectName, ServiceInfo>,
    slices: HashMap<ObjectName, Arc<SliceInfo>>,
    slices_by_service: HashMap<ObjectName, Vec<Arc<SliceInfo>>>,
    slices_by_address: HashMap<IpAddr, Vec<Arc<SliceInfo>>>,
    ingress_policies: BTreeMap<ObjectName, IngressPolicy>,
    zones_by_node: HashMap<Arc<str>, String>,
}

impl DiscoveryIndex {
    #[must_use]
    pub fn status(&self, kind: WatchedKind) -> WatchStatus {
        self.statuses[kind as usize]
    }

    /// Whether pods, Services and EndpointSlices have been listed.
    #[must_use]
    pub fn is_synced(&self) -> bool {
        let kinds = [WatchedKind::Pods, WatchedKind::Services, WatchedKind::EndpointSlices];
        kinds.into_iter().all(|kind| self.status(kind).is_synced())
    }

    #[must_use]
    pub fn pod(&self, name: &ObjectName) -> Option<&PodInfo> {
        self.pods.get(name).map(Arc::as_ref)
    }

    /// The pod that has an address; never one on the host network. A terminating pod yields to another one.
    #[must_use]
    pub fn pod_by_address(&self, address: IpAddr) -> Option<&PodInfo> {
        let pods = self.pods_by_address.get(&address)?.iter().map(Arc::as_ref);
        pods.max_by_key(|pod| (!pod.is_terminating, pod.resource_version))
    }

    #[doc(hidden)]
    #[must_use]
    pub fn list_pod_addresses(&self) -> Vec<IpAddr> {
        self.pods_by_address.keys().copied().collect()
    }

    /// Whether an address is that of a node on which a pod runs. Scans all pods.
    #[must_use]
    pub fn is_node_address(&self, address: IpAddr) -> bool {
        self.pods.values().any(|pod| pod.node_addresses.contains(&address))
    }

    #[must_use]
    pub fn service(&self, name: &ObjectName) -> Option<&ServiceInfo> {
        self.services.get(name)
    }

    /// All Services, sorted by namespace and name.
    pub fn services(&self) -> impl Iterator<Item = &ServiceInfo> {
        self.services.values()
    }

    /// A Service's endpoints, sorted by address. An address appears once for each set of ports, even while it is in two
    /// slices. A dual-stack pod appears with each of its addresses.
    #[must_use]
    pub fn endpoints(&self, service: &ObjectName) -> Vec<ServiceEndpoint<'_>> {
        let mut endpoints = Vec::new();
        for slice in self.slices_by_service.get(service).into_iter().flatten() {
            endpoints.extend(slice.endpoints.iter().map(|endpoint| ServiceEndpoint {
                slice,
                endpoint,
                pod: self.endpoint_pod(endpoint),
            }));
        }
        endpoints.sort_by_key(|found| {
            let preference = std::cmp::Reverse(found.endpoint.conditions.preference());
            (
                found.endpoint.address,
                &found.slice.ports,
                preference,
                &found.slice.name,
            )
        });
        endpoints.dedup_by_key(|found| (found.endpoint.address, &found.slice.ports));
        endpoints
    }

    /// The Services of a pod's namespace whose EndpointSlices list it, sorted by name. If several slices of a Service
    /// do, the ports of all count, with the best conditions.
    #[must_use]
    pub fn memberships(&self, pod: &PodInfo) -> Vec<ServiceMembership> {
        let mut by_service = BTreeMap::new();
        for (slice, endpoint) in self.endpoints_at(&pod.addresses) {
            let is_own = self.endpoint_pod(endpoint).is_some_and(|found| found.name == pod.name);
            if !is_own || slice.service.namespace != pod.name.namespace {
                continue;
            }
            let membership = by_service.entry(&slice.service).or_insert_with(|| ServiceMembership {
                service: slice.service.clone(),
                conditions: endpoint.conditions,
                ports: BTreeMap::new(),
                hostname: endpoint.hostname.clone(),
            });
            if endpoint.conditions.preference() > membership.conditions.preference() {
                membership.conditions = endpoint.conditions;
            }
            membership.ports.extend(slice.ports.iter().cloned());
        }
        by_service.into_values().collect()
    }

    /// The TCP ports that a pod's NetworkPolicies open to everybody who may reach its sidecar's inbound port.
    #[must_use]
    pub fn open_ports(&self, pod: &PodInfo) -> Vec<RangeInclusive<u16>> {
        let policies = self.ingress_policies.range(ObjectName::new(&pod.name.namespace, "")..);
        let own = policies.take_while(|(name, _)| name.namespace == pod.name.namespace);
        find_open_ports(own.map(|(_, policy)| policy), &pod.labels)
    }

    /// The service accounts of the pods that a Service's selector matches, whether or not a slice lists them yet.
    pub fn selected_accounts<'a>(&'a self, service: &'a ServiceInfo) -> impl Iterator<Item = &'a ServiceAccount> {
        let groups = self.pod_groups_by_namespace.get(&service.name.namespace);
        let groups = groups.into_iter().flat_map(HashMap::keys);
        groups.filter_map(|(labels, account)| service.selects(labels).then_some(account))
    }

    /// Whether a pod declares the Service single-active. False while an endpoint has no sidecar, because only the cluster
    /// IP may lead to that one.
    pub(crate) fn is_single_active(&self, service: &ObjectName) -> bool {
        let groups = self.pod_groups_by_namespace.get(&service.namespace);
        let mut groups = groups.into_iter().flat_map(HashMap::keys);
        let lacks_sidecar = |it: &ServiceEndpoint<'_>| it.pod.map_or(it.endpoint.pod.is_none(), |pod| !pod.has_sidecar);
        groups.any(|(labels, _)| labels.declares_single_active(&service.name))
            && !self.endpoints(service).iter().any(lacks_sidecar)
    }

    fn endpoints_at<'a>(&'a self, addresses: &'a [IpAddr]) -> impl Iterator<Item = (&'a SliceInfo, &'a SliceEndpoint)> {
        addresses.iter().flat_map(|address| {
            let slices = self.slices_by_address.get(address).into_iter().flatten();
            slices.flat_map(|slice| slice.endpoints_at(*address).map(|endpoint| (&**slice, endpoint)))
        })
    }

    fn endpoint_pod(&self, endpoint: &SliceEndpoint) -> Option<&PodInfo> {
        let Some(named) = &endpoint.pod else {
            return self.pod_by_address(endpoint.address);
        };
        let pod = self.pod(&named.name)?;
        let is_same = named.uid.as_ref().is_none_or(|uid| *uid == pod.uid);
        (is_same && pod.addresses.contains(&endpoint.address)).then_some(pod)
    }
}
