mod boundaries;
mod gateways;
mod sidecars;

use std::time::Duration;

use serde_json::{Value, json};

use super::*;
use crate::model::{CatalogResource, CatalogUpdate, ConfigObject, Cursor, Labels, Namespace, RegionId};

fn build_object(kind: &str, group: &str, namespace: &str, spec: &Value) -> CatalogResource {
    let body = json!({
        "apiVersion": format!("{group}/v1"),
        "kind": kind,
        "metadata": {"name": "x", "namespace": namespace},
        "spec": spec,
    });
    let region = RegionId::parse("eu").unwrap();
    CatalogResource::Object(ConfigObject {
        id: ObjectId::new(kind, Namespace::parse(namespace).unwrap(), "x", region).unwrap(),
        body: body.to_string().into(),
        created_at: Timestamp(0),
        generation: 1,
    })
}

fn build_egress_policy(namespace: &str, spec: &Value) -> CatalogResource {
    build_object("EgressPolicy", "isthmus.dev", namespace, spec)
}

fn build_istio_object(kind: &str, spec: &Value) -> CatalogResource {
    build_object(kind, "networking.istio.io", "shop", spec)
}

fn build_view(objects: Vec<CatalogResource>) -> View {
    View::default().with_update(CatalogUpdate {
        region: RegionId::parse("eu").unwrap(),
        held: Cursor::default(),
        full: true,
        upserts: objects,
        removed: Vec::new(),
        committed_at: None,
    })
}

fn compile_egress(objects: Vec<CatalogResource>) -> EgressRoutes {
    let client = ClientAttributes {
        namespace: Namespace::parse("shop").ok(),
        labels: Labels::from_iter([("app", "web")]),
    };
    EgressRoutes::compile(&build_view(objects), &client)
}

#[test]
fn route_applies_to_the_clients_and_port_of_its_service_entry() {
    let host = "api.example.com";
    let parent = json!({"group": "networking.istio.io", "kind": "ServiceEntry", "name": "x", "port": 80});
    let backends = json!([{"group": "networking.istio.io", "kind": "Hostname", "name": host, "port": 80}]);
    let wide = json!({"backendRefs": backends, "timeouts": {"request": "1s"}});
    let narrow = json!({"backendRefs": backends, "timeouts": {"request": "2s"}, "matches": [{"method": "GET"}]});
    let spec = json!({"parentRefs": [parent], "rules": [wide, narrow]});
    let headers = http::HeaderMap::new();
    let request = RequestAttributes {
        method: "GET",
        path: "/",
        ..RequestAttributes::for_connection(host, &headers)
    };
    for (namespace, clients, port, seconds) in [
        ("shop", "*", 80, Some(2)),
        ("shop", "*", 81, None),
        ("shop", "bank", 80, None),
        ("bank", "*", 80, None),
    ] {
        let entry = json!({"hosts": [host], "exportTo": [clients], "ports": [{"number": 80, "name": "http"}]});
        let egress = compile_egress(vec![
            build_istio_object("ServiceEntry", &entry),
            build_object("HTTPRoute", "gateway.networking.k8s.io", namespace, &spec),
        ]);
        let route = egress.route(host, None, port, Timestamp(0)).unwrap();
        let timeout = egress.match_rule(&route, &request).and_then(|rule| rule.timeout);
        assert_eq!(
            timeout,
            seconds.map(Duration::from_secs),
            "{namespace} {clients} {port}"
        );
    }
}

#[test]
fn egress_is_allowed_by_policy_or_service_entry() {
    let deny = json!({"default": "deny", "allow": ["api.example.com:443"]});
    let entry = build_istio_object(
        "ServiceEntry",
        &json!({"hosts": ["other.example.com"], "ports": [{"number": 80, "name": "http"}]}),
    );
    for (what, objects, host, port, expected) in [
        ("no policy", vec![], "a.b.c", 80, true),
        ("denied", vec![build_egress_policy("shop", &deny)], "a.b.c", 80, false),
        (
            "allowed",
            vec![build_egress_policy("shop", &deny)],
            "api.example.com",
            443,
            true,
        ),
        (
            "another port",
            vec![build_egress_policy("shop", &deny)],
            "api.example.com",
            80,
            false,
        ),
        (
            "a service entry",
            vec![build_egress_policy("shop", &deny), entry.clone()],
            "other.example.com",
            80,
            true,
        ),
        (
            "its other port",
            vec![build_egress_policy("shop", &deny), entry],
            "other.example.com",
            81,
            false,
        ),
        (
            "the mesh's",
            vec![build_egress_policy("isthmus-system", &deny)],
            "a.b.c",
            80,
            false,
        ),
        ("of others", vec![build_egress_policy("web", &deny)], "a.b.c", 80, true),
        (
            "the namespace's policy overrides the mesh-wide one",
            vec![
                build_egress_policy("isthmus-system", &deny),
                build_egress_policy("shop", &json!({"default": "allow"})),
            ],
            "a.b.c",
            80,
            true,
        ),
    ] {
        assert_eq!(
            compile_egress(objects).check_allowed(host, port, Timestamp(0)).is_ok(),
            expected,
            "{what}"
        );
    }
}

#[test]
fn peer_egress_policy_is_ignored() {
    let mut foreign = build_egress_policy("shop", &json!({"default": "deny"}));
    if let CatalogResource::Object(object) = &mut foreign {
        let namespace = Namespace::parse("shop").unwrap();
        object.id = ObjectId::new("EgressPolicy", namespace, "x", RegionId::parse("us").unwrap()).unwrap();
    }
    assert!(
        compile_egress(vec![foreign])
            .check_allowed("a.b.c", 80, Timestamp(0))
            .is_ok()
    );
}

#[test]
fn emergency_egress_allowance_expires_at_open_until() {
    let open = compile_egress(vec![build_egress_policy(
        "shop",
        &json!({"default": "deny", "openUntil": "1970-01-01T00:01:00Z"}),
    )]);
    assert!(open.check_allowed("a.b.c", 80, Timestamp(59_999)).is_ok());
    let denied = open.check_allowed("a.b.c", 80, Timestamp(60_000));
    assert_eq!(
        denied.map_err(ToString::to_string),
        Err("EgressPolicy shop/x".to_owned())
    );
}

fn route_egress(outsides: &EgressRoutes, dialed: &str, claimed: Option<&str>, port: u16) -> Option<ExternalRoute> {
    outsides.route(dialed, claimed, port, Timestamp(0)).ok()
}

fn format_first_endpoint(route: Option<ExternalRoute>) -> Option<String> {
    route.map(|route| format!("{}:{}", route.endpoints[0].0, route.endpoints[0].1))
}

fn build_static_entry(namespace: &str, host: &str, port: u16, address: &str) -> CatalogResource {
    let ports = json!([{"number": port, "name": "http"}]);
    let spec = json!({"hosts": [host], "resolution": "STATIC", "ports": ports, "endpoints": [{"address": address}]});
    build_object("ServiceEntry", "networking.istio.io", namespace, &spec)
}

#[test]
fn timeouts_match_the_normalized_path_and_the_port() {
    let to = json!([{"destination": {"host": "api.example.com"}}]);
    let http = json!([{"match": [{"uri": {"prefix": "/slow"}, "port": 80}], "timeout": "3s", "route": to}]);
    let spec = json!({"hosts": ["api.example.com"], "http": http});
    let outsides = compile_egress(vec![build_istio_object("VirtualService", &spec)]);
    let headers = http::HeaderMap::new();
    let timeout = |host, port, path| {
        let asked = RequestAttributes {
            method: "GET",
            path,
            query: None,
            host,
            headers: &headers,
        };
        let route = route_egress(&outsides, host, None, port).unwrap();
        outsides.match_rule(&route, &asked).and_then(|rule| rule.timeout)
    };
    let limit = Some(Duration::from_secs(3));
    assert_eq!(timeout("api.example.com", 80, "/x/../%73low"), limit);
    assert_eq!(timeout("API.example.com.", 80, "/slow"), limit);
    assert_eq!(timeout("api.example.com", 81, "/slow"), None);
    assert_eq!(timeout("www.example.com", 80, "/slow"), None);
}

#[test]
fn service_entries_follow_namespace_precedence() {
    let entry = |namespace, address| build_static_entry(namespace, "api.example.com", 80, address);
    // Among objects with the same creation time, those in namespace `a` count as older.
    let other = || entry("a", "192.0.2.1");
    let root = || entry("istio-system", "192.0.2.2");
    let wildcard = build_static_entry("shop", "*.example.com", 80, "192.0.2.4");
    let other_port = build_static_entry("shop", "api.example.com", 443, "192.0.2.5");
    for (objects, expected) in [
        (vec![other()], "192.0.2.1:80"),
        (vec![other(), root()], "192.0.2.2:80"),
        (vec![other(), root(), entry("shop", "192.0.2.3")], "192.0.2.3:80"),
        (vec![other(), wildcard], "192.0.2.4:80"),
        (vec![other(), other_port], "api.example.com:80"),
    ] {
        let found = format_first_endpoint(route_egress(&compile_egress(objects), "api.example.com", None, 80));
        assert_eq!(found.as_deref(), Some(expected));
    }
}

#[test]
fn destination_rules_follow_namespace_precedence() {
    let rule = |namespace: &str| {
        let policy = json!({"tls": {"mode": "SIMPLE", "sni": namespace}});
        let spec = json!({"host": "api.example.com", "trafficPolicy": policy});
        build_object("DestinationRule", "networking.istio.io", namespace, &spec)
    };
    let policy = json!({"tls": {"mode": "SIMPLE", "sni": "selected"}});
    let selector = json!({"matchLabels": {"app": "other"}});
    let spec = json!({"host": "api.example.com", "workloadSelector": selector, "trafficPolicy": policy});
    let entry = build_static_entry("vendor", "api.example.com", 80, "192.0.2.1");
    for (objects, expected) in [
        (vec![rule("a"), rule("istio-system")], "istio-system"),
        (vec![rule("istio-system"), rule("vendor"), entry.clone()], "vendor"),
        (vec![rule("a"), rule("vendor"), rule("shop"), entry], "shop"),
        (
            vec![build_istio_object("DestinationRule", &spec), rule("istio-system")],
            "istio-system",
        ),
    ] {
        let tls = route_egress(&compile_egress(objects), "api.example.com", None, 80)
            .unwrap()
            .tls;
        assert_eq!(tls.unwrap().server_name.as_deref(), Some(expected));
    }
}

#[test]
fn wildcard_of_a_preferred_namespace_comes_before_an_exact_host() {
    let rule = |namespace: &str, host: &str, has_tls: bool| {
        let policy = match has_tls {
            true => json!({"tls": {"mode": "SIMPLE", "sni": namespace}}),
            false => json!({"connectionPool": {"tcp": {"connectTimeout": "1s"}}}),
        };
        let spec = json!({"host": host, "trafficPolicy": policy});
        build_object("DestinationRule", "networking.istio.io", namespace, &spec)
    };
    let (exact, wide, root) = ("api.eu.example.com", "*.eu.example.com", "istio-system");
    let entry = build_static_entry("vendor", exact, 80, "192.0.2.1");
    for (objects, expected) in [
        (vec![rule("a", exact, false), rule("shop", wide, true)], "shop"),
        (vec![rule(root, exact, true), rule("shop", wide, true)], "shop"),
        (vec![rule("a", exact, false), rule(root, wide, true)], root),
        (
            vec![rule("a", wide, false), rule("shop", "*.example.com", true)],
            "shop",
        ),
        (
            vec![rule(root, wide, true), rule("vendor", wide, true), entry],
            "vendor",
        ),
        (vec![rule(root, exact, true), rule("a", wide, true)], root),
        (vec![rule(root, exact, true), rule("shop", wide, false)], root),
    ] {
        let route = route_egress(&compile_egress(objects), exact, None, 80).unwrap();
        assert_eq!(route.tls.unwrap().server_name.as_deref(), Some(expected));
    }
    let exempted = compile_egress(vec![rule("shop", exact, false), rule(root, wide, true)]);
    assert_eq!(route_egress(&exempted, exact, None, 80).unwrap().tls, None);
}

#[test]
fn traffic_allowed_by_name_dials_that_name() {
    let allow = json!(["api.example.com", "*.example.org", "10.0.0.0/8"]);
    let outsides = compile_egress(vec![
        build_egress_policy("shop", &json!({"default": "deny", "allow": allow})),
        build_istio_object("ServiceEntry", &json!({"hosts": ["*.example.net"]})),
    ]);
    for (dialed, claimed, expected) in [
        ("192.0.2.1", Some("api.example.com"), Some("api.example.com:443")),
        ("192.0.2.1", Some("a.example.org"), Some("a.example.org:443")),
        ("192.0.2.1", Some("a.example.net"), Some("a.example.net:443")),
        ("192.0.2.1", Some("10.0.0.1"), Some("10.0.0.1:443")),
        ("192.0.2.1", Some("www.example.com"), None),
        ("192.0.2.1", None, None),
        ("10.0.0.1", Some("www.example.com"), Some("10.0.0.1:443")),
        ("10.0.0.1", Some("a.example.net"), Some("10.0.0.1:443")),
        ("www.example.com", Some("api.example.com"), None),
    ] {
        let found = format_first_endpoint(route_egress(&outsides, dialed, claimed, 443));
        assert_eq!(found.as_deref(), expected, "{dialed} as {claimed:?}");
    }
}

#[test]
fn virtual_addresses_are_allocated_only_if_needed() {
    let entry = |namespace, host: &str, protocol: &str| {
        let ports = json!([{"number": 443, "name": "main", "protocol": protocol}]);
        let spec = json!({"hosts": [host], "resolution": "DNS", "ports": ports});
        build_object("ServiceEntry", "networking.istio.io", namespace, &spec)
    };
    let outsides = compile_egress(vec![
        build_static_entry("shop", "api.example.com", 80, "192.0.2.1"),
        entry("a", "db.example.com", "TCP"),
        entry("b", "www.example.com", "TLS"),
        entry("c", "kafka-0.kafka.data.svc.cluster.local", "TCP"),
    ]);
    for host in ["api.example.com", "db.example.com"] {
        for address in outsides.virtual_addresses(host).unwrap() {
            assert_eq!(outsides.host_at(address), Some(host));
        }
    }
    assert_eq!(outsides.virtual_addresses("www.example.com"), None);
    assert_eq!(outsides.virtual_addresses("kafka-0.kafka.data.svc.cluster.local"), None);
}

#[test]
fn tls_is_originated_however_the_rules_select_it() {
    let simple = json!({"tls": {"mode": "SIMPLE"}});
    let rule = |spec: Value| build_istio_object("DestinationRule", &spec);
    let route_to = |to: Value| {
        let http = json!([{"match": [{"port": 80}], "route": [{"destination": to}]}]);
        build_istio_object("VirtualService", &json!({"hosts": ["api.example.com"], "http": http}))
    };
    let by_port = json!({"portLevelSettings": [{"port": {"number": 443}, "tls": {"mode": "SIMPLE"}}]});
    let in_namespace = |namespace, policy: &Value| {
        let spec = json!({"host": "api.example.com", "trafficPolicy": policy});
        build_object("DestinationRule", "networking.istio.io", namespace, &spec)
    };
    for (case, objects, port) in [
        (
            "wildcard",
            vec![rule(json!({"host": "*.example.com", "trafficPolicy": simple}))],
            80,
        ),
        (
            "subset",
            vec![
                rule(json!({"host": "api.example.com", "subsets": [{"name": "tls", "trafficPolicy": simple}]})),
                route_to(json!({"host": "api.example.com", "subset": "tls", "port": {"number": 443}})),
            ],
            443,
        ),
        (
            "port",
            vec![
                in_namespace("shop", &by_port),
                route_to(json!({"host": "api.example.com", "port": {"number": 443}})),
            ],
            443,
        ),
        (
            "the second of two rules",
            vec![
                in_namespace("a", &json!({"connectionPool": {"tcp": {"connectTimeout": "1s"}}})),
                in_namespace("b", &simple),
            ],
            80,
        ),
    ] {
        let outsides = compile_egress(objects);
        let found = route_egress(&outsides, "api.example.com", None, 80).unwrap();
        assert_eq!(found.endpoints, [("api.example.com".to_owned(), port)], "{case}");
        assert_eq!(
            found.tls.unwrap().server_name.as_deref(),
            Some("api.example.com"),
            "{case}"
        );
        assert_eq!(
            route_egress(&outsides, "api.example.org", None, 80).unwrap().tls,
            None,
            "{case}"
        );
    }
}

#[test]
fn wildcard_route_selects_tls_unless_the_callers_namespace_overrides_it() {
    let by_port = json!({"portLevelSettings": [{"port": {"number": 443}, "tls": {"mode": "SIMPLE"}}]});
    let rule = json!({"host": "api.example.com", "trafficPolicy": by_port});
    let route = |namespace, host: &str, port: u16| {
        let http = json!([{"route": [{"destination": {"host": host, "port": {"number": port}}}]}]);
        let spec = json!({"hosts": [host], "http": http});
        build_object("VirtualService", "networking.istio.io", namespace, &spec)
    };
    for (named_in, expected) in [(None, 443), (Some("other"), 443), (Some("shop"), 80)] {
        let mut objects = vec![
            build_istio_object("DestinationRule", &rule),
            route("isthmus-system", "*.example.com", 443),
        ];
        objects.extend(named_in.map(|namespace| route(namespace, "api.example.com", 80)));
        let found = route_egress(&compile_egress(objects), "api.example.com", None, 80).unwrap();
        let found = (found.endpoints[0].1, found.tls.is_some());
        assert_eq!(found, (expected, expected == 443), "{named_in:?}");
    }
}

#[test]
fn endpoints_come_first_in_proportion_to_their_weights() {
    let endpoints =
        json!([{"address": "192.0.2.1", "weight": 6}, {"address": "192.0.2.2", "weight": 3}, {"address": "192.0.2.3"}]);
    let spec = json!({"hosts": ["api.example.com"], "resolution": "STATIC", "endpoints": endpoints});
    let outsides = compile_egress(vec![build_istio_object("ServiceEntry", &spec)]);
    let route = route_egress(&outsides, "api.example.com", None, 80).unwrap();
    // An even grid of 20 values for each of the three draws.
    let mut firsts = [0_u32; 3];
    for cell in 0..8_000 {
        let mut draws = [cell % 20, cell / 20 % 20, cell / 400].into_iter();
        let mut order = route.order_endpoints(|| (f64::from(draws.next().unwrap()) + 0.5) / 20.0);
        firsts[order[0]] += 1;
        order.sort_unstable();
        assert_eq!(order, [0, 1, 2]);
    }
    for (first, expected) in firsts.into_iter().zip([4_800, 2_400, 800]) {
        assert!(first.abs_diff(expected) < 200, "{firsts:?}");
    }
}
