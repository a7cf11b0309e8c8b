//! The zones of nodes, and the hints that Kubernetes derives from a Service's `trafficDistribution` or topology mode.

use k8s_openapi::api::core::v1::Node;
use kube::core::PartialObjectMeta;
use mesh::model::{HintExceptions, KUBERNETES_ZONE_LABEL, Labels, NODE_LABEL, NODE_ZONE_LABEL, TopologyHints};

use super::{
    super::objects::{ObjectName, PodInfo, ServiceInfo, SliceEndpoint},
    DiscoveryChanges, DiscoveryIndex, IndexedObject, ServiceEndpoint, WatchedKind,
};

/// Keeps a ServiceSelector small. Further endpoints serve their own node or zone.
const HINT_EXCEPTIONS_MAX: usize = 256;

impl DiscoveryIndex {
    /// A pod's labels and the zone of its node, which a pod cannot find out itself before Kubernetes 1.35.
    #[doc(hidden)]
    #[must_use]
    pub fn labels_with_zone(&self, pod: &PodInfo) -> Labels {
        match self.zones_by_node.get(&*pod.node) {
            Some(zone) => pod.labels.iter().chain([(NODE_ZONE_LABEL, zone.as_str())]).collect(),
            None => pod.labels.clone(),
        }
    }

    /// The hints that kube-proxy would follow.
    #[doc(hidden)]
    #[must_use]
    pub fn topology_hints(&self, service: &ServiceInfo) -> Option<TopologyHints> {
        let mut ready = self.endpoints(&service.name);
        ready.retain(|found| found.endpoint.conditions.ready);
        if ready.is_empty() || service.is_headless || service.is_node_local {
            return None;
        }
        let hints = TopologyHints {
            nodes: collect_exceptions(&ready, |it| (&it.hinted_nodes, it.node.as_deref())),
            zones: collect_exceptions(&ready, |it| (&it.hinted_zones, it.zone.as_deref())),
        };
        (hints != TopologyHints::default()).then_some(hints)
    }
}

/// Returns `None` if an endpoint has no hint. `read` returns an endpoint's hints, and its own node or zone.
fn collect_exceptions(
    ready: &[ServiceEndpoint<'_>],
    read: fn(&SliceEndpoint) -> (&[String], Option<&str>),
) -> Option<HintExceptions> {
    let mut exceptions = HintExceptions::new();
    for found in ready {
        let (hinted, own) = read(found.endpoint);
        if hinted.is_empty() {
            return None;
        }
        // A legacy sidecar registers neither its node nor that node's zone.
        let own = own.filter(|_| !found.pod.is_some_and(|pod| pod.has_legacy_sidecar));
        if hinted.iter().map(String::as_str).ne(own) && exceptions.len() < HINT_EXCEPTIONS_MAX {
            exceptions.insert(found.endpoint.address, hinted.to_vec());
        }
    }
    Some(exceptions)
}

impl SliceEndpoint {
    /// The node and zone labels of an endpoint without a sidecar, as far as clients of the Service need them.
    #[doc(hidden)]
    pub fn placement_labels(&self, service: &ServiceInfo) -> impl Iterator<Item = (&str, &str)> {
        let node = self
            .node
            .as_deref()
            .filter(|_| service.is_node_local || !self.hinted_nodes.is_empty());
        let zone = self.zone.as_deref().filter(|_| !self.hinted_zones.is_empty());
        [Some(NODE_LABEL).zip(node), Some(NODE_ZONE_LABEL).zip(zone)]
            .into_iter()
            .flatten()
    }
}

impl IndexedObject for PartialObjectMeta<Node> {
    const KIND: WatchedKind = WatchedKind::Nodes;
    type Info = String;
    const SUMMARIZE: fn(Self) -> Option<String> = |node| node.metadata.labels?.remove(KUBERNETES_ZONE_LABEL);

    fn names(index: &DiscoveryIndex) -> Vec<ObjectName> {
        index
            .zones_by_node
            .keys()
            .map(|node| ObjectName::new("", node))
            .collect()
    }

    fn store(index: &mut DiscoveryIndex, name: ObjectName, zone: Option<String>) -> DiscoveryChanges {
        let mut changes = DiscoveryChanges::default();
        // A list is reported as a change of everything.
        if index.zones_by_node.get(&name.name) != zone.as_ref() && index.status(WatchedKind::Nodes).is_synced() {
            let pods = index.pods.values().filter(|pod| *pod.node == *name.name);
            changes.pods.extend(pods.map(|pod| pod.name.clone()));
        }
        match zone {
            Some(zone) => index.zones_by_node.insert(name.name, zone),
            None => index.zones_by_node.remove(&name.name),
        };
        changes
    }
}
