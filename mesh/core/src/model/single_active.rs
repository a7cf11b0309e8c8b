//! The labels of a service that has a single active endpoint in all regions, such as a database's primary.
//! Deterministic, no I/O.

use std::cmp::Reverse;

use super::{Endpoint, EndpointId, EndpointState, Labels, ServiceName};

/// The workload label that names the single-active services of its namespace, joined by dots.
pub const SINGLE_ACTIVE_LABEL: &str = "isthmus.dev/single-active";
/// Followed by the service's name.
const TERM_LABEL_PREFIX: &str = "isthmus.dev/active-term.";

/// The label in which a proxy publishes its endpoint's term, a number that grows with each change of the active endpoint.
#[must_use]
pub fn active_term_label(service: &ServiceName) -> String {
    format!("{TERM_LABEL_PREFIX}{}", service.name())
}

impl Labels {
    /// Whether a workload with these labels declares that the service `name` of its namespace is single-active.
    #[must_use]
    #[doc(hidden)]
    pub fn declares_single_active(&self, name: &str) -> bool {
        let names = self.get(SINGLE_ACTIVE_LABEL);
        names.is_some_and(|names| names.split('.').any(|it| it == name))
    }
}

impl Endpoint {
    /// Whether the endpoint declares that its service is single-active.
    #[must_use]
    #[doc(hidden)]
    pub fn is_single_active(&self) -> bool {
        self.labels.declares_single_active(self.service.name())
    }

    /// The term in which the endpoint was last active, or 0.
    #[must_use]
    #[doc(hidden)]
    pub fn active_term(&self) -> u64 {
        let term = self.labels.get(&active_term_label(&self.service));
        term.and_then(|term| term.parse().ok()).unwrap_or(0)
    }

    /// Whether the endpoint could be the active one.
    #[must_use]
    #[doc(hidden)]
    pub fn is_passing(&self) -> bool {
        matches!(self.state, EndpointState::Ready | EndpointState::Serving)
    }

    /// Of several passing endpoints, the greatest is active.
    #[must_use]
    #[doc(hidden)]
    pub fn active_precedence(&self) -> (u64, Reverse<&EndpointId>) {
        (self.active_term(), Reverse(&self.id))
    }

    /// Whether this is the pod behind `shared`, an endpoint of the shared proxy.
    #[must_use]
    #[doc(hidden)]
    pub fn is_fronted_by(&self, shared: &Self) -> bool {
        let pod = self.fronted_address().unwrap_or(self.address);
        self.is_direct()
            && !shared.is_direct()
            && self.cluster == shared.cluster
            && shared.fronted_address() == Some(pod)
    }
}
