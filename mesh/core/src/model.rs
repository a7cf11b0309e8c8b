//! Validated IDs and the records of the catalog. `wire` converts them from and to protobuf messages, and rejects
//! messages that exceed their limits. Deterministic, no I/O.

mod change;
mod endpoint;
mod export;
mod foreign_domain;
mod label_limit;
mod labels;
mod object;
pub(crate) mod place;
mod pods;
mod policy;
mod revision;
mod service;
mod single_active;
mod tenant;
mod topology;
mod transport;
mod wire;

pub use crate::names::{
    ClusterId, EndpointId, GatewayId, IdError, Namespace, NodeId, OverrideId, RegionId, ServiceAccount, ServiceName,
    StringInterner, TenantId, WorkloadId, Zone, infer_pod_owner,
};
pub use change::{CatalogResource, CatalogUpdate, ResourceKey};
#[doc(hidden)]
pub use endpoint::service_state_label;
pub use endpoint::{
    Endpoint, EndpointState, FRONTED_ADDRESS_LABEL, Gateway, Locality, PUBLIC_TARGET_LABEL, READINESS_LABEL,
};
pub use export::{Export, ExportAudience, ImportPolicy};
pub(crate) use foreign_domain::FOREIGN_ROOTS_MAX;
pub use foreign_domain::{ForeignTrustDomain, REGION_ROOTS_MAX};
pub use label_limit::{LABELS_MAX, fit_labels};
pub use labels::Labels;
pub use object::{BODY_BYTES_MAX, ConfigObject, ObjectId};
pub use pods::{IpFamilies, NODE_LABEL, PodAddresses, SHARED_PORT_LABEL};
pub use policy::{RegionStatus, TrafficOverride};
pub use revision::{Cursor, Incarnation, Revision, Timestamp};
pub(crate) use service::{LEGACY_PORTS_MAX, PORTS_MAX};
pub use service::{
    Port, Protocol, Service, VIRTUAL_V4, VIRTUAL_V6, compute_virtual_ips, is_virtual_address, is_virtual_pod,
};
#[doc(hidden)]
pub use single_active::{SINGLE_ACTIVE_LABEL, active_term_label};
pub use tenant::{Tenant, TenantQuota};
pub use topology::{HintExceptions, KUBERNETES_ZONE_LABEL, NODE_ZONE_LABEL, TopologyHints};
pub use transport::{DirectSource, DirectTarget, DirectTls, EndpointTransport, check_direct_address};
pub use wire::WireError;

#[doc(hidden)]
pub use crate::compat::model::*;
