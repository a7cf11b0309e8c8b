//! Orders the candidates of a plan into tiers and gives each tier its share. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    EndpointGroup, LocalityTier, PlanAvailability, RouteCandidate, RouteQuery, drills,
    settings::FailoverSettings,
    shares::{TierInput, compute_shares},
    spill::WeightedTier,
};
use crate::{
    model::{Endpoint, EndpointState, TopologyHints},
    route::{HealthObservations, OVERPROVISIONING, TierKey, sort_peer_regions},
};

/// Identifies the endpoints of one [`LocalityTier`].
pub(super) type TierId = (TierKey, EndpointGroup);

/// The total and verified weight of a tier.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TierWeight {
    /// Weight of all endpoints that should take traffic, healthy or not.
    pub(super) total: f64,
    /// Weight of the healthy, verified endpoints.
    pub(super) verified: f64,
    /// Weight of the terminating pods that still serve. They are not lost capacity, or each rolling update would spill.
    terminating: f64,
}

impl TierWeight {
    pub(super) fn add(&mut self, endpoint: &Endpoint, weight: f64) {
        match endpoint.state == EndpointState::Serving && endpoint.has_kubernetes_readiness() {
            true => self.terminating += weight,
            false => self.total += weight,
        }
    }

    /// The total, or the weight of the terminating pods if there is nothing else.
    fn expected(&self) -> f64 {
        if self.total > 0.0 { self.total } else { self.terminating }
    }

    pub(super) fn has_enough_verified(&self) -> bool {
        self.verified * OVERPROVISIONING >= self.total
    }
}

/// The inputs that all tiers of a plan have in common.
pub(super) struct TierBuilder<'a> {
    pub(super) query: &'a RouteQuery<'a>,
    pub(super) evidence: &'a dyn HealthObservations,
    pub(super) settings: &'a FailoverSettings<'a>,
    pub(super) weights: &'a BTreeMap<TierId, TierWeight>,
    pub(super) level: PlanAvailability,
}

impl TierBuilder<'_> {
    /// Returns the tiers of `candidates` by priority, then by distance.
    pub(super) fn order<'c>(&self, candidates: impl Iterator<Item = &'c (TierId, RouteCandidate)>) -> Vec<TierId> {
        let ids: BTreeSet<_> = candidates.map(|(id, _)| id).collect();
        let peers = ids.iter().filter_map(|(key, _)| match key {
            TierKey::Peer(region) => Some(region.clone()),
            TierKey::Zone | TierKey::Region => None,
        });
        let peers = sort_peer_regions(self.query.view, &self.settings.prefer, peers.collect());
        let mut order: Vec<_> = ids.into_iter().cloned().collect();
        // The sort is stable, so the zone stays before the rest of the region.
        order.sort_by_key(|(key, group)| {
            let is_tier = |peer: &_| matches!(key, TierKey::Peer(region) if region == peer);
            (group.priority, peers.iter().position(is_tier))
        });
        order
    }

    pub(super) fn build(&self, id: &TierId, candidates: Vec<RouteCandidate>) -> LocalityTier {
        let (key, group) = id.clone();
        let health = match self.level {
            PlanAvailability::Healthy => weight_of(&candidates) / self.full_weight(id),
            PlanAvailability::LastResort | PlanAvailability::Nobody => 0.0,
        };
        LocalityTier {
            share: 0.0,
            planned_share: 0.0,
            session_share: 0.0,
            steering: self.evidence.steering(&key),
            health,
            keep: drills::tier_keep(self.query, &candidates),
            key,
            group,
            candidates,
        }
    }

    /// Also splits the tiers of which a drill evacuates only a part.
    pub(super) fn assign_shares(&self, tiers: &mut Vec<LocalityTier>, leave_max: f64) {
        let mut inputs: Vec<_> = (0..tiers.len()).map(|at| self.share_input(tiers, at)).collect();
        for (tier, shares) in tiers.iter_mut().zip(compute_shares(&inputs, leave_max)) {
            (tier.share, tier.planned_share, tier.session_share) = (shares.actual, shares.planned, shares.sessions);
        }
        if tiers.iter().any(|tier| drills::is_partly_evacuated(self.query, tier)) {
            inputs.iter_mut().for_each(|input| input.weighted.keep = 1.0);
            let whole = std::iter::zip(std::mem::take(tiers), compute_shares(&inputs, leave_max));
            tiers.extend(whole.flat_map(|(tier, normal)| drills::split_tier(self.query, tier, normal)));
        }
        for tier in tiers {
            let sum = weight_of(&tier.candidates);
            for candidate in &mut tier.candidates {
                candidate.percent = 100.0 * tier.share * candidate.weight / sum;
            }
        }
    }

    /// Pooled tiers of a group have one health, and divide the group's weight by the weights of their endpoints.
    fn share_input(&self, tiers: &[LocalityTier], at: usize) -> TierInput {
        let tier = &tiers[at];
        let is_pooled = |key: &TierKey, group: EndpointGroup| group.is_pooled(key, &self.settings.distribution);
        let is_same_level = |key: &TierKey, group: EndpointGroup| {
            let are_pooled = is_pooled(key, group) && is_pooled(&tier.key, tier.group);
            group.priority == tier.group.priority && (are_pooled || *key == tier.key)
        };
        let is_in_pool = |key: &TierKey, group: EndpointGroup| group == tier.group && is_same_level(key, group);
        let pool = || tiers.iter().filter(|other| is_in_pool(&other.key, other.group));
        let full_of = |tier: &LocalityTier| self.full_weight(&(tier.key.clone(), tier.group));
        let available: f64 = pool().map(|other| weight_of(&other.candidates)).sum();
        let ids = self.weights.keys().filter(|(key, group)| is_in_pool(key, *group));
        let first = |is_like: &dyn Fn(&LocalityTier) -> bool| tiers.iter().position(is_like).unwrap_or(at);
        let region = first(&|other| other.key.is_in_region_of(&tier.key));
        // Last-resort capacity is unknown, so the first tiers get all traffic.
        let health = match self.level {
            PlanAvailability::Healthy => available / ids.map(|id| self.full_weight(id)).sum::<f64>(),
            PlanAvailability::LastResort | PlanAvailability::Nobody => 1.0,
        };
        // As with kube-proxy, hinted endpoints take all traffic while one of them is left.
        let is_hinted = self.settings.hints.is_some() && tier.group.priority < TopologyHints::FALLBACK_PRIORITY;
        let weighted = WeightedTier {
            can: if is_hinted {
                1.0
            } else {
                (health * OVERPROVISIONING).min(1.0)
            },
            keep: tier.keep,
            share_max: tier.steering.keep,
            level: first(&|other| is_same_level(&other.key, other.group)),
            locality: if self.settings.is_hashed {
                region
            } else {
                first(&|other| other.key == tier.key)
            },
            region,
            weight: tier.group.weight() * weight_of(&tier.candidates) / available,
        };
        TierInput {
            weighted,
            steering: tier.steering,
            is_remote: tier.key.is_remote(),
            session_weight: tier.group.weight() * full_of(tier) / pool().map(full_of).sum::<f64>(),
        }
    }

    /// Returns a tier's weight when all its endpoints are healthy, including those that a failure has removed.
    fn full_weight(&self, id: &TierId) -> f64 {
        let total = self.weights.get(id).map_or(0.0, TierWeight::expected);
        let same_key = self.weights.iter().filter(|((key, _), _)| *key == id.0);
        let of_all_groups: f64 = same_key.map(|(_, weight)| weight.expected()).sum();
        total.max(self.evidence.steady_weight(&id.0) * (total / of_all_groups))
    }
}

fn weight_of(candidates: &[RouteCandidate]) -> f64 {
    candidates.iter().map(|candidate| candidate.weight).sum()
}
