//! Turns the evidence about each tier into its share of the traffic. Deterministic, no I/O.

use super::spill::{WeightedTier, distribute_weighted};
use crate::route::TierSteering;

/// Trial requests together never take more than this share.
const TRIAL_SHARE_MAX: f64 = 0.95;

/// What is known about one tier.
#[derive(Clone, Copy, Debug)]
pub(super) struct TierInput {
    /// How it takes requests. `steering` applies to the sum of the shares of its `locality`.
    pub(super) weighted: WeightedTier,
    pub(super) steering: TierSteering,
    /// Whether it is in another region than the client.
    pub(super) is_remote: bool,
    /// Its weight within its level if all its endpoints were healthy.
    pub(super) session_weight: f64,
}

/// The fractions of all requests that one tier gets.
#[derive(Clone, Copy, Debug)]
pub(super) struct TierShares {
    pub(super) actual: f64,
    /// Without trial requests.
    pub(super) planned: f64,
    /// As if all its endpoints were healthy, and without probes.
    pub(super) sessions: f64,
}

/// Computes the shares of `tiers`, which are in order of preference. Remote tiers together get at most `leave_max`,
/// which must be 1 if there is no local tier.
pub(super) fn compute_shares(tiers: &[TierInput], leave_max: f64) -> Vec<TierShares> {
    let for_sessions = |tier: &TierInput| WeightedTier {
        can: 1.0,
        share_max: tier.steering.diverted.map_or(tier.steering.keep, |_| 0.0),
        weight: tier.session_weight,
        ..tier.weighted
    };
    let planned = distribute_within(tiers, leave_max, |tier| tier.weighted);
    let sessions = distribute_within(tiers, leave_max, for_sessions);
    let actual = add_trials(tiers, &planned, leave_max);
    let shares = |at: usize| TierShares {
        actual: actual[at],
        planned: planned[at],
        sessions: sessions[at],
    };
    (0..tiers.len()).map(shares).collect()
}

/// Distributes all traffic, and returns what exceeds `leave_max` to the local tiers.
fn distribute_within(tiers: &[TierInput], leave_max: f64, weigh: impl Fn(&TierInput) -> WeightedTier) -> Vec<f64> {
    let mut shares = distribute_all(tiers.iter().map(&weigh).collect());
    let remote = remote_share(tiers, &shares);
    if leave_max < remote.min(1.0) {
        let local = tiers.iter().filter(|tier| !tier.is_remote);
        let mut local = distribute_all(local.map(&weigh).collect()).into_iter();
        for (share, tier) in shares.iter_mut().zip(tiers) {
            *share = match tier.is_remote {
                true => *share * leave_max / remote,
                false => local.next().unwrap_or(0.0) * (1.0 - leave_max),
            };
        }
    }
    shares
}

/// Ignores the steering if it leaves no tier that takes traffic.
fn distribute_all(mut tiers: Vec<WeightedTier>) -> Vec<f64> {
    if tiers.iter().all(|tier| tier.share_max <= 0.0) {
        tiers.iter_mut().for_each(|tier| tier.share_max = 1.0);
    }
    distribute_weighted(&tiers)
}

/// Raises each tier to its trial share at the expense of the others.
fn add_trials(tiers: &[TierInput], planned: &[f64], leave_max: f64) -> Vec<f64> {
    let missing = |(at, tier): (usize, &TierInput)| {
        let same_key = tiers.iter().zip(planned).filter(|(it, _)| it.weighted.locality == at);
        let planned: f64 = same_key.map(|(_, share)| share).sum();
        match tier.weighted.locality == at && planned < 1.0 {
            // Trials are drawn from all requests, including those that the tier would get anyway.
            true => ((tier.steering.trial_share * tier.weighted.keep - planned) / (1.0 - planned)).clamp(0.0, 1.0),
            false => 0.0,
        }
    };
    let trials: Vec<_> = tiers.iter().enumerate().map(missing).collect();
    let wanted: f64 = trials.iter().sum();
    let scale = (TRIAL_SHARE_MAX / wanted).min(1.0);
    let with_trial = |(planned, trial): (&f64, &f64)| planned * (1.0 - wanted * scale) + trial * scale;
    let mut shares: Vec<_> = planned.iter().zip(&trials).map(with_trial).collect();
    let remote = remote_share(tiers, &shares);
    if leave_max < remote.min(1.0) {
        for (share, tier) in shares.iter_mut().zip(tiers) {
            *share *= match tier.is_remote {
                true => leave_max / remote,
                false => (1.0 - leave_max) / (1.0 - remote),
            };
        }
    }
    shares
}

fn remote_share(tiers: &[TierInput], shares: &[f64]) -> f64 {
    let remote = tiers.iter().zip(shares).filter(|(tier, _)| tier.is_remote);
    remote.map(|(_, share)| share).sum()
}
