//! The hints in a Service's EndpointSlices, which tell kube-proxy to prefer some endpoints. Deterministic, no I/O.

use std::{collections::BTreeMap, net::IpAddr};

use serde::{Deserialize, Serialize};

use super::{Endpoint, Labels, NODE_LABEL};

/// The label that holds the zone of a pod's Kubernetes node. Unlike a locality, it affects only Services with hints.
#[doc(hidden)]
pub const NODE_ZONE_LABEL: &str = "isthmus.dev/node-zone";
/// Kubernetes' zone label. Nodes have it, and from Kubernetes 1.35 pods do too.
#[doc(hidden)]
pub const KUBERNETES_ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// The nodes or zones that endpoints serve. An endpoint that is not listed serves its own, so that the usual hints do
/// not change with the pods: each change is sent to every proxy.
#[doc(hidden)]
pub type HintExceptions = BTreeMap<IpAddr, Vec<String>>;

/// A Service's hints. A kind is `None` unless all ready endpoints have it.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopologyHints {
    pub nodes: Option<HintExceptions>,
    pub zones: Option<HintExceptions>,
}

impl TopologyHints {
    /// The ServiceSelector annotation that holds the hints as JSON.
    pub const ANNOTATION: &str = "kubernetes.isthmus.dev/topology-hints";
    /// The priority of endpoints that have no hint for the client.
    pub(crate) const FALLBACK_PRIORITY: usize = 2;

    /// Returns 0 if the endpoint serves the client's node, and 1 if it serves the client's zone.
    pub(crate) fn find_priority(&self, endpoint: &Endpoint, client: &Labels) -> Option<usize> {
        let address = endpoint.fronted_address().unwrap_or(endpoint.address);
        let serves = |exceptions: Option<&HintExceptions>, keys: &[&str]| {
            let [wanted, own] = [client, &endpoint.labels].map(|labels| keys.iter().find_map(|key| labels.get(key)));
            exceptions
                .zip(wanted)
                .is_some_and(|(exceptions, wanted)| match exceptions.get(&address) {
                    Some(names) => names.iter().any(|name| name == wanted),
                    None => own == Some(wanted),
                })
        };
        match serves(self.nodes.as_ref(), &[NODE_LABEL]) {
            true => Some(0),
            false => serves(self.zones.as_ref(), &[NODE_ZONE_LABEL, KUBERNETES_ZONE_LABEL]).then_some(1),
        }
    }
}
