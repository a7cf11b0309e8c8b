//! The plan of a single-active service: its active endpoint, and nothing in reserve. Deterministic, no I/O.

use std::sync::Arc;

use super::{
    CandidateRank, ClassifiedEndpoints, ExcludedEndpoint, FailoverPlan, LocalityTier, PlanAvailability, RankReason,
    RouteCandidate, RouteQuery,
};
use crate::{
    model::Endpoint,
    route::{EvidenceKinds, TierSteering},
    view::ServiceEntry,
};

impl<'a> RouteQuery<'a> {
    /// The whole service, also for a subset, if it is single-active.
    pub(in crate::route) fn single_active_entry(&self) -> Option<&'a ServiceEntry> {
        let service = self.subset.and(self.entry.service.as_ref());
        let whole = service.and_then(|service| self.view.service(&service.name));
        Some(whole.map_or(self.entry, |(_, entry)| entry)).filter(|entry| entry.is_single_active())
    }
}

/// What a client may not use, such as an excluded region, does not change which endpoint is active: that client gets none.
pub(super) fn build_single_active_plan(entry: &ServiceEntry, all: ClassifiedEndpoints) -> FailoverPlan {
    let active = find_active(entry, &all);
    let is_active = |it: &Endpoint| active.is_some_and(|active| it.id == active.id || it.is_fronted_by(active));
    let (mut tiers, mut excluded) = (Vec::new(), all.excluded);
    for ((_, group), mut candidate) in all.candidates {
        if !is_active(&candidate.endpoint) || !tiers.is_empty() {
            let reason = match active {
                Some(active) if candidate.endpoint.is_passing() => RankReason::Superseded(active.id.clone()),
                _ => RankReason::Standby,
            };
            let endpoint = candidate.endpoint;
            excluded.push(ExcludedEndpoint { endpoint, reason });
            continue;
        }
        if candidate.rank != CandidateRank::Ejected {
            (candidate.rank, candidate.reason) = (CandidateRank::Healthy, RankReason::Active);
        }
        (candidate.weight, candidate.percent) = (f64::from(candidate.endpoint.weight.max(1)), 100.0);
        tiers.push(LocalityTier {
            key: candidate.tier.clone(),
            group,
            share: 1.0,
            planned_share: 1.0,
            session_share: 1.0,
            steering: TierSteering::default(),
            health: 1.0,
            keep: 1.0,
            candidates: vec![candidate],
        });
    }
    for out in &mut excluded {
        if matches!(out.reason, RankReason::Unhealthy | RankReason::PodNotReady) {
            out.reason = RankReason::Standby;
        }
    }
    FailoverPlan {
        level: match tiers.first().map(|tier| tier.candidates[0].rank) {
            None => PlanAvailability::Nobody,
            Some(CandidateRank::Healthy) => PlanAvailability::Healthy,
            Some(_) => PlanAvailability::LastResort,
        },
        order: tiers.iter().map(|tier| tier.key.clone()).collect(),
        tiers,
        reserve: Vec::new(),
        excluded,
        evidence: EvidenceKinds {
            errors: false,
            latency: false,
            capacity: false,
            is_report_only: false,
        },
        leave_max: 1.0,
    }
}

/// Terms decide, so that all clients agree. Endpoints without a proxy have none, and nothing takes over from such an
/// endpoint when its region goes dark, so among equal terms the unreachable yield.
fn find_active<'a>(entry: &'a ServiceEntry, all: &ClassifiedEndpoints) -> Option<&'a Arc<Endpoint>> {
    let is_cut_off = |it: &RouteCandidate| matches!(it.reason, RankReason::GatewaysOut(_));
    let precedence = |endpoint: &'a Endpoint| {
        let mut cut_off = all.candidates.iter().filter(|(_, it)| is_cut_off(it));
        let is_reachable = !cut_off.any(|(_, it)| it.endpoint.id == endpoint.id);
        let (term, id) = endpoint.active_precedence();
        (term, is_reachable, id)
    };
    entry.passing_endpoints().max_by_key(|endpoint| precedence(endpoint))
}
