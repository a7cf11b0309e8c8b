//! Each way to loosen a guardrail: it has no effect, and its author is told.

use serde_json::{Value, json};

use super::*;
use crate::{
    access::{
        Authorizer,
        tests::{build_view, build_workload},
    },
    route::EgressRoutes,
    rules::{
        access::AccessRequest,
        guardrail::ANNOTATION,
        parse_object,
        testing::{assert_finding, build_test_object},
        unreadable::fail_closed_object,
    },
};

const EXCEPTION: &str = "- {name: legacy, namespace: shop, reason: old client, expiresAt: 1970-01-01T00:01:00Z}";
const BEFORE: Timestamp = Timestamp(59_999);
const EXPIRY: Timestamp = Timestamp(60_000);

fn build_object(kind: &str, spec: &Value) -> Value {
    let api = match kind {
        "EgressPolicy" | "ExternalAuthorization" | "ServiceSelector" => "isthmus.dev/v1",
        "PeerAuthentication" | "AuthorizationPolicy" | "RequestAuthentication" => "security.istio.io/v1",
        _ => "networking.istio.io/v1",
    };
    build_test_object(api, kind, spec)
}

fn build_guardrail(kind: &str, spec: &Value) -> Value {
    let mut object = build_object(kind, spec);
    let annotations = json!({ANNOTATION: "true", EXCEPTIONS_ANNOTATION: EXCEPTION});
    object["metadata"] = json!({"name": "base", "namespace": "isthmus-system", "annotations": annotations});
    object
}

fn build_strict_guardrail() -> Value {
    build_guardrail("PeerAuthentication", &json!({"mtls": {"mode": "STRICT"}}))
}

fn build_egress_guardrail() -> Value {
    build_guardrail(
        "EgressPolicy",
        &json!({"default": "deny", "allow": ["*.good.test:443", "10.1.0.0/16"]}),
    )
}

fn admits_plaintext(view: &View) -> bool {
    let call = AccessRequest {
        to: Some(([127, 0, 0, 1], 8080).into()),
        ..AccessRequest::default()
    };
    Authorizer::compile(view, &build_workload()).predict(&call).code() == "allowed"
}

fn compile_egress(view: &View) -> EgressRoutes {
    EgressRoutes::compile(view, &ClientAttributes::in_namespace(Some(&build_workload().namespace)))
}

fn reaches(view: &View, host: &str) -> bool {
    compile_egress(view).route(host, None, 443, EXPIRY).is_ok()
}

/// Whether a connection that was opened during the exception may stay open after it.
fn outlives_exception(object: Value, host: &str) -> bool {
    let view = build_view(&[build_egress_guardrail(), object]).at_time(BEFORE);
    let route = compile_egress(&view).route(host, None, 443, BEFORE).unwrap();
    compile_egress(&view.at_time(EXPIRY))
        .check_guardrails(&route, EXPIRY)
        .is_ok()
}

fn list_conflicts(view: &View) -> Vec<String> {
    let conflicts = view.objects().flat_map(|it| GuardrailConflict::find_all(view, it));
    conflicts.map(|it| it.path).collect()
}

/// Asserts that, in either order, `loosening` takes effect during the exception, and is reported at `path` after it.
fn assert_needs_exception(guardrail: &Value, loosening: &Value, path: &str, is_loose: impl Fn(&View) -> bool) {
    for objects in [[guardrail, loosening], [loosening, guardrail]] {
        let view = build_view(&objects.map(Value::clone));
        assert!(view.objects().all(|it| it.unreadable().is_none()), "{view:?}");
        assert!(!is_loose(&view), "a view without a time grants no exception");
        let during = view.at_time(BEFORE);
        assert!(is_loose(&during) && list_conflicts(&during).is_empty(), "{loosening}");
        let after = during.clone().at_time(EXPIRY);
        assert!(!is_loose(&after), "{loosening}");
        assert_eq!(list_conflicts(&after), [path]);
        assert!(!after.has_same_mesh_objects(&during) && !after.has_same_routing_context(&during));
    }
}

#[test]
fn loosening_mtls_needs_an_exception() {
    let (selector, loose) = (json!({"matchLabels": {"app": "pay"}}), json!({"mode": "PERMISSIVE"}));
    for (spec, path) in [
        (json!({"mtls": loose}), "spec.mtls.mode"),
        (
            json!({"selector": selector, "mtls": {"mode": "DISABLE"}}),
            "spec.mtls.mode",
        ),
        (
            json!({"selector": selector, "portLevelMtls": {"8080": loose}}),
            "spec.portLevelMtls.8080",
        ),
    ] {
        let loosening = build_object("PeerAuthentication", &spec);
        assert_needs_exception(&build_strict_guardrail(), &loosening, path, admits_plaintext);
    }
    assert!(!admits_plaintext(
        &build_view(&[build_strict_guardrail()]).at_time(BEFORE)
    ));
}

#[test]
fn widening_egress_needs_an_exception() {
    let (bad, good) = ("api.bad.test", "api.good.test");
    let check = |kind: &str, spec: Value, host: &str, path: &str| {
        assert_needs_exception(&build_egress_guardrail(), &build_object(kind, &spec), path, |view| {
            reaches(view, host)
        });
        assert!(!outlives_exception(build_object(kind, &spec), host), "{spec}");
    };
    check("EgressPolicy", json!({"default": "allow"}), bad, "spec.default");
    let open = json!({"default": "deny", "openUntil": "2100-01-01T00:00:00Z"});
    check("EgressPolicy", open, bad, "spec.openUntil");
    for (wider, host) in [("*.test:443", bad), ("10.0.0.0/8", "10.2.0.1")] {
        let spec = json!({"default": "deny", "allow": ["10.1.2.0/24", wider]});
        check("EgressPolicy", spec, host, "spec.allow[1]");
    }
    let entry = |host: &str, target: u16| json!({"hosts": [host], "resolution": "DNS", "ports": [{"number": 443, "name": "tls", "targetPort": target}]});
    check("ServiceEntry", entry(bad, 443), bad, "spec.hosts");
    check("ServiceEntry", entry(good, 22), good, "spec.ports");
    let mut redirect = entry(good, 443);
    redirect["endpoints"] = json!([{"address": bad}]);
    check("ServiceEntry", redirect, good, "spec.endpoints");

    let view = build_view(&[build_egress_guardrail(), build_object("ServiceEntry", &entry(bad, 443))]);
    assert!(compile_egress(&view).route("10.1.0.1", Some(bad), 443, EXPIRY).is_err());
}

#[test]
fn namespace_narrows_egress_and_root_entry_widens_it() {
    let narrow = build_object(
        "EgressPolicy",
        &json!({"default": "deny", "allow": ["a.good.test:443"]}),
    );
    let entry = json!({"hosts": ["db.vendor.test"], "resolution": "STATIC", "endpoints": [{"address": "192.0.2.1"}]});
    let mut entry = build_object("ServiceEntry", &entry);
    entry["metadata"]["namespace"] = "isthmus-system".into();
    assert!(outlives_exception(narrow.clone(), "a.good.test") && outlives_exception(entry.clone(), "db.vendor.test"));
    let view = build_view(&[build_egress_guardrail(), narrow, entry]);
    let reached = ["a.good.test", "b.good.test", "db.vendor.test"].map(|host| reaches(&view, host));
    assert_eq!(reached, [true, false, true]);
    assert!(list_conflicts(&view).is_empty());
}

#[test]
fn external_provider_or_issuer_needs_an_exception() {
    let service = json!({"selector": {"app": "opa"}, "clusterIPs": ["10.96.0.7"], "ports": [{"port": 443}], "accounts": [], "cluster": "a"});
    let mut service = build_object("ServiceSelector", &service);
    service["metadata"]["name"] = "opa".into();
    let allowed = "a.good.test 10.1.2.3 127.0.0.1 [::1] localhost opa opa.shop opa.shop.svc.cluster.local. 10.96.0.7 \
        opa-0.opa.shop.svc kubernetes.default.svc opa.kube-system";
    let denied = "a.bad.test 10.2.0.1 other.shop other.shop.svc a.opa.shop opa.shop. localhost.bad.test";
    for host in allowed.split(' ').chain(denied.split(' ')) {
        let issuer = |field: &str| json!({"jwtRules": [{field: format!("https://{host}/keys")}]});
        for (kind, spec, path) in [
            (
                "ExternalAuthorization",
                json!({"address": format!("{host}:443")}),
                "spec.address",
            ),
            ("RequestAuthentication", issuer("jwksUri"), "spec.jwtRules[0].jwksUri"),
            ("RequestAuthentication", issuer("issuer"), "spec.jwtRules[0].issuer"),
        ] {
            let mut objects = [build_object(kind, &spec), service.clone(), build_egress_guardrail()];
            let expected = Vec::from_iter(denied.split(' ').any(|it| it == host).then_some(path));
            assert_eq!(list_conflicts(&build_view(&objects)), expected, "{spec}");
            assert!(list_conflicts(&build_view(&objects).at_time(BEFORE)).is_empty());
            objects[0]["metadata"]["namespace"] = "isthmus-system".into();
            assert!(list_conflicts(&build_view(&objects)).is_empty(), "{spec}");
        }
    }
}

#[test]
fn another_gateway_needs_an_exception() {
    let guardrail = build_guardrail("EgressPolicy", &json!({"default": "allow", "gateway": "exit.egress"}));
    let own = build_object("EgressPolicy", &json!({"default": "allow", "gateway": "own.shop"}));
    assert_needs_exception(&guardrail, &own, "spec.gateway", |view| {
        compile_egress(view).gateway().unwrap().name() == "own"
    });
}

#[test]
fn exception_waives_deny_for_its_namespace_only() {
    let mut deny = build_guardrail("AuthorizationPolicy", &json!({"action": "DENY", "rules": [{}]}));
    let allow = build_object("AuthorizationPolicy", &json!({"rules": [{}]}));
    let view = build_view(&[allow, deny.clone()]).at_time(BEFORE);
    assert!(admits_plaintext(&view));
    assert!(!admits_plaintext(&view.at_time(EXPIRY)));
    deny["metadata"]["annotations"][EXCEPTIONS_ANNOTATION] = EXCEPTION.replace("shop", "blog").into();
    assert!(!admits_plaintext(&build_view(&[deny]).at_time(BEFORE)));
}

/// Whether a rejected guardrail lets `shop` accept plain text: as stored, and as the controller substitutes it.
fn is_loosened_when_rejected(guardrail: Value, now: Timestamp) -> [bool; 2] {
    let (parsed, findings) = parse_object(&guardrail);
    assert!(parsed.is_none(), "{guardrail}");
    let substitute = fail_closed_object(&guardrail, &findings).unwrap();
    assert!(parse_object(&substitute).0.is_some(), "{substitute}");
    let loose = build_object("PeerAuthentication", &json!({"mtls": {"mode": "PERMISSIVE"}}));
    [guardrail, substitute].map(|it| admits_plaintext(&build_view(&[it, loose.clone()]).at_time(now)))
}

#[test]
fn misspelled_annotations_are_rejected_and_fail_closed() {
    let edited = |from: &str, to: &str| json!({ANNOTATION: "true", EXCEPTIONS_ANNOTATION: EXCEPTION.replace(from, to)});
    for (key, map) in [
        ("annotations", json!({"isthmus.dev/gaurdrail": "true"})),
        ("annotations", json!({"isthmus.io/guardrails": "true"})),
        ("annotations", json!({ANNOTATION: "yes"})),
        ("annotations", json!({ANNOTATION: true})),
        ("labels", json!({ANNOTATION: "true"})),
        ("annotations", edited(", expiresAt: 1970-01-01T00:01:00Z", "")),
        ("annotations", edited("old client", "''")),
        ("annotations", edited("}", ", port: 80}")),
        ("annotations", edited("}", "")),
    ] {
        let mut guardrail = build_strict_guardrail();
        guardrail["metadata"]["annotations"] = json!({});
        guardrail["metadata"][key] = map;
        assert_eq!(is_loosened_when_rejected(guardrail, BEFORE), [false; 2]);
    }
}

#[test]
fn unreadable_spec_fails_closed_and_keeps_its_exceptions() {
    let mut dry = build_guardrail("AuthorizationPolicy", &json!({"action": "DENY", "rules": [{}]}));
    dry["metadata"]["annotations"]["istio.io/dry-run"] = "true".into();
    let peers = [json!({"mtls": {"mode": "STRIKT"}}), json!({})].map(|it| build_guardrail("PeerAuthentication", &it));
    for guardrail in peers.into_iter().chain([dry]) {
        assert_eq!(is_loosened_when_rejected(guardrail.clone(), BEFORE), [true; 2]);
        assert_eq!(is_loosened_when_rejected(guardrail, EXPIRY), [false; 2]);
    }
}

#[test]
fn policy_that_restricts_no_whole_region_cannot_be_a_guardrail() {
    let mut namespaced = build_strict_guardrail();
    namespaced["metadata"]["namespace"] = "shop".into();
    let selecting = json!({"action": "DENY", "rules": [{}], "selector": {"matchLabels": {"app": "pay"}}});
    for (object, fix) in [
        (namespaced, "isthmus-system"),
        (build_guardrail("AuthorizationPolicy", &selecting), "selector"),
        (build_guardrail("AuthorizationPolicy", &json!({"rules": [{}]})), "DENY"),
        (build_guardrail("EgressPolicy", &json!({"default": "allow"})), "deny"),
        (build_guardrail("Sidecar", &json!({})), "is only for a"),
    ] {
        assert_finding(&object, "refused", &format!("metadata.annotations.{ANNOTATION}"), fix);
        assert_eq!(build_view(&[object]).guardrails().count(), 0);
    }
}
