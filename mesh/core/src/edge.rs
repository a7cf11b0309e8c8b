//! The decisions of an ingress: which listeners a Gateway has, which routes attach to them, where a request goes, and the
//! status conditions that report it. Only objects of the view's own region count. Opens no socket and reads no key: see
//! the proxy's `edge` module. Deterministic, no I/O.
//!
//! Layers, lowest first: `condition`, `hostname` < `references` < `backend_tls`, `listener` < `frontend` < `attach` <
//! `rule` < `rule_index` < `compiled`, `public`, `review`, `status` < `ambiguity`.

mod ambiguity;
mod attach;
mod backend_tls;
mod compiled;
mod condition;
mod frontend;
mod hostname;
mod listener;
mod public;
mod references;
mod review;
mod rule;
mod rule_index;
mod status;
#[cfg(test)]
mod tests;

pub use backend_tls::{BackendTls, BackendTlsDecision};
pub use compiled::{CompiledGateway, EdgeDecision};
pub use condition::StatusCondition;
pub use frontend::{GATEWAY_NAME_LABEL, GatewaySelector, list_gateways};
pub use listener::{ClientValidation, EdgeListener, EdgePort, PortProtocol};
#[doc(hidden)]
pub use public::{
    PUBLIC_SERVICE_PORT, PublicHost, PublicHostPlanner, PublicHosts, PublicTarget, build_host_labels, is_in_zone,
    parse_domain_name,
};
pub use review::{GatewayReviewer, INGRESS_WARNING_PREFIX};
pub use rule::{EdgeRule, PoolBackend};
pub use status::{ClusterFacts, GatewayStatus, ListenerSetStatus, ListenerStatus, PolicyStatus, RouteParentStatus};

pub use crate::rules::gateway::{
    CaCertificates, CertificateRef, ClientCertificateMode, ExternalAuthFilter, ExternalAuthProtocol, GATEWAY_CLASS,
    ListenerProtocol, NamespacedName, SubjectAltName,
};
