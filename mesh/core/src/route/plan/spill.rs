//! Distributes traffic over locality tiers, like Envoy's priority levels: each tier takes what it can and the rest
//! spills to the next. Deterministic, no I/O.

/// The overprovisioning factor. A tier takes all traffic while at least 1/1.4 (71%) of its weight is healthy.
pub const OVERPROVISIONING: f64 = 1.4;
/// Smaller shares are rounding errors.
const NEGLIGIBLE_SHARE: f64 = 1e-12;

/// How much traffic one locality tier can take.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct TierCapacity {
    /// Fraction of all traffic that the tier can serve, 0 to 1.
    pub can: f64,
    /// Fraction of its share that the locality tier keeps while a failover drill evacuates its region; otherwise 1.
    pub keep: f64,
}

/// Returns each tier's traffic share, in order of preference. The shares add up to 1, or are all 0 if no tier has
/// capacity.
///
/// If total capacity is short, the excess is spread proportionally instead of being rejected. A drill never drops
/// traffic that no other tier can take.
#[must_use]
pub fn distribute_traffic(tiers: &[TierCapacity]) -> Vec<f64> {
    let on_own_level = |(at, tier): (usize, &TierCapacity)| WeightedTier {
        can: tier.can.clamp(0.0, 1.0),
        keep: tier.keep.clamp(0.0, 1.0),
        share_max: 1.0,
        level: at,
        locality: at,
        region: at,
        weight: 1.0,
    };
    distribute_weighted(&tiers.iter().enumerate().map(on_own_level).collect::<Vec<_>>())
}

/// A tier that may share its priority level with others.
#[derive(Clone, Copy, Debug)]
pub(super) struct WeightedTier {
    /// Fraction of its traffic that the tier can serve, 0 to 1.
    pub(super) can: f64,
    /// Fraction of its share that the tier keeps during a drill.
    pub(super) keep: f64,
    /// Fraction of all traffic that the tiers with this `locality` take together, while others can take the rest.
    pub(super) share_max: f64,
    /// The index of the first tier that is steered together with it.
    pub(super) locality: usize,
    /// Tiers with the same number are in one region.
    pub(super) region: usize,
    /// Adjacent tiers with the same number share traffic by `weight`.
    pub(super) level: usize,
    /// Always positive.
    pub(super) weight: f64,
}

/// Like [`distribute_traffic`], with weights. What a tier cannot take goes to the healthy tiers of its level, then to
/// the next levels, then to any tier that has room. Drills apply to the resulting shares.
pub(super) fn distribute_weighted(tiers: &[WeightedTier]) -> Vec<f64> {
    let mut traffic = TrafficSplit {
        tiers,
        shares: vec![0.0; tiers.len()],
        left: 1.0,
        is_evacuated: vec![false; tiers.len()],
    };
    let mut capacities = Vec::with_capacity(tiers.len());
    for level in tiers.chunk_by(|one, next| one.level == next.level) {
        let range = capacities.len()..capacities.len() + level.len();
        let (offered, sum) = (traffic.left, level.iter().map(|tier| tier.weight).sum::<f64>());
        for (at, tier) in range.clone().zip(level) {
            let part = tier.weight / sum;
            capacities.push((part * tier.can).min(tier.share_max));
            traffic.give(at, (part * tier.can.min(offered)).min(traffic.room(at)));
        }
        traffic.fill(range.filter(|at| tiers[*at].can >= 1.0).collect());
    }
    traffic.fill((0..tiers.len()).collect());
    traffic.spread_excess(&capacities);
    traffic.apply_drills(&capacities);
    traffic.shares
}

/// A distribution in progress.
struct TrafficSplit<'a> {
    tiers: &'a [WeightedTier],
    shares: Vec<f64>,
    /// The fraction of all traffic that no tier has taken yet.
    left: f64,
    /// The tiers that a drill has been applied to. They take no more traffic.
    is_evacuated: Vec<bool>,
}

impl TrafficSplit<'_> {
    /// Returns how much more a tier can take.
    fn room(&self, at: usize) -> f64 {
        let tier = &self.tiers[at];
        let all = self.tiers.iter().zip(&self.shares);
        let of_locality = all.filter(|(other, _)| other.locality == tier.locality);
        let taken: f64 = of_locality.map(|(_, share)| share).sum();
        (tier.can - self.shares[at]).min(tier.share_max - taken).max(0.0)
    }

    fn give(&mut self, at: usize, share: f64) {
        // Rounding errors must not send requests to another region.
        if share > NEGLIGIBLE_SHARE {
            self.shares[at] += share;
            self.left -= share;
        }
    }

    /// Spreads what is left by weight over those of the `open` tiers that have room and are not evacuated.
    fn fill(&mut self, mut open: Vec<usize>) {
        // Each round but the last fills at least one tier.
        for _ in 0..open.len() {
            open.retain(|at| !self.is_evacuated[*at] && self.room(*at) > NEGLIGIBLE_SHARE);
            let (offered, sum) = (self.left, open.iter().map(|at| self.tiers[*at].weight).sum::<f64>());
            for at in &open {
                self.give(*at, (offered * self.tiers[*at].weight / sum).min(self.room(*at)));
            }
            if self.left <= NEGLIGIBLE_SHARE {
                return;
            }
        }
    }

    /// Spreads what is left by capacity over the tiers that are not evacuated.
    fn spread_excess(&mut self, capacities: &[f64]) {
        let open: Vec<_> = (0..self.tiers.len()).filter(|at| !self.is_evacuated[*at]).collect();
        let (offered, sum) = (self.left, open.iter().map(|at| capacities[*at]).sum::<f64>());
        if sum > 0.0 {
            for at in open {
                self.give(at, offered * capacities[at] / sum);
            }
        }
    }

    /// Evacuates the tiers that have a drill, in order of preference. Those of a region with the same `keep` give up their
    /// part at once, so that none of them takes what another has given up.
    fn apply_drills(&mut self, capacities: &[f64]) {
        let tiers = self.tiers;
        // Some region must take the traffic. If all have a drill, the smallest drills are ignored.
        let usable = tiers.iter().zip(capacities).filter(|(_, capacity)| **capacity > 0.0);
        let keep_max = usable.map(|(tier, _)| tier.keep).fold(0.0, f64::max);
        for (first, drilled) in tiers.iter().enumerate() {
            if drilled.keep >= keep_max || self.is_evacuated[first] {
                continue;
            }
            let is_alike = |tier: &WeightedTier| {
                tier.region == drilled.region && (tier.keep - drilled.keep).abs() < NEGLIGIBLE_SHARE
            };
            for at in (first..tiers.len()).filter(|at| is_alike(&tiers[*at])) {
                self.left += self.shares[at] * (1.0 - drilled.keep);
                self.shares[at] *= drilled.keep;
                self.is_evacuated[at] = true;
            }
            let mut start = 0;
            for level in tiers.chunk_by(|one, next| one.level == next.level) {
                self.fill((start..start + level.len()).collect());
                start += level.len();
            }
            self.spread_excess(capacities);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_tier_capacity(part: f64) -> TierCapacity {
        TierCapacity {
            can: (part * OVERPROVISIONING).min(1.0),
            keep: 1.0,
        }
    }

    #[test]
    fn excess_spills_to_later_tiers() {
        let evacuated = |part, percent: f64| TierCapacity {
            keep: 1.0 - percent / 100.0,
            ..build_tier_capacity(part)
        };
        for (what, tiers, expected) in [
            (
                "whole",
                vec![build_tier_capacity(1.0), build_tier_capacity(1.0)],
                vec![1.0, 0.0],
            ),
            (
                "just enough",
                vec![build_tier_capacity(0.72), build_tier_capacity(1.0)],
                vec![1.0, 0.0],
            ),
            (
                "half",
                vec![build_tier_capacity(0.5), build_tier_capacity(1.0)],
                vec![0.7, 0.3],
            ),
            (
                "three",
                vec![
                    build_tier_capacity(0.25),
                    build_tier_capacity(0.25),
                    build_tier_capacity(1.0),
                ],
                vec![0.35, 0.35, 0.30],
            ),
            (
                "down",
                vec![build_tier_capacity(0.0), build_tier_capacity(1.0)],
                vec![0.0, 1.0],
            ),
            (
                "short of all",
                vec![build_tier_capacity(0.25), build_tier_capacity(0.25)],
                vec![0.5, 0.5],
            ),
            (
                "nothing",
                vec![build_tier_capacity(0.0), build_tier_capacity(0.0)],
                vec![0.0, 0.0],
            ),
            (
                "drill",
                vec![evacuated(1.0, 100.0), build_tier_capacity(1.0)],
                vec![0.0, 1.0],
            ),
            (
                "half a drill",
                vec![evacuated(1.0, 50.0), build_tier_capacity(1.0)],
                vec![0.5, 0.5],
            ),
            (
                "drill, weak survivor",
                vec![evacuated(1.0, 100.0), build_tier_capacity(0.1)],
                vec![0.0, 1.0],
            ),
            (
                "drill, no survivor",
                vec![evacuated(1.0, 100.0), build_tier_capacity(0.0)],
                vec![1.0, 0.0],
            ),
            (
                "drill of the second",
                vec![
                    build_tier_capacity(0.5),
                    evacuated(1.0, 100.0),
                    build_tier_capacity(1.0),
                ],
                vec![0.7, 0.0, 0.3],
            ),
        ] {
            let shares = distribute_traffic(&tiers);
            for (share, expected) in shares.iter().zip(&expected) {
                assert!((share - expected).abs() < 1e-9, "{what}: {shares:?}");
            }
        }
    }
}
