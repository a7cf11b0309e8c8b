//! The watch interest: selects the catalog resources that a subscriber receives. Gateways, trust bundles, tenants and
//! overrides are always included. Deterministic, no I/O.

use std::{collections::BTreeSet, sync::Arc};

use proto::registry::v1 as pb;

use crate::model::{ClusterId, EndpointCoverage, Namespace, ServiceName};

/// A response header with which a registry confirms that it knows [`WatchInterest::sidecar_namespace`].
pub const SIDECAR_SCOPE_HEADER: &str = "isthmus-sidecar-scope";

/// The resources that a subscriber wants in its catalog view.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchInterest {
    /// Everything that is visible in the region.
    pub everything: bool,
    /// The services to watch. If `names` is set, all service definitions are sent anyway, and this selects the services
    /// whose endpoints are sent.
    pub services: BTreeSet<ServiceName>,
    /// This cluster's exported services with only its own endpoints: the destinations that its east-west gateway may
    /// accept.
    pub exported_by: Option<ClusterId>,
    /// Definitions of all services visible in the region, with endpoints only for `services`.
    pub names: bool,
    /// Also endpoints without a proxy, and the services that have no others. Fixed for the life of a watch stream.
    pub direct_endpoints: bool,
    /// With `names`: only the objects that concern a sidecar in this namespace. Fixed for the life of a subscription.
    #[doc(hidden)]
    pub sidecar_namespace: Option<Namespace>,
}

impl WatchInterest {
    #[must_use]
    pub fn everything() -> Self {
        Self {
            everything: true,
            direct_endpoints: true,
            ..Self::default()
        }
    }

    /// What a proxy watches: the definitions of all services, and endpoints only for `services`.
    #[must_use]
    pub fn on_demand(services: BTreeSet<ServiceName>) -> Self {
        Self {
            names: true,
            direct_endpoints: true,
            services,
            ..Self::default()
        }
    }

    /// What a cluster's east-west gateway watches: the services that the cluster exports.
    #[must_use]
    pub fn exported_by(cluster: ClusterId) -> Self {
        Self {
            exported_by: Some(cluster),
            ..Self::default()
        }
    }

    /// The services whose endpoints are sent to a subscriber with this watch interest.
    pub(super) fn endpoint_coverage(&self) -> EndpointCoverage {
        if self.names {
            EndpointCoverage::Of(Arc::new(self.services.clone()))
        } else {
            EndpointCoverage::All
        }
    }

    /// Encodes the watch interest for the registry. An older registry that does not know the `names` field reads it as
    /// a request for everything.
    pub(super) fn to_wire(&self, sequence: u64) -> pb::Interest {
        let services = self.services.iter().map(ToString::to_string).collect();
        let (services, endpoints_of) = if self.names {
            (Vec::new(), services)
        } else {
            (services, Vec::new())
        };
        pb::Interest {
            everything: self.everything || self.names,
            services,
            exported_by_cluster: self.exported_by.as_ref().map(ToString::to_string).unwrap_or_default(),
            names: self.names,
            endpoints_of,
            sequence,
            direct_endpoints: self.direct_endpoints,
            guardrails: true,
            revocations: true,
            sidecar_namespace: self
                .sidecar_namespace
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default(),
        }
    }

    /// Encodes the watch interest for the cache file. Unlike `to_wire`, an on-demand interest does not set
    /// `everything`, or an older release would take the cached view for a complete one.
    pub(super) fn to_cache_format(&self) -> pb::Interest {
        pb::Interest {
            everything: self.everything,
            guardrails: false,
            ..self.to_wire(0)
        }
    }

    /// Returns `None` if a service or cluster name is invalid.
    pub(super) fn from_wire(wire: &pb::Interest) -> Option<Self> {
        let cluster = Some(wire.exported_by_cluster.as_str()).filter(|cluster| !cluster.is_empty());
        let services = wire.services.iter().chain(&wire.endpoints_of);
        Some(Self {
            everything: wire.everything && !wire.names,
            services: services.map(|name| name.parse().ok()).collect::<Option<_>>()?,
            exported_by: cluster.map(ClusterId::parse).transpose().ok()?,
            names: wire.names,
            direct_endpoints: wire.direct_endpoints,
            sidecar_namespace: wire.sidecar_namespace.parse().ok(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn on_demand_watch_interest_round_trips_and_is_backward_compatible() {
        let names = WatchInterest::on_demand([ServiceName::parse("pay.shop").unwrap()].into());
        let wire = names.to_wire(3);
        assert!(wire.everything && wire.services.is_empty() && wire.sequence == 3);
        assert_eq!(WatchInterest::from_wire(&wire), Some(names.clone()));
        let file = names.to_cache_format();
        assert!(
            !file.everything,
            "an older version would resume from it as from everything"
        );
        assert_eq!(WatchInterest::from_wire(&file), Some(names));
    }
}
