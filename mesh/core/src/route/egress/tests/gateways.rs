use super::*;

const GATEWAY: &str = "egress-gateway.isthmus-egress";

fn build_gateway_policy() -> CatalogResource {
    let spec = json!({
        "default": "deny", "allow": ["api.example.com"], "openUntil": "1970-01-01T00:00:01Z", "gateway": GATEWAY,
    });
    build_egress_policy("shop", &spec)
}

fn build_target(host: &str, server_name: Option<&str>) -> EgressGatewayTarget {
    EgressGatewayTarget {
        host: host.to_owned(),
        port: 443,
        server_name: server_name.map(str::to_owned),
    }
}

fn route_at_gateway(
    objects: Vec<CatalogResource>,
    (namespace, host): (&str, &str),
    needs_tls: bool,
) -> Result<ExternalRoute, EgressGatewayError> {
    let routes = EgressGatewayRoutes::compile(&build_view(objects), &Namespace::parse(namespace).unwrap());
    let target = build_target(host, None);
    routes.route(&GATEWAY.parse().unwrap(), &target, needs_tls, Timestamp(5_000))
}

#[test]
fn allowed_traffic_takes_the_gateway_even_while_the_policy_is_open() {
    let routes = compile_egress(vec![build_gateway_policy()]);
    for (dialed, claimed, now) in [
        ("api.example.com", None, 5_000),
        ("192.0.2.1", Some("api.example.com"), 5_000),
        ("other.example.com", None, 0),
    ] {
        let route = routes.route(dialed, claimed, 443, Timestamp(now)).unwrap();
        let expected = (GATEWAY.parse().unwrap(), build_target(dialed, claimed));
        assert_eq!(route.gateway.as_deref(), Some(&expected), "{dialed}");
    }
}

#[test]
fn unreadable_policy_with_a_gateway_sends_no_service_entry_directly() {
    let entry = json!({"hosts": ["api.example.com"], "ports": [{"number": 443, "name": "tls"}]});
    for (spec, is_kept) in [
        (json!({"default": "allow", "gateway": "Not a name"}), false),
        (json!({"default": "allow", "gateway": GATEWAY, "future": 1}), true),
        (json!({"default": "deny", "gateway": GATEWAY, "allow": ["a b"]}), true),
    ] {
        let objects = vec![
            build_egress_policy("shop", &spec),
            build_istio_object("ServiceEntry", &entry),
        ];
        let routes = compile_egress(objects);
        let route = routes.route("api.example.com", None, 443, Timestamp(0)).unwrap();
        assert_eq!(route.gateway.unwrap().0.to_string() == GATEWAY, is_kept, "{spec}");
        assert!(routes.route("other.example.com", None, 443, Timestamp(0)).is_err());
    }
}

#[test]
fn gateway_applies_the_policy_of_the_clients_namespace() {
    let route = |client| route_at_gateway(vec![build_gateway_policy()], client, false);
    let allowed = route(("shop", "api.example.com")).unwrap();
    assert_eq!(allowed.endpoints, [("api.example.com".to_owned(), 443)]);
    assert_eq!(allowed.gateway, None);
    let denied = route(("shop", "other.example.com"));
    assert!(matches!(denied, Err(EgressGatewayError::Policy(_))), "{denied:?}");
    assert_eq!(route(("blog", "api.example.com")), Err(EgressGatewayError::NotSelected));
}

#[test]
fn gateway_sends_no_plain_text_in_place_of_tls_and_lends_no_certificate() {
    let tls = json!({"mode": "MUTUAL", "clientCertificate": "/etc/a.pem", "privateKey": "/etc/a.key"});
    let spec = json!({"host": "api.example.com", "trafficPolicy": {"tls": tls}});
    let route = |owner: Option<&str>, needs_tls| {
        let rule = owner.map(|owner| build_object("DestinationRule", "networking.istio.io", owner, &spec));
        let objects = rule.into_iter().chain([build_gateway_policy()]).collect();
        route_at_gateway(objects, ("shop", "api.example.com"), needs_tls).map(|route| route.tls.is_some())
    };
    assert_eq!(route(None, true), Err(EgressGatewayError::NoTlsRule));
    assert_eq!(route(Some("isthmus-system"), true), Ok(true));
    assert_eq!(route(Some("isthmus-system"), false), Ok(false));
    let foreign = EgressGatewayError::ForeignCertificate(Namespace::parse("shop").unwrap());
    assert_eq!(route(Some("shop"), true), Err(foreign));
}

#[test]
fn internal_addresses_are_refused_unless_listed() {
    let filter = EgressAddressFilter {
        internal: vec!["203.0.113.0/24".parse().unwrap()],
        allowed: vec!["10.1.0.0/16".parse().unwrap()],
    };
    let allowed = "192.0.2.1 2001:db8::1 10.1.2.3 ::ffff:10.1.2.3 64:ff9b::192.0.2.1";
    let refused = "127.0.0.1 0.0.0.0 :: ::1 ::ffff:127.0.0.1 169.254.1.1 64:ff9b::169.254.1.1 fe80::1 10.2.0.1 \
                   172.31.0.1 192.168.0.1 100.64.0.1 fd00::1 224.0.0.1 253.0.0.1 203.0.113.9";
    for (addresses, expected) in [(allowed, true), (refused, false)] {
        for address in addresses.split(' ') {
            assert_eq!(filter.allows(address.parse().unwrap()), expected, "{address}");
        }
    }
}
