//! The registry client. Watches the service catalog, publishes the current catalog view and caches it on disk, so that
//! a daemon can start without the registry. Also maintains the lease that registers a workload or gateway.

pub mod attach;
pub mod cache;
mod contact;
pub mod demand;
mod diversions;
mod interest;
mod interest_tracker;
mod lease_holder;
mod limit_client;
mod outcomes;
mod persist;
mod publish;
mod session;
mod shares;
mod takeover;
mod tap_channel;
mod traffic_reporter;
mod traffic_source;
mod usage;

pub use attach::{EndpointIds, LeaseAttachment};
pub use contact::RegistryConnectivity;
pub use demand::EndpointLoader;
#[doc(hidden)]
pub use interest::SIDECAR_SCOPE_HEADER;
pub use interest::WatchInterest;
pub use lease_holder::LeaseHolder;
#[doc(hidden)]
pub use limit_client::{PendingAdmission, RateLimitClient};
#[doc(hidden)]
pub use outcomes::{OUTCOME_PORTS_MAX, OutcomeExchange};
pub use publish::{ViewPublisher, ViewReader};
pub use session::{Subscription, SubscriptionConfig};
#[doc(hidden)]
pub use takeover::prepare_takeover;
pub use tap_channel::TapChannel;
pub use traffic_source::TrafficSource;
#[doc(hidden)]
pub use usage::MAINTENANCE_NOTICE;
pub use usage::UsageReporter;

#[doc(hidden)]
pub use crate::compat::subscribe::*;

#[cfg(test)]
mod tests;

#[cfg(test)]
pub(crate) mod samples {
    //! Helpers that build catalog views for tests.

    use crate::model::{
        CatalogResource, CatalogUpdate, Cursor, Incarnation, Port, Protocol, RegionId, Revision, Service, ServiceName,
        Timestamp, View, compute_virtual_ips,
    };

    pub(crate) fn build_test_service(name: &str) -> Service {
        let name = ServiceName::parse(name).unwrap();
        Service {
            virtual_ips: compute_virtual_ips(&name, 0).to_vec(),
            name,
            ports: vec![Port {
                name: "http".to_owned(),
                number: 80,
                protocol: Protocol::Http,
            }],
            origins: Vec::new(),
            created_at: Timestamp(1),
            conflict: String::new(),
            peer_ports: Vec::new(),
            exported_to: crate::model::ExportAudience::Nobody,
            headless: false,
        }
    }

    pub(crate) fn build_test_update(incarnation: u64, revision: u64, full: bool, services: &[&str]) -> CatalogUpdate {
        CatalogUpdate {
            region: RegionId::parse("eu").unwrap(),
            held: Cursor {
                incarnation: Incarnation(incarnation),
                revision: Revision(revision),
            },
            full,
            upserts: services
                .iter()
                .map(|name| CatalogResource::Service(build_test_service(name)))
                .collect(),
            removed: Vec::new(),
            committed_at: None,
        }
    }

    pub(crate) fn build_test_view(services: &[&str]) -> View {
        View::default().with_update(build_test_update(7, 10, true, services))
    }
}
