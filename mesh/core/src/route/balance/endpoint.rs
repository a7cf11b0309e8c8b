//! What load balancing needs to know about an endpoint. Deterministic, no I/O.

use crate::{
    model::Endpoint,
    route::{RouteCandidate, TierKey, eject::MonotonicTime, outcome::OutcomeController, pick::EndpointLoad},
};

/// An endpoint of a route. Its standing is fixed until the route is rebuilt, and the rest is always current.
pub trait BalancedEndpoint {
    fn endpoint(&self) -> &Endpoint;
    fn standing(&self) -> &EndpointStanding;
    /// Shared by all routes to the endpoint.
    fn load(&self) -> &EndpointLoad;
    fn is_ejected(&self) -> bool;
    /// Whether it is ejected or diverted because it does not respond.
    fn is_stalled(&self) -> bool;
    fn has_responded_since(&self, time: MonotonicTime) -> bool;

    /// Whether nothing suggests that a retry would fail there.
    fn is_up(&self) -> bool {
        !self.is_ejected() && !self.is_stalled() && !self.standing().is_tier_down
    }

    fn is_same_endpoint(&self, other: &Self) -> bool {
        std::ptr::eq(self.load(), other.load())
    }

    fn is_in_zone_of(&self, other: &Self) -> bool {
        self.endpoint().locality == other.endpoint().locality
    }

    fn is_in_region_of(&self, other: &Self) -> bool {
        self.endpoint().locality.region == other.endpoint().locality.region
    }
}

/// What the plan and the outcomes said about an endpoint when its route was built.
#[derive(Debug)]
pub struct EndpointStanding {
    pub tier: TierKey,
    /// Relative to the others in its tier.
    pub(super) weight: f64,
    /// Its tier is diverted, and loses nearly all requests.
    pub(super) is_tier_down: bool,
}

impl EndpointStanding {
    #[must_use]
    pub fn new(candidate: &RouteCandidate, controller: &OutcomeController) -> Self {
        Self {
            tier: candidate.tier.clone(),
            weight: candidate.weight,
            is_tier_down: controller.is_down(&candidate.tier),
        }
    }
}
