//! Tests of the routing table for Istio's Gateways.

use super::*;
use crate::route::find_required_exports;

pub(super) fn start_ingress(servers: &Value) -> Region {
    let mut region = Region::new(GatewaySelector::Istio {
        namespace: "edge".parse().unwrap(),
        labels: [("istio", "ingressgateway")].into_iter().collect(),
    });
    let spec = json!({"selector": {"istio": "ingressgateway"}, "servers": servers});
    region.apply("IstioGateway", "shop/public", spec);
    region
}

pub(super) fn server(port: u16, protocol: &str, host: &str, tls: &Value) -> Value {
    json!({"port": {"number": port, "protocol": protocol}, "hosts": [host], "tls": tls})
}

fn rule(test: &Value, service: &str) -> Value {
    json!({"match": [test], "route": [{"destination": {"host": service}}]})
}

fn bind(host: &str, rules: &[Value]) -> Value {
    json!({"hosts": [host], "gateways": ["shop/public"], "http": rules})
}

#[test]
fn virtual_services_of_one_host_are_joined_with_catch_all_rules_last() {
    let mut region = start_ingress(&json!([server(80, "HTTP", "*", &json!({}))]));
    let prefix = |path: &str| json!({"uri": {"prefix": path}});
    region.apply(
        "VirtualService",
        "shop/a",
        bind("a.example.com", &[rule(&prefix("/"), "web")]),
    );
    region.apply(
        "VirtualService",
        "data/b",
        bind("a.example.com", &[rule(&prefix("/db"), "db")]),
    );
    region.apply(
        "VirtualService",
        "shop/c",
        bind("c.example.com", &[rule(&prefix("/c"), "web")]),
    );
    region.apply("VirtualService", "shop/d", bind("*", &[rule(&prefix("/"), "pay")]));
    for (url, expected) in [
        ("a.example.com/", "web.shop"),
        ("a.example.com/db", "db.data"),
        ("c.example.com/", "404"),
        ("d.example.com/", "pay.shop"),
    ] {
        assert_eq!(region.get(80, None, url), expected, "{url}");
    }
}

#[test]
fn matches_can_name_gateway_port_and_scheme() {
    let tls = json!({"mode": "SIMPLE", "credentialName": "cert"});
    let mut region = start_ingress(&json!([
        server(80, "HTTP", "*", &json!({"httpsRedirect": true})),
        server(81, "HTTP", "*", &json!({})),
        server(82, "HTTP", "*", &json!({})),
        server(443, "HTTPS", "*", &tls),
    ]));
    let rules = [
        rule(
            &json!({"headers": {"@request.auth.claims.sub": {"exact": "a"}}}),
            "db.data",
        ),
        rule(&json!({"gateways": ["mesh"]}), "db.data"),
        rule(&json!({"gateways": ["public"], "port": 81}), "web"),
        rule(&json!({"scheme": {"exact": "https"}}), "pay"),
    ];
    region.apply("VirtualService", "shop/a", bind("*", &rules));
    assert_eq!(region.get(80, None, "a.com/"), "301");
    assert_eq!(region.get(81, None, "a.com/"), "web.shop");
    assert_eq!(region.get(82, None, "a.com/"), "404");
    assert_eq!(region.get(443, Some("a.com"), "a.com/"), "pay.shop");
    let secret = CertificateRef::Secret(NamespacedName::new("edge".parse().unwrap(), "cert"));
    assert_eq!(region.compiled.certificates(), [&secret].into());
}

#[test]
fn server_limits_namespaces_and_is_closed_if_a_check_is_unsupported() {
    let pinned = json!({"mode": "MUTUAL", "credentialName": "cert", "verifyCertificateHash": ["00"]});
    let servers = json!([
        server(80, "HTTP", "./*", &json!({})),
        server(443, "HTTPS", "*", &pinned)
    ]);
    let mut region = start_ingress(&servers);
    region.apply(
        "VirtualService",
        "data/db",
        bind("*", &[rule(&json!({"port": 80}), "db")]),
    );
    assert_eq!(region.get(80, None, "a.com/"), "404");
    assert_eq!(
        region.compiled.ports().map(|port| port.number).collect::<Vec<_>>(),
        [80]
    );
}

#[test]
fn delegate_of_a_gateway_route_applies_and_stays_in_its_region() {
    let mut region = start_ingress(&json!([server(80, "HTTP", "*", &json!({}))]));
    region.apply(
        "VirtualService",
        "shop/root",
        bind("*", &[json!({"delegate": {"name": "part"}})]),
    );
    assert_eq!(region.get(80, None, "a.com/pay"), "404");
    let part = json!({"http": [rule(&json!({"uri": {"prefix": "/pay"}}), "pay")]});
    region.apply("VirtualService", "shop/part", part);
    assert_eq!(region.get(80, None, "a.com/pay"), "pay.shop");
    for parsed in region.view.objects() {
        assert_eq!(find_required_exports(&region.view, parsed), [], "{}", parsed.object.id);
    }
}

#[test]
fn wildcard_server_does_not_take_the_hosts_of_an_unsupported_one() {
    let mutual = json!({"mode": "MUTUAL", "credentialName": "admin", "caCrl": "/etc/crl.pem"});
    let simple = json!({"mode": "SIMPLE", "credentialName": "cert"});
    let mut region = start_ingress(&json!([
        server(443, "HTTPS", "admin.a.com", &mutual),
        server(443, "HTTPS", "*.a.com", &simple),
    ]));
    let everything = [rule(&json!({"port": 443}), "pay")];
    region.apply("VirtualService", "shop/admin", bind("admin.a.com", &everything));
    region.apply("VirtualService", "shop/www", bind("www.a.com", &everything));
    assert_eq!(region.get(443, Some("www.a.com"), "www.a.com/"), "pay.shop");
    assert_eq!(region.get(443, Some("www.a.com"), "admin.a.com/"), "421");
    assert_eq!(region.get(443, Some("admin.a.com"), "admin.a.com/"), "404");
    let closed = region.compiled.port(443).unwrap().listener_for(Some("admin.a.com"));
    assert!(closed.unwrap().certificates.is_empty());
}

#[test]
fn client_that_used_https_to_a_load_balancer_is_not_redirected() {
    let mut region = start_ingress(&json!([server(80, "HTTP", "*", &json!({"httpsRedirect": true}))]));
    region.apply(
        "VirtualService",
        "shop/a",
        bind("*", &[rule(&json!({"port": 80}), "pay")]),
    );
    let request = RequestAttributes {
        method: "GET",
        path: "/",
        query: None,
        host: "a.com",
        headers: &HeaderMap::new(),
    };
    let route = |is_https| region.compiled.route_request(80, None, is_https, &request);
    assert!(matches!(route(false), EdgeDecision::RedirectToHttps));
    assert!(matches!(route(true), EdgeDecision::Rule(..)));
}

#[test]
fn only_the_ingress_namespace_and_root_namespaces_may_name_files() {
    let files =
        json!({"mode": "MUTUAL", "serverCertificate": "/a.crt", "privateKey": "/a.key", "caCertificates": "/ca"});
    let simple = json!({"mode": "SIMPLE", "credentialName": "cert"});
    for (name, expected) in [("edge/own", 1), ("istio-system/root", 1), ("data/other", 0)] {
        let mut region = start_ingress(&json!([server(443, "HTTPS", "*", &simple)]));
        let servers = [server(443, "HTTPS", "a.com", &files)];
        region.apply("IstioGateway", name, json!({"servers": servers}));
        let listener = region.compiled.port(443).unwrap().listener_for(Some("a.com"));
        assert_eq!(listener.unwrap().certificates.len(), expected, "{name}");
        assert_eq!(region.compiled.client_authorities().len(), expected, "{name}");
    }
}

#[test]
fn terminate_mode_asks_for_client_certificates_or_closes_the_listener() {
    use crate::rules::gateway::ClientCertificateMode::{Optional, Required};

    for (mode, expected) in [
        (json!("MUTUAL"), Some(Required)),
        (json!("OPTIONAL_MUTUAL"), Some(Optional)),
        (json!("ISTIO_MUTUAL"), Some(Required)),
        (json!(7), None),
    ] {
        let mut admin = https_listener("admin", "admin.a.com");
        admin["tls"]["options"] = json!({"gateway.istio.io/tls-terminate-mode": mode});
        let region = Region::with_gateway(json!({"listeners": [admin, https_listener("all", "*.a.com")]}));
        let port = region.compiled.port(443).unwrap();
        let listener = port.listener_for(Some("admin.a.com")).unwrap();
        assert_eq!(listener.client_validation.as_ref().map(|it| it.mode), expected);
        let is_mesh = mode == "ISTIO_MUTUAL";
        assert_eq!(listener.uses_mesh_identity, is_mesh);
        assert_eq!(
            listener.certificates.is_empty(),
            is_mesh || expected.is_none(),
            "{mode}"
        );
        assert_eq!(region.get(443, Some("www.a.com"), "admin.a.com/"), "421");
        let gateway = region.view.local_objects_of("Gateway").next().unwrap();
        assert!(crate::route::warn_about_new_effects(&region.view, gateway).is_some());
    }
}

#[test]
fn claims_of_the_verified_token_select_the_rule() {
    let mut region = start_ingress(&json!([server(80, "HTTP", "*", &json!({}))]));
    let test = |key: &str, path: &str| json!({key: {format!("@request.auth.claims{path}"): {"exact": "a"}}});
    let rules = [
        rule(&test("withoutHeaders", "[broken"), "pay"),
        rule(&test("headers", ".plan.tier"), "pay"),
        rule(&test("headers", "[a.com/teams]"), "web"),
        rule(&test("withoutHeaders", ".sub"), "db.data"),
    ];
    region.apply("VirtualService", "shop/a", bind("*", &rules));
    assert_eq!(region.get(80, None, "a.com/"), "db.data");
    let headers = HeaderMap::new();
    let request = RequestAttributes {
        path: "/",
        ..RequestAttributes::for_connection("a.com", &headers)
    };
    for (claims, expected) in [
        (json!({"plan": {"tier": "a"}}), "pay.shop"),
        (json!({"a.com/teams": ["b", "a"]}), "web.shop"),
        (json!({"plan.tier": "a"}), "db.data"),
        (json!({"sub": "a"}), "404"),
    ] {
        let token = crate::rules::access::JwtClaims::new(claims.as_object().unwrap().clone());
        let found = match region
            .compiled
            .route_authenticated_request(80, None, false, &request, Some(&token))
        {
            Ok(EdgeDecision::Rule(rule, _)) => describe_backend(rule),
            _ => "404".to_owned(),
        };
        assert_eq!(found, expected, "{claims}");
    }
}
