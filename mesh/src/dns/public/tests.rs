//! The public zone from endpoints to bytes, with hickory as the client.

use hickory_proto::{
    op::{Edns, Message, Query, ResponseCode},
    rr::{Name, RecordType},
};
use serde_json::{Value, json};

use super::*;
use crate::{
    dns::tests::{build_test_endpoint, build_test_view, evacuation_override},
    edge::{PUBLIC_SERVICE_PORT, PublicHostPlanner, PublicTarget, build_host_labels},
    model::{CatalogResource, ConfigObject, Endpoint, EndpointState, ObjectId, PUBLIC_TARGET_LABEL, Timestamp},
    ops::ConfigSection,
};

const SERVICE: &str = "public-isthmus-dns.shop";
const SHOP: &str = "shop.app.test";
const CONFIG: &str = r#"
    listen = "127.0.0.1:0"
    zone = "App.Test."
    name_servers = ["ns.eu.app.test=192.0.2.53,2001:db8::53", "ns.other.test"]
    services = ["public-isthmus-dns.shop"]
"#;

fn parse_config(text: &str) -> Result<PublicDnsConfig, String> {
    let section = ConfigSection::parse(text).unwrap();
    let config = PublicDnsConfig::read(&section);
    section.finish().map_err(|errors| errors.0.join("\n"))?;
    Ok(config.unwrap())
}

/// The ID starts with the region.
fn build_ingress(id: &str, target: &str, hosts: &[&str]) -> Endpoint {
    let (mut labels, _) = build_host_labels(hosts.iter().copied());
    labels.insert(PUBLIC_TARGET_LABEL.to_owned(), target.to_owned());
    Endpoint {
        labels: labels.into_iter().collect(),
        ports: vec![PUBLIC_SERVICE_PORT],
        ..build_test_endpoint(SERVICE, id, &id[..2], "127.0.0.1", EndpointState::Ready)
    }
}

fn build_policy(mut spec: Value) -> CatalogResource {
    spec["service"] = "public-isthmus-dns".into();
    let metadata = json!({"name": "x", "namespace": "shop"});
    let body = json!({"apiVersion": "isthmus.dev/v1", "kind": "FailoverPolicy", "metadata": metadata, "spec": spec});
    CatalogResource::Object(ConfigObject {
        id: ObjectId::new("FailoverPolicy", "shop".parse().unwrap(), "x", "eu".parse().unwrap()).unwrap(),
        body: body.to_string().into(),
        created_at: Timestamp(0),
        generation: 1,
    })
}

/// A registry node of `eu`.
struct TestNode(PublicDnsConfig, PublicHostPlanner);

impl TestNode {
    fn new() -> Self {
        let config = parse_config(CONFIG).unwrap();
        let planner = PublicHostPlanner::new(config.zone.clone(), config.services.clone());
        Self(config, planner)
    }

    fn build_zone(&mut self, resources: Vec<CatalogResource>, silent: &str, now: i64) -> PublicZone {
        let view = build_test_view(resources);
        PublicZone::new(&self.0, &self.1.plan(&view, |it| it.as_str() != silent, Timestamp(now)))
    }
}

fn build_zone(ingresses: impl IntoIterator<Item = Endpoint>) -> PublicZone {
    TestNode::new().build_zone(ingresses.into_iter().map(Into::into).collect(), "", 0)
}

fn build_query(name: &str, kind: RecordType) -> Message {
    let mut query = Message::query();
    query.add_query(Query::query(Name::from_ascii(format!("{name}.")).unwrap(), kind));
    query
}

fn exchange(zone: &PublicZone, query: &Message, is_tcp: bool, sequence: u32) -> Message {
    Message::from_vec(&zone.respond(&query.to_vec().unwrap(), is_tcp, sequence).unwrap()).unwrap()
}

/// The sorted data of the answers, or else the code.
fn resolve(zone: &PublicZone, name: &str, kind: RecordType, sequence: u32) -> String {
    let response = exchange(zone, &build_query(name, kind), false, sequence);
    let mut data: Vec<_> = response.answers.iter().map(|it| it.data.to_string()).collect();
    data.sort();
    match data.is_empty() {
        true => format!("{:?}", response.metadata.response_code),
        false => data.join(" "),
    }
}

fn count_responses(zone: &PublicZone, expected: &str) -> usize {
    (0..100)
        .filter(|at| resolve(zone, SHOP, RecordType::A, *at) == expected)
        .count()
}

#[test]
fn responses_follow_health_evacuations_and_policies() {
    use EndpointState::{Draining, Maintenance, Ready, Unhealthy};
    let (eu, us, both) = ("192.0.2.1", "192.0.2.2", "192.0.2.1 192.0.2.2");
    let policy = |spec| Some(build_policy(spec));
    for (own, extra, silent, expected, percent) in [
        (Ready, None, "", eu, 100),
        (Unhealthy, None, "", us, 100),
        (Draining, None, "", us, 100),
        (Maintenance, None, "", us, 100),
        (Unhealthy, None, "us", both, 100),
        (Maintenance, None, "us", both, 100),
        (Ready, Some(evacuation_override("eu", 100)), "", us, 100),
        (Ready, Some(evacuation_override("eu", 30)), "", us, 30),
        (Ready, Some(evacuation_override("eu", 100)), "us", both, 100),
        (Ready, policy(json!({"weights": {"us": 100}})), "", us, 100),
        (Ready, policy(json!({"weights": {"us": 100}})), "us", eu, 100),
        (Ready, policy(json!({"weights": {"eu": 20, "us": 80}})), "", us, 80),
        (Unhealthy, policy(json!({"deniedRegions": ["us"]})), "", eu, 100),
        (Ready, policy(json!({"allowedRegions": ["us"]})), "us", us, 100),
        (Ready, policy(json!({"allowedRegions": ["ch"]})), "", "NoError", 100),
    ] {
        let case = format!("{own} {extra:?} {silent}");
        let local = Endpoint {
            state: own,
            ..build_ingress("eu-1", eu, &[SHOP])
        };
        let resources = [local.into(), build_ingress("us-1", us, &[SHOP]).into()]
            .into_iter()
            .chain(extra);
        let count = count_responses(&TestNode::new().build_zone(resources.collect(), silent, 0), expected);
        let tolerance = if percent == 100 { 0 } else { 2 };
        assert!(count.abs_diff(percent) <= tolerance, "{case}: {count}");
    }
}

#[test]
fn names_exist_as_the_gateways_have_them() {
    use RecordType::{A, AAAA, ANY, NS, TXT};
    let zone = build_zone([
        build_ingress(
            "eu-1",
            "192.0.2.1,2001:db8::1",
            &[SHOP, "a.b.app.test", "*.w.app.test", "x.other.test", "*"],
        ),
        build_ingress("eu-2-b", "192.0.2.3", &[SHOP]),
        build_ingress("us-1", "lb.cloud.test", &["us.app.test", "one.w.app.test"]),
        Endpoint {
            service: "other-isthmus-dns.team".parse().unwrap(),
            ..build_ingress("eu-9", "192.0.2.9", &[SHOP, "team.app.test"])
        },
    ]);
    for (name, kind, expected) in [
        ("sHoP.aPp.TeSt", A, "192.0.2.1 192.0.2.3"),
        (SHOP, AAAA, "2001:db8::1"),
        (SHOP, ANY, "192.0.2.1 192.0.2.3"),
        (SHOP, TXT, "NoError"),
        ("b.app.test", A, "NoError"),
        ("w.app.test", A, "NoError"),
        ("eu.app.test", NS, "NoError"),
        ("x.y.w.app.test", A, "192.0.2.1"),
        ("one.w.app.test", A, "lb.cloud.test."),
        ("us.app.test", TXT, "lb.cloud.test."),
        ("ns.eu.app.test", A, "192.0.2.53"),
        ("app.test", NS, "ns.eu.app.test. ns.other.test."),
        ("app.test", A, "NoError"),
        ("x.shop.app.test", A, "NXDomain"),
        ("team.app.test", A, "NXDomain"),
        ("x.other.test", A, "Refused"),
        ("xapp.test", A, "Refused"),
        ("test", NS, "Refused"),
        ("app.test", RecordType::AXFR, "Refused"),
    ] {
        assert_eq!(resolve(&zone, name, kind, 0), expected, "{name} {kind}");
    }
    assert_eq!(resolve(&PublicZone::default(), SHOP, A, 0), "ServFail");
}

#[test]
fn wildcard_above_the_zone_covers_all_but_its_name_servers() {
    let zone = build_zone([build_ingress("eu-1", "192.0.2.1", &["*.test"])]);
    let found = ["app.test", SHOP, "ns.eu.app.test", "x.test"].map(|name| resolve(&zone, name, RecordType::A, 0));
    assert_eq!(found, ["192.0.2.1", "192.0.2.1", "192.0.2.53", "Refused"]);
}

#[test]
fn load_balancers_share_the_queries_and_are_no_alias_for_the_zone() {
    let targets = [("eu-1", "a.cloud.test"), ("eu-2", "b.cloud.test")];
    let zone = build_zone(targets.map(|(id, target)| build_ingress(id, target, &[SHOP, "app.test"])));
    assert!(count_responses(&zone, "a.cloud.test.").abs_diff(50) <= 2);
    assert_eq!(resolve(&zone, "app.test", RecordType::A, 0), "ServFail");
    assert!(resolve(&zone, "app.test", RecordType::SOA, 0).starts_with("ns.eu.app.test. hostmaster.app.test. 1 "));
}

#[test]
fn last_ingress_stays_for_ten_minutes_unless_a_policy_excludes_it() {
    let mut node = TestNode::new();
    let mut resolve_at = |resources, now| resolve(&node.build_zone(resources, "", now), SHOP, RecordType::A, 0);
    assert_eq!(
        resolve_at(vec![build_ingress("eu-1", "192.0.2.1", &[SHOP]).into()], 0),
        "192.0.2.1"
    );
    assert_eq!(
        resolve_at(vec![build_policy(json!({"deniedRegions": ["eu"]}))], 1),
        "NoError"
    );
    assert_eq!(resolve_at(Vec::new(), 599_999), "192.0.2.1");
    assert_eq!(resolve_at(Vec::new(), 600_000), "NXDomain");
}

#[test]
fn large_response_needs_edns_or_tcp() {
    let build = |count| (1..=count).map(|at| build_ingress(&format!("eu-{at}"), &format!("192.0.2.{at}"), &[SHOP]));
    for (count, has_edns, is_tcp, expected) in [
        (40, false, false, 0),
        (40, true, false, 40),
        (90, true, false, 0),
        (90, false, true, 90),
    ] {
        let mut query = build_query(SHOP, RecordType::A);
        if has_edns {
            query.edns.insert(Edns::new()).set_max_payload(4096);
        }
        let response = exchange(&build_zone(build(count)), &query, is_tcp, 0);
        assert_eq!(
            (response.answers.len(), response.metadata.truncation),
            (expected, expected == 0)
        );
        assert_eq!(response.edns.is_some(), has_edns);
    }
}

#[test]
fn damaged_queries_get_a_valid_response_or_none() {
    let zone = build_zone([build_ingress("eu-1", "192.0.2.1", &[SHOP])]);
    let mut query = build_query(SHOP, RecordType::A);
    query.set_edns(Edns::new());
    let whole = query.to_vec().unwrap();
    for length in 0..whole.len() {
        let response = zone.respond(&whole[..length], false, 0);
        let code = response.map(|it| Message::from_vec(&it).unwrap().metadata.response_code);
        assert_eq!(code, (length >= 12).then_some(ResponseCode::FormErr));
    }
    for (at, byte) in (0..whole.len()).flat_map(|at| (0..=u8::MAX).map(move |byte| (at, byte))) {
        let mut damaged = whole.clone();
        damaged[at] = byte;
        match zone.respond(&damaged, false, 0) {
            Some(response) => assert!(Message::from_vec(&response).is_ok(), "{damaged:?}"),
            None => assert!(at == 2 && byte >= 0x80),
        }
    }
}

#[test]
fn host_names_beyond_the_labels_are_counted() {
    let hosts: Vec<_> = (0..1_000).map(|at| format!("host-{at}.app.test")).collect();
    let (labels, left_out) = build_host_labels(hosts.iter().map(String::as_str));
    assert!(labels.len() == 32 && labels.values().all(|it| it.len() <= 256));
    assert_eq!(
        labels.values().flat_map(|it| it.split(' ')).count() + left_out,
        hosts.len()
    );
}

#[test]
fn invalid_settings_name_the_key_and_the_fix() {
    for (before, after, expected) in [
        ("App.Test.", "app..test", "zone: \"app..test\" is not a domain"),
        ("=192.0.2.53,2001:db8::53", "", "write \"ns.eu.app.test=ADDRESS"),
        ("ns.other.test", "ns.other.test=192.0.2.1", "remove its addresses"),
        ("ns.other.test", "app.test=192.0.2.1", "is the zone itself"),
        ("\"public-isthmus-dns.shop\"", "", "services: is empty"),
        ("zone =", "ttl = \"1500ms\"\nzone =", "ttl: must be whole seconds"),
    ] {
        let error = parse_config(&CONFIG.replace(before, after)).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    for invalid in [
        "",
        "192.0.2.256",
        "0.0.0.0",
        "192.0.2.1,lb.test",
        "a.test,b.test",
        "192.0.2.1:443",
    ] {
        assert!(PublicTarget::parse(invalid).is_err(), "{invalid}");
    }
}

#[test]
fn ipv6_users_go_to_the_regions_that_have_it() {
    let resources = vec![
        build_ingress("eu-1", "192.0.2.1,2001:db8::1", &[SHOP]).into(),
        build_ingress("us-1", "192.0.2.2", &[SHOP]).into(),
        build_policy(json!({"weights": {"eu": 50, "us": 50}})),
    ];
    let zone = TestNode::new().build_zone(resources, "", 0);
    assert!((0..100).all(|at| resolve(&zone, SHOP, RecordType::AAAA, at) == "2001:db8::1"));
}
