//! Decides which endpoints of other regions take a rollout's requests. A rollout chooses the version in its own region.
//! Other regions may be ahead of it or behind, so the versions that they serve stand in for it. Deterministic, no I/O.

use std::{collections::BTreeMap, sync::Arc};

use super::{CandidateRank, RankReason, RouteCandidate, RouteQuery};
use crate::{
    model::{Endpoint, EndpointState, RegionId},
    route::{ClientAttributes, eject::FailureKind, find_subset, table::canary::find_active_rollout},
    rules::rollout::{RolloutPhase, RolloutProgress, rollout_version},
    view::ServiceEntry,
};

/// The destination of a query whose subset a rollout has chosen.
pub(super) struct RolloutDestination<'a> {
    query: &'a RouteQuery<'a>,
    /// The service with the endpoints of all versions.
    service: &'a ServiceEntry,
    region: &'a RegionId,
    progress: &'a RolloutProgress,
    is_new_version: bool,
}

/// Whether an endpoint of a plan has another version than the one that the query asks for.
pub(in crate::route) fn is_stand_in(query: &RouteQuery<'_>, endpoint: &Endpoint) -> bool {
    query.subset.is_some() && !query.entry.endpoints.contains_key(&endpoint.id)
}

impl<'a> RolloutDestination<'a> {
    pub(super) fn find(query: &'a RouteQuery<'a>) -> Option<Self> {
        let version = rollout_version(query.subset?)?;
        let service = query.view.entry_of(&query.entry.service.as_ref()?.name)?;
        let (id, split) = find_active_rollout(service, query.view.region())?;
        Some(Self {
            query,
            service,
            region: id.region(),
            progress: &split.progress,
            is_new_version: *split.progress.to == *version,
        })
    }

    /// Returns the endpoints of the chosen version and their stand-ins.
    pub(super) fn list_endpoints(&self) -> Vec<&'a Arc<Endpoint>> {
        let mut by_region: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for endpoint in self.service.endpoints.values() {
            by_region.entry(&endpoint.locality.region).or_default().push(endpoint);
        }
        for (region, endpoints) in &mut by_region {
            match *region == self.region {
                true => endpoints.retain(|endpoint| !is_stand_in(self.query, endpoint)),
                false => self.keep_released(region, endpoints),
            }
        }
        by_region.into_values().flatten().collect()
    }

    /// Removes another region's endpoints whose version is retired there, rolled back, or not released yet.
    fn keep_released(&self, region: &RegionId, endpoints: &mut Vec<&Arc<Endpoint>>) {
        let labels = |version: &str| {
            let name = &self.progress.service;
            let subset = find_subset(self.service, Some(region), name, &ClientAttributes::default(), version);
            subset.map(|subset| &subset.labels)
        };
        let is_chosen = |endpoint: &Endpoint| !is_stand_in(self.query, endpoint);
        match find_active_rollout(self.service, Some(region)).filter(|(id, _)| id.region() == region) {
            Some((_, split)) => {
                let theirs = &split.progress;
                let served: Vec<_> = theirs.shares().filter_map(|(version, _)| labels(version)).collect();
                let withheld = labels(&theirs.to).filter(|_| theirs.step == 0);
                endpoints.retain(|it| {
                    served.iter().any(|labels| it.labels.has_all(labels))
                        || is_chosen(it) && !withheld.is_some_and(|labels| it.labels.has_all(labels))
                });
            }
            None => {
                let has_chosen = endpoints
                    .iter()
                    .any(|it| it.state == EndpointState::Ready && is_chosen(it));
                let is_unproven = has_chosen && self.progress.phase != RolloutPhase::Done;
                let withheld = labels(&self.progress.to).filter(|_| is_unproven);
                endpoints.retain(|it| is_chosen(it) || !withheld.is_some_and(|labels| it.labels.has_all(labels)));
            }
        }
    }

    /// Whether `candidate` is a reachable endpoint of a version that the rollout is judging. No other version may then
    /// take its requests: that would hide the failures that must roll it back.
    pub(super) fn is_under_analysis(&self, candidate: &RouteCandidate) -> bool {
        let is_reachable = match candidate.reason {
            RankReason::Ejected(fault, _) => !matches!(fault, FailureKind::Connect | FailureKind::Lost),
            _ => candidate.rank < CandidateRank::Ejected,
        };
        self.is_new_version
            && matches!(self.progress.phase, RolloutPhase::Progressing | RolloutPhase::Paused)
            && is_reachable
            && !is_stand_in(self.query, &candidate.endpoint)
            && self.query.view.evacuated_percent(&candidate.endpoint, self.query.now) == 0
    }
}
