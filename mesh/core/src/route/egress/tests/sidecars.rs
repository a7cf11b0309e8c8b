//! Tests of a Sidecar's `outboundTrafficPolicy`, for a client in `shop` with the label `app: web`.

use super::*;

/// Builds Sidecars from pairs of a namespace and a spec, oldest first.
fn build_sidecars(sidecars: &[(&str, Value)]) -> Vec<CatalogResource> {
    let build = |(at, (namespace, spec)): (i64, &(&str, Value))| {
        let mut resource = build_object("Sidecar", "networking.istio.io", namespace, spec);
        if let CatalogResource::Object(object) = &mut resource {
            let (namespace, region) = (namespace.parse().unwrap(), "eu".parse().unwrap());
            object.id = ObjectId::new("Sidecar", namespace, &format!("s{at}"), region).unwrap();
            object.created_at = Timestamp(at);
        }
        resource
    };
    (1..).zip(sidecars).map(build).collect()
}

fn build_spec(mode: &str, app: Option<&str>) -> Value {
    let mut spec = json!({"outboundTrafficPolicy": {"mode": mode}});
    if let Some(app) = app {
        spec["workloadSelector"] = json!({"labels": {"app": app}});
    }
    spec
}

fn is_blocked(sidecars: &[(&str, Value)]) -> bool {
    route_egress(&compile_egress(build_sidecars(sidecars)), "a.example.com", None, 443).is_none()
}

#[test]
fn the_most_specific_and_then_the_oldest_sidecar_applies() {
    let (closed, open) = (
        |app| build_spec("REGISTRY_ONLY", app),
        |app| build_spec("ALLOW_ANY", app),
    );
    for (sidecars, expected) in [
        (vec![("shop", closed(None))], true),
        (vec![("istio-system", closed(None))], true),
        (vec![("blog", closed(None))], false),
        (vec![("shop", closed(Some("pay")))], false),
        (vec![("istio-system", closed(Some("web")))], false),
        (vec![("istio-system", closed(None)), ("shop", open(None))], false),
        (
            vec![("istio-system", closed(None)), ("shop", json!({"egress": []}))],
            false,
        ),
        (vec![("istio-system", closed(None)), ("shop", open(Some("pay")))], true),
        (vec![("shop", open(None)), ("shop", closed(Some("web")))], true),
        (vec![("shop", closed(None)), ("shop", open(Some("web")))], false),
        (vec![("shop", closed(None)), ("shop", open(None))], true),
        (vec![("shop", open(None)), ("shop", closed(None))], false),
    ] {
        assert_eq!(is_blocked(&sidecars), expected, "{sidecars:?}");
    }
}

#[test]
fn an_unreadable_sidecar_blocks_the_workloads_that_it_may_select() {
    let open = || ("shop", build_spec("ALLOW_ANY", None));
    let widened =
        || json!({"workloadSelector": {"labels": {"app": 1}}, "outboundTrafficPolicy": {"mode": "ALLOW_ANY"}});
    for (sidecars, expected) in [
        (vec![("shop", build_spec("FUTURE", None))], true),
        (vec![("istio-system", build_spec("FUTURE", None))], true),
        (vec![("shop", build_spec("FUTURE", Some("pay")))], false),
        (
            vec![("shop", json!({"outboundTrafficPolicy.mode": "REGISTRY_ONLY"}))],
            true,
        ),
        (vec![("shop", json!("text"))], true),
        (vec![open(), ("shop", widened())], true),
        (vec![open(), ("shop", json!({"selector": {"app": "web"}}))], true),
        (vec![("istio-system", widened())], false),
    ] {
        assert_eq!(is_blocked(&sidecars), expected, "{sidecars:?}");
    }
}

#[test]
fn registry_only_allows_services_and_visible_service_entries() {
    let ports = json!([{"number": 5432, "name": "db", "protocol": "TCP"}]);
    let database = json!({"hosts": ["db.example.com"], "addresses": ["198.51.100.0/24"], "ports": ports});
    let private = json!({"hosts": ["private.example.com"], "addresses": ["203.0.113.1"], "exportTo": ["."]});
    let service = json!({"selector": {"app": "x"}, "accounts": [], "ports": [{"port": 80}], "cluster": "eu", "clusterIPs": ["10.96.0.1"]});
    let mut objects = build_sidecars(&[("shop", build_spec("REGISTRY_ONLY", None))]);
    objects.extend([
        build_istio_object("ServiceEntry", &database),
        build_object("ServiceEntry", "networking.istio.io", "blog", &private),
        build_object("ServiceSelector", "isthmus.dev", "shop", &service),
        build_egress_policy("shop", &json!({"default": "allow"})),
    ]);
    let outsides = compile_egress(objects);
    for (dialed, claimed, port, expected) in [
        ("DB.example.com.", None, 5432, Some("db.example.com:5432")),
        ("db.example.com", None, 80, None),
        ("198.51.100.7", None, 5432, Some("198.51.100.7:5432")),
        ("198.51.100.7", None, 80, None),
        ("192.0.2.1", None, 5432, None),
        ("192.0.2.1", Some("db.example.com"), 5432, Some("db.example.com:5432")),
        ("private.example.com", None, 80, None),
        ("203.0.113.1", None, 80, None),
        ("10.96.0.1", None, 80, Some("10.96.0.1:80")),
    ] {
        let found = format_first_endpoint(route_egress(&outsides, dialed, claimed, port));
        assert_eq!(found.as_deref(), expected, "{dialed}:{port} as {claimed:?}");
    }
}
