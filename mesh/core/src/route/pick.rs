//! Load balancing primitives: weighted selection and power of two choices. Random numbers are passed in.
//! Deterministic, no I/O.

use std::{
    sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

#[doc(hidden)]
pub use crate::compat::route_pick::*;
use crate::traffic::ABANDONED_MIN;

/// An endpoint is slow if even its fastest responses take this many times as long as another's, plus the margin.
const SLOW_FACTOR: f64 = 2.5;
const SLOW_MARGIN_US: f64 = 1_000.0;
/// One response raises the latency by at most this factor, so only several slow ones in a row make an endpoint slow.
const LATENCY_RISE_MAX: f64 = 2.0;
const INITIAL_LATENCY_US: u32 = 1_000;
/// A slow endpoint is measured again after it has lost this many comparisons for each time that it is slower.
const RETEST_LOSSES: f64 = 5.0;
const RETEST_LOSSES_MAX: f64 = 300.0;
/// An endpoint gets a request once it has lost this many comparisons for each one in its queue. Only a later request
/// shows that a waiting one is merely slow.
const OVERTAKING_LOSSES: f64 = 4.0;

/// How busy and how fast an endpoint is. A slow request says nothing about either once a later one has overtaken it.
/// Concurrent updates may lose a sample, which is harmless.
#[derive(Debug)]
pub struct EndpointLoad {
    in_flight: AtomicU32,
    /// The numbers of the latest request that has begun, and of the latest that has completed.
    begun: AtomicU64,
    completed: AtomicU64,
    latency_us: AtomicU32,
    /// The comparisons that it has lost since its last request.
    losses: AtomicU32,
    has_timed_out: AtomicBool,
}

impl Default for EndpointLoad {
    fn default() -> Self {
        Self {
            in_flight: AtomicU32::new(0),
            begun: AtomicU64::new(0),
            completed: AtomicU64::new(0),
            latency_us: AtomicU32::new(INITIAL_LATENCY_US),
            losses: AtomicU32::new(0),
            has_timed_out: AtomicBool::new(false),
        }
    }
}

impl EndpointLoad {
    /// Counts a request as in flight until [`Self::end`], and returns its number.
    pub fn begin(&self) -> u64 {
        self.in_flight.fetch_add(1, Relaxed);
        self.losses.store(0, Relaxed);
        let number = self.begun.load(Relaxed) + 1;
        self.begun.store(number, Relaxed);
        number
    }

    pub fn end(&self) {
        self.in_flight.fetch_sub(1, Relaxed);
    }

    /// Records how long request `number` has waited for its response to begin.
    pub fn record_latency(&self, number: u64, latency: Duration) {
        if number > self.completed.load(Relaxed) {
            let limit = self.latency_us().max(INITIAL_LATENCY_US.into()) * LATENCY_RISE_MAX;
            let latency_us = (latency.as_secs_f64() * 1e6).min(limit);
            self.latency_us.store(latency_us as u32, Relaxed);
            self.has_timed_out.store(false, Relaxed);
        }
    }

    /// Records that request `number` has got its whole response.
    pub fn record_completion(&self, number: u64) {
        if number > self.completed.load(Relaxed) {
            self.completed.store(number, Relaxed);
            self.has_timed_out.store(false, Relaxed);
        }
    }

    /// Records that request `number` hit a timeout of its route. It leaves no queue behind, so a hung endpoint would
    /// otherwise look idle to a client that sends one request at a time.
    #[doc(hidden)]
    pub fn record_abandoned(&self, number: u64, waited: Duration) {
        let is_late = waited >= ABANDONED_MIN && waited.as_secs_f64() * 1e6 >= self.latency_us() * SLOW_FACTOR;
        if is_late && number > self.completed.load(Relaxed) {
            self.has_timed_out.store(true, Relaxed);
        }
    }

    /// Whether it has not responded since a request timed out.
    pub(super) fn has_timed_out(&self) -> bool {
        self.has_timed_out.load(Relaxed)
    }

    #[must_use]
    pub fn in_flight(&self) -> u32 {
        self.in_flight.load(Relaxed)
    }

    /// About the latency of its fastest recent responses.
    #[must_use]
    pub fn latency_us(&self) -> f64 {
        self.latency_us.load(Relaxed).into()
    }

    /// The requests in flight that no later one has overtaken.
    fn queue(&self) -> f64 {
        let unanswered = self.begun.load(Relaxed).saturating_sub(self.completed.load(Relaxed));
        unanswered.min(self.in_flight().into()) as f64
    }

    /// Whether the second of two endpoints that were drawn by weight should get the request.
    #[must_use]
    pub fn prefers_second(pair: [(&Self, f64); 2]) -> bool {
        let latencies = pair.map(|(load, _)| match load.has_timed_out() {
            true => f64::from(u32::MAX),
            false => load.latency_us().max(1.0),
        });
        let (slow, fast) = (latencies[0].max(latencies[1]), latencies[0].min(latencies[1]));
        let is_slow = slow >= fast * SLOW_FACTOR + SLOW_MARGIN_US;
        let [first, second] = [0, 1].map(|at| {
            let queue = pair[at].0.queue() / pair[at].1;
            if is_slow {
                latencies[at] * (queue * pair[0].1 + 1.0)
            } else {
                queue
            }
        });
        if first == second {
            return false;
        }
        let loser = usize::from(second > first);
        let patience = match is_slow && latencies[loser] > fast {
            true => (slow / fast * RETEST_LOSSES).min(RETEST_LOSSES_MAX),
            false => pair[loser].0.queue() * OVERTAKING_LOSSES,
        };
        let is_due = f64::from(pair[loser].0.losses.fetch_add(1, Relaxed)) >= patience;
        is_due == (loser == 1)
    }
}

/// Picks an index by weight, using `random` in `[0, 1)`. Returns `None` if all weights are 0.
pub fn pick_weighted(weights: impl Iterator<Item = f64> + Clone, random: f64) -> Option<usize> {
    let sum: f64 = weights.clone().sum();
    if sum <= 0.0 {
        return None;
    }
    let mut left = random * sum;
    let mut last = None;
    for (at, weight) in weights.enumerate() {
        if weight <= 0.0 {
            continue;
        }
        last = Some(at);
        if left < weight {
            break;
        }
        left -= weight;
    }
    last
}

/// Weighted random sampling in constant time (Walker's alias method).
#[derive(Clone, Debug, Default)]
pub struct AliasTable {
    /// For each index, the probability of keeping it and its alias.
    columns: Vec<(f64, usize)>,
}

impl AliasTable {
    /// Builds the table. Entries with weight 0 are never sampled.
    #[must_use]
    pub fn new(weights: &[f64]) -> Self {
        let sum: f64 = weights.iter().sum();
        if sum <= 0.0 {
            return Self::default();
        }
        let scale = weights.len() as f64 / sum;
        let mut parts: Vec<f64> = weights.iter().map(|weight| weight * scale).collect();
        let heaviest = (0..parts.len()).max_by(|a, b| parts[*a].total_cmp(&parts[*b]));
        let heaviest = heaviest.unwrap_or(0);
        // Rounding may leave slots of the alias table at their initial value, so a zero-weight entry must start with
        // probability 0.
        let begin = |(at, part): (usize, &f64)| if *part > 0.0 { (1.0, at) } else { (0.0, heaviest) };
        let mut columns: Vec<_> = parts.iter().enumerate().map(begin).collect();
        let (mut underfull, mut overfull): (Vec<usize>, Vec<usize>) = (0..parts.len()).partition(|at| parts[*at] < 1.0);
        while let (Some(small), Some(&large)) = (underfull.pop(), overfull.last()) {
            columns[small] = (parts[small], large);
            parts[large] -= 1.0 - parts[small];
            if parts[large] < 1.0 {
                overfull.pop();
                underfull.push(large);
            }
        }
        Self { columns }
    }

    /// Samples an index using `random` in `[0, 1)`. Returns `None` if the table is empty.
    #[must_use]
    pub fn sample(&self, random: f64) -> Option<usize> {
        let place = random * self.columns.len() as f64;
        let column = (place as usize).min(self.columns.len().checked_sub(1)?);
        let (own, other) = self.columns[column];
        let rest = place - column as f64;
        Some(if rest < own { column } else { other })
    }
}

/// Power of two choices: draws two different candidates by weight and takes the cheaper one.
pub fn power_of_two_choices(
    weights: impl Iterator<Item = f64> + Clone,
    randoms: [f64; 2],
    cost: impl Fn(usize) -> f64,
) -> Option<usize> {
    let first = pick_weighted(weights.clone(), randoms[0])?;
    let without_first = move |(at, weight)| if at == first { 0.0 } else { weight };
    match pick_weighted(weights.enumerate().map(without_first), randoms[1]) {
        Some(second) if cost(second) < cost(first) => Some(second),
        _ => Some(first),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends 1,000 requests one after the other to the better of two endpoints, and returns how many the second got.
    fn count_second(loads: &[EndpointLoad; 2], latencies_ms: [u64; 2]) -> usize {
        let random = &mut fastrand::Rng::with_seed(1);
        let send = |_: &usize| {
            let order = if random.bool() { [0, 1] } else { [1, 0] };
            let at = order[usize::from(EndpointLoad::prefers_second(order.map(|at| (&loads[at], 1.0))))];
            respond(&loads[at], latencies_ms[at]);
            at == 1
        };
        (0..1_000).filter(send).count()
    }

    fn respond(load: &EndpointLoad, latency_ms: u64) {
        let number = load.begin();
        load.record_latency(number, Duration::from_millis(latency_ms));
        load.record_completion(number);
        load.end();
    }

    #[test]
    fn equal_endpoints_get_equal_shares_after_one_slow_request() {
        for latency_ms in [1, 40] {
            let loads = [EndpointLoad::default(), EndpointLoad::default()];
            respond(&loads[1], 3_000);
            let second = count_second(&loads, [latency_ms; 2]);
            assert!((440..560).contains(&second), "{second} at {latency_ms} ms");
        }
    }

    #[test]
    fn request_that_later_ones_overtake_is_no_queue() {
        let loads = [EndpointLoad::default(), EndpointLoad::default()];
        (0..30).for_each(|_| _ = loads[1].begin());
        respond(&loads[1], 2);
        assert!((440..560).contains(&count_second(&loads, [2, 2])));
    }

    #[test]
    fn slow_endpoint_gets_few_requests_until_it_recovers() {
        let loads = [EndpointLoad::default(), EndpointLoad::default()];
        assert!(count_second(&loads, [2, 200]) < 20);
        assert!(count_second(&loads, [2, 2]) > 300);
    }

    #[test]
    fn endpoint_is_avoided_from_a_timeout_until_it_responds() {
        for (waited_ms, is_overtaken, is_avoided) in [(1_000, false, true), (1_000, true, false), (50, false, false)] {
            let loads = [EndpointLoad::default(), EndpointLoad::default()];
            let number = loads[0].begin();
            if is_overtaken {
                respond(&loads[0], 1);
            }
            loads[0].record_abandoned(number, Duration::from_millis(waited_ms));
            loads[0].end();
            assert_eq!(
                EndpointLoad::prefers_second([(&loads[0], 1.0), (&loads[1], 1.0)]),
                is_avoided
            );
            assert!(count_second(&loads, [1, 1]) < 700);
        }
    }

    #[test]
    fn weighted_pick_is_proportional() {
        let weights = [1.0, 0.0, 3.0];
        let draw = |random| pick_weighted(weights.into_iter(), random);
        assert_eq!(draw(0.0), Some(0));
        assert_eq!(draw(0.24), Some(0));
        assert_eq!(draw(0.26), Some(2));
        assert_eq!(draw(0.999_999_999), Some(2));
        assert_eq!(pick_weighted([0.0, 0.0].into_iter(), 0.5), None);
        assert_eq!(pick_weighted(std::iter::empty(), 0.5), None);
    }

    #[test]
    fn alias_table_samples_proportionally() {
        for weights in [
            &[1.0][..],
            &[1.0, 0.0, 3.0],
            &[100.0; 7],
            &[5.0, 1.0, 1.0, 1.0, 0.0, 0.5],
        ] {
            let (draw, throws) = (AliasTable::new(weights), 100_000);
            let mut hits = vec![0.0; weights.len()];
            for throw in 0..throws {
                hits[draw.sample(f64::from(throw) / f64::from(throws)).expect("has weight")] += 1.0 / f64::from(throws);
            }
            let sum: f64 = weights.iter().sum();
            for (hit, weight) in hits.iter().zip(weights) {
                assert!((hit - weight / sum).abs() < 1e-3, "{hits:?} for {weights:?}");
            }
        }
        assert_eq!(AliasTable::new(&[]).sample(0.5), None);
        assert_eq!(AliasTable::new(&[0.0, 0.0]).sample(0.5), None);
        assert_eq!(AliasTable::new(&[1.0, 1.0]).sample(0.999_999_999_999_999_9), Some(1));
    }

    #[test]
    fn p2c_picks_cheaper_of_two_distinct_candidates() {
        let costs = [5.0, 1.0, 3.0];
        let take = |randoms| power_of_two_choices([1.0; 3].into_iter(), randoms, |at| costs[at]);
        assert_eq!(take([0.0, 0.0]), Some(1), "0 against 1");
        assert_eq!(take([0.0, 0.9]), Some(2), "0 against 2");
        assert_eq!(take([0.5, 0.9]), Some(1), "1 against 2");
        assert_eq!(power_of_two_choices([1.0].into_iter(), [0.3, 0.3], |_| 1.0), Some(0));
        assert_eq!(power_of_two_choices(std::iter::empty(), [0.3, 0.3], |_| 1.0), None);
    }

    #[test]
    fn shorter_queue_for_its_weight_wins() {
        let loads = [4, 1].map(|requests| {
            let load = EndpointLoad::default();
            (0..requests).for_each(|_| _ = load.begin());
            load
        });
        assert!(EndpointLoad::prefers_second([(&loads[0], 1.0), (&loads[1], 1.0)]));
        assert!(!EndpointLoad::prefers_second([(&loads[0], 10.0), (&loads[1], 1.0)]));
    }
}
