//! Tests of cross-object validation.

use serde_json::{Value, json};

use super::*;
use crate::model::{
    CatalogResource, CatalogUpdate, ConfigObject, Cursor, ExportAudience, Port, Protocol, Service, Timestamp,
};

fn build_object(kind: &str, name: &str, spec: &Value) -> ConfigObject {
    let body = json!({"apiVersion": "networking.istio.io/v1", "kind": kind,
        "metadata": {"name": name, "namespace": "shop"}, "spec": spec});
    ConfigObject {
        id: ObjectId::new(kind, "shop".parse().unwrap(), name, "eu".parse().unwrap()).unwrap(),
        body: body.to_string().into(),
        created_at: Timestamp(1),
        generation: 1,
    }
}

fn review_all_objects(objects: &[ConfigObject]) -> Vec<String> {
    review_objects_with_resources(objects, Vec::new())
}

fn review_objects_with_resources(objects: &[ConfigObject], others: Vec<CatalogResource>) -> Vec<String> {
    let view = View::default().with_update(CatalogUpdate {
        region: "eu".parse().unwrap(),
        held: Cursor::default(),
        full: true,
        upserts: objects
            .iter()
            .cloned()
            .map(CatalogResource::Object)
            .chain(others)
            .collect(),
        removed: Vec::new(),
        committed_at: None,
    });
    let mut reviewer = ObjectReviewer::new(&view);
    let findings = view.objects().flat_map(|parsed| reviewer.review(parsed));
    findings
        .map(|finding| format!("{}: {}", finding.path, finding.text))
        .collect()
}

fn build_routes(name: &str, subset: &str) -> ConfigObject {
    let to = json!({"destination": {"host": "pay", "subset": subset}});
    build_object(
        "VirtualService",
        name,
        &json!({"hosts": ["pay"], "http": [{"route": [to]}]}),
    )
}

#[test]
fn undefined_subset_is_reported_with_field_path() {
    let subsets = build_object(
        "DestinationRule",
        "pay",
        &json!({"host": "pay", "subsets": [{"name": "v1"}]}),
    );
    assert_eq!(
        review_all_objects(&[build_routes("pay", "v1"), subsets.clone()]),
        Vec::<String>::new()
    );
    let text = review_all_objects(&[build_routes("pay", "v2"), subsets]).join("\n");
    assert!(
        text.starts_with("spec.http[0].route[0].destination: no DestinationRule for pay.shop has"),
        "{text}"
    );
    let text = review_all_objects(&[build_routes("pay", "v2")]).join("\n");
    assert!(text.contains("there is no DestinationRule for pay.shop"), "{text}");
}

#[test]
fn work_grows_linearly_with_the_routes_of_one_service() {
    const ROUTES: usize = 200;
    let route = |namespace: &str, name: &str| {
        let parent = json!({"group": "", "kind": "Service", "name": "pay", "namespace": "shop"});
        let rule = json!({"matches": [{"path": {"value": format!("/{name}")}}]});
        let body = json!({"apiVersion": "gateway.networking.k8s.io/v1", "kind": "HTTPRoute",
            "metadata": {"name": name, "namespace": namespace}, "spec": {"parentRefs": [parent], "rules": [rule]}});
        ConfigObject {
            id: ObjectId::new("HTTPRoute", namespace.parse().unwrap(), name, "eu".parse().unwrap()).unwrap(),
            body: body.to_string().into(),
            created_at: Timestamp(1),
            generation: 1,
        }
    };
    let of_producer: Vec<_> = (0..ROUTES).map(|at| route("shop", &format!("r{at}"))).collect();
    let of_consumers: Vec<_> = (0..ROUTES).map(|at| route(&format!("team-{at}"), "r")).collect();
    for routes in [of_producer, of_consumers] {
        let before = crate::route::table::claim::VISITS.get();
        assert_eq!(review_all_objects(&routes), Vec::<String>::new());
        assert_eq!(crate::route::table::claim::VISITS.get() - before, ROUTES);
    }
}

#[test]
fn rate_limit_filter_without_config_map_warns() {
    let config = json!({"@type": "x.v3.RateLimit", "domain": "shop"});
    let patch = json!({"applyTo": "HTTP_FILTER", "patch": {"value": {"typed_config": config}}});
    let filter = build_object("EnvoyFilter", "pay", &json!({"configPatches": [patch]}));
    let mut map = build_object("ConfigMap", "limits", &json!(null));
    let body = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "limits"},
        "data": {"config.yaml": "domain: shop\ndescriptors: []"}});
    map.body = body.to_string().into();
    let text = review_all_objects(std::slice::from_ref(&filter));
    assert!(
        text[0].starts_with("spec.configPatches: there is no ConfigMap with the domain shop"),
        "{text:?}"
    );
    assert_eq!(review_all_objects(&[filter, map]), Vec::<String>::new());
}

fn build_cart_service(protocol: Protocol) -> Vec<CatalogResource> {
    vec![CatalogResource::Service(Service {
        name: "cart.shop".parse().unwrap(),
        ports: vec![Port {
            name: String::new(),
            number: 3000,
            protocol,
        }],
        virtual_ips: Vec::new(),
        origins: vec!["eu".parse().unwrap()],
        created_at: Timestamp(0),
        conflict: String::new(),
        peer_ports: Vec::new(),
        headless: false,
        exported_to: ExportAudience::default(),
    })]
}

#[test]
fn rollout_that_cannot_progress_warns() {
    for (protocol, region, expected) in [
        (Protocol::Http, "eu", ""),
        (Protocol::Tcp, "eu", "spec: cart.shop has no HTTP port"),
        (Protocol::Http, "ue", "spec.regions[0]: ue is not a peer"),
    ] {
        let spec = json!({"from": "v1", "to": "v2", "regions": [region], "steps": [{"weight": 10, "hold": "1m"}]});
        let mut rollout = build_object("Rollout", "cart", &spec);
        rollout.body = rollout.body.replace("networking.istio.io", "isthmus.dev").into();
        let text = review_objects_with_resources(&[rollout], build_cart_service(protocol)).concat();
        assert_eq!(text.split(',').next(), Some(expected));
    }
}

#[test]
fn slo_for_unregistered_service_warns() {
    let objective = |service: &str| {
        let mut object = build_object(
            "ServiceLevelObjective",
            "pay",
            &json!({"service": service, "successRate": 99.9}),
        );
        object.body = object.body.replace("networking.istio.io", "isthmus.dev").into();
        object
    };
    for (service, warned) in [("pay", true), ("cart", false)] {
        let found = review_objects_with_resources(&[objective(service)], build_cart_service(Protocol::Http));
        assert_eq!(
            found
                .iter()
                .any(|text| text.starts_with("spec.service: service pay.shop is not")),
            warned,
            "{found:?}"
        );
    }
}

#[test]
fn shadowed_virtual_service_warns() {
    let subsets = build_object(
        "DestinationRule",
        "pay",
        &json!({"host": "pay", "subsets": [{"name": "v1"}]}),
    );
    let text = review_all_objects(&[build_routes("pay-b", "v1"), build_routes("pay-a", "v1"), subsets]);
    assert_eq!(text.len(), 1, "{text:?}");
    assert!(
        text[0].starts_with("spec.hosts: has no effect on pay.shop: its clients use VirtualService shop/pay-a"),
        "{text:?}"
    );
}

#[test]
fn unregistered_egress_gateway_warns() {
    for (gateway, expected) in [
        ("cart.shop", ""),
        ("cart.typo", "spec.gateway: service cart.typo is not registered yet"),
    ] {
        let mut policy = build_object(
            "EgressPolicy",
            "default",
            &json!({"default": "deny", "gateway": gateway}),
        );
        policy.body = policy.body.replace("networking.istio.io", "isthmus.dev").into();
        let text = review_objects_with_resources(&[policy], build_cart_service(Protocol::Tcp)).concat();
        assert_eq!(text.split(';').next(), Some(expected));
    }
}

#[test]
fn traffic_policies_that_gain_an_effect_are_named() {
    for (host, policy, is_named) in [
        ("api.example.com", json!({"outlierDetection": {}}), true),
        ("api.example.com", json!({"tls": {"mode": "SIMPLE"}}), false),
        ("*.example.com", json!({"tls": {"mode": "ISTIO_MUTUAL"}}), true),
        ("db.data", json!({"tls": {"mode": "SIMPLE"}}), true),
        ("pay", json!({"outlierDetection": {"interval": "1m"}}), true),
        ("pay", json!({"outlierDetection": {"interval": "10s"}}), false),
    ] {
        let spec = json!({"host": host, "trafficPolicy": policy});
        let parsed = crate::rules::ParsedObject::parse(build_object("DestinationRule", "it", &spec));
        let warning = upgrade::warn_about_new_effects(&View::default(), &parsed);
        assert_eq!(warning.is_some(), is_named, "{spec}");
    }
}

#[test]
fn header_patterns_are_named_for_an_upgrade() {
    for (entry, is_named) in [("x-auth-*", true), ("x-auth-user", false)] {
        let (http, backend) = (
            json!({"allowedResponseHeaders": [entry]}),
            json!({"name": "pay", "port": 80}),
        );
        let provider = json!({"address": "127.0.0.1:80", "protocol": "HTTP", "http": http});
        let auth = json!({"backendRef": backend, "protocol": "HTTP", "http": http});
        let rule = json!({"backendRefs": [backend], "filters": [{"type": "ExternalAuth", "externalAuth": auth}]});
        let route = json!({"parentRefs": [{"name": "public"}], "rules": [rule]});
        for (group, kind, spec) in [
            ("isthmus.dev", "ExternalAuthorization", provider),
            ("gateway.networking.k8s.io", "HTTPRoute", route),
        ] {
            let mut object = build_object(kind, "it", &spec);
            object.body = object.body.replace("networking.istio.io", group).into();
            let warning = upgrade::warn_about_new_effects(&View::default(), &crate::rules::ParsedObject::parse(object));
            assert_eq!(warning.is_some(), is_named, "{spec}");
        }
    }
}
