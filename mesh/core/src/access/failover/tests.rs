//! Tests of SameMesh, and of the warning about policies that need it.

use serde_json::{Value, json};

use super::*;
use crate::{
    access::{
        AccessPolicies,
        tests::{build_policy, build_view, build_workload},
    },
    model::{
        CatalogResource, CatalogUpdate, Cursor, Endpoint, EndpointState, ExportAudience, Locality, Port, Protocol,
        Timestamp,
    },
    rules::{
        access::{AccessRequest, SameMeshSpec},
        testing::assert_finding,
    },
};

const WEB: &str = "cluster.local/ns/shop/sa/web";

fn same_mesh(peers: &[&str]) -> Value {
    let peers = peers.iter().map(|peer| peer.parse().unwrap()).collect();
    SameMeshSpec { peers }.to_object("peers")
}

fn pay_endpoint() -> Endpoint {
    Endpoint {
        id: "ep-1".parse().unwrap(),
        service: "pay.shop".parse().unwrap(),
        locality: Locality {
            region: "eu".parse().unwrap(),
            zone: "a".parse().unwrap(),
        },
        cluster: "eu".parse().unwrap(),
        address: [10, 0, 0, 1].into(),
        inbound_port: 15006,
        state: EndpointState::Ready,
        weight: 100,
        capacity_rps: 0,
        labels: build_workload().labels,
        identity: SpiffeId::parse("spiffe://eu/ns/shop/sa/pay").unwrap(),
        ports: vec![80],
        unverified: false,
        hostname: String::new(),
        transport: crate::model::EndpointTransport::MutualTls,
    }
}

fn pay_service(exported_to: ExportAudience) -> Service {
    Service {
        name: "pay.shop".parse().unwrap(),
        ports: vec![Port {
            name: String::new(),
            number: 80,
            protocol: Protocol::Http,
        }],
        virtual_ips: Vec::new(),
        origins: Vec::new(),
        created_at: Timestamp(0),
        conflict: String::new(),
        peer_ports: Vec::new(),
        headless: false,
        exported_to,
    }
}

/// Region `eu` with these objects, one endpoint of `pay.shop`, and the peers `us` and `ap`.
fn view_with_peers(objects: &[Value]) -> View {
    let regions = [("eu", "eu"), ("us", "us.test"), ("ap", "ap.test")].map(|(region, domain)| {
        CatalogResource::Region(RegionStatus {
            region: region.parse().unwrap(),
            trust_domain: TrustDomain::parse(domain).unwrap(),
            round_trip: None,
            heard_at: Timestamp(0),
            connected: true,
        })
    });
    let pay = [
        CatalogResource::Service(pay_service(ExportAudience::Everybody)),
        pay_endpoint().into(),
    ];
    build_view(objects).with_update(CatalogUpdate {
        region: "eu".parse().unwrap(),
        held: Cursor::default(),
        full: false,
        upserts: regions.into_iter().chain(pay).collect(),
        removed: Vec::new(),
        committed_at: None,
    })
}

fn source_policy(action: &str, source: &Value) -> Value {
    let spec = json!({"action": action, "rules": [{"from": [{"source": source}]}]});
    build_policy("shop", "clients", spec)
}

/// The trust domains whose `shop/web` may connect.
fn allowed_domains(objects: &[Value]) -> Vec<&'static str> {
    let access = AccessPolicies::compile(&view_with_peers(objects), &build_workload()).unwrap();
    let is_allowed = |domain: &&str| {
        let client = SpiffeId::parse(&format!("spiffe://{domain}/ns/shop/sa/web")).unwrap();
        access.is_allowed_without_notes(&AccessRequest {
            caller: Some(&client),
            ..AccessRequest::default()
        })
    };
    ["eu", "us.test", "ap.test", "us"]
        .into_iter()
        .filter(is_allowed)
        .collect()
}

#[test]
fn same_mesh_extends_only_cluster_local() {
    for (action, source, expected) in [
        ("ALLOW", json!({"principals": [WEB]}), &["eu", "us.test"][..]),
        ("ALLOW", json!({"trustDomains": ["cluster.local"]}), &["eu", "us.test"]),
        ("ALLOW", json!({"principals": ["cluster.local/ns/shop/sa/cart"]}), &[]),
        ("ALLOW", json!({"principals": ["eu/ns/shop/sa/web"]}), &["eu"]),
        ("ALLOW", json!({"principals": ["us.test/ns/shop/sa/web"]}), &["us.test"]),
        ("DENY", json!({"principals": [WEB]}), &["ap.test", "us"]),
        ("DENY", json!({"trustDomains": ["us.test"]}), &["eu", "ap.test", "us"]),
    ] {
        let objects = [source_policy(action, &source), same_mesh(&["us"])];
        assert_eq!(allowed_domains(&objects), expected, "{action} {source}");
    }
}

#[test]
fn invalid_same_mesh_and_unknown_peers_grant_nothing() {
    let policy = source_policy("ALLOW", &json!({"principals": [WEB]}));
    assert_eq!(allowed_domains(std::slice::from_ref(&policy)), ["eu"]);
    let (mut misplaced, mut newer) = (same_mesh(&["us"]), same_mesh(&["us"]));
    misplaced["metadata"]["namespace"] = "shop".into();
    newer["spec"]["namespaces"] = json!(["cart"]);
    assert_finding(&misplaced, "refused", "metadata.namespace", "write isthmus-system");
    for object in [misplaced, newer, same_mesh(&["unknown"])] {
        assert_eq!(allowed_domains(&[policy.clone(), object.clone()]), ["eu"], "{object}");
    }
}

/// The peers whose clients the first object denies.
fn denied_peers(objects: &[Value], exported_to: ExportAudience) -> String {
    let view = view_with_peers(objects);
    let policy = view.objects().find(|parsed| parsed.object.id.name() == "clients");
    let denial = FailoverDenial::find(&view, policy.unwrap(), [&pay_service(exported_to)]);
    let peers = denial.into_iter().flat_map(|denial| denial.peers);
    peers.map(|peer| peer.to_string()).collect::<Vec<_>>().join(" ")
}

#[test]
fn policy_is_reported_if_only_cluster_local_keeps_a_peer_out() {
    for (action, source, expected) in [
        ("ALLOW", json!({"principals": [WEB]}), "ap us"),
        ("ALLOW", json!({"principals": ["cluster.local/ns/shop/*"]}), "ap us"),
        (
            "ALLOW",
            json!({"trustDomains": ["cluster.local"], "namespaces": ["shop"]}),
            "ap us",
        ),
        ("DENY", json!({"notPrincipals": [WEB]}), "ap us"),
        ("ALLOW", json!({"principals": [WEB, "us.test/ns/shop/sa/web"]}), "ap"),
        ("ALLOW", json!({"principals": ["eu/ns/shop/sa/web"]}), ""),
        ("ALLOW", json!({"namespaces": ["shop"]}), ""),
        ("DENY", json!({"principals": [WEB]}), ""),
    ] {
        let denied = denied_peers(&[source_policy(action, &source)], ExportAudience::Everybody);
        assert_eq!(denied, expected, "{action} {source}");
    }
}

#[test]
fn report_follows_exports_same_mesh_selectors_and_other_rules() {
    let policy = source_policy("ALLOW", &json!({"principals": [WEB]}));
    let alone = std::slice::from_ref(&policy);
    let only_us = ExportAudience::Regions(["us".parse().unwrap()].into());
    assert_eq!(denied_peers(alone, ExportAudience::Nobody), "");
    assert_eq!(denied_peers(alone, only_us), "us");
    let denied = |objects: &[Value]| denied_peers(objects, ExportAudience::Everybody);
    assert_eq!(denied(&[policy.clone(), same_mesh(&["us"])]), "ap");
    let health = json!({"rules": [{"to": [{"operation": {"paths": ["/healthz"]}}]}]});
    assert_eq!(
        denied(&[policy.clone(), build_policy("shop", "health", health)]),
        "ap us"
    );
    let open = build_policy("shop", "open", json!({"rules": [{}]}));
    assert_eq!(denied(&[policy.clone(), open]), "");
    let mut other_workload = policy;
    other_workload["spec"]["selector"] = json!({"matchLabels": {"app": "cart"}});
    assert_eq!(denied(&[other_workload]), "");
}

/// The peers whose clients the first object fails to stop.
fn bypassing_peers(objects: &[Value], exported_to: ExportAudience) -> String {
    let view = view_with_peers(objects);
    let policy = view.objects().find(|parsed| parsed.object.id.name() == "clients");
    let bypass = DenyBypass::find(&view, policy.unwrap(), [&pay_service(exported_to)]);
    let peers = bypass.into_iter().flat_map(|bypass| bypass.peers);
    peers.map(|peer| peer.to_string()).collect::<Vec<_>>().join(" ")
}

#[test]
fn policy_is_reported_if_it_stops_only_the_local_workload() {
    for (action, source, expected) in [
        ("DENY", json!({"principals": [WEB]}), "ap us"),
        ("ALLOW", json!({"notPrincipals": [WEB]}), "ap us"),
        ("DENY", json!({"principals": [WEB, "us.test/ns/shop/sa/web"]}), "ap"),
        ("DENY", json!({"principals": ["eu/ns/shop/sa/web"]}), ""),
        ("DENY", json!({"serviceAccounts": ["shop/web"]}), ""),
        ("DENY", json!({"notPrincipals": [WEB]}), ""),
        ("ALLOW", json!({"principals": [WEB]}), ""),
    ] {
        let peers = bypassing_peers(&[source_policy(action, &source)], ExportAudience::Everybody);
        assert_eq!(peers, expected, "{action} {source}");
    }
}

#[test]
fn bypass_report_follows_exports_same_mesh_paths_and_other_policies() {
    let mut policy = source_policy("DENY", &json!({"principals": [WEB]}));
    assert_eq!(
        bypassing_peers(std::slice::from_ref(&policy), ExportAudience::Nobody),
        ""
    );
    let bypassing = |objects: &[Value]| bypassing_peers(objects, ExportAudience::Everybody);
    assert_eq!(bypassing(&[policy.clone(), same_mesh(&["us"])]), "ap");
    let only_eu = json!({"rules": [{"from": [{"source": {"trustDomains": ["eu"]}}]}]});
    assert_eq!(
        bypassing(&[policy.clone(), build_policy("shop", "only-eu", only_eu)]),
        ""
    );
    policy["spec"]["rules"][0]["to"] = json!([{"operation": {"paths": ["/admin"]}}]);
    assert_eq!(bypassing(&[policy]), "ap us");
}
