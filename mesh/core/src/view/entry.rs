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
    /// The service's endpoints, ordered by ID. Empty if the view does not load them; see [`View::holds_endpoints_of`].
    pub endpoints: OrdMap<EndpointId, Arc<Endpoint>>,
    /// Configuration objects that apply to the service.
    pub rulings: OrdMap<ObjectId, Arc<ParsedObject>>,
}

impl ServiceEntry {
    /// Returns a copy with only the endpoints that have all of `labels`.
    #[must_use]
    pub fn subset(&self, labels: &Labels) -> Self {
        let endpoints = self
            .endpoints
            .iter()
            .filter(|(_, endpoint)| endpoint.labels.has_all(labels));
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
