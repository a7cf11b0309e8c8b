//! Endpoints without connections, for tests and simulations.

use std::sync::Arc;

use parking_lot::Mutex;

use super::{BalancedEndpoint, EndpointStanding, LoadBalancer, RandomSource, RouteTier};
use crate::{
    model::{Endpoint, EndpointId},
    route::{
        FailoverPlan, RouteCandidate,
        eject::{MonotonicTime, OutlierDetector},
        outcome::OutcomeController,
        pick::EndpointLoad,
    },
};

/// What a client knows about an endpoint across rebuilds of its route.
#[derive(Default)]
pub struct SimulatedStats {
    pub load: EndpointLoad,
    pub detector: Mutex<OutlierDetector>,
    pub is_stalled: Mutex<bool>,
    pub responded_at: Mutex<MonotonicTime>,
}

pub struct SimulatedEndpoint {
    /// Among the simulation's servers.
    pub position: usize,
    endpoint: Arc<Endpoint>,
    standing: EndpointStanding,
    stats: Arc<SimulatedStats>,
}

impl BalancedEndpoint for SimulatedEndpoint {
    fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    fn standing(&self) -> &EndpointStanding {
        &self.standing
    }

    fn load(&self) -> &EndpointLoad {
        &self.stats.load
    }

    fn is_ejected(&self) -> bool {
        self.stats.detector.lock().is_ejected()
    }

    fn is_stalled(&self) -> bool {
        *self.stats.is_stalled.lock()
    }

    fn has_responded_since(&self, time: MonotonicTime) -> bool {
        *self.stats.responded_at.lock() > time
    }
}

/// A request keeps the one with which it began.
pub type SimulatedBalancer = Arc<LoadBalancer<SimulatedEndpoint>>;

/// `stats` are by position.
pub fn build_balancer(
    plan: &FailoverPlan,
    controller: &OutcomeController,
    stats: &[Arc<SimulatedStats>],
    position_of: impl Fn(&EndpointId) -> usize,
    random: RandomSource,
) -> SimulatedBalancer {
    let build = |candidate: &RouteCandidate| {
        let position = position_of(&candidate.endpoint.id);
        Arc::new(SimulatedEndpoint {
            position,
            endpoint: Arc::clone(&candidate.endpoint),
            standing: EndpointStanding::new(candidate, controller),
            stats: Arc::clone(&stats[position]),
        })
    };
    let tiers = plan.tiers.iter().map(|tier| {
        let (endpoints, rank) = (tier.candidates.iter().map(build), controller.overflow_rank(&tier.key));
        RouteTier::new(tier, endpoints.collect(), std::iter::empty(), None, rank, random)
    });
    let reserve = plan.reserve.iter().map(build).collect();
    let mut balancer = LoadBalancer::new(plan, tiers.collect(), reserve, random);
    balancer.set_trial(plan, controller);
    Arc::new(balancer)
}
