//! Tests of status conditions, and of the warnings that report the same faults.

use super::*;

/// A cluster whose only Secret is `shop/cert`.
struct OneSecret;

impl ClusterFacts for OneSecret {
    fn is_valid_secret(&self, secret: &NamespacedName) -> bool {
        secret.to_string() == "shop/cert"
    }

    fn has_service(&self, _: &ServiceName) -> bool {
        false
    }
}

fn evaluate(region: &Region) -> GatewayStatus {
    let name = NamespacedName::new("shop".parse().unwrap(), "public");
    GatewayStatus::evaluate(&region.view, &name, &OneSecret).unwrap()
}

/// Lists the reasons of the conditions that are false.
fn list_faults(conditions: &[StatusCondition]) -> String {
    let reasons = conditions.iter().filter(|it| !it.is_true).map(|it| it.reason);
    reasons.collect::<Vec<_>>().join(" ")
}

#[test]
fn route_reports_why_it_is_not_attached_or_resolved() {
    let with = |key: &str, value: Value| {
        let mut route = route_to("pay.shop");
        route[key] = value;
        route
    };
    let other_port = with("parentRefs", json!([{"name": "public", "port": 81}]));
    let other_kind = with("rules", json!([{"backendRefs": [{"kind": "Bucket", "name": "a"}]}]));
    let other_host = with("hostnames", json!(["b.com"]));
    for (name, route, expected, attached, warnings) in [
        ("shop/a", route_to("pay.shop"), "", 1, 0),
        ("shop/a", route_to("gone.shop"), "BackendNotFound", 1, 0),
        ("shop/a", route_to("db.data"), "RefNotPermitted", 1, 1),
        ("shop/a", other_kind, "InvalidKind", 1, 0),
        ("data/a", route_to("db.data"), "NotAllowedByListeners", 0, 1),
        ("shop/a", other_port, "NoMatchingParent", 0, 1),
        ("shop/a", other_host, "NoMatchingListenerHostname", 0, 1),
    ] {
        let mut region = Region::with_gateway(json!({"listeners": [http_listener("http", Some("a.com"))]}));
        region.apply("HTTPRoute", name, route);
        let status = evaluate(&region);
        assert_eq!(list_faults(&status.routes[0].conditions), expected);
        assert_eq!(status.listeners[0].attached_routes, attached, "{expected}");
        let parsed = region.view.object(&status.routes[0].route).unwrap();
        let findings = GatewayReviewer::new(&region.view).review(parsed);
        assert_eq!(findings.len(), warnings, "{expected}: {findings:?}");
    }
}

#[test]
fn invalid_listeners_are_reported_and_the_others_served() {
    let (mut missing, mut foreign) = (https_listener("missing", "a.com"), https_listener("foreign", "b.com"));
    missing["tls"]["certificateRefs"] = json!([{"name": "gone"}]);
    foreign["tls"]["certificateRefs"] = json!([{"name": "cert", "namespace": "data"}]);
    let mut kinds = http_listener("kinds", None);
    kinds["allowedRoutes"] = json!({"kinds": [{"kind": "HTTPRoute"}, {"kind": "TCPRoute"}]});
    let udp = json!({"name": "udp", "port": 53, "protocol": "UDP"});
    let region = Region::with_gateway(json!({"listeners": [missing, foreign, kinds, udp]}));
    let status = evaluate(&region);
    let faults: Vec<_> = status.listeners.iter().map(|it| list_faults(&it.conditions)).collect();
    let expected = [
        "Invalid InvalidCertificateRef",
        "Invalid RefNotPermitted",
        "InvalidRouteKinds",
        "UnsupportedProtocol Invalid",
    ];
    assert_eq!(faults, expected);
    assert_eq!(status.listeners[2].supported_kinds, ["HTTPRoute"]);
    assert_eq!(
        (status.conditions[0].is_true, status.conditions[0].reason),
        (true, "ListenersNotValid")
    );
    assert_eq!(
        status.secrets.iter().map(ToString::to_string).collect::<Vec<_>>(),
        ["shop/gone"]
    );
    assert_eq!(status.ports, [80, 443].into());
}

#[test]
fn https_listener_is_not_served_without_the_ca_for_its_clients() {
    let validation = json!({"caCertificateRefs": [{"group": "", "kind": "ConfigMap", "name": "ca"}]});
    let tls = json!({"frontend": {"default": {"validation": validation}}});
    let mut region = Region::with_gateway(json!({"listeners": [https_listener("https", "a.com")], "tls": tls}));
    let faults = list_faults(&evaluate(&region).listeners[0].conditions);
    assert_eq!(faults, "NoValidCACertificate Invalid InvalidCACertificateRef");
    assert_eq!(region.compiled.ports().count(), 0);
    region.apply("ConfigMap", "shop/ca", json!({"ca.crt": CA_PEM}));
    assert_eq!(list_faults(&evaluate(&region).listeners[0].conditions), "");
    assert_eq!(region.compiled.client_authorities().len(), 1);
}

#[test]
fn listener_set_loses_conflicts_to_the_gateway_and_to_older_sets() {
    let allowed = json!({"namespaces": {"from": "Same"}});
    let listeners = [http_listener("http", Some("a.com"))];
    let mut region = Region::with_gateway(json!({"listeners": listeners, "allowedListeners": allowed}));
    let set = |listeners: Value| json!({"parentRef": {"name": "public", "namespace": "shop"}, "listeners": listeners});
    let (own, tcp) = (
        http_listener("b", Some("b.com")),
        json!({"name": "tcp", "port": 80, "protocol": "TCP"}),
    );
    region.apply("ListenerSet", "shop/z", set(json!([own, tcp])));
    region.apply("ListenerSet", "shop/a", set(json!([own])));
    region.apply("ListenerSet", "data/a", set(json!([own])));
    let status = evaluate(&region);
    let faults: Vec<_> = status
        .listener_sets
        .iter()
        .map(|it| list_faults(&it.conditions))
        .collect();
    assert_eq!(
        faults,
        ["", "ListenersNotValid ListenersNotValid", "NotAllowed NotAllowed"]
    );
    assert_eq!(status.attached_listener_sets, 1);
    assert_eq!(
        status.listener_sets[0].listeners[1].conditions[0].reason,
        "ProtocolConflict"
    );
    assert_eq!(
        status.listener_sets[1].listeners[0].conditions[0].reason,
        "HostnameConflict"
    );

    let mut route = route_to("web.shop");
    route["parentRefs"] = json!([{"kind": "ListenerSet", "name": "z"}]);
    region.apply("HTTPRoute", "shop/web", route);
    region.apply("HTTPRoute", "shop/pay", route_to("pay.shop"));
    assert_eq!(region.get(80, None, "a.com/"), "pay.shop");
    assert_eq!(region.get(80, None, "b.com/"), "web.shop");
}

#[test]
fn policy_has_the_gateway_as_ancestor_once_a_route_uses_its_service() {
    let mut region = Region::with_gateway(json!({"listeners": [http_listener("http", None)]}));
    region.apply("ConfigMap", "shop/ca", json!({"ca.crt": CA_PEM}));
    region.apply("BackendTLSPolicy", "shop/z", backend_policy(None, "a.example"));
    region.apply("BackendTLSPolicy", "shop/a", backend_policy(None, "b.example"));
    assert_eq!(evaluate(&region).policies, []);
    region.apply("HTTPRoute", "shop/pay", route_to("pay.shop"));
    let policies = evaluate(&region).policies;
    let faults: Vec<_> = policies.iter().map(|it| list_faults(&it.conditions)).collect();
    assert_eq!(
        (policies[0].policy.name(), faults),
        ("z", vec![String::new(), "Conflicted".to_owned()])
    );
}

#[test]
fn tls_listeners_with_hosts_in_common_are_reported() {
    let listeners = [
        https_listener("exact", "a.example.com"),
        https_listener("apart", "a.example.org"),
        https_listener("wild", "*.example.com"),
        http_listener("named", Some("a.example.com")),
        http_listener("any", None),
    ];
    let status = evaluate(&Region::with_gateway(json!({"listeners": listeners})));
    let overlaps = |conditions: &[StatusCondition]| conditions.iter().any(|it| it.kind == "OverlappingTLSConfig");
    let reported = status.listeners.iter().filter(|it| overlaps(&it.conditions));
    assert_eq!(reported.map(|it| &*it.name).collect::<Vec<_>>(), ["exact", "wild"]);
}

#[test]
fn valid_gateways_that_no_ingress_serves_are_accepted_with_a_warning() {
    let listener = json!({"name": "web", "port": 443, "protocol": "HTTPS", "tls": {"frontendValidation": {}}});
    let other_class = json!({"gatewayClassName": "other", "backendTLS": {}, "listeners": [listener]});
    let socket = json!({"port": {"number": 0, "protocol": "HTTP"}, "bind": "unix:///run/in", "hosts": ["*"]});
    for (version, spec) in [
        ("gateway.networking.k8s.io/v1", other_class),
        ("networking.istio.io/v1", json!({"servers": [socket]})),
    ] {
        let object = json!({"apiVersion": version, "kind": "Gateway", "metadata": {"name": "a"}, "spec": spec});
        let (parsed, findings) = crate::rules::parse_object(&object);
        assert!(parsed.is_some() && findings.len() == 1, "{findings:?}");
    }
}

#[test]
fn backend_port_that_the_service_lacks_warns() {
    let mut region = Region::with_gateway(json!({"listeners": [http_listener("http", None)]}));
    let mut route = route_to("pay.shop");
    route["rules"][0]["backendRefs"][0]["port"] = json!(7001);
    region.apply("HTTPRoute", "shop/a", route);
    let id = build_id("HTTPRoute", "shop/a", "eu");
    let findings = GatewayReviewer::new(&region.view).review(region.view.object(&id).unwrap());
    assert_eq!(findings[0].text, "pay.shop has no port 7001; it has 80");
}

#[test]
fn listeners_with_invalid_fields_are_listed() {
    let bare = json!({"name": "bare", "port": 443, "protocol": "HTTPS"});
    let udp = json!({"name": "udp", "port": 53, "protocol": "UDP"});
    let region = Region::with_gateway(json!({"listeners": [http_listener("http", None), bare, udp]}));
    let id = build_id("Gateway", "shop/public", "eu");
    let findings = GatewayReviewer::list_invalid_listeners(region.view.object(&id).unwrap());
    let paths: Vec<_> = findings.iter().map(|it| it.path.as_str()).collect();
    assert_eq!(paths, ["spec.listeners[1]", "spec.listeners[2]"]);
}
