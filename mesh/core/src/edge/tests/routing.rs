//! Tests of the routing table for the Gateway API.

use super::*;
use crate::rules::{Spec, canonicalize_object, testing::assert_finding};

fn start_plaintext() -> Region {
    Region::with_gateway(json!({"listeners": [http_listener("http", None)]}))
}

fn route_for(hostname: &str, prefix: &str, service: &str) -> Value {
    let mut route = route_to(service);
    route["hostnames"] = json!([hostname]);
    route["rules"][0]["matches"] = json!([{"path": {"value": prefix}}]);
    route
}

#[test]
fn specific_host_wins_then_specific_path_then_older_route() {
    let mut region = start_plaintext();
    region.apply("HTTPRoute", "shop/z", route_for("*.a.com", "/", "web.shop"));
    region.apply("HTTPRoute", "shop/a", route_for("*.a.com", "/", "pay.shop"));
    region.apply("HTTPRoute", "shop/b", route_for("*.a.com", "/x/long", "pay.shop"));
    region.apply("HTTPRoute", "shop/c", route_for("one.a.com", "/x", "web.shop"));
    for (url, expected) in [
        ("two.a.com/", "web.shop"),
        ("Two.A.com.:80/x/long", "pay.shop"),
        ("one.a.com/x/long", "web.shop"),
        ("one.a.com/other", "web.shop"),
        ("a.com/", "404"),
        ("pay.shop/", "404"),
    ] {
        assert_eq!(region.get(80, None, url), expected, "{url}");
    }
    region.delete("HTTPRoute", "shop/z");
    assert_eq!(region.get(80, None, "two.a.com/"), "pay.shop");
}

#[test]
fn host_of_another_listener_is_misdirected_and_never_uses_this_ones_routes() {
    let listeners = [https_listener("one", "one.a.com"), https_listener("all", "*.a.com")];
    let mut region = Region::with_gateway(json!({"listeners": listeners}));
    let mut route = route_to("pay.shop");
    route["parentRefs"][0]["sectionName"] = "all".into();
    region.apply("HTTPRoute", "shop/pay", route);
    for (server_name, url, expected) in [
        ("two.a.com", "three.a.com/", "pay.shop"),
        ("two.a.com", "one.a.com/", "421"),
        ("one.a.com", "two.a.com/", "421"),
        ("one.a.com", "one.a.com/", "404"),
        ("one.a.com", "b.com/", "404"),
    ] {
        assert_eq!(region.get(443, Some(server_name), url), expected, "{server_name} {url}");
    }
}

#[test]
fn connection_is_stale_only_after_its_own_listener_changes() {
    let authority = json!({"group": "", "kind": "ConfigMap", "name": "ca"});
    let tls = json!({"frontend": {"default": {"validation": {"caCertificateRefs": [authority]}}}});
    let listeners = [https_listener("one", "one.a.com"), http_listener("http", Some("a.com"))];
    let mut region = Region::with_gateway(json!({"listeners": listeners, "tls": tls}));
    region.apply("ConfigMap", "shop/ca", json!({"ca.crt": CA_PEM}));
    let name = Some("one.a.com");
    let chosen = Arc::clone(region.compiled.port(443).unwrap().listener_for(name).unwrap());
    region.apply("HTTPRoute", "shop/pay", route_to("pay.shop"));
    assert!(!region.compiled.is_connection_stale(443, name, Some(&chosen)));
    region.apply("ConfigMap", "shop/ca", json!({"ca.crt": CA_PEM.repeat(2)}));
    assert!(region.compiled.is_connection_stale(443, name, Some(&chosen)));
    assert!(region.compiled.is_connection_stale(443, None, None));
    assert!(!region.compiled.is_connection_stale(80, None, None));
}

#[test]
fn backend_of_another_namespace_works_only_while_it_is_granted() {
    let mut region = start_plaintext();
    region.apply("HTTPRoute", "shop/db", route_to("db.data"));
    assert_eq!(region.get(80, None, "a.com/"), "500");
    assert_eq!(region.compiled.services().count(), 0);
    region.apply("ReferenceGrant", "data/shop", grant_to("Service", "GRPCRoute"));
    assert_eq!(region.get(80, None, "a.com/"), "500");
    region.apply("ReferenceGrant", "data/shop", grant_to("Service", "HTTPRoute"));
    assert_eq!(region.get(80, None, "a.com/"), "db.data");
    region.delete("ReferenceGrant", "data/shop");
    assert_eq!(region.get(80, None, "a.com/"), "500");
}

#[test]
fn change_recompiles_only_the_routes_that_it_affects() {
    let mut region = start_plaintext();
    region.apply("HTTPRoute", "shop/pay", route_for("a.com", "/", "pay.shop"));
    let before = region.compiled.clone();
    region.apply("HTTPRoute", "shop/new", route_for("b.com", "/", "new.shop"));
    assert_eq!(region.get(80, None, "b.com/"), "500");
    region.add_service("new.shop");
    assert_eq!(region.get(80, None, "b.com/"), "new.shop");
    let request = RequestAttributes {
        method: "GET",
        path: "/",
        query: None,
        host: "a.com",
        headers: &HeaderMap::new(),
    };
    let [EdgeDecision::Rule(old, _), EdgeDecision::Rule(new, _)] =
        [&before, &region.compiled].map(|it| it.route_request(80, None, false, &request))
    else {
        panic!("no rule matches")
    };
    assert!(Arc::ptr_eq(old, new) && region.compiled.has_same_listeners(&before));
}

#[test]
fn gateway_route_is_unknown_to_sidecars_and_peers() {
    let mut region = start_plaintext();
    let mut imported = build_manifest("HTTPRoute", "shop/pay");
    imported["spec"] = route_to("pay.shop");
    region.store(build_id("HTTPRoute", "shop/pay", "us"), &imported);
    assert_eq!(region.get(80, None, "a.com/"), "404");
    let (_, rule) = parse_object(&imported).0.unwrap();
    assert_eq!((rule.services(), rule.required_exports()), (Vec::new(), None));
}

#[test]
fn namespace_selector_follows_labels() {
    let mut listener = http_listener("http", None);
    listener["allowedRoutes"] =
        json!({"namespaces": {"from": "Selector", "selector": {"matchLabels": {"edge": "on"}}}});
    let mut region = Region::with_gateway(json!({"listeners": [listener]}));
    region.apply("HTTPRoute", "data/db", route_to("db.data"));
    assert_eq!(region.get(80, None, "a.com/"), "404");
    region.apply("Namespace", "data/data", json!({"edge": "on"}));
    assert_eq!(region.get(80, None, "a.com/"), "db.data");
    region.apply("Namespace", "data/data", json!({}));
    assert_eq!(region.get(80, None, "a.com/"), "404");
}

#[test]
fn connections_go_by_sni_or_to_the_oldest_route() {
    let tls = json!({"name": "tls", "port": 443, "protocol": "TLS", "tls": {"mode": "Passthrough"}});
    let mut region = Region::with_gateway(json!({"listeners": [tls, {"name": "tcp", "port": 9, "protocol": "TCP"}]}));
    let mut route = route_to("pay.shop");
    route["hostnames"] = json!(["*.example.com"]);
    region.apply("TLSRoute", "shop/pay", route);
    region.apply("TCPRoute", "shop/z", route_to("web.shop"));
    region.apply("TCPRoute", "shop/a", route_to("pay.shop"));
    assert_eq!(region.connect(443, Some("a.example.com")), "pay.shop");
    assert_eq!(region.connect(443, Some("example.com")), "closed");
    assert_eq!(region.connect(443, None), "closed");
    assert_eq!(region.connect(9, None), "web.shop");
}

#[test]
fn backend_tls_fails_closed_without_its_ca_or_if_unreadable() {
    let mut region = start_plaintext();
    let decide = |region: &Region| match region.compiled.backend_tls(&"pay.shop".parse().unwrap(), 80) {
        BackendTlsDecision::Tls(tls) => tls.hostname.to_string(),
        other => format!("{other:?}"),
    };
    assert_eq!(decide(&region), "Plain");
    region.apply("BackendTLSPolicy", "shop/all", backend_policy(None, "all.example"));
    assert_eq!(decide(&region), "Invalid");
    region.apply("ConfigMap", "shop/ca", json!({"ca.crt": CA_PEM}));
    assert_eq!(decide(&region), "all.example");
    region.apply(
        "BackendTLSPolicy",
        "shop/port",
        backend_policy(Some("web"), "port.example"),
    );
    assert_eq!(decide(&region), "port.example");
    let mut newer = build_manifest("BackendTLSPolicy", "shop/port");
    newer["spec"] = backend_policy(Some("web"), "port.example");
    newer["spec"]["validation"]["pins"] = json!(["a"]);
    region.store(build_id("BackendTLSPolicy", "shop/port", "eu"), &newer);
    assert_eq!(decide(&region), "Invalid");
}

#[test]
fn config_map_stores_nothing_but_its_certificates() {
    let mut map = build_manifest("ConfigMap", "shop/ca");
    map["data"] = json!({"ca.crt": CA_PEM, "password": "x"});
    let (metadata, rule) = parse_object(&map).0.unwrap();
    assert_eq!(rule, Spec::CaCertificates(CA_PEM.into()));
    assert_eq!(
        canonicalize_object(&map, &metadata, None)["data"],
        json!({"ca.crt": CA_PEM})
    );
    map["data"]["ca.crt"] = CA_PEM.replace("CERTIFICATE", "PRIVATE KEY").into();
    assert_finding(&map, "refused", "data.ca.crt", "private key");
}

#[test]
fn external_auth_needs_a_gateway_and_resolves_its_backend() {
    let mut route = route_to("pay.shop");
    let auth = json!({"protocol": "HTTP", "backendRef": {"name": "web", "port": 80}, "http": {"path": "/check"}});
    route["rules"][0]["filters"] = json!([{"type": "ExternalAuth", "externalAuth": auth}]);
    let mut region = start_plaintext();
    region.apply("HTTPRoute", "shop/pay", route.clone());
    let services: Vec<_> = region.compiled.services().map(ServiceName::to_string).collect();
    assert_eq!(services, ["pay.shop", "web.shop"]);
    let mut for_sidecars = build_manifest("HTTPRoute", "shop/pay");
    route["parentRefs"] = json!([{"group": "", "kind": "Service", "name": "pay"}]);
    for_sidecars["spec"] = route;
    assert_finding(&for_sidecars, "refused", "spec.rules[0].filters", "only Gateways");
}

#[test]
fn negated_selector_of_a_cluster_waits_for_the_clusters_labels() {
    let (key, value) = crate::rules::MANAGED_BY;
    let mut listener = http_listener("http", None);
    let selector = json!({"matchExpressions": [{"key": "private", "operator": "DoesNotExist"}]});
    listener["allowedRoutes"] = json!({"namespaces": {"from": "Selector", "selector": selector}});
    let mut gateway = build_manifest("Gateway", "shop/public");
    gateway["spec"] = json!({"gatewayClassName": "isthmus", "listeners": [listener]});
    let mut region = Region::with_gateway(gateway["spec"].clone());
    region.apply("HTTPRoute", "data/db", route_to("db.data"));
    assert_eq!(region.get(80, None, "a.com/"), "db.data", "outside Kubernetes");

    gateway["metadata"]["labels"] = json!({key: value});
    region.store(build_id("Gateway", "shop/public", "eu"), &gateway);
    assert_eq!(region.get(80, None, "a.com/"), "404");
    for (labels, expected) in [
        (json!({}), "404"),
        (json!({key: value, "private": "yes"}), "404"),
        (json!({key: value}), "db.data"),
    ] {
        region.apply("Namespace", "data/data", labels);
        assert_eq!(region.get(80, None, "a.com/"), expected);
    }
}

#[test]
fn route_changes_the_objects_of_sidecars_only_if_it_has_or_had_a_service_as_parent() {
    let mut region = start_plaintext();
    let mut for_sidecars = route_to("pay.shop");
    for_sidecars["parentRefs"] = json!([{"name": "public"}, {"group": "", "kind": "Service", "name": "pay"}]);
    for (route, is_same) in [
        (route_to("pay.shop"), true),
        (route_to("web.shop"), true),
        (for_sidecars, false),
        (route_to("pay.shop"), false),
    ] {
        let before = region.view.clone();
        region.apply("HTTPRoute", "shop/a", route);
        assert_eq!(region.view.has_same_mesh_objects(&before), is_same);
    }
}
