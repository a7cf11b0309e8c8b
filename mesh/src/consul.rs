//! The catalog in Consul's terms, shared by the DNS zone, routing and the proxy's HTTP API. Deterministic, no I/O.

mod directory;
mod instance;
mod metadata;
mod name;

pub use directory::{AddressMode, ConsulDirectory, LoopbackForwarder};
pub use instance::{CheckStatus, ServiceInstance};
pub use metadata::{InstanceMetadata, METADATA_LABELS_MAX, labels_for_service, service_state_label};
pub use name::{ConsulName, ServiceLookup};
