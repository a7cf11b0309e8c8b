//! The shares of a region that has several tiers, during a drill or a ramp.

use serde_json::json;

use crate::route::{
    LocalityTier, TierKey,
    failover::fixture::{TestMesh, peer_tier},
};

#[test]
fn drill_moves_its_percentage_of_what_the_region_would_serve() {
    let mesh = || TestMesh::new("eu-a-v1 eu-a-v2 eu-b-v1 eu-c-v2 us-a-v1 us-b-v2 ap-a-v2");
    let priority = json!({"failoverPriority": ["version=v1", "topology.kubernetes.io/zone"]});
    let distribute = json!({"distribute": [{"from": "*", "to": {"eu/a": 40, "eu/b": 20, "us": 40}}]});
    let meshes = [
        mesh(),
        mesh().eject("eu-a-v1"),
        mesh().eject("eu-a-v1 eu-a-v2 eu-b-v1"),
        mesh().locality_lb(&priority),
        mesh().locality_lb(&priority).eject("eu-a-v1 eu-b-v1"),
        mesh().locality_lb(&distribute),
        mesh().locality_lb(&distribute).eject("us-a-v1"),
        mesh().policy("shop", &json!({"mode": "spread"})),
        mesh().divert(TierKey::Zone, 0.1),
    ];
    let kinds: [fn(&LocalityTier) -> f64; 2] = [|it| it.share, |it| it.session_share];
    for (case, mesh) in meshes.iter().enumerate() {
        for (region, percent) in [("eu", 50), ("eu", 20), ("eu", 100), ("us", 50)] {
            let (before, during) = (mesh.plan(), mesh.clone().drill(region, percent).plan());
            for share in kinds {
                assert!((during.tiers.iter().map(share).sum::<f64>() - 1.0).abs() < 1e-9);
                for (before, during) in before.tiers.iter().zip(&during.tiers) {
                    let (kept, served) = (share(during), share(before));
                    let is_right = match before.candidates[0].endpoint.locality.region.as_str() == region {
                        true => (kept - served * (1.0 - f64::from(percent) / 100.0)).abs() < 1e-9,
                        false => kept > served - 1e-9,
                    };
                    let tier = &before.key;
                    assert!(
                        is_right,
                        "case {case}, {percent} % of {region}, {tier}: {served} to {kept}"
                    );
                }
            }
        }
    }
}

#[test]
fn drill_does_not_move_traffic_between_zones() {
    let mesh = || TestMesh::new("eu-a eu-b us-a");
    assert_eq!(mesh().drill("eu", 50).shares(), "eu-a 50, us-a 50");
    assert_eq!(mesh().eject("us-a").drill("eu", 100).shares(), "eu-a 100");
    let limited = mesh().policy("shop", &json!({"maxRemotePercent": 20}));
    assert_eq!(limited.drill("eu", 100).shares(), "eu-a 80, us-a 20");
}

#[test]
fn drills_of_several_regions_apply_in_order_of_preference() {
    let shares = |ids, eu, us| TestMesh::new(ids).drill("eu", eu).drill("us", us).shares();
    assert_eq!(shares("eu-a eu-b us-a ap-a", 50, 50), "eu-a 50, us-a 25, ap-a 25");
    assert_eq!(shares("eu-a eu-b us-a ap-a", 100, 100), "ap-a 100");
    assert_eq!(shares("eu-a eu-b us-a", 100, 30), "us-a 100");
    assert_eq!(shares("eu-a eu-b us-a", 100, 100), "eu-a 100");
}

#[test]
fn hashed_zones_ramp_up_and_get_trials_as_one_tier() {
    let hashed = json!({"host": "pay", "trafficPolicy": {"loadBalancer": {"consistentHash": {"useSourceIp": true}}}});
    let mesh = || TestMesh::new("eu-a eu-b us-a").object("networking.istio.io", "DestinationRule", "shop", &hashed);
    // The proxy steers the zones of such a service together, so both report the same steering.
    let limit = |keep| mesh().divert(TierKey::Zone, keep).divert(TierKey::Region, keep);
    assert_eq!(limit(0.3).shares(), "eu-a 30, us-a 70");
    let trial = limit(0.0).trial(TierKey::Zone, 0.1).trial(TierKey::Region, 0.1);
    assert_eq!(trial.shares(), "eu-a 10, us-a 90");
    assert_eq!(mesh().trial(peer_tier("us"), 0.1).shares(), "eu-a 90, us-a 10");
}
