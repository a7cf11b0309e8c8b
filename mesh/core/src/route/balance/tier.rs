//! Picks an endpoint within one locality tier. The default is power of two choices by load; a DestinationRule can select
//! round robin, random or consistent hashing instead. Deterministic, no I/O.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use super::{BalancedEndpoint, RandomSource};
use crate::{
    model::Endpoint,
    route::{
        DegradedCause, LocalityTier, TierKey,
        pick::{AliasTable, EndpointLoad},
        rendezvous,
    },
    rules::LbAlgorithm,
};

/// Random draws before falling back to a linear scan, which is only needed when most endpoints are ejected or already
/// tried.
const DRAWS_MAX: usize = 6;

/// The endpoints of a route at the same locality distance.
pub struct RouteTier<E> {
    pub endpoints: Vec<Arc<E>>,
    draw: AliasTable,
    /// The configured load balancing policy; `None` selects power of two choices.
    lb_policy: Option<LbPolicy>,
    pub(super) is_local: bool,
    /// Tiers with a lower number are used first.
    pub(super) priority: usize,
    /// It would get requests even if nearer tiers had all their endpoints, and without trials.
    pub(super) is_regular: bool,
    /// Set if outcomes have moved its traffic elsewhere, so that it gets only probes.
    pub diverted: Option<DegradedCause>,
    /// While it is diverted: the share that it keeps, and its rank for requests that others have no room for.
    pub(super) keep: f64,
    pub(super) overflow_rank: Option<u8>,
    /// A failover drill moves its traffic elsewhere.
    pub is_evacuated: bool,
    /// The share of all requests that it gets as probes or trial requests.
    pub(super) test_share: f64,
    /// With consistent hashing, the tier's endpoints that are out of use but still own their sessions.
    pub(super) absent: Box<[(u64, f64)]>,
    random: RandomSource,
}

impl<E: BalancedEndpoint> RouteTier<E> {
    pub fn new<'a>(
        tier: &LocalityTier,
        endpoints: Vec<Arc<E>>,
        absent: impl Iterator<Item = &'a Endpoint>,
        choice: Option<&LbAlgorithm>,
        overflow_rank: Option<u8>,
        random: RandomSource,
    ) -> Self {
        let is_diverted = tier.steering.diverted.is_some();
        let weights: Vec<_> = endpoints.iter().map(|endpoint| endpoint.standing().weight).collect();
        Self {
            draw: AliasTable::new(&weights),
            lb_policy: choice.and_then(|choice| LbPolicy::new(choice, &endpoints, random)),
            endpoints,
            is_local: !matches!(tier.key, TierKey::Peer(_)),
            priority: tier.group.priority,
            is_regular: tier.session_share > 0.0,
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
            random,
        }
    }

    /// Picks an endpoint for which `may_use` is true, by the configured policy or power of two choices.
    pub(super) fn choose(&self, key: Option<u64>, may_use: impl Fn(&E) -> bool) -> Option<&Arc<E>> {
        if let Some(lb_policy) = &self.lb_policy {
            return lb_policy.choose(self, key, may_use);
        }
        let mut first: Option<&Arc<E>> = None;
        for _ in 0..DRAWS_MAX.min(self.endpoints.len() * 2) {
            let endpoint = &self.endpoints[self.draw.sample((self.random)())?];
            if !may_use(endpoint) {
                continue;
            }
            match first {
                Some(first) if !Arc::ptr_eq(first, endpoint) => return Some(choose_better([first, endpoint])),
                _ => first = Some(endpoint),
            }
        }
        let mut usable = self.endpoints.iter().filter(|endpoint| may_use(endpoint));
        let first = first.or_else(|| usable.next())?;
        // Of two endpoints, one is drawn alone for every 16th request. That must not cost a timeout each time.
        if first.load().has_timed_out()
            && let Some(other) = usable.find(|it| !it.load().has_timed_out() && it.standing().weight > 0.0)
        {
            return Some(choose_better([first, other]));
        }
        Some(first)
    }
}

fn choose_better<E: BalancedEndpoint>(pair: [&Arc<E>; 2]) -> &Arc<E> {
    let loads = pair.map(|it| (it.load(), it.standing().weight));
    pair[usize::from(EndpointLoad::prefers_second(loads))]
}

/// How an endpoint is picked within a locality tier.
#[derive(Debug)]
enum LbPolicy {
    RoundRobin(AtomicUsize),
    Random,
    /// Rendezvous hashing. Holds each endpoint's hashed ID and declared weight, on which all proxies agree.
    ConsistentHash(Box<[(u64, f64)]>),
}

impl LbPolicy {
    /// Returns `None` for the default policy, which picks the faster of two endpoints.
    fn new(choice: &LbAlgorithm, endpoints: &[Arc<impl BalancedEndpoint>], random: RandomSource) -> Option<Self> {
        match choice {
            LbAlgorithm::LeastRequest => None,
            // Start at a random offset so that proxies do not all begin with the same endpoint.
            LbAlgorithm::RoundRobin => Some(Self::RoundRobin(AtomicUsize::new(
                (random() * endpoints.len() as f64) as usize,
            ))),
            LbAlgorithm::Random => Some(Self::Random),
            LbAlgorithm::Hash(_) => {
                let bidders = endpoints.iter().map(|endpoint| hash_bidder(endpoint.endpoint()));
                Some(Self::ConsistentHash(bidders.collect()))
            }
        }
    }

    /// Picks an endpoint for which `may_use` is true.
    fn choose<'a, E: BalancedEndpoint>(
        &self,
        RouteTier {
            endpoints,
            draw,
            random,
            ..
        }: &'a RouteTier<E>,
        key: Option<u64>,
        may_use: impl Fn(&E) -> bool,
    ) -> Option<&'a Arc<E>> {
        let usable = || endpoints.iter().filter(|endpoint| may_use(endpoint));
        match (self, key) {
            (Self::RoundRobin(next), _) => {
                let heaviest = usable().map(|endpoint| endpoint.standing().weight).fold(0.0, f64::max);
                // Slow start: skip a warming endpoint in proportion to its reduced weight.
                let is_ready =
                    |endpoint: &&Arc<E>| may_use(endpoint) && random() * heaviest <= endpoint.standing().weight;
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
                let mut drawn = (0..endpoints.len()).filter_map(|_| endpoints.get(draw.sample(random())?));
                drawn.find(|endpoint| may_use(endpoint)).or_else(|| usable().next())
            }
        }
    }
}

/// An endpoint's hashed ID and declared weight, for rendezvous hashing.
pub(super) fn hash_bidder(endpoint: &Endpoint) -> (u64, f64) {
    (
        rendezvous::stable_hash(endpoint.id.as_str().as_bytes()),
        f64::from(endpoint.weight.max(1)),
    )
}
