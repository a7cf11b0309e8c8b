//! What a view holds of one service. Deterministic, no I/O.

use std::{collections::BTreeSet, sync::Arc};

use imbl::OrdMap;

use crate::{
    model::{Endpoint, EndpointId, Labels, ObjectId, Service, ServiceName},
    rules::{ParsedObject, personal_data},
};

/// A service with its endpoints.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ServiceEntry {
    /// The service's definition. `None` if endpoints arrived without one; such a service does not resolve.
    pub service: Option<Arc<Service>>,
    /// The service's endpoints, ordered by ID. Empty if the view does not load them; see
    /// [`super::View::holds_endpoints_of`].
    pub endpoints: OrdMap<EndpointId, Arc<Endpoint>>,
    /// Configuration objects that apply to the service.
    pub rulings: OrdMap<ObjectId, Arc<ParsedObject>>,
}

impl ServiceEntry {
    pub(super) fn is_used(&self) -> bool {
        !self.endpoints.is_empty() || !self.rulings.is_empty()
    }

    /// Returns a copy with only the endpoints that have all of `labels`.
    #[must_use]
    pub fn subset(&self, labels: &Labels) -> Self {
        let endpoints = self
            .endpoints
            .iter()
            .filter(|(_, endpoint)| endpoint.is_in_subset(labels));
        let endpoints = endpoints.map(|(id, endpoint)| (id.clone(), Arc::clone(endpoint)));
        Self {
            endpoints: endpoints.collect(),
            ..self.clone()
        }
    }

    /// Whether any endpoint is tagged as handling personal data.
    #[must_use]
    pub fn has_personal_data(&self) -> bool {
        let mut values = self.endpoints.values().map(|it| it.labels.get(personal_data::KEY));
        values.any(personal_data::is_tagged)
    }

    /// Whether any endpoint declares that only one may be active.
    #[must_use]
    #[doc(hidden)]
    pub fn is_single_active(&self) -> bool {
        self.endpoints.values().any(|it| it.is_single_active())
    }

    /// The endpoints that could be the active one, with each pod once.
    #[doc(hidden)]
    pub fn passing_endpoints(&self) -> impl Iterator<Item = &Arc<Endpoint>> {
        let is_duplicate =
            |it: &Endpoint| it.is_direct() && self.endpoints.values().any(|other| it.is_fronted_by(other));
        self.endpoints
            .values()
            .filter(move |it| it.is_passing() && !is_duplicate(it))
    }

    /// The endpoint that clients use, if the service is single-active.
    #[must_use]
    #[doc(hidden)]
    pub fn active_endpoint(&self) -> Option<&Arc<Endpoint>> {
        let passing = self.passing_endpoints();
        passing.max_by(|one, other| one.active_precedence().cmp(&other.active_precedence()))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.service.is_none() && self.endpoints.is_empty() && self.rulings.is_empty()
    }
}

/// The services whose endpoints a view contains.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum EndpointCoverage {
    /// All services.
    #[default]
    All,
    /// Only these services. The endpoints of others are unknown, not absent.
    Of(Arc<BTreeSet<ServiceName>>),
}

impl EndpointCoverage {
    pub(super) fn includes(&self, name: &ServiceName) -> bool {
        match self {
            Self::All => true,
            Self::Of(names) => names.contains(name),
        }
    }

    pub(super) fn ptr_eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::All, Self::All) => true,
            (Self::Of(one), Self::Of(other)) => Arc::ptr_eq(one, other),
            _ => false,
        }
    }
}
