//! Slow start after recovery: a hold period, then a ramp-up. Remembers each locality tier's total weight, so that the
//! first endpoint to return does not get the whole tier's traffic. Deterministic, no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{HealthState, TierKey, evidence::MonotonicTime};
use crate::model::EndpointId;

/// The weight fraction at the start of a ramp. Nonzero, so that the endpoint is exercised.
const INITIAL_FRACTION: f64 = 0.1;
/// After the hold period and ramp-up, a locality tier's remembered pre-failure weight decays to zero over this time.
const WEIGHT_DECAY_TIME: Duration = Duration::from_secs(60);

/// How quickly a recovered endpoint regains its traffic.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RampConfig {
    /// How long a recovered endpoint or tier must stay up before it gets traffic. Default 5 s.
    pub hold: Duration,
    /// How long the endpoint's weight then takes to reach the full value. Default 10 s.
    pub ramp: Duration,
}

impl Default for RampConfig {
    fn default() -> Self {
        Self {
            hold: Duration::from_secs(5),
            ramp: Duration::from_secs(10),
        }
    }
}

impl RampConfig {
    /// Returns the weight fraction at `age` after the start of the ramp.
    #[must_use]
    pub fn fraction_at(&self, age: Duration) -> f64 {
        if age >= self.ramp {
            return 1.0;
        }
        (age.as_secs_f64() / self.ramp.as_secs_f64()).max(INITIAL_FRACTION)
    }
}

/// The state of a recovering endpoint or gateway.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RecoveryState {
    /// When the endpoint or gateway recovered.
    pub since: MonotonicTime,
}

impl RecoveryState {
    /// Returns the health state at `now`.
    #[must_use]
    pub fn health_state(&self, now: MonotonicTime, pace: &RampConfig) -> HealthState {
        let age = now.saturating_sub(self.since);
        if age < pace.hold {
            return HealthState::Held { left: pace.hold - age };
        }
        match pace.fraction_at(age - pace.hold) {
            part if part >= 1.0 => HealthState::Up,
            part => HealthState::Ramp(part),
        }
    }
}

/// How to introduce an endpoint that just became usable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndpointArrival {
    /// Use the endpoint at full weight: the client has just started, or the locality tier is new.
    New,
    /// The endpoint's locality tier is up: ramp up its weight without a hold period.
    Fresh,
    /// The endpoint's locality tier was down and recovered at this time: wait out the hold period, then ramp up.
    Back(MonotonicTime),
}

#[derive(Clone, Debug, Default, PartialEq)]
struct TierHistory {
    usable: BTreeSet<EndpointId>,
    /// Total endpoint weight of the locality tier while it was up.
    steady: f64,
    recovering_since: Option<MonotonicTime>,
}

/// A client's history of one service's locality tiers, used to detect recoveries.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TierRecoveryTracker {
    /// Boxed, because the smallest node of the map has room for eleven.
    tiers: BTreeMap<TierKey, Box<TierHistory>>,
}

impl TierRecoveryTracker {
    /// Records a tier's usable endpoints and weights, and returns how to introduce the new ones. Must also be called
    /// for tiers that have become empty.
    pub fn observe(
        &mut self,
        key: &TierKey,
        usable: &BTreeMap<EndpointId, f64>,
        now: MonotonicTime,
        pace: &RampConfig,
    ) -> Vec<(EndpointId, EndpointArrival)> {
        let known = self.tiers.contains_key(key);
        if !known && usable.is_empty() {
            return Vec::new();
        }
        let tier = self.tiers.entry(key.clone()).or_default();
        let was_alive = !tier.usable.is_empty();
        let arrival = match (known, was_alive) {
            (false, _) => EndpointArrival::New,
            // The locality tier counts as up again once its first endpoint's hold period has ended.
            (true, true) if tier.recovering_since.is_none_or(|since| now >= since + pace.hold) => {
                EndpointArrival::Fresh
            }
            (true, _) => EndpointArrival::Back(tier.recovering_since.unwrap_or(now)),
        };
        let arrived = usable.keys().filter(|id| !tier.usable.contains(*id));
        let arrived = arrived.map(|id| (id.clone(), arrival)).collect();
        if known && !was_alive && !usable.is_empty() {
            tier.recovering_since = Some(now);
        }
        if usable.is_empty() {
            tier.recovering_since = None;
        } else if tier.recovering_since.is_none() {
            tier.steady = usable.values().sum();
        }
        tier.usable = usable.keys().cloned().collect();
        arrived
    }

    /// Calls [`Self::observe`] for every locality tier. Known tiers missing from `tiers` are treated as empty.
    pub fn observe_all(
        &mut self,
        tiers: &BTreeMap<TierKey, BTreeMap<EndpointId, f64>>,
        now: MonotonicTime,
        pace: &RampConfig,
    ) -> Vec<(EndpointId, EndpointArrival)> {
        let keys: BTreeSet<TierKey> = self.tiers.keys().chain(tiers.keys()).cloned().collect();
        let empty = BTreeMap::new();
        keys.iter()
            .flat_map(|key| self.observe(key, tiers.get(key).unwrap_or(&empty), now, pace))
            .collect()
    }

    /// Returns the minimum weight to assume for a recovering tier, or 0 if it is not recovering.
    #[must_use]
    pub fn steady_weight(&self, key: &TierKey, now: MonotonicTime, pace: &RampConfig) -> f64 {
        let Some(tier) = self.tiers.get(key) else { return 0.0 };
        let Some(since) = tier.recovering_since else { return 0.0 };
        let faded = now.saturating_sub(since + pace.hold + pace.ramp).as_secs_f64() / WEIGHT_DECAY_TIME.as_secs_f64();
        tier.steady * (1.0 - faded).max(0.0)
    }

    /// Ends the recovery of locality tiers whose remembered pre-failure weight has decayed to zero. Returns whether any
    /// tier is still recovering.
    pub fn expire_recoveries(&mut self, now: MonotonicTime, pace: &RampConfig) -> bool {
        let has_decayed =
            |since: &mut MonotonicTime| now.saturating_sub(*since) >= pace.hold + pace.ramp + WEIGHT_DECAY_TIME;
        for tier in self.tiers.values_mut() {
            tier.recovering_since.take_if(has_decayed);
        }
        self.tiers.values().any(|tier| tier.recovering_since.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACE: RampConfig = RampConfig {
        hold: Duration::from_secs(5),
        ramp: Duration::from_secs(10),
    };

    fn time_at(seconds: u64) -> MonotonicTime {
        Duration::from_secs(500 + seconds)
    }

    fn build_endpoint_weights(ids: &[&str]) -> BTreeMap<EndpointId, f64> {
        ids.iter()
            .map(|id| (EndpointId::parse(id).expect("valid"), 100.0))
            .collect()
    }

    #[test]
    fn new_tier_is_used_immediately_and_added_endpoints_ramp() {
        let mut memory = TierRecoveryTracker::default();
        let first = memory.observe(&TierKey::Zone, &build_endpoint_weights(&["a", "b"]), time_at(0), &PACE);
        assert!(first.iter().all(|(_, arrival)| *arrival == EndpointArrival::New) && first.len() == 2);
        let second = memory.observe(
            &TierKey::Zone,
            &build_endpoint_weights(&["a", "b", "c"]),
            time_at(1),
            &PACE,
        );
        assert_eq!(
            second,
            [(EndpointId::parse("c").expect("valid"), EndpointArrival::Fresh)]
        );
    }

    #[test]
    fn recovered_tier_ramps_up_to_previous_weight() {
        let mut memory = TierRecoveryTracker::default();
        memory.observe(
            &TierKey::Zone,
            &build_endpoint_weights(&["a", "b", "c", "d"]),
            time_at(0),
            &PACE,
        );
        assert!(
            memory
                .observe(&TierKey::Zone, &build_endpoint_weights(&[]), time_at(10), &PACE)
                .is_empty()
        );
        assert!(
            memory.steady_weight(&TierKey::Zone, time_at(11), &PACE).abs() < 1e-9,
            "down, not recovering"
        );
        let back = memory.observe(&TierKey::Zone, &build_endpoint_weights(&["e"]), time_at(20), &PACE);
        assert_eq!(
            back,
            [(
                EndpointId::parse("e").expect("valid"),
                EndpointArrival::Back(time_at(20))
            )]
        );
        for (id, second, arrival) in [
            ("f", 22, EndpointArrival::Back(time_at(20))),
            ("g", 25, EndpointArrival::Fresh),
        ] {
            let next = memory.clone().observe(
                &TierKey::Zone,
                &build_endpoint_weights(&["e", id]),
                time_at(second),
                &PACE,
            );
            assert_eq!(next, [(EndpointId::parse(id).expect("valid"), arrival)]);
        }
        let steady = |memory: &TierRecoveryTracker, now| memory.steady_weight(&TierKey::Zone, now, &PACE);
        assert!((steady(&memory, time_at(20)) - 400.0).abs() < 1e-9);
        assert!(
            (steady(&memory, time_at(35)) - 400.0).abs() < 1e-9,
            "to the end of hold and ramp"
        );
        assert!((steady(&memory, time_at(65)) - 200.0).abs() < 1e-9, "then it fades");
        assert!(memory.expire_recoveries(time_at(94), &PACE));
        assert!(!memory.expire_recoveries(time_at(95), &PACE));
        assert!(steady(&memory, time_at(95)).abs() < 1e-9);
    }

    #[test]
    fn scaling_down_is_not_an_outage() {
        let mut memory = TierRecoveryTracker::default();
        memory.observe(
            &TierKey::Zone,
            &build_endpoint_weights(&["a", "b", "c", "d"]),
            time_at(0),
            &PACE,
        );
        memory.observe(&TierKey::Zone, &build_endpoint_weights(&["a"]), time_at(10), &PACE);
        assert!(memory.steady_weight(&TierKey::Zone, time_at(11), &PACE).abs() < 1e-9);
    }

    #[test]
    fn ramp_is_monotonic_and_bounded() {
        let mut last = 0.0;
        for second in 0..12 {
            let part = PACE.fraction_at(Duration::from_secs(second));
            assert!(part >= last && part > 0.0 && part <= 1.0);
            last = part;
        }
        assert!((last - 1.0).abs() < 1e-9);
    }
}
