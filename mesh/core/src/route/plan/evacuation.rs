//! Predicts what a failover drill would do to each service, by comparing its plans with and without the drill.
//! Deterministic, no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{FailoverPlan, RankReason, RouteQuery, RouteSource, build_plan};
use crate::{
    model::{
        CatalogResource, CatalogUpdate, EndpointId, EndpointState, OverrideId, RegionId, ResourceKey, ServiceName,
        Timestamp, TrafficOverride,
    },
    route::{ClientAttributes, HealthObservations, HealthState, TierKey, eject::FailureKind},
    rules::Spec,
    view::{ServiceEntry, View},
};

/// Shares that differ by less are equal.
const TOLERANCE: f64 = 1e-6;

/// What a drill would do to the requests that clients in the evacuated region send to one service.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct EvacuationPrediction {
    /// The fraction of all requests that the drill moves out of the region.
    pub moved_share: f64,
    /// The fraction of all requests that each other region gets during the drill. 0 for a region that gets only what
    /// overloaded ones return.
    pub remote_shares: BTreeMap<RegionId, f64>,
    /// Why less traffic would move than the drill asks for.
    pub problem: Option<String>,
}

impl EvacuationPrediction {
    /// Whether the drill should move traffic, but would move none.
    #[must_use]
    pub fn is_blocked(&self) -> bool {
        self.problem.is_some() && self.moved_share < TOLERANCE
    }
}

/// Predicts a drill that moves `percent` of the traffic out of `region`, for each service with a ready endpoint there.
/// The `unreachable` endpoints count as ejected.
///
/// Clients are assumed in each zone and cluster where the service runs, and the worst result is returned. Route rules
/// are not applied.
#[must_use]
pub fn predict_evacuation(
    view: &View,
    region: &RegionId,
    percent: u8,
    unreachable: &BTreeSet<EndpointId>,
    now: Timestamp,
) -> BTreeMap<ServiceName, EvacuationPrediction> {
    let drill = TrafficOverride {
        id: OverrideId::parse("predicted").expect("a valid ID"),
        region: region.clone(),
        percent,
        expires_at: now.plus(Duration::from_secs(1)),
        origin: region.clone(),
        reason: String::new(),
    };
    let predictor = EvacuationPredictor {
        before: build_view_for(view, region, None, now),
        during: build_view_for(view, region, Some(drill), now),
        region,
        keep: 1.0 - f64::from(percent.min(100)) / 100.0,
        unreachable,
        now,
    };
    view.services()
        .filter_map(|(name, entry)| Some((name.clone(), predictor.predict_service(entry)?)))
        .collect()
}

/// Returns the view of a client in `region`, with `drill` in place of the drills that already evacuate that region.
fn build_view_for(view: &View, region: &RegionId, drill: Option<TrafficOverride>, now: Timestamp) -> View {
    let drills = view.overrides(now).filter(|running| running.region == *region);
    let drills = drills.map(|running| ResourceKey::Override(running.id.clone()));
    // A FailoverPolicy governs only the clients of its own region.
    let policies = view
        .objects()
        .filter(|parsed| matches!(parsed.rule, Spec::Failover(_)) && parsed.object.id.region() != region);
    let policies = policies.map(|parsed| ResourceKey::Object(parsed.object.id.clone()));
    view.with_update(CatalogUpdate {
        region: region.clone(),
        held: view.cursor(),
        full: false,
        upserts: drill.into_iter().map(CatalogResource::Override).collect(),
        removed: drills.chain(policies).collect(),
        committed_at: None,
    })
}

struct EvacuationPredictor<'a> {
    before: View,
    during: View,
    region: &'a RegionId,
    /// The fraction of its traffic that the region should keep.
    keep: f64,
    unreachable: &'a BTreeSet<EndpointId>,
    now: Timestamp,
}

impl HealthObservations for EvacuationPredictor<'_> {
    fn endpoint(&self, id: &EndpointId) -> HealthState {
        let (left, fault) = (Duration::ZERO, FailureKind::Connect);
        match self.unreachable.contains(id) {
            true => HealthState::Out { left, fault },
            false => HealthState::Up,
        }
    }
}

impl EvacuationPredictor<'_> {
    fn predict_service(&self, entry: &ServiceEntry) -> Option<EvacuationPrediction> {
        let ready = entry.endpoints.values().filter(|endpoint| {
            endpoint.locality.region == *self.region
                && endpoint.state == EndpointState::Ready
                && !self.unreachable.contains(&endpoint.id)
        });
        let clients: BTreeSet<_> = ready
            .flat_map(|it| it.ports.iter().map(|port| (&it.locality, &it.cluster, *port)))
            .collect();
        let predictions = clients.into_iter().map(|(locality, cluster, port)| {
            let source = RouteSource {
                locality: locality.clone(),
                cluster: cluster.clone(),
                client: ClientAttributes::default(),
            };
            self.predict_port(entry, &source, port)
        });
        predictions.min_by(|one, other| {
            let by_problem = one.problem.is_none().cmp(&other.problem.is_none());
            by_problem.then(one.moved_share.total_cmp(&other.moved_share))
        })
    }

    fn predict_port(&self, entry: &ServiceEntry, source: &RouteSource, port: u16) -> EvacuationPrediction {
        let [before, during] = [&self.before, &self.during].map(|view| {
            let query = RouteQuery {
                view,
                entry,
                port,
                subset: None,
                routed_from: None,
                region: None,
                source,
                prefer: &[],
                now: self.now,
            };
            build_plan(&query, self)
        });
        let mut remote_shares = BTreeMap::new();
        for tier in &during.tiers {
            let takes_spillover = during.evidence.capacity && tier.keep >= 1.0;
            if let TierKey::Peer(region) = &tier.key
                && (tier.share > 0.0 || takes_spillover)
            {
                *remote_shares.entry(region.clone()).or_default() += tier.share;
            }
        }
        let (served, kept) = (local_share(&before), local_share(&during));
        EvacuationPrediction {
            moved_share: served - kept,
            remote_shares,
            problem: (kept > served * self.keep + TOLERANCE).then(|| self.describe_problem(&during)),
        }
    }

    /// Describes why a plan keeps traffic in the evacuated region.
    fn describe_problem(&self, plan: &FailoverPlan) -> String {
        let region = self.region;
        if plan.tiers.iter().any(|tier| tier.key.is_remote()) {
            let percent = plan.leave_max * 100.0;
            return match 1.0 - local_share(plan) + TOLERANCE >= plan.leave_max {
                true => {
                    format!("a FailoverPolicy lets at most {percent:.0} % leave while {region} has a healthy endpoint")
                }
                false => "another drill evacuates the other regions".to_owned(),
            };
        }
        let reserve = plan.reserve.iter().map(|it| (&it.endpoint, &it.reason));
        let mut unused = reserve.chain(plan.excluded.iter().map(|it| (&it.endpoint, &it.reason)));
        match unused.find(|(it, _)| it.locality.region != *region && it.state == EndpointState::Ready) {
            None => format!("only {region} has ready endpoints"),
            Some((_, RankReason::RegionExcluded(_, policy))) => format!("{policy} excludes the other regions"),
            Some((it, RankReason::Ejected(..))) => format!("region {} is unreachable", it.locality.region),
            Some((it, reason)) => format!("cannot use region {}: {reason}", it.locality.region),
        }
    }
}

fn local_share(plan: &FailoverPlan) -> f64 {
    let local = plan.tiers.iter().filter(|tier| !tier.key.is_remote());
    local.map(|tier| tier.share).sum()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::route::failover::fixture::TestMesh;

    fn predict(mesh: &TestMesh, region: &str, percent: u8) -> Option<EvacuationPrediction> {
        let unreachable = mesh.ejected.iter().cloned().collect();
        let region = region.parse().unwrap();
        let mut all = predict_evacuation(&mesh.view(), &region, percent, &unreachable, Timestamp(0));
        all.remove(&"pay.shop".parse::<ServiceName>().unwrap())
    }

    fn three_regions() -> TestMesh {
        TestMesh::new("eu-a eu-b us-a ap-a")
    }

    #[test]
    fn predicted_shares_follow_policies_and_health() {
        let policy = |spec| three_regions().policy("shop", &spec);
        let failover = json!({"failover": [{"from": "eu", "to": "ap"}]});
        let no_spillover = json!({"evidence": {"capacity": false}});
        for (mesh, percent, expected) in [
            (three_regions(), 100, "ap 0, us 100"),
            (three_regions(), 50, "ap 0, us 50"),
            (three_regions().drill("eu", 100), 50, "ap 0, us 50"),
            (three_regions().drill("us", 100), 100, "ap 100"),
            (three_regions().eject("us-a"), 100, "ap 100"),
            (three_regions().locality_lb(&failover), 100, "ap 100, us 0"),
            (policy(json!({"deniedRegions": ["us"]})), 100, "ap 100"),
            (policy(json!({"order": ["ap"]})), 100, "ap 100, us 0"),
            (policy(json!({"weights": {"us": 3, "ap": 1}})), 100, "ap 25, us 75"),
            (policy(json!({"maxRemotePercent": 20})), 20, "ap 0, us 20"),
            (policy(no_spillover), 100, "us 100"),
        ] {
            let prediction = predict(&mesh, "eu", percent).unwrap();
            let shares = prediction.remote_shares.iter();
            let shares: Vec<_> = shares.map(|(to, share)| format!("{to} {:.0}", share * 100.0)).collect();
            assert_eq!((shares.join(", ").as_str(), prediction.problem), (expected, None));
        }
    }

    #[test]
    fn prediction_says_why_traffic_would_stay() {
        let with_remote = |change: fn(&mut crate::model::Endpoint)| {
            let mut mesh = TestMesh::new("eu-a us-a");
            change(&mut mesh.endpoints[1]);
            mesh
        };
        for (mesh, expected) in [
            (TestMesh::new("eu-a eu-b"), "only eu has ready endpoints"),
            (
                with_remote(|it| it.state = EndpointState::Unhealthy),
                "only eu has ready endpoints",
            ),
            (with_remote(|it| it.ports = vec![81]), "does not serve port 80"),
            (TestMesh::new("eu-a sa-a"), "no gateway into cluster sa is known"),
            (TestMesh::new("eu-a us-a").eject("us-a"), "region us is unreachable"),
            (TestMesh::new("eu-a us-a").drill("us", 100), "another drill"),
            (
                three_regions().policy("shop", &json!({"localOnly": true})),
                "excludes the other regions",
            ),
        ] {
            let prediction = predict(&mesh, "eu", 100).unwrap();
            assert!(prediction.is_blocked(), "{expected}: {prediction:?}");
            assert!(prediction.problem.unwrap().contains(expected), "{expected}");
        }
        let limited = three_regions().policy("shop", &json!({"maxRemotePercent": 20}));
        let prediction = predict(&limited, "eu", 100).unwrap();
        assert!(!prediction.is_blocked());
        assert!(prediction.problem.unwrap().contains("at most 20 % leave"));
    }

    #[test]
    fn local_policies_do_not_apply_to_the_clients_of_a_peer() {
        let mesh = three_regions().policy("shop", &json!({"localOnly": true}));
        let prediction = predict(&mesh, "us", 100).unwrap();
        assert_eq!(prediction.problem, None);
        assert!(prediction.moved_share > 0.99);
        assert_eq!(predict(&TestMesh::new("eu-a"), "us", 100), None);
    }
}
