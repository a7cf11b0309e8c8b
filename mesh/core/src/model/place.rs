//! The labels by which Istio's rules select a region, zone, cluster or network. Deterministic, no I/O.

use super::{ClusterId, Endpoint, KUBERNETES_ZONE_LABEL, Labels, Locality};

/// Other clusters are always reached through gateways, so each cluster is a network.
pub(crate) fn place_labels<'a>(locality: &'a Locality, cluster: &'a ClusterId) -> [(&'a str, &'a str); 4] {
    [
        ("topology.kubernetes.io/region", locality.region.as_str()),
        (KUBERNETES_ZONE_LABEL, locality.zone.as_str()),
        ("topology.istio.io/cluster", cluster.as_str()),
        ("topology.istio.io/network", cluster.as_str()),
    ]
}

impl Endpoint {
    /// Whether each of a subset's labels is one of the workload or of its place.
    #[doc(hidden)]
    #[must_use]
    pub fn is_in_subset(&self, labels: &Labels) -> bool {
        let place = place_labels(&self.locality, &self.cluster);
        labels
            .iter()
            .all(|(key, value)| self.labels.get(key) == Some(value) || place.contains(&(key, value)))
    }
}
