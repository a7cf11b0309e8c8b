use std::time::Duration;

use mesh::{
    model::ConfigObject,
    traffic::{TrafficCallee, TrafficCaller, TrafficEdge},
};
use proto::registry::v1 as pb;
use serde_json::json;

use super::*;
use crate::{
    cmd::{
        monitor::top::gather::TrafficStats,
        security::access::{
            layout::{build_blocks, render_html},
            testing::build_test_object,
        },
    },
    render::report::render_report_text,
};

fn build_test_policy(at: i64, name: &str, spec: &Value) -> ConfigObject {
    build_test_object(at, "AuthorizationPolicy", name, spec)
}

fn build_pay_service() -> ServiceRow {
    let port = Port {
        number: 80,
        protocol: "http".into(),
        ..Port::default()
    };
    ServiceRow {
        service: Some(pb::Service {
            name: "pay".into(),
            namespace: "shop".into(),
            ports: vec![port],
            ..pb::Service::default()
        }),
        ..ServiceRow::default()
    }
}

fn build_test_endpoint(region: &str, label: &str) -> Endpoint {
    Endpoint {
        labels: [("app".to_owned(), label.to_owned())].into(),
        region: region.into(),
        ..Endpoint::default()
    }
}

#[test]
fn report_for_remote_service_only_names_the_region_to_query() {
    let objects = [
        build_test_policy(0, "open", &json!({"rules": [{}]})),
        build_test_object(0, "PeerAuthentication", "strict", &json!({"mtls": {"mode": "STRICT"}})),
    ];
    let view = super::super::build_catalog_view("eu", objects.into_iter()).unwrap();
    let services = [(
        build_pay_service(),
        vec![build_test_endpoint("us", "pay"), build_test_endpoint("us", "pay")],
    )];
    let report = build_access_report(
        &view,
        &BTreeMap::new(),
        &services,
        &RegionTraffic::default(),
        Timestamp(0),
    );
    let ask = "only us knows: isthmus --in us access report";
    let service = serde_json::to_value(&report.services[0]).unwrap();
    assert_eq!(
        (
            &service["ask"],
            &service["mtls"],
            &service["callers"],
            &service["exceptions"]
        ),
        (&json!(ask), &Value::Null, &json!([]), &json!([]))
    );
    for shown in [
        render_report_text(&build_blocks(&report)),
        render_html(&build_blocks(&report)),
    ] {
        assert!(shown.contains(ask), "{shown}");
        assert!(!shown.contains("STRICT") && !shown.contains("rule 1"), "{shown}");
    }
    let services = [(
        build_pay_service(),
        vec![build_test_endpoint("us", "pay"), build_test_endpoint("eu", "pay")],
    )];
    let report = build_access_report(
        &view,
        &BTreeMap::new(),
        &services,
        &RegionTraffic::default(),
        Timestamp(0),
    );
    assert_eq!(report.services[0].callers.len(), 1, "of the copies here");
    let ask = "only us knows who may call the replicas there: isthmus --in us access report";
    for shown in [
        render_report_text(&build_blocks(&report)),
        render_html(&build_blocks(&report)),
    ] {
        assert!(shown.contains(ask) && shown.contains("rule 1"), "{shown}");
    }
}

#[test]
fn each_rule_has_a_row_and_unmatched_selectors_are_reported() {
    let objects = [
        build_test_policy(
            0,
            "readers",
            &json!({"selector": {"matchLabels": {"app": "pay"}}, "rules": [{
                "from": [{"source": {"principals": ["cluster.local/ns/shop/sa/web", "cluster.local/ns/shop/sa/old"]}}],
                "to": [{"operation": {"methods": ["GET"], "paths": ["/pay"]}}],
            }]}),
        ),
        build_test_policy(1_000, "open", &json!({"rules": [{}]})),
        build_test_policy(2_000, "lost", &json!({"selector": {"matchLabels": {"app": "pya"}}})),
    ];
    let view = super::super::build_catalog_view("eu", objects.iter().cloned()).unwrap();
    let mut traffic = RegionTraffic {
        complete_window: Duration::from_secs(2),
        ..RegionTraffic::default()
    };
    for (caller, count) in [("shop/web", 12_400), ("none", 3)] {
        let edge = TrafficEdge {
            callee: TrafficCallee::new("pay.shop".parse().unwrap(), "", "eu"),
            caller: TrafficCaller::from_wire(caller).unwrap(),
        };
        let mut measured = TrafficStats::default();
        measured.counts.times.add_to_bucket(100, count);
        traffic.edges.insert(edge, measured);
    }
    let report = build_access_report(
        &view,
        &[(objects[1].id.clone(), Timestamp(4_000))].into(),
        &[(build_pay_service(), vec![build_test_endpoint("eu", "pay")])],
        &traffic,
        Timestamp(5_000),
    );
    let service = &report.services[0];
    let readers = PolicyRuleRow {
        action: "ALLOW".into(),
        who: "principals cluster.local/ns/shop/sa/web, cluster.local/ns/shop/sa/old".into(),
        what: "methods GET and paths /pay".into(),
        by: "AuthorizationPolicy shop/readers, rule 1".into(),
        never_called: vec!["cluster.local/ns/shop/sa/old".into()],
    };
    assert_eq!(
        (service.mtls.as_deref(), &service.callers[0], service.callers.len()),
        (Some("PERMISSIVE"), &readers, 2)
    );
    let changed = service.exceptions.iter().map(|exception| exception.changed_at_ms);
    assert_eq!(changed.collect::<Vec<_>>(), [4_000], "not when it was created");
    assert_eq!(report.without_effect, ["AuthorizationPolicy shop/lost"]);
    assert_eq!((service.called.len(), report.counted_since_ms), (2, 3_000));
    let text = render_report_text(&build_blocks(&report));
    assert!(text.contains("12,400") && text.contains("since 1970-01-01"), "{text}");
    assert!(
        text.contains("OBJECT CHANGED")
            && text.contains("1970-01-01 00:00:04")
            && text.contains("shop/lost selects no running workload"),
        "{text}"
    );
    let view = super::super::build_catalog_view("eu", [objects[0].clone()].into_iter()).unwrap();
    let report = build_access_report(
        &view,
        &BTreeMap::new(),
        &[(
            build_pay_service(),
            vec![build_test_endpoint("eu", "pay"), build_test_endpoint("eu", "old")],
        )],
        &traffic,
        Timestamp(5_000),
    );
    let open = &report.services[0].callers[1];
    assert!(open.by.contains("1 of its 2 endpoints"), "{open:?}");
    let page = render_html(&build_blocks(&report));
    assert!(page.contains("shop/readers") && !page.contains("<script"), "{page}");
}

#[test]
fn policy_for_a_service_is_in_effect_and_no_exception() {
    let rule = json!({"from": [{"source": {"principals": ["cluster.local/ns/shop/sa/web"]}}]});
    let spec = json!({"targetRefs": [{"kind": "Service", "name": "pay"}], "rules": [rule]});
    let view = super::super::build_catalog_view("eu", std::iter::once(build_test_policy(0, "web", &spec))).unwrap();
    let services = [(build_pay_service(), vec![build_test_endpoint("eu", "pay")])];
    let traffic = RegionTraffic::default();
    let report = build_access_report(&view, &BTreeMap::new(), &services, &traffic, Timestamp(0));
    assert!(report.without_effect.is_empty());
    assert!(report.services[0].exceptions.is_empty());
}
