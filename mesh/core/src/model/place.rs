//! The labels by which Istio's rules select a region, zone, cluster or network. Deterministic, no I/O.

use super::{ClusterId, Endpoint, KUBERNETES_ZONE_LABEL, Labels, Locality, Zone};

/// Other clusters are always reached through gateways, so each cluster is a network.
pub(crate) fn place_labels<'a>(locality: &'a Locality, cluster: &'a ClusterId) -> [(&'a str, &'a str); 4] {
    [
        ("topology.kubernetes.io/region", locality.region.as_str()),
        (KUBERNETES_ZONE_LABEL, locality.zone.as_str()),
        ("topology.istio.io/cluster", cluster.as_str()),
        ("topology.istio.io/network", cluster.as_str()),
    ]
}

/// Whether a label has the value that a rule asks for. A zone may be written as in Kubernetes or as [`Zone`] prints it.
pub(crate) fn is_label_match(key: &str, actual: &str, wanted: &str) -> bool {
    actual == wanted || key == KUBERNETES_ZONE_LABEL && Zone::normalize(actual) == Zone::normalize(wanted)
}

impl Endpoint {
    /// Whether each of a subset's labels is one of the workload or of its place.
    #[doc(hidden)]
    #[must_use]
    pub fn is_in_subset(&self, labels: &Labels) -> bool {
        let place = place_labels(&self.locality, &self.cluster);
        labels.iter().all(|(key, wanted)| {
            self.labels.get(key) == Some(wanted)
                || place
                    .iter()
                    .any(|&(known, actual)| known == key && is_label_match(key, actual, wanted))
        })
    }
}
