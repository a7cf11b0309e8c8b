//! Plans during drills that evacuate less than a region, take out a gateway or cut a link.

use serde_json::{Value, json};

use crate::{
    model::{CatalogResource, Timestamp},
    route::{
        PlanAvailability, RouteQuery, build_plan,
        failover::fixture::{TestMesh, build_update},
        reachable_gateways, scope_contains,
    },
};

fn evacuate(mesh: TestMesh, region: &str, narrowing: &Value, percent: u8) -> TestMesh {
    let mut action = narrowing.clone();
    (action["region"], action["percent"]) = (region.into(), percent.into());
    mesh.effect(region, &json!({"evacuate": action}))
}

#[test]
fn evacuated_zone_keeps_its_part_and_the_nearest_others_take_the_rest() {
    let zone = |ids, region, zone, percent| evacuate(TestMesh::new(ids), region, &json!({"zone": zone}), percent);
    assert_eq!(zone("eu-a eu-b us-a", "eu", "a", 30).shares(), "eu-a 70, eu-b 30");
    assert_eq!(zone("eu-a us-a", "eu", "a", 100).shares(), "us-a 100");
    assert_eq!(zone("eu-a eu-b", "eu", "b", 100).shares(), "eu-a 100");
    assert_eq!(zone("eu-b eu-c us-a", "eu", "b", 60).shares(), "eu-c 80, eu-b 20");
    assert_eq!(zone("us-a us-b ap-a", "us", "a", 100).shares(), "us-b 100");
}

#[test]
fn evacuated_cluster_takes_nothing_of_what_a_nearer_tier_gives_up() {
    let mut mesh = TestMesh::new("eu-a eu-b-v1 eu-b-v2 us-a");
    // The fixture has a gateway into `ap`.
    mesh.endpoints[2].cluster = "ap".parse().unwrap();
    let mesh = evacuate(mesh, "eu", &json!({"cluster": "eu"}), 50);
    assert_eq!(mesh.shares(), "eu-a 50, eu-b-v2 50");
    assert!(mesh.plan().tiers.iter().all(|tier| tier.health >= 1.0));
}

#[test]
fn evacuation_of_a_service_leaves_the_others_alone() {
    let shares = |service| evacuate(TestMesh::new("eu-a us-a"), "eu", &json!({"service": service}), 100).shares();
    assert_eq!(shares("pay.shop"), "us-a 100");
    assert_eq!(shares("front.shop"), "eu-a 100");
}

#[test]
fn evacuated_endpoints_remain_a_last_resort_and_are_then_not_drained() {
    let mesh = || evacuate(TestMesh::new("eu-a us-a"), "eu", &json!({"zone": "a"}), 100);
    assert!(mesh().plan().can_take_drained_clients());
    for stuck in [mesh().eject("us-a"), mesh().policy("shop", &json!({"localOnly": true}))] {
        assert_eq!(stuck.shares(), "eu-a 100");
        assert!(!stuck.plan().can_take_drained_clients());
    }
}

#[test]
fn hashed_service_is_evacuated_as_one_tier_per_region() {
    let hashed = json!({"host": "pay", "trafficPolicy": {"loadBalancer": {"consistentHash": {"useSourceIp": true}}}});
    let mesh = TestMesh::new("eu-a eu-b us-a").object("networking.istio.io", "DestinationRule", "shop", &hashed);
    let mut plan = evacuate(mesh, "eu", &json!({"zone": "a"}), 50).plan();
    plan.merge_zone_into_region();
    let sessions = plan.tiers.iter().map(|tier| {
        let id = &tier.candidates[0].endpoint.id;
        format!("{id} {:.2}", tier.session_share)
    });
    assert_eq!(Vec::from_iter(sessions), ["eu-b 0.75", "eu-a 0.25", "us-a 0.00"]);
}

#[test]
fn predicted_evacuation_matches_the_real_one() {
    let mesh = TestMesh::new("eu-b eu-c us-a");
    let scope = proto::admin::v1::EndpointScope {
        region: "eu".to_owned(),
        zone: "b".to_owned(),
        service: "pay.shop".to_owned(),
        ..Default::default()
    };
    let predicted = mesh.with_query("pay.shop", |query| {
        let view = query.view.with_evacuation(&scope, 60, query.now);
        build_plan(&RouteQuery { view: &view, ..*query }, &mesh)
    });
    let inside = mesh.endpoints.iter().map(|endpoint| scope_contains(&scope, endpoint));
    assert_eq!(Vec::from_iter(inside), [true, false, false]);
    assert_eq!(predicted, evacuate(mesh, "eu", &json!({"zone": "b"}), 60).plan());
}

#[test]
fn only_its_own_region_takes_out_a_gateway() {
    let outage = |origin, ids| TestMesh::new(ids).effect(origin, &json!({"gateway": {"id": "us"}}));
    assert_eq!(outage("us", "us-a ap-a").shares(), "ap-a 100");
    assert_eq!(outage("us", "us-a").plan().level, PlanAvailability::Nobody);
    assert_eq!(outage("ap", "us-a ap-a").shares(), "us-a 100");
    let (view, cluster) = (outage("us", "us-a").view(), "us".parse().unwrap());
    let count = |now| reachable_gateways(&view, &cluster, Timestamp(now)).len();
    assert_eq!([count(999), count(1_000)], [0, 1]);
}

#[test]
fn data_link_cut_applies_only_between_its_origin_and_its_peer() {
    let cut = |origin, peer, data| {
        let mesh = TestMesh::new("us-a").effect(origin, &json!({"cutLink": {"peer": peer, "data": data}}));
        mesh.plan().candidates().count() == 0
    };
    assert!(cut("eu", "us", true) && cut("us", "eu", true));
    assert!(!cut("eu", "us", false) && !cut("ap", "us", true) && !cut("us", "ap", true) && !cut("ap", "eu", true));
}

#[test]
fn view_ignores_faults_of_peers_and_measures_active_drills() {
    let fault = json!({"fault": {"service": "pay.shop", "errorPercent": 5}});
    let view = |origin| TestMesh::new("eu-a").drill("us", 50).effect(origin, &fault).view();
    assert_eq!(view("eu").injected_faults(Timestamp(0)).count(), 1);
    assert_eq!(view("us").injected_faults(Timestamp(0)).count(), 0);
    let measured = |now| view("eu").measured_drills(Timestamp(now)).len();
    assert_eq!([measured(0), measured(1_000), measured(-26 * 3_600_000)], [2, 0, 0]);
}

#[test]
fn renewal_rebuilds_routes_but_not_policies() {
    let mesh = TestMesh::new("eu-a").policy("shop", &json!({}));
    let mesh = evacuate(mesh, "eu", &json!({"zone": "a"}), 50);
    let Some(CatalogResource::Object(mut effect)) = mesh.resources.last().cloned() else {
        panic!("the effect is the last resource");
    };
    effect.generation += 1;
    let before = mesh.view();
    let after = before.with_update(build_update(vec![CatalogResource::Object(effect)]));
    assert!(after.has_same_objects(&before) && !after.has_same_routing_context(&before));
}
