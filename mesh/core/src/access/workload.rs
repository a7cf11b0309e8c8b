//! A workload as policies select it: by its labels, or by the services that it serves. Deterministic, no I/O.

use crate::{
    model::{Endpoint, Labels, NODE_LABEL, NODE_ZONE_LABEL, Namespace, ServiceName},
    rules::ParsedObject,
    spiffe::TrustDomain,
    view::View,
};

/// The workload that access policies are compiled for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolicyWorkload {
    pub namespace: Namespace,
    pub labels: Labels,
    /// The workload's own trust domain and its configured aliases. `cluster.local` stands for these, and for the peers
    /// that the region's SameMesh objects name.
    pub mesh: Vec<TrustDomain>,
}

impl PolicyWorkload {
    /// Describes the workload behind an endpoint. Trust domain aliases are omitted, since only its proxy knows them.
    #[must_use]
    pub fn from_endpoint(endpoint: &Endpoint) -> Self {
        let account = endpoint.identity.workload();
        let is_placement = |key: &str| key == NODE_LABEL || key == NODE_ZONE_LABEL;
        Self {
            namespace: account.map_or_else(|| endpoint.service.namespace().clone(), |(namespace, _)| namespace),
            // Replicas on different nodes are one workload.
            labels: match endpoint.labels.iter().any(|(key, _)| is_placement(key)) {
                true => endpoint.labels.iter().filter(|(key, _)| !is_placement(key)).collect(),
                false => endpoint.labels.clone(),
            },
            mesh: vec![endpoint.identity.trust_domain()],
        }
    }

    /// Whether the policy targets Services, and this workload serves none of them. Only its proxy knows `served`.
    #[doc(hidden)]
    #[must_use]
    pub fn is_outside_targets(&self, view: &View, policy: &ParsedObject, served: Option<&[ServiceName]>) -> bool {
        !policy.rule.target_services().is_empty() && self.find_targets(view, policy, served).is_empty()
    }

    /// The Services among the policy's targets that this workload serves.
    pub(super) fn find_targets(
        &self,
        view: &View,
        policy: &ParsedObject,
        served: Option<&[ServiceName]>,
    ) -> Vec<ServiceName> {
        let (names, namespace) = (policy.rule.target_services(), policy.object.id.namespace());
        let services = names
            .into_iter()
            .filter_map(|name| ServiceName::new(name, namespace.clone()).ok());
        services
            .filter(|it| *namespace == self.namespace && self.serves(view, it, served))
            .collect()
    }

    fn serves(&self, view: &View, service: &ServiceName, served: Option<&[ServiceName]>) -> bool {
        let is_own = |it: &Endpoint| it.labels == self.labels || Self::from_endpoint(it).labels == self.labels;
        let is_endpoint = match served {
            Some(served) => served.contains(service),
            None => view
                .entry_of(service)
                .is_some_and(|entry| entry.endpoints.values().any(|it| is_own(it))),
        };
        // A pod can be reached by its address before it is an endpoint.
        let objects = view.local_objects_in("ServiceSelector", &self.namespace);
        let mut selectors = objects.filter_map(|parsed| parsed.rule.service_selector());
        is_endpoint
            || selectors.any(|it| it.service == *service && !it.labels.is_empty() && self.labels.has_all(&it.labels))
    }
}
