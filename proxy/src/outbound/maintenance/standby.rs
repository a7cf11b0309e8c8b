//! Keeps connections open to where a route would fail over: one per thread to the next tier, and one to the next region
//! if that is another tier. Sends no request on them, and only uses tiers that the route may use.
//!
//! They also test the path to the standby all the time: its load balancer, its gateway, and mutual TLS with its proxies.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use mesh::{model::EndpointId, route::RouteTarget};

use crate::outbound::{
    routing::{route::OutboundRoute, state::OutboundState},
    upstream::{
        endpoint::{RouteEndpoint, RouteTier},
        pool::EndpointPool,
    },
};

/// After failures, up to this many rounds of maintenance pass between attempts: few, so that a repair soon shows.
const BACKOFF_ROUNDS_MAX: u32 = 2;
/// A larger tier is unreachable once this many of its endpoints have failed in a row.
const ENDPOINTS_TRIED: usize = 3;

/// The attempts to connect to one tier since it last had its connections.
#[derive(Clone, Copy, Debug, Default)]
struct WarmingBackoff {
    attempts: u32,
    rounds_left: u32,
}

impl WarmingBackoff {
    /// Whether to connect in this round.
    fn is_due(&mut self) -> bool {
        if self.rounds_left > 0 {
            self.rounds_left -= 1;
            return false;
        }
        self.rounds_left = 2_u32.saturating_pow(self.attempts).min(BACKOFF_ROUNDS_MAX) - 1;
        self.attempts = self.attempts.saturating_add(1);
        true
    }
}

/// The state of warming. Has an entry only for a route in use that lacks a standby connection.
#[derive(Default)]
pub(crate) struct StandbyConnections {
    /// For the next tier and the next region.
    backoffs: HashMap<(RouteTarget, usize), WarmingBackoff>,
    /// The endpoints of the tiers that accept no connection.
    pub(super) unreachable: Vec<EndpointId>,
}

impl StandbyConnections {
    /// Starts the connections that the routes lack, and returns the pools that must stay connected.
    pub(crate) fn keep_warm(
        &mut self,
        shared: &OutboundState,
        used: &[Arc<OutboundRoute>],
    ) -> HashSet<*const EndpointPool> {
        let (mut warm, previous) = (HashSet::new(), std::mem::take(&mut self.backoffs));
        self.unreachable.clear();
        if !shared.settings.load().warm_failover {
            return warm;
        }
        // A TCP connection is never shared, and opening one would reach the application.
        for route in used.iter().filter(|route| route.target.protocol.is_http()) {
            let tiers: Vec<_> = route.balancer.tiers.iter().filter_map(list_usable_endpoints).collect();
            let regions: Vec<_> = tiers
                .iter()
                .map(|tier| &tier[0].upstream.endpoint.locality.region)
                .collect();
            for at in select_standby_tiers(&regions) {
                let key = (route.target.clone(), at);
                let mut backoff = previous.get(&key).copied().unwrap_or_default();
                // Proxies start at different endpoints, and each attempt takes the next one.
                let turn = shared.routes.builder.seed.wrapping_add(backoff.attempts.into());
                let endpoint = pick_standby_endpoint(&tiers[at], turn);
                warm.extend(endpoint.pools.iter().map(Arc::as_ptr));
                let is_connected = endpoint.pools.iter().all(|pool| pool.open_count() > 0);
                if !is_connected && is_unreachable(&tiers[at], backoff.attempts) {
                    self.unreachable
                        .extend(tiers[at].iter().map(|it| it.upstream.endpoint.id.clone()));
                }
                if is_connected || backoff.is_due() {
                    warm_endpoint(shared, endpoint);
                }
                if !is_connected {
                    self.backoffs.insert(key, backoff);
                }
            }
        }
        warm
    }
}

/// One failed attempt is not enough, because a restart can cause it.
fn is_unreachable(tier: &[&RouteEndpoint], attempts: u32) -> bool {
    let needed = tier.len().min(ENDPOINTS_TRIED);
    let failed = tier
        .iter()
        .filter(|it| it.pools.iter().all(|pool| pool.has_warming_failed()));
    attempts as usize >= needed.max(2) && failed.count() >= needed
}

/// The endpoints of a tier that could take over traffic now, if there are any.
fn list_usable_endpoints(tier: &RouteTier) -> Option<Vec<&RouteEndpoint>> {
    let endpoints = tier.endpoints.iter().map(Arc::as_ref);
    let usable: Vec<_> = endpoints.filter(|endpoint| !endpoint.upstream.is_ejected()).collect();
    (tier.diverted.is_none() && !tier.is_evacuated && !usable.is_empty()).then_some(usable)
}

/// Given the region of each tier in order of preference, returns the second tier and the first one of another region.
fn select_standby_tiers<R: PartialEq>(regions: &[R]) -> impl Iterator<Item = usize> + use<R> {
    let next_tier = (regions.len() > 1).then_some(1);
    let next_region = regions.iter().position(|region| *region != regions[0]);
    next_tier.into_iter().chain(next_region.filter(|at| *at > 1))
}

/// Prefers an endpoint that is already connected. `endpoints` is not empty.
fn pick_standby_endpoint<'a>(endpoints: &[&'a RouteEndpoint], turn: u64) -> &'a RouteEndpoint {
    let mut all = endpoints.iter().copied();
    let connected = all.find(|endpoint| endpoint.pools.iter().any(|pool| pool.open_count() > 0));
    connected.unwrap_or_else(|| endpoints[(turn % endpoints.len() as u64) as usize])
}

fn warm_endpoint(shared: &OutboundState, endpoint: &RouteEndpoint) {
    for (at, endpoint_pool) in endpoint.pools.iter().enumerate() {
        let (pool, upstream) = (Arc::clone(&shared.pool), Arc::clone(&endpoint.upstream));
        let endpoint_pool = Arc::clone(endpoint_pool);
        shared.workers.spawn_on(at, "outbound-warm", || async move {
            endpoint_pool.keep_warm(&pool, &upstream);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_tier_and_next_region_are_selected() {
        for (regions, expected) in [
            (&[][..], &[][..]),
            (&["eu"], &[]),
            (&["eu", "eu"], &[1]),
            (&["eu", "us", "ap"], &[1]),
            (&["eu", "eu", "us", "ap"], &[1, 2]),
            (&["us", "ap"], &[1]),
        ] {
            assert_eq!(Vec::from_iter(select_standby_tiers(regions)), expected, "{regions:?}");
        }
    }

    #[test]
    fn failed_attempts_back_off() {
        let mut backoff = WarmingBackoff::default();
        let due: Vec<_> = (0..8).filter(|_| backoff.is_due()).collect();
        assert_eq!(due, [0, 1, 3, 5, 7]);
    }
}
