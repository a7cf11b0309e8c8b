use serde_json::json;

use super::fixture::{TestMesh, build_update, peer_tier};
use crate::{
    model::ResourceKey,
    route::{ClientAttributes, EvidenceKinds, PlanAvailability, RouteTable, TierKey, review_object},
};

const ROOT: &str = "isthmus-system";

fn three_regions() -> TestMesh {
    TestMesh::new("eu-a us-a ap-a")
}

fn seventy_thirty(mesh: TestMesh) -> TestMesh {
    mesh.locality_lb(&json!({"distribute": [
        {"from": "us/*", "to": {"ap/*": 100}},
        {"from": "eu/*", "to": {"eu/*": 70, "us/*": 30}},
    ]}))
}

#[test]
fn distribute_splits_by_region_and_zone() {
    assert_eq!(seventy_thirty(three_regions()).shares(), "eu-a 70, us-a 30");
    let zones = || TestMesh::new("eu-a eu-b eu-c us-a us-b");
    for (to, expected) in [
        (
            json!({"eu/a/*": 50, "eu/b/*": 40, "eu/c/*": 10}),
            "eu-a 50, eu-b 40, eu-c 10",
        ),
        (json!({"eu": 60, "us/b": 40}), "eu-a 20, eu-b 20, eu-c 20, us-b 40"),
        (json!({"eu/*": 20, "eu/b/*": 80}), "eu-a 10, eu-c 10, eu-b 80"),
        (json!({"*": 100, "eu/*": 0}), "us-a 50, us-b 50"),
        (json!({"us/a/x": 10, "us/a/y": 20, "us/b": 70}), "us-a 30, us-b 70"),
        (json!({"elsewhere/*": 100}), "eu-a 100"),
    ] {
        let mesh = zones().locality_lb(&json!({"distribute": [{"from": "eu/a/*", "to": to}]}));
        assert_eq!(mesh.shares(), expected, "{to}");
    }
    let for_others = json!({"distribute": [{"from": "eu/b/*", "to": {"us/*": 100}}]});
    assert_eq!(zones().locality_lb(&for_others).shares(), "eu-a 100");
}

#[test]
fn weights_and_failover_compose() {
    let mesh = || seventy_thirty(three_regions());
    assert_eq!(mesh().eject("us-a").shares(), "eu-a 100");
    assert_eq!(mesh().eject("eu-a us-a").shares(), "ap-a 100");
    assert_eq!(mesh().divert(TierKey::Zone, 0.02).shares(), "eu-a 2, us-a 98");
    assert_eq!(
        mesh().eject("us-a").divert(TierKey::Zone, 0.02).shares(),
        "eu-a 2, ap-a 98"
    );
    assert_eq!(mesh().drill("eu", 50).shares(), "eu-a 35, us-a 65");
    assert_eq!(mesh().drill("eu", 100).drill("us", 100).shares(), "ap-a 100");
    let half = |ids, ejected| seventy_thirty(TestMesh::new(ids)).eject(ejected).shares();
    assert_eq!(half("eu-a eu-b us-a ap-a", "eu-a"), "eu-b 49, us-a 51");
    assert_eq!(
        half("eu-a eu-b us-a us-b ap-a", "eu-a us-a"),
        "eu-b 49, us-b 21, ap-a 30"
    );
}

#[test]
fn sessions_keep_their_weighted_region_while_it_has_a_healthy_endpoint() {
    let plan = seventy_thirty(TestMesh::new("eu-a-1 eu-a-2 us-a"))
        .eject("eu-a-1")
        .plan();
    let sessions: Vec<_> = plan
        .tiers
        .iter()
        .map(|tier| (tier.session_share * 100.0).round())
        .collect();
    assert_eq!(sessions, [70.0, 30.0]);
}

#[test]
fn steering_limits_all_tiers_of_a_region_together() {
    let to = json!({"eu/*": 20, "us/a/*": 40, "us/b/*": 40});
    let mesh = TestMesh::new("eu-a us-a us-b").locality_lb(&json!({"distribute": [{"from": "*", "to": to}]}));
    assert_eq!(mesh.plan().order, [TierKey::Zone, peer_tier("us")]);
    assert_eq!(
        mesh.explain("pay.shop").verdict,
        "from eu/a: same zone 20 %, region us 80 %"
    );
    assert_eq!(mesh.divert(peer_tier("us"), 0.1).shares(), "eu-a 90, us-a 10");
}

#[test]
fn configured_order_comes_before_the_proxy_setting_and_the_round_trip() {
    let down = || three_regions().eject("eu-a");
    assert_eq!(down().shares(), "us-a 100");
    let failover = json!({"failover": [{"from": "ap", "to": "us"}, {"from": "eu", "to": "ap"}]});
    assert_eq!(down().locality_lb(&failover).shares(), "ap-a 100");
    assert_eq!(down().locality_lb(&failover).eject("ap-a").shares(), "us-a 100");
    let mut mesh = down().policy("shop", &json!({"order": ["ap"]}));
    mesh.prefer = vec!["us".parse().unwrap()];
    assert_eq!(mesh.plan().order, [TierKey::Zone, peer_tier("ap"), peer_tier("us")]);
}

#[test]
fn disabled_locality_and_spread_mode_use_all_endpoints() {
    let mesh = || TestMesh::new("eu-a eu-b us-a us-b ap-a");
    let even = "eu-a 20, eu-b 20, us-a 20, us-b 20, ap-a 20";
    assert_eq!(mesh().locality_lb(&json!({"enabled": false})).shares(), even);
    let spread = || mesh().policy("shop", &json!({"mode": "spread"}));
    assert_eq!(spread().shares(), even);
    assert_eq!(spread().eject("us-a").shares(), "eu-a 25, eu-b 25, us-b 25, ap-a 25");
    assert_eq!(spread().eject("eu-b us-a us-b").shares(), "eu-a 50, ap-a 50");
}

#[test]
fn failover_priority_prefers_the_longest_matching_prefix() {
    const REGION: &str = "topology.kubernetes.io/region";
    for (priority, ejected, expected) in [
        (json!([REGION]), "us-a-v1", "eu-a-v2 50, eu-b-v1 50"),
        (json!([REGION, "topology.kubernetes.io/zone"]), "us-a-v1", "eu-a-v2 100"),
        (
            json!(["topology.istio.io/network", "version"]),
            "us-a-v1",
            "eu-b-v1 100",
        ),
        (json!([REGION, "version"]), "eu-b-v1", "eu-a-v2 100"),
        (json!(["version", REGION]), "eu-b-v1", "us-a-v1 100"),
        (json!(["version=v3"]), "us-a-v1", "ap-a-v3 100"),
    ] {
        let mut mesh = TestMesh::new("eu-a-v2 eu-b-v1 us-a-v1 ap-a-v3");
        mesh.client_labels = [("version", "v1")].into_iter().collect();
        let mesh = mesh.locality_lb(&json!({"failoverPriority": priority})).eject(ejected);
        assert_eq!(mesh.shares(), expected, "{priority}");
    }
}

#[test]
fn subset_uses_its_own_locality_setting() {
    let policy = json!({"loadBalancer": {"localityLbSetting": {"enabled": false}}});
    let rule =
        json!({"host": "pay", "subsets": [{"name": "v1", "labels": {"version": "v1"}, "trafficPolicy": policy}]});
    let route = json!({"hosts": ["pay"], "http": [{"route": [{"destination": {"host": "pay", "subset": "v1"}}]}]});
    let mesh = TestMesh::new("eu-a-v1 us-a-v1 us-a-v2").object("networking.istio.io", "DestinationRule", "shop", &rule);
    assert_eq!(mesh.shares(), "eu-a-v1 100");
    let mesh = mesh.object("networking.istio.io", "VirtualService", "shop", &route);
    assert_eq!(mesh.shares(), "eu-a-v1 50, us-a-v1 50");
}

#[test]
fn most_specific_preference_wins_and_exclusions_add_up() {
    let region = three_regions().policy(
        ROOT,
        &json!({"mode": "spread", "evidence": {"errors": false, "latency": false}}),
    );
    assert_eq!(region.shares(), "eu-a 33, us-a 33, ap-a 33");
    let namespace = region.policy(
        "shop",
        &json!({"weights": {"eu": 1, "ap": 3}, "evidence": {"latency": true}}),
    );
    assert_eq!(namespace.shares(), "eu-a 25, ap-a 75");
    let expected = EvidenceKinds {
        errors: false,
        ..EvidenceKinds::default()
    };
    assert_eq!(namespace.plan().evidence, expected);
    let rule = seventy_thirty(namespace);
    assert_eq!(rule.shares(), "eu-a 70, us-a 30");
    let service = rule.policy(
        "shop",
        &json!({"service": "pay", "mode": "nearest", "allowedRegions": ["eu", "us"]}),
    );
    let service = service.policy("shop", &json!({"service": "front", "deniedRegions": ["eu"]}));
    let service = service.policy("site", &json!({"deniedRegions": ["eu"]}));
    assert_eq!(service.shares(), "eu-a 100");
    let excluded = service.policy(ROOT, &json!({"deniedRegions": ["us"]})).eject("eu-a");
    assert_eq!(excluded.shares(), "eu-a 100");
    assert_eq!(excluded.plan().excluded.len(), 2);
}

#[test]
fn why_names_the_policy_that_excludes_a_region() {
    let mut mesh = three_regions().policy("shop", &json!({"deniedRegions": ["us"]}));
    let reason = "FailoverPolicy shop/object-6 excludes region us";
    let explanation = mesh.explain("pay.shop");
    assert_eq!(explanation.verdict, format!("from eu/a: same zone 100 %; {reason}"));
    let row = explanation.rows.last().unwrap();
    assert_eq!(
        (row.endpoint.as_str(), &row.tier, row.reason.as_str()),
        ("us-a", &None, reason)
    );
    mesh.pinned = "us".parse().ok();
    let explanation = mesh.explain("pay.shop");
    assert_eq!(explanation.level, PlanAvailability::Nobody);
    assert!(explanation.verdict.ends_with(reason), "{}", explanation.verdict);
}

#[test]
fn exclusions_follow_routes_and_mirrors_to_other_services() {
    let http = json!([{"route": [{"destination": {"host": "pay"}}], "mirror": {"host": "pay"}}]);
    let route = json!({"hosts": ["front"], "http": http});
    let open = three_regions()
        .eject("eu-a")
        .object("networking.istio.io", "VirtualService", "shop", &route);
    let mesh = open
        .clone()
        .policy("shop", &json!({"service": "front", "deniedRegions": ["us"]}));
    assert_eq!(mesh.explain("front.shop").rows[0].endpoint.as_str(), "ap-a");
    assert_eq!(mesh.shares(), "us-a 100", "direct clients are not affected");
    let mirror_source = |mesh: &TestMesh| {
        let (view, target) = (mesh.view(), mesh.target("front.shop"));
        let entry = view.entry_of(&target.service).unwrap();
        let table = RouteTable::compile(&view, entry, &target, &ClientAttributes::default());
        table.entries()[0].mirrors[0].clone().unwrap().routed_from
    };
    assert_eq!(mirror_source(&mesh), "front.shop".parse().ok());
    assert_eq!(mirror_source(&open), None);
}

#[test]
fn tier_that_has_traffic_reaches_its_trial_share() {
    let mesh = seventy_thirty(three_regions()).trial(peer_tier("us"), 0.8);
    assert_eq!(mesh.shares(), "eu-a 20, us-a 80");
}

#[test]
fn remote_limit_holds_while_the_region_has_a_healthy_endpoint() {
    let mesh = || three_regions().policy("shop", &json!({"maxRemotePercent": 20}));
    assert_eq!(mesh().shares(), "eu-a 100");
    assert_eq!(mesh().divert(TierKey::Zone, 0.0).shares(), "eu-a 80, us-a 20");
    assert_eq!(mesh().drill("eu", 100).shares(), "eu-a 80, us-a 20");
    assert_eq!(mesh().trial(peer_tier("ap"), 0.5).shares(), "eu-a 80, ap-a 20");
    assert_eq!(seventy_thirty(mesh()).shares(), "eu-a 80, us-a 20");
    assert!(
        mesh()
            .explain("pay.shop")
            .verdict
            .ends_with("at most 20 % may leave the region")
    );
    let down = mesh().eject("eu-a");
    assert_eq!(down.shares(), "us-a 100");
    assert!(down.plan().leave_max >= 1.0);
}

#[test]
fn changing_a_policy_invalidates_routes() {
    let before = three_regions().view();
    let mesh = three_regions().policy(ROOT, &json!({"localOnly": true}));
    let applied = before.with_update(build_update(vec![mesh.resources.last().unwrap().clone()]));
    assert!(!applied.has_same_routing_context(&before));
    assert!(
        applied
            .with_update(build_update(Vec::new()))
            .has_same_routing_context(&applied)
    );
    let mut removal = build_update(Vec::new());
    removal.removed = applied
        .objects()
        .map(|parsed| ResourceKey::Object(parsed.object.id.clone()))
        .collect();
    let removed = applied.with_update(removal);
    assert!(!removed.has_same_routing_context(&applied) && !removed.has_failover_policies());
}

#[test]
fn review_warns_about_unknown_regions_and_services() {
    let mesh = three_regions()
        .policy("shop", &json!({"service": "pya", "deniedRegions": ["usa", "ap"]}))
        .locality_lb(&json!({"failover": [{"from": "eu", "to": "us-east-1"}]}));
    let view = mesh.view();
    let findings = view.objects().flat_map(|parsed| review_object(&view, parsed));
    let findings: Vec<_> = findings
        .map(|finding| format!("{}: {}", finding.path, finding.text))
        .collect();
    let expected = [
        "spec: localityLbSetting: us-east-1 is not this region or a peer",
        "spec.service: service pya.shop is not registered",
        "spec.deniedRegions: usa is not this region or a peer",
    ];
    assert_eq!(findings.len(), expected.len(), "{findings:#?}");
    for (finding, start) in findings.iter().zip(expected) {
        assert!(finding.starts_with(start), "{finding}");
    }
}

#[test]
fn review_warns_when_every_region_with_endpoints_is_excluded() {
    let review = |mesh: TestMesh| {
        let view = mesh.view();
        let findings = view.objects().flat_map(|parsed| review_object(&view, parsed));
        let summaries = findings.map(|finding| {
            assert!(finding.text.contains("may serve pay.shop and"), "{}", finding.text);
            format!("{} {}", finding.path, finding.text.split(", so").next().unwrap())
        });
        let mut summaries: Vec<_> = summaries.collect();
        summaries.sort();
        summaries.join("; ")
    };
    for (endpoints, namespace, spec, expected) in [
        (
            "us-a ap-a",
            ROOT,
            json!({"localOnly": true}),
            "spec.localOnly excludes ap, us",
        ),
        (
            "us-a us-b",
            "shop",
            json!({"service": "pay", "allowedRegions": ["eu"]}),
            "spec.allowedRegions excludes us",
        ),
        (
            "us-a",
            "shop",
            json!({"deniedRegions": ["us"]}),
            "spec.deniedRegions excludes us",
        ),
        ("us-a ap-a", "shop", json!({"deniedRegions": ["us"]}), ""),
        ("us-a", "shop", json!({"service": "front", "localOnly": true}), ""),
        ("us-a", "blog", json!({"localOnly": true}), ""),
        ("", "shop", json!({"localOnly": true}), ""),
    ] {
        assert_eq!(
            review(TestMesh::new(endpoints).policy(namespace, &spec)),
            expected,
            "{endpoints} {spec}"
        );
    }
    let together = TestMesh::new("us-a ap-a")
        .policy(ROOT, &json!({"deniedRegions": ["ap"]}))
        .policy("shop", &json!({"deniedRegions": ["us"]}))
        .policy("shop", &json!({"deniedRegions": ["eu"]}));
    assert_eq!(
        review(together),
        "spec.deniedRegions excludes ap; spec.deniedRegions excludes us"
    );
}

#[test]
fn a_deny_list_does_not_exclude_unlisted_regions() {
    for (spec, expected) in [
        (json!({"localOnly": true}), true),
        (json!({"allowedRegions": ["eu", "us"]}), true),
        (json!({"deniedRegions": ["us"]}), false),
    ] {
        let view = three_regions().policy("shop", &spec).view();
        let service = "pay.shop".parse().unwrap();
        let policies = super::FailoverPolicies::for_service(&view, &service);
        assert_eq!(policies.excludes_unlisted_regions(), expected, "{spec}");
    }
}

#[test]
fn evidence_mode_limits_the_kinds_of_evidence() {
    let region = three_regions().policy(ROOT, &json!({"evidence": {"mode": "ignore", "latency": false}}));
    for (evidence, expected) in [
        (json!({"errors": true}), [false; 4]),
        (json!({"mode": "follow"}), [true, false, true, false]),
        (json!({"mode": "report"}), [true, false, false, true]),
    ] {
        let it = region
            .clone()
            .policy("shop", &json!({"evidence": evidence}))
            .plan()
            .evidence;
        assert_eq!(
            [it.errors, it.latency, it.capacity, it.is_report_only],
            expected,
            "{evidence}"
        );
    }
}
