//! The workloads that are ingresses or egress gateways, as drills see them. Deterministic, no I/O.

use mesh::{edge::GatewaySelector, route::EGRESS_GATEWAY_PORT};

use super::{CatalogState, WorkloadLease, WorkloadService};

impl WorkloadLease {
    pub(crate) fn ingress_selector(&self) -> Option<GatewaySelector> {
        GatewaySelector::from_registration(&self.namespace, &self.labels)
    }

    pub(crate) fn egress_service(&self) -> Option<&WorkloadService> {
        self.services
            .iter()
            .find(|it| it.ports.iter().map(|port| port.number).eq([EGRESS_GATEWAY_PORT]))
    }

    pub(crate) fn is_edge_gateway(&self) -> bool {
        self.egress_service().is_some() || self.ingress_selector().is_some()
    }

    fn is_replica_of(&self, other: &Self) -> bool {
        match (self.ingress_selector(), other.ingress_selector()) {
            // The labels of two pods differ, for example during a rollout.
            (Some(GatewaySelector::Istio { .. }), Some(GatewaySelector::Istio { .. })) => {
                self.identity == other.identity
            }
            (None, None) => self.egress_service().map(|it| &it.name) == other.egress_service().map(|it| &it.name),
            (own, others) => own == others,
        }
    }
}

impl CatalogState {
    pub(crate) fn edge_gateways(&self) -> impl Iterator<Item = &WorkloadLease> {
        self.workloads()
            .map(|(_, record)| &*record.lease)
            .filter(|it| it.is_edge_gateway())
    }

    /// An east-west gateway with the same ID goes first.
    pub(crate) fn edge_gateway(&self, id: &str) -> Option<&WorkloadLease> {
        let lease = &*self.workload(&id.parse().ok()?)?.lease;
        (lease.is_edge_gateway() && self.gateways().all(|it| it.id.as_str() != id)).then_some(lease)
    }

    /// The others that serve the same Gateway, or the same egress service.
    pub(crate) fn other_replicas<'a>(&'a self, of: &'a WorkloadLease) -> impl Iterator<Item = &'a WorkloadLease> {
        self.edge_gateways()
            .filter(move |it| it.id != of.id && it.is_replica_of(of))
    }
}
