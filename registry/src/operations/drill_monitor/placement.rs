//! Compares where requests went during an evacuation with where they went before it. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use mesh::traffic::verdict::Movement;
use proto::{admin::v1 as pb, federation::v1::ServiceLoad};

use super::{collect::matches_scope, source::UNLISTED};
use crate::measurements::counts::{CalleeCounts, RequestTables};

/// Where one service's requests went during a step.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct Placement {
    /// As counted by clients: all requests, those that the scope's region would have served, and those that it served.
    #[prost(double, tag = "1")]
    total: f64,
    #[prost(double, tag = "2")]
    expected: f64,
    #[prost(double, tag = "3")]
    in_region: f64,
    /// The sampling error of `expected`.
    #[prost(double, tag = "4")]
    margin: f64,
    /// As counted by the endpoints of the scope's region: all requests, and those in the scope.
    #[prost(double, tag = "5")]
    region_load: f64,
    #[prost(double, tag = "6")]
    scope_load: f64,
}

pub(super) type PlacementByService = BTreeMap<String, Placement>;

/// For each service, one region's requests that the scope's region served, and all its requests.
pub(super) type RegionShares = BTreeMap<String, (u64, u64)>;

pub(super) fn add_region_shares(shares: &mut RegionShares, counts: &CalleeCounts, region: &str) {
    for (callee, stats) in counts {
        let (served, total) = shares.entry(callee.service.to_string()).or_default();
        *served += if *callee.region == *region { stats.requests() } else { 0 };
        *total += stats.requests();
    }
}

/// What is needed to place the requests that one region reports.
pub(super) struct PlacementContext<'a> {
    pub(super) scope: &'a pb::EndpointScope,
    pub(super) reporter: &'a str,
    pub(super) baseline: &'a RegionShares,
    /// The services with ready endpoints in the scope.
    pub(super) scoped: &'a BTreeSet<String>,
    /// The services whose counts may include requests from before the drill.
    pub(super) untagged: &'a BTreeSet<String>,
    pub(super) percent: u32,
}

impl PlacementContext<'_> {
    pub(super) fn place(&self, new: &RequestTables) -> PlacementByService {
        let (scope, mut placed, mut shares) = (self.scope, PlacementByService::new(), RegionShares::new());
        let is_selected = |service: &str| service != UNLISTED && matches_scope(&scope.service, service);
        let is_local = self.reporter == scope.region;
        add_region_shares(&mut shares, &new.traffic, &scope.region);
        shares.retain(|service, _| is_selected(service) && !self.untagged.contains(service));
        for (service, (in_region, total)) in shares {
            let (in_region, total) = (in_region as f64, total as f64);
            let before = self.baseline.get(&service);
            let (share, error) = match before.filter(|(_, total)| *total > 0) {
                Some((served, total)) => {
                    let share = *served as f64 / *total as f64;
                    (share, 3.0 * (share * (1.0 - share) / *total as f64).sqrt())
                }
                // Without a baseline, assume that clients prefer their own region.
                None if is_local && self.scoped.contains(&service) => (1.0, 0.0),
                // Only in a full evacuation is every request that stays known to be one too many.
                None if self.percent == 100 => (in_region / total.max(1.0), 0.0),
                None => continue,
            };
            let placement = Placement {
                total,
                expected: total * share,
                in_region,
                margin: total * error,
                ..Placement::default()
            };
            placed.insert(service, placement);
        }
        for ((service, cluster, zone), (requests, _)) in &new.inbound {
            if is_local && is_selected(service) {
                let placement = placed.entry(service.clone()).or_default();
                placement.region_load += *requests as f64;
                if matches_scope(&scope.cluster, cluster) && matches_scope(&scope.zone, zone) {
                    placement.scope_load += *requests as f64;
                }
            }
        }
        placed
    }
}

pub(super) fn add_placements(sum: &mut PlacementByService, more: &PlacementByService) {
    for (service, more) in more {
        let sum = sum.entry(service.clone()).or_default();
        sum.total += more.total;
        sum.expected += more.expected;
        sum.in_region += more.in_region;
        sum.margin += more.margin;
        sum.region_load += more.region_load;
        sum.scope_load += more.scope_load;
    }
}

impl Placement {
    /// `before` is the service's load in the scope's region before the drill. Only clusters and zones need it.
    pub(super) fn to_movement(self, scope: &pb::EndpointScope, percent: u32, before: Option<&ServiceLoad>) -> Movement {
        if scope.cluster.is_empty() && scope.zone.is_empty() {
            return Movement {
                total: self.total,
                affected: self.expected,
                margin: self.margin,
                stayed: self.in_region,
            };
        }
        // The region's own load shrinks if the traffic leaves the region, but it includes clients that do not report.
        let total = self.expected.max(self.region_load);
        let (affected, margin) = match before.filter(|load| load.requests_per_second > 0.0) {
            Some(load) => {
                let share = (load.evacuated_rps / load.requests_per_second).min(1.0);
                let error = 3.0 * (share * (1.0 - share) / (load.requests_per_second * LOAD_WINDOW_SECONDS)).sqrt();
                (total * share, self.margin * share + total * error)
            }
            None if percent == 100 => (self.scope_load, 0.0),
            None => return Movement::default(),
        };
        Movement {
            total,
            affected,
            margin,
            stayed: self.scope_load,
        }
    }
}

/// The period over which endpoint loads are measured.
const LOAD_WINDOW_SECONDS: f64 = 15.0;

/// Whether a service lists the ingresses for public DNS. It gets no requests itself.
pub(super) fn is_public_dns(service: &str) -> bool {
    service.contains("-isthmus-dns.")
}
