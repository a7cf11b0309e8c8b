//! Load balancing: picks a locality tier, then an endpoint in it, for each attempt of a request. The proxy and the
//! simulations run the same decisions, and pass in their own endpoints and random numbers. Deterministic, no I/O.

mod attempts;
mod endpoint;
mod session_timer;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod tier;
mod trials;

use std::{
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

pub use self::{
    attempts::{AttemptFailure, AttemptSequence},
    endpoint::{BalancedEndpoint, EndpointStanding},
    session_timer::MonotonicClock,
    tier::RouteTier,
};
use self::{session_timer::SessionTimer, tier::hash_bidder};
use super::{
    FailoverPlan, LocalityTier, TierKey, eject::MonotonicTime, outcome::RequestKind, pick::AliasTable, rendezvous,
};

/// A tier counts as full for a request once this many of its endpoints have been tried.
const SPILLOVER_ATTEMPTS_PER_TIER: usize = 2;

/// Returns a number in `[0, 1)`.
pub type RandomSource = fn() -> f64;

/// The endpoints of one route, in locality tiers.
pub struct LoadBalancer<E> {
    pub tiers: Vec<RouteTier<E>>,
    /// Picks a locality tier at random, weighted by its share of the traffic.
    shares: AliasTable,
    /// Picks the tier that a sticky session belongs to.
    session_shares: AliasTable,
    /// Fallback endpoints for when all locality tiers fail, best first.
    reserve: Vec<Arc<E>>,
    /// The probability that a request that started in the client's region may be retried in another.
    leave_probability: f64,
    /// The position of a tier that gets the next request of one kind as a trial, and whether it has got it.
    trial: Option<(usize, RequestKind, AtomicBool)>,
    /// The position of each tier that is down, and the share of the reads that probe it in addition to its own share.
    read_probes: Vec<(usize, f64)>,
    /// When hashing by source address, the key of this proxy's own workload.
    pub own_key: Option<u64>,
    /// Set if that workload stays on an earlier endpoint, whatever its key now maps to.
    pinned: Option<Arc<E>>,
    session_timer: Option<Box<SessionTimer>>,
    random: RandomSource,
}

impl<E: BalancedEndpoint> LoadBalancer<E> {
    /// `tiers` correspond to those of `plan`.
    pub fn new(plan: &FailoverPlan, tiers: Vec<RouteTier<E>>, reserve: Vec<Arc<E>>, random: RandomSource) -> Self {
        let draw_by =
            |share: fn(&LocalityTier) -> f64| AliasTable::new(&plan.tiers.iter().map(share).collect::<Vec<_>>());
        let peers = plan.tiers.iter().filter(|tier| matches!(tier.key, TierKey::Peer(_)));
        let away: f64 = peers.map(|tier| tier.share).sum();
        Self {
            tiers,
            shares: draw_by(|tier| tier.share),
            session_shares: draw_by(|tier| tier.session_share),
            reserve,
            leave_probability: if plan.leave_max < 1.0 && away < 1.0 {
                (plan.leave_max - away) / (1.0 - away)
            } else {
                1.0
            },
            trial: None,
            read_probes: Vec::new(),
            own_key: None,
            pinned: None,
            session_timer: None,
            random,
        }
    }

    /// Whether an endpoint gets only requests that belong in another region, unlike one in a weighted split.
    fn is_standby(&self, endpoint: &E) -> bool {
        let regular = self.tiers.iter().filter(|tier| tier.is_regular);
        !regular
            .flat_map(|tier| &tier.endpoints)
            .any(|it| it.is_in_region_of(endpoint))
    }

    /// Picks an untried endpoint that is in use, in the client's region or in one that has taken over its requests.
    fn pick_regular(&self, key: Option<u64>, tried: &[Arc<E>]) -> Option<&Arc<E>> {
        let is_untried = |endpoint: &E| !tried.iter().any(|it| it.is_same_endpoint(endpoint));
        let regular = self.tiers.iter().filter(|tier| tier.is_local || tier.is_regular);
        let mut in_use = regular.filter(|tier| tier.diverted.is_none() && !tier.is_evacuated);
        in_use.find_map(|tier| tier.choose(key, |it| !it.is_ejected() && is_untried(it)))
    }

    /// Sets the hash key of this proxy's own workload. It stays on the endpoint that `previous` gave it, as long as
    /// that is in the tier of its session and it never pauses for `timeout`.
    pub fn assign_own_session(
        &mut self,
        key: u64,
        timeout: Option<Duration>,
        previous: Option<&Self>,
        clock: MonotonicClock,
    ) {
        let find_owner = |previous: &Self| {
            let hashed = || previous.session_tier(key)?.choose(Some(key), |_| true);
            let owner = &previous.pinned_endpoint().or_else(hashed)?.endpoint().id;
            let mut endpoints = self.session_tier(key)?.endpoints.iter();
            endpoints.find(|endpoint| endpoint.endpoint().id == *owner).cloned()
        };
        self.pinned = previous.and_then(find_owner);
        self.own_key = Some(key);
        let timer = previous.and_then(|previous| previous.session_timer.as_deref());
        self.session_timer = timeout.map(|timeout| Box::new(SessionTimer::new(timeout, timer, clock)));
    }

    fn pinned_endpoint(&self) -> Option<&Arc<E>> {
        let has_timed_out = self.session_timer.as_deref().is_some_and(SessionTimer::has_timed_out);
        self.pinned.as_ref().filter(|_| !has_timed_out)
    }

    fn session_tier(&self, key: u64) -> Option<&RouteTier<E>> {
        self.tiers
            .get(self.session_shares.sample(rendezvous::hash_to_fraction(key))?)
    }

    /// Draws whether the retries of a request must stay in the region of its first endpoint. Call it once per request.
    fn draw_stays_in_region(&self, first: &E) -> bool {
        let mut local = self
            .tiers
            .iter()
            .filter(|tier| tier.is_local)
            .flat_map(|tier| &tier.endpoints);
        (self.random)() >= self.leave_probability && local.any(|endpoint| endpoint.is_in_region_of(first))
    }

    /// All endpoints that may be used.
    pub fn all_endpoints(&self) -> impl Iterator<Item = &Arc<E>> {
        self.tiers.iter().flat_map(|tier| &tier.endpoints).chain(&self.reserve)
    }

    /// Whether an endpoint can get ordinary requests, and is not only a last resort.
    fn is_in_use(&self, endpoint: &E) -> bool {
        let tiers = self.tiers.iter().filter(|tier| tier.diverted.is_none());
        !endpoint.is_ejected()
            && !endpoint.is_stalled()
            && tiers
                .flat_map(|tier| &tier.endpoints)
                .any(|it| it.is_same_endpoint(endpoint))
    }

    /// Picks an endpoint that is not in `tried`. `key` is the consistent hashing key, if any.
    pub fn pick(&self, key: Option<u64>, tried: &[Arc<E>], avoid: RetryEndpointExclusion) -> Option<&Arc<E>> {
        let was_tried = |endpoint: &E| tried.iter().any(|other| other.is_same_endpoint(endpoint));
        let is_good = |endpoint: &E| !endpoint.is_ejected() && !was_tried(endpoint);
        if let Some(key) = key
            && tried.is_empty()
            && let Some(endpoint) = self.pick_for_session(key).filter(|endpoint| is_good(endpoint))
        {
            return Some(endpoint);
        }
        let die = key.map_or_else(self.random, rendezvous::hash_to_fraction);
        let first = self.shares.sample(die).unwrap_or(0);
        if avoid == RetryEndpointExclusion::Nothing
            && let Some(tier) = self
                .tiers
                .get(first)
                .filter(|tier| tried.is_empty() || tier.diverted.is_none())
            && let Some(endpoint) = tier.choose(key, is_good)
        {
            return Some(endpoint);
        }
        self.search_all_tiers(key, first, tried, avoid)
    }

    /// Returns the endpoint that owns a session, however many other endpoints of its tier have failed. Returns `None`
    /// if the owner itself has failed.
    fn pick_for_session(&self, key: u64) -> Option<&Arc<E>> {
        // Probes and trials are drawn per request, since a few sessions would otherwise never make any.
        let mut draw = (self.random)();
        let is_drawn = |tier: &&RouteTier<E>| {
            draw -= tier.test_share;
            draw < 0.0
        };
        if let Some(tier) = self.tiers.iter().find(is_drawn) {
            return tier.choose(Some(key), |endpoint| !endpoint.is_ejected());
        }
        if self.own_key == Some(key) {
            if let Some(timer) = &self.session_timer {
                timer.record_use();
            }
            if let Some(pinned) = self.pinned_endpoint() {
                return Some(pinned);
            }
        }
        let tier = self.session_tier(key)?;
        let owner = tier.choose(Some(key), |_| true)?;
        let (name, weight) = hash_bidder(owner.endpoint());
        let score = rendezvous::rendezvous_score(key, name, weight);
        let is_inherited = tier
            .absent
            .iter()
            .any(|(name, weight)| rendezvous::rendezvous_score(key, *name, *weight) > score);
        // Sessions return to a recovering endpoint as its weight ramps up.
        let is_ramped = rendezvous::hash_to_fraction(key.rotate_left(32)) * weight <= owner.standing().weight;
        (!is_inherited && is_ramped).then_some(owner)
    }

    /// What [`Self::pick_spillover`] can offer a request that `endpoint` sheds.
    fn fallback(&self, endpoint: &E, tried: &[Arc<E>]) -> Fallback {
        let mut fallback = Fallback::Degraded;
        for tier in self
            .tiers
            .iter()
            .filter(|tier| tier.diverted.is_none() && !tier.is_evacuated)
        {
            let Some(key) = tier.endpoints.first().map(|first| &first.standing().tier) else {
                continue;
            };
            let used = tried.iter().filter(|it| it.standing().tier == *key).count()
                + usize::from(endpoint.standing().tier == *key);
            match (&endpoint.standing().tier, key) {
                _ if used >= SPILLOVER_ATTEMPTS_PER_TIER.min(tier.endpoints.len()) => {}
                (TierKey::Zone, TierKey::Region) => return Fallback::Nearby,
                (TierKey::Zone, TierKey::Zone) => fallback = Fallback::Healthy,
                _ => return Fallback::Healthy,
            }
        }
        fallback
    }

    /// Picks an endpoint for a request that was shed: in the nearest tier that is not full, diverted or evacuated, or
    /// else where the fewest requests are lost. A degraded endpoint beats waiting at a full one.
    fn pick_spillover(&self, key: Option<u64>, tried: &[Arc<E>], may_use: impl Fn(&E) -> bool) -> Option<&Arc<E>> {
        let was_tried = |endpoint: &E| tried.iter().any(|other| other.is_same_endpoint(endpoint));
        let usable = |endpoint: &E| !endpoint.is_ejected() && !was_tried(endpoint) && may_use(endpoint);
        let has_room = |tier: &&RouteTier<E>| {
            !tier.is_evacuated
                && tier.endpoints.iter().filter(|endpoint| was_tried(endpoint)).count() < SPILLOVER_ATTEMPTS_PER_TIER
        };
        // A diverted tier that has no share of its own gets its probes here.
        let rank = |tier: &RouteTier<E>| match tier.diverted {
            Some(_) if (self.random)() >= tier.keep => tier.overflow_rank.map(Some),
            _ => Some(None),
        };
        let open = self.tiers.iter().filter(has_room);
        let mut ranked: Vec<_> = open.filter_map(|tier| Some((rank(tier)?, tier))).collect();
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.iter().find_map(|(_, tier)| tier.choose(key, usable))
    }

    /// Picks an endpoint in an untried zone, if the last one tried is in the client's region. Never goes to a lower priority.
    fn pick_in_other_zone(&self, tried: &[Arc<E>], may_use: impl Fn(&E) -> bool) -> Option<&Arc<E>> {
        let last = tried.last()?;
        let has_last = |tier: &&RouteTier<E>| tier.endpoints.iter().any(|it| it.is_same_endpoint(last));
        let priority = self.tiers.iter().find(has_last).filter(|tier| tier.is_local)?.priority;
        let usable = |endpoint: &E| {
            endpoint.is_in_region_of(last) && !tried.iter().any(|it| it.is_in_zone_of(endpoint)) && may_use(endpoint)
        };
        self.tiers
            .iter()
            .filter(|tier| tier.priority <= priority && tier.diverted.is_none() && !tier.is_evacuated)
            .find_map(|tier| tier.choose(None, usable))
    }

    /// Picks an endpoint in the first untried region, with the evacuated and diverted ones last.
    fn pick_in_other_region(
        &self,
        key: Option<u64>,
        tried: &[Arc<E>],
        may_use: impl Fn(&E) -> bool,
    ) -> Option<&Arc<E>> {
        let usable = |endpoint: &E| !tried.iter().any(|it| it.is_in_region_of(endpoint)) && may_use(endpoint);
        let mut tiers: Vec<_> = self.tiers.iter().collect();
        tiers.sort_by_key(|tier| (tier.diverted.is_some(), tier.is_evacuated));
        tiers.iter().find_map(|tier| tier.choose(key, usable))
    }

    /// The slow path: searches all tiers with the evacuated and diverted ones last, then the reserve, and finally ejected endpoints.
    /// For a retry, an endpoint counts as ejected if it has stalled or its tier is down.
    fn search_all_tiers(
        &self,
        key: Option<u64>,
        first: usize,
        tried: &[Arc<E>],
        avoid: RetryEndpointExclusion,
    ) -> Option<&Arc<E>> {
        let was_tried = |endpoint: &E| tried.iter().any(|other| other.is_same_endpoint(endpoint));
        let mut tiers: Vec<_> = self.tiers.iter().enumerate().collect();
        tiers.sort_by_key(|(at, tier)| (tier.diverted.is_some(), *at != first, tier.is_evacuated));
        let tiers = tiers.iter().map(|(_, tier)| *tier);
        for with_ejected in [false, true] {
            let usable = |endpoint: &E| {
                let is_out = endpoint.is_ejected() || !tried.is_empty() && !endpoint.is_up();
                (with_ejected || !is_out) && !was_tried(endpoint) && avoid.allows(endpoint, tried)
            };
            if let RetryEndpointExclusion::UnresponsiveSince(since) = avoid {
                let alive = |endpoint: &E| usable(endpoint) && endpoint.has_responded_since(since);
                if let Some(endpoint) = tiers.clone().find_map(|tier| tier.choose(key, alive)) {
                    return Some(endpoint);
                }
            }
            let preferred = tiers
                .clone()
                .filter(|tier| avoid != RetryEndpointExclusion::Nothing && tier.diverted.is_none());
            let preferred = preferred.filter(|tier| !tier.endpoints.iter().any(|endpoint| was_tried(endpoint)));
            let found = preferred.chain(tiers.clone()).find_map(|tier| tier.choose(key, usable));
            if let Some(endpoint) = found.or_else(|| self.reserve.iter().find(|endpoint| usable(endpoint))) {
                return Some(endpoint);
            }
        }
        None
    }
}

/// Which endpoints a retry should avoid, in addition to those already tried.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RetryEndpointExclusion {
    #[default]
    Nothing,
    /// Avoid the locality tiers of endpoints that were already tried.
    TriedTiers,
    /// Prefer endpoints that have responded since this time, then avoid locality tiers that were already tried. Used
    /// after an endpoint stops responding, when its whole region may be down.
    UnresponsiveSince(MonotonicTime),
    /// Stay in the region of the first attempt. Unlike the others, this is a rule and not a preference.
    OtherRegions,
}

impl RetryEndpointExclusion {
    fn allows<E: BalancedEndpoint>(self, endpoint: &E, tried: &[Arc<E>]) -> bool {
        self != Self::OtherRegions || tried.first().is_none_or(|first| first.is_in_region_of(endpoint))
    }
}

/// Where the client's proxy will send a request that is returned. The worse that is, the longer the request waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fallback {
    /// Another zone of the same region.
    Nearby,
    Healthy,
    /// At best an endpoint that loses requests.
    Degraded,
    /// The request cannot go elsewhere.
    None,
}
