//! Properties of plans under random policies, locality settings, failures, drills and steering.

use proptest::{collection::vec, option, prelude::*, sample};
use serde_json::{Value, json};

use super::fixture::{REGIONS, TestMesh, build_endpoint, peer_tier};
use crate::{
    model::{Endpoint, EndpointState},
    route::{FailoverPlan, LocalityTier, RankReason, TierKey},
};

const TOLERANCE: f64 = 1e-6;

/// A FailoverPolicy, with its own record of what it forbids.
#[derive(Clone, Debug)]
struct RandomPolicy {
    namespace: &'static str,
    spec: Value,
    forbidden: Vec<&'static str>,
}

fn generate_regions() -> impl Strategy<Value = Vec<&'static str>> {
    sample::subsequence(REGIONS.to_vec(), 0..=2)
}

fn generate_policy() -> impl Strategy<Value = RandomPolicy> {
    let scope = sample::select(vec![("shop", Some("pay")), ("shop", None), ("istio-system", None)]);
    let preferences = sample::select(vec![
        json!({}),
        json!({"mode": "spread"}),
        json!({"order": ["ap", "us"]}),
        json!({"weights": {"us": 5, "ap": 1}}),
        json!({"weights": {"eu": 7, "us": 3}, "maxRemotePercent": 10}),
        json!({"maxRemotePercent": 0}),
        json!({"mode": "of a later release"}),
        json!({"fieldOfALaterRelease": true}),
    ]);
    let restrictions = (
        option::weighted(0.3, generate_regions()),
        generate_regions(),
        prop::bool::weighted(0.1),
    );
    (scope, preferences, restrictions).prop_map(|((namespace, service), mut spec, (allowed, denied, is_local))| {
        if let Some(service) = service {
            spec["service"] = json!(service);
        }
        if let Some(allowed) = &allowed {
            spec["allowedRegions"] = json!(allowed);
        }
        spec["deniedRegions"] = json!(denied);
        spec["localOnly"] = json!(is_local);
        let is_local = is_local || spec.get("fieldOfALaterRelease").is_some();
        let is_forbidden = |region: &&str| {
            let is_allowed = allowed.as_ref().is_none_or(|allowed| allowed.contains(region));
            !is_allowed || denied.contains(region) || is_local && *region != "eu"
        };
        let forbidden = REGIONS.into_iter().filter(is_forbidden).collect();
        RandomPolicy {
            namespace,
            spec,
            forbidden,
        }
    })
}

/// Returns endpoints, each with whether the client has ejected it.
fn generate_endpoints() -> impl Strategy<Value = Vec<(Endpoint, bool)>> {
    use EndpointState::{Draining, Maintenance, Ready, Serving, Unhealthy};
    let state = sample::select(vec![
        Ready,
        Ready,
        Ready,
        Ready,
        Serving,
        Unhealthy,
        Draining,
        Maintenance,
    ]);
    let place = (sample::select(REGIONS.to_vec()), "[abc]", "v[12]");
    let one = (
        place,
        state,
        1..1000_u32,
        prop::bool::weighted(0.1),
        prop::bool::weighted(0.3),
    );
    vec(one, 0..10).prop_map(|all| {
        let all = all.into_iter().enumerate();
        let built = all.map(
            |(at, ((region, zone, version), state, weight, unverified, is_ejected))| {
                let mut endpoint = build_endpoint(&format!("{region}-{zone}-{version}-{at}"));
                (endpoint.state, endpoint.weight, endpoint.unverified) = (state, weight, unverified);
                (endpoint, is_ejected)
            },
        );
        built.collect()
    })
}

fn generate_mesh() -> impl Strategy<Value = TestMesh> {
    let setting = option::of(sample::select(vec![
        json!({"enabled": false}),
        json!({"failover": [{"from": "eu", "to": "ap"}]}),
        json!({"failoverPriority": ["version=v1", "topology.kubernetes.io/zone"]}),
        json!({"distribute": [{"from": "*", "to": {"eu/b": 10, "eu/c": 20, "us/a": 30, "*": 40}}]}),
        json!({"distribute": [{"from": "eu", "to": {"us/*": 100}}]}),
    ]));
    let region = || sample::select(REGIONS.to_vec());
    let tier = || sample::select(vec![TierKey::Zone, TierKey::Region, peer_tier("us"), peer_tier("ap")]);
    let drills = vec((region(), sample::select(vec![30_u8, 100])), 0..3);
    let diverted = vec((tier(), sample::select(vec![0.0, 0.02, 0.5])), 0..4);
    let trials = vec((tier(), 0.0..0.8), 0..3);
    let inputs = (
        generate_endpoints(),
        setting,
        drills,
        diverted,
        trials,
        option::weighted(0.2, region()),
    );
    inputs.prop_map(|(endpoints, setting, drills, diverted, trials, pinned)| {
        let mut mesh = setting.iter().fold(TestMesh::new(""), TestMesh::locality_lb);
        for (endpoint, is_ejected) in endpoints {
            mesh.ejected.extend(is_ejected.then(|| endpoint.id.clone()));
            mesh.endpoints.push(endpoint);
        }
        mesh.pinned = pinned.map(|region| region.parse().unwrap());
        let mesh = drills
            .into_iter()
            .fold(mesh, |mesh, (region, percent)| mesh.drill(region, percent));
        let mesh = diverted
            .into_iter()
            .fold(mesh, |mesh, (tier, keep)| mesh.divert(tier, keep));
        trials
            .into_iter()
            .fold(mesh, |mesh, (tier, share)| mesh.trial(tier, share))
    })
}

/// Returns the origin and the action of a drill that is no evacuation of a whole region.
fn generate_effect() -> impl Strategy<Value = (&'static str, Value)> {
    let region = || sample::select(REGIONS.to_vec());
    let percent = sample::select(vec![30, 100]);
    (region(), region(), "[abc]", percent, 0..5_usize).prop_map(|(origin, other, zone, percent, kind)| {
        let action = match kind {
            0 => json!({"gateway": {"id": origin}}),
            1 => json!({"cutLink": {"peer": other, "data": true}}),
            2 => json!({"evacuate": {"region": other, "service": "pay.shop", "percent": percent}}),
            _ => json!({"evacuate": {"region": other, "zone": zone, "percent": percent}}),
        };
        (origin, action)
    })
}

fn generate_mesh_with_effects() -> impl Strategy<Value = TestMesh> {
    (generate_mesh(), vec(generate_effect(), 0..3)).prop_map(|(mesh, effects)| {
        let add = |mesh: TestMesh, (origin, action): &(&str, Value)| mesh.effect(origin, action);
        effects.iter().fold(mesh, add)
    })
}

fn plan_with(mesh: &TestMesh, policies: &[RandomPolicy]) -> FailoverPlan {
    let apply = |mesh: TestMesh, policy: &RandomPolicy| mesh.policy(policy.namespace, &policy.spec);
    policies.iter().fold(mesh.clone(), apply).plan()
}

proptest! {
    #[test]
    fn exactly_the_forbidden_regions_are_excluded(
        mesh in generate_mesh_with_effects(),
        policies in vec(generate_policy(), 1..3),
    ) {
        let plan = plan_with(&mesh, &policies);
        let is_forbidden = |endpoint: &Endpoint| {
            policies.iter().any(|policy| policy.forbidden.contains(&endpoint.locality.region.as_str()))
        };
        // Requests, retries, hedges and mirrors all choose from the candidates.
        prop_assert!(!plan.candidates().any(|candidate| is_forbidden(&candidate.endpoint)));
        for excluded in plan.excluded.iter().filter(|out| !matches!(out.reason, RankReason::OtherRegion(_))) {
            let is_by_policy = matches!(excluded.reason, RankReason::RegionExcluded(..));
            prop_assert_eq!(is_by_policy, is_forbidden(&excluded.endpoint));
        }
        prop_assert_eq!(plan.candidates().count() + plan.excluded.len(), mesh.endpoints.len());
    }

    #[test]
    fn shares_add_up_and_stay_within_the_remote_limit(
        mesh in generate_mesh_with_effects(),
        policies in vec(generate_policy(), 0..2),
    ) {
        let plan = plan_with(&mesh, &policies);
        let kinds: [fn(&LocalityTier) -> f64; 3] = [|it| it.share, |it| it.planned_share, |it| it.session_share];
        for share in kinds.into_iter().filter(|_| !plan.tiers.is_empty()) {
            prop_assert!(plan.tiers.iter().all(|tier| share(tier) >= 0.0));
            prop_assert!((plan.tiers.iter().map(share).sum::<f64>() - 1.0).abs() < TOLERANCE);
            let remote: f64 = plan.tiers.iter().filter(|tier| tier.key.is_remote()).map(share).sum();
            prop_assert!(remote <= plan.leave_max + TOLERANCE);
        }
    }

    #[test]
    fn steering_holds_while_another_region_can_take_the_rest(mesh in generate_mesh()) {
        let mut mesh = mesh;
        mesh.pinned = None;
        mesh.endpoints.retain(|endpoint| endpoint.locality.region.as_str() != "ap");
        // Heavy enough to keep a pool of all endpoints healthy.
        mesh.endpoints.push(Endpoint { weight: 100_000, ..build_endpoint("ap-a") });
        mesh.steering.remove(&peer_tier("ap"));
        let plan = mesh.drill("ap", 0).plan();
        for tier in &plan.tiers {
            let same_key = plan.tiers.iter().filter(|other| other.key == tier.key);
            let planned: f64 = same_key.map(|other| other.planned_share).sum();
            prop_assert!(planned <= tier.steering.keep + TOLERANCE);
        }
    }
}
