//! Load balancing: picks a locality tier, then an endpoint in it. The default is power of two choices by load; a DestinationRule can
//! select round robin, random or consistent hashing instead.

mod session_timer;

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use mesh::{
    model::Endpoint,
    quota::gate::Fallback,
    route::{
        DegradedCause, FailoverPlan, LocalityTier, TierKey,
        eject::MonotonicTime,
        pick::{AliasTable, EndpointLoad},
        rendezvous,
    },
    rules::LbAlgorithm,
};

use self::session_timer::SessionTimer;
use super::endpoint::RouteEndpoint;

/// Random draws before falling back to a linear scan, which is only needed when most endpoints are ejected or already
/// tried.
const DRAWS_MAX: usize = 6;
/// A tier counts as full for a request once this many of its endpoints have been tried.
const SPILLOVER_ATTEMPTS_PER_TIER: usize = 2;

/// How an endpoint is picked within a locality tier.
#[derive(Debug)]
pub(crate) enum LbPolicy {
    RoundRobin(AtomicUsize),
    Random,
    /// Rendezvous hashing. Holds each endpoint's hashed ID and declared weight, on which all proxies agree.
    ConsistentHash(Box<[(u64, f64)]>),
}

impl LbPolicy {
    /// Returns `None` for the default policy, which picks the faster of two endpoints.
    pub(crate) fn new(choice: &LbAlgorithm, endpoints: &[Arc<RouteEndpoint>]) -> Option<Self> {
        match choice {
            LbAlgorithm::LeastRequest => None,
            // Start at a random offset so that proxies do not all begin with the same endpoint.
            LbAlgorithm::RoundRobin => Some(Self::RoundRobin(AtomicUsize::new(fastrand::usize(..1 << 16)))),
            LbAlgorithm::Random => Some(Self::Random),
            LbAlgorithm::Hash(_) => {
                let bidders = endpoints
                    .iter()
                    .map(|endpoint| hash_bidder(&endpoint.upstream.endpoint));
                Some(Self::ConsistentHash(bidders.collect()))
            }
        }
    }

    /// Picks an endpoint for which `may_use` is true.
    pub(crate) fn choose<'a>(
        &self,
        endpoints: &'a [Arc<RouteEndpoint>],
        draw: &AliasTable,
        key: Option<u64>,
        may_use: impl Fn(&RouteEndpoint) -> bool,
    ) -> Option<&'a Arc<RouteEndpoint>> {
        let usable = || endpoints.iter().filter(|endpoint| may_use(endpoint));
        match (self, key) {
            (Self::RoundRobin(next), _) => {
                let heaviest = usable().map(|endpoint| endpoint.weight).fold(0.0, f64::max);
                // Slow start: skip a warming endpoint in proportion to its reduced weight.
                let is_ready =
                    |endpoint: &&Arc<RouteEndpoint>| may_use(endpoint) && fastrand::f64() * heaviest <= endpoint.weight;
                let turns = || next.fetch_add(1, Ordering::Relaxed) % endpoints.len();
                let in_turn = (0..endpoints.len()).map(|_| &endpoints[turns()]).find(is_ready);
                in_turn.or_else(|| usable().next())
            }
            (Self::ConsistentHash(bidders), Some(key)) => {
                let score = |(name, weight): &(u64, f64)| rendezvous::rendezvous_score(key, *name, *weight);
                let scored = endpoints.iter().zip(bidders.iter().map(score));
                let usable = scored.filter(|(endpoint, _)| may_use(endpoint));
                Some(usable.max_by(|one, other| one.1.total_cmp(&other.1))?.0)
            }
            // A request without a hash key is balanced randomly.
            (Self::Random | Self::ConsistentHash(_), _) => {
                let mut drawn = (0..endpoints.len()).filter_map(|_| endpoints.get(draw.sample(fastrand::f64())?));
                drawn.find(|endpoint| may_use(endpoint)).or_else(|| usable().next())
            }
        }
    }
}

/// An endpoint's hashed ID and declared weight, for rendezvous hashing.
fn hash_bidder(endpoint: &Endpoint) -> (u64, f64) {
    (
        rendezvous::stable_hash(endpoint.id.as_str().as_bytes()),
        f64::from(endpoint.weight.max(1)),
    )
}

/// The endpoints of one route, in locality tiers.
pub(crate) struct LoadBalancer {
    pub(crate) tiers: Vec<RouteTier>,
    /// Picks a locality tier at random, weighted by its share of the traffic.
    shares: AliasTable,
    /// Picks the tier that a sticky session belongs to.
    session_shares: AliasTable,
    /// Fallback endpoints for when all locality tiers fail, best first.
    reserve: Vec<Arc<RouteEndpoint>>,
    /// The probability that a request that started in the client's region may be retried in another.
    leave_probability: f64,
    /// When hashing by source address, the key of this proxy's own workload.
    pub(crate) own_key: Option<u64>,
    /// Set if that workload stays on an earlier endpoint, whatever its key now maps to.
    pinned: Option<Arc<RouteEndpoint>>,
    session_timer: Option<Box<SessionTimer>>,
}

impl LoadBalancer {
    /// `tiers` correspond to those of `plan`.
    pub(crate) fn new(plan: &FailoverPlan, tiers: Vec<RouteTier>, reserve: Vec<Arc<RouteEndpoint>>) -> Self {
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
            own_key: None,
            pinned: None,
            session_timer: None,
        }
    }

    /// Sets the hash key of this proxy's own workload. It stays on the endpoint that `previous` gave it, as long as
    /// that is in the tier of its session and it never pauses for `timeout`.
    pub(crate) fn assign_own_session(&mut self, key: u64, timeout: Option<Duration>, previous: Option<&Self>) {
        let find_owner = |previous: &Self| {
            let hashed = || previous.session_tier(key)?.choose(Some(key), |_| true);
            let owner = &previous.pinned_endpoint().or_else(hashed)?.upstream.endpoint.id;
            let mut endpoints = self.session_tier(key)?.endpoints.iter();
            endpoints
                .find(|endpoint| endpoint.upstream.endpoint.id == *owner)
                .cloned()
        };
        self.pinned = previous.and_then(find_owner);
        self.own_key = Some(key);
        let timer = previous.and_then(|previous| previous.session_timer.as_deref());
        self.session_timer = timeout.map(|timeout| Box::new(SessionTimer::new(timeout, timer)));
    }

    fn pinned_endpoint(&self) -> Option<&Arc<RouteEndpoint>> {
        let has_timed_out = self.session_timer.as_deref().is_some_and(SessionTimer::has_timed_out);
        self.pinned.as_ref().filter(|_| !has_timed_out)
    }

    fn session_tier(&self, key: u64) -> Option<&RouteTier> {
        self.tiers
            .get(self.session_shares.sample(rendezvous::hash_to_fraction(key))?)
    }

    /// Draws whether the retries of a request must stay in the region of its first endpoint. Call it once per request.
    pub(crate) fn draw_stays_in_region(&self, first: &RouteEndpoint) -> bool {
        let mut local = self
            .tiers
            .iter()
            .filter(|tier| tier.is_local)
            .flat_map(|tier| &tier.endpoints);
        fastrand::f64() >= self.leave_probability && local.any(|endpoint| endpoint.is_in_region_of(first))
    }

    /// All endpoints that may be used.
    pub(crate) fn all_endpoints(&self) -> impl Iterator<Item = &Arc<RouteEndpoint>> {
        self.tiers.iter().flat_map(|tier| &tier.endpoints).chain(&self.reserve)
    }

    /// Whether an endpoint can get ordinary requests, and is not only a last resort.
    pub(crate) fn is_in_use(&self, endpoint: &RouteEndpoint) -> bool {
        let tiers = self.tiers.iter().filter(|tier| tier.diverted.is_none());
        !endpoint.upstream.is_ejected()
            && !endpoint.is_stalled()
            && tiers
                .flat_map(|tier| &tier.endpoints)
                .any(|it| it.is_same_endpoint(endpoint))
    }

    /// Whether any other endpoint is not ejected.
    pub(crate) fn has_alternative(&self, endpoint: &RouteEndpoint) -> bool {
        let mut endpoints = self.tiers.iter().flat_map(|tier| &tier.endpoints);
        endpoints.any(|other| !other.is_same_endpoint(endpoint) && !other.upstream.is_ejected())
    }

    /// Picks an endpoint that is not in `tried`. `key` is the consistent hashing key, if any.
    pub(crate) fn pick(
        &self,
        key: Option<u64>,
        tried: &[Arc<RouteEndpoint>],
        avoid: RetryEndpointExclusion,
    ) -> Option<&Arc<RouteEndpoint>> {
        let was_tried = |endpoint: &RouteEndpoint| tried.iter().any(|other| other.is_same_endpoint(endpoint));
        let is_good = |endpoint: &RouteEndpoint| !endpoint.upstream.is_ejected() && !was_tried(endpoint);
        if let Some(key) = key
            && tried.is_empty()
            && let Some(endpoint) = self.pick_for_session(key).filter(|endpoint| is_good(endpoint))
        {
            return Some(endpoint);
        }
        let die = key.map_or_else(fastrand::f64, rendezvous::hash_to_fraction);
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
    fn pick_for_session(&self, key: u64) -> Option<&Arc<RouteEndpoint>> {
        // Probes and trials are drawn per request, since a few sessions would otherwise never make any.
        let mut draw = fastrand::f64();
        let is_drawn = |tier: &&RouteTier| {
            draw -= tier.test_share;
            draw < 0.0
        };
        if let Some(tier) = self.tiers.iter().find(is_drawn) {
            return tier.choose(Some(key), |endpoint| !endpoint.upstream.is_ejected());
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
        let (name, weight) = hash_bidder(&owner.upstream.endpoint);
        let score = rendezvous::rendezvous_score(key, name, weight);
        let is_inherited = tier
            .absent
            .iter()
            .any(|(name, weight)| rendezvous::rendezvous_score(key, *name, *weight) > score);
        // Sessions return to a recovering endpoint as its weight ramps up.
        let is_ramped = rendezvous::hash_to_fraction(key.rotate_left(32)) * weight <= owner.weight;
        (!is_inherited && is_ramped).then_some(owner)
    }

    /// What [`Self::pick_spillover`] can offer a request that `endpoint` sheds.
    pub(crate) fn fallback(&self, endpoint: &RouteEndpoint, tried: &[Arc<RouteEndpoint>]) -> Fallback {
        let mut fallback = Fallback::Degraded;
        for tier in self
            .tiers
            .iter()
            .filter(|tier| tier.diverted.is_none() && !tier.is_evacuated)
        {
            let Some(key) = tier.endpoints.first().map(|first| &first.tier) else {
                continue;
            };
            let used = tried.iter().filter(|it| it.tier == *key).count() + usize::from(endpoint.tier == *key);
            match (&endpoint.tier, key) {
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
    pub(crate) fn pick_spillover(
        &self,
        key: Option<u64>,
        tried: &[Arc<RouteEndpoint>],
        avoid: RetryEndpointExclusion,
    ) -> Option<&Arc<RouteEndpoint>> {
        let was_tried = |endpoint: &RouteEndpoint| tried.iter().any(|other| other.is_same_endpoint(endpoint));
        let usable = |endpoint: &RouteEndpoint| {
            !endpoint.upstream.is_ejected() && !was_tried(endpoint) && avoid.allows(endpoint, tried)
        };
        let has_room = |tier: &&RouteTier| {
            !tier.is_evacuated
                && tier.endpoints.iter().filter(|endpoint| was_tried(endpoint)).count() < SPILLOVER_ATTEMPTS_PER_TIER
        };
        // A diverted tier that has no share of its own gets its probes here.
        let rank = |tier: &RouteTier| match tier.diverted {
            Some(_) if fastrand::f64() >= tier.keep => tier.overflow_rank.map(Some),
            _ => Some(None),
        };
        let open = self.tiers.iter().filter(has_room);
        let mut ranked: Vec<_> = open.filter_map(|tier| Some((rank(tier)?, tier))).collect();
        ranked.sort_by_key(|(rank, _)| *rank);
        let found = ranked
            .iter()
            .find_map(|(rank, tier)| Some((*rank, tier.choose(key, usable)?)));
        let reserve = self
            .reserve
            .iter()
            .filter(|it| !it.is_tier_down && !was_tried(it) && avoid.allows(it, tried));
        let degraded = reserve.filter_map(|it| Some((Some(it.overflow_rank?), it)));
        found
            .into_iter()
            .chain(degraded)
            .min_by_key(|(rank, _)| *rank)
            .map(|(_, endpoint)| endpoint)
    }

    /// The slow path: searches all tiers with the evacuated and diverted ones last, then the reserve, and finally ejected endpoints.
    /// For a retry, a stalled endpoint counts as ejected.
    fn search_all_tiers(
        &self,
        key: Option<u64>,
        first: usize,
        tried: &[Arc<RouteEndpoint>],
        avoid: RetryEndpointExclusion,
    ) -> Option<&Arc<RouteEndpoint>> {
        let was_tried = |endpoint: &RouteEndpoint| tried.iter().any(|other| other.is_same_endpoint(endpoint));
        let mut tiers: Vec<_> = self.tiers.iter().enumerate().collect();
        tiers.sort_by_key(|(at, tier)| (tier.diverted.is_some(), *at != first, tier.is_evacuated));
        let tiers = tiers.iter().map(|(_, tier)| *tier);
        for with_ejected in [false, true] {
            let usable = |endpoint: &RouteEndpoint| {
                let is_out = endpoint.upstream.is_ejected() || !tried.is_empty() && endpoint.is_stalled();
                (with_ejected || !is_out) && !was_tried(endpoint) && avoid.allows(endpoint, tried)
            };
            if let RetryEndpointExclusion::UnresponsiveSince(since) = avoid {
                let alive =
                    |endpoint: &RouteEndpoint| usable(endpoint) && endpoint.upstream.stats.has_responded_since(since);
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

/// The endpoints of a route at the same locality distance.
pub(crate) struct RouteTier {
    pub(crate) endpoints: Vec<Arc<RouteEndpoint>>,
    draw: AliasTable,
    /// The configured load balancing policy; `None` selects power of two choices.
    lb_policy: Option<LbPolicy>,
    is_local: bool,
    /// Set if outcomes have moved its traffic elsewhere, so that it gets only probes.
    pub(crate) diverted: Option<DegradedCause>,
    /// While it is diverted: the share that it keeps, and its rank for requests that others have no room for.
    keep: f64,
    overflow_rank: Option<u8>,
    /// A failover drill moves its traffic elsewhere.
    pub(crate) is_evacuated: bool,
    /// The share of all requests that it gets as probes or trial requests.
    test_share: f64,
    /// With consistent hashing, the tier's endpoints that are out of use but still own their sessions.
    absent: Box<[(u64, f64)]>,
}

impl RouteTier {
    pub(crate) fn new<'a>(
        tier: &LocalityTier,
        endpoints: Vec<Arc<RouteEndpoint>>,
        absent: impl Iterator<Item = &'a Endpoint>,
        choice: Option<&LbAlgorithm>,
        overflow_rank: Option<u8>,
    ) -> Self {
        let is_diverted = tier.steering.diverted.is_some();
        let weights: Vec<_> = endpoints.iter().map(|endpoint| endpoint.weight).collect();
        Self {
            draw: AliasTable::new(&weights),
            lb_policy: choice.and_then(|choice| LbPolicy::new(choice, &endpoints)),
            endpoints,
            is_local: !matches!(tier.key, TierKey::Peer(_)),
            diverted: tier.steering.diverted,
            keep: tier.steering.keep,
            overflow_rank,
            is_evacuated: tier.keep < 1.0,
            test_share: if is_diverted {
                tier.share
            } else {
                (tier.share - tier.planned_share).max(0.0)
            },
            absent: absent.map(hash_bidder).collect(),
        }
    }

    /// Picks an endpoint for which `may_use` is true, by the configured policy or power of two choices.
    fn choose(&self, key: Option<u64>, may_use: impl Fn(&RouteEndpoint) -> bool) -> Option<&Arc<RouteEndpoint>> {
        if let Some(lb_policy) = &self.lb_policy {
            return lb_policy.choose(&self.endpoints, &self.draw, key, may_use);
        }
        let mut first: Option<&Arc<RouteEndpoint>> = None;
        for _ in 0..DRAWS_MAX.min(self.endpoints.len() * 2) {
            let endpoint = &self.endpoints[self.draw.sample(fastrand::f64())?];
            if !may_use(endpoint) {
                continue;
            }
            match first {
                Some(first) if !Arc::ptr_eq(first, endpoint) => {
                    let pair = [first, endpoint].map(|it| (&it.upstream.stats.load, it.weight));
                    let is_better = EndpointLoad::prefers_second(pair);
                    return Some(if is_better { endpoint } else { first });
                }
                _ => first = Some(endpoint),
            }
        }
        first.or_else(|| self.endpoints.iter().find(|endpoint| may_use(endpoint)))
    }
}

/// Which endpoints a retry should avoid, in addition to those already tried.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum RetryEndpointExclusion {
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
    fn allows(self, endpoint: &RouteEndpoint, tried: &[Arc<RouteEndpoint>]) -> bool {
        self != Self::OtherRegions || tried.first().is_none_or(|first| first.is_in_region_of(endpoint))
    }
}
