use mesh::rules::ObjectKind;

use super::*;
use crate::webhook::API_VERSION;

const MISTAKE: &str = "spec.http[0].timeuot: unknown field; did you mean timeout?";

/// An object as the API server sends it.
fn build_object(group: &str, kind: &str, spec: &Value) -> Value {
    let metadata = json!({
        "name": "pay", "namespace": "shop", "uid": "7", "generation": 1, "creationTimestamp": "2026-10-01T10:00:00Z",
        "annotations": {LAST_APPLIED: "{}\n"}, "managedFields": [{"manager": "kubectl"}],
    });
    json!({"apiVersion": format!("{group}/v1"), "kind": kind, "metadata": metadata, "spec": spec})
}

fn build_virtual_service(timeout_key: &str) -> Value {
    let rule = json!({"route": [{"destination": {"host": "pay"}}], timeout_key: "1s"});
    let spec = json!({"hosts": ["pay"], "http": [rule]});
    build_object("networking.istio.io", "VirtualService", &spec)
}

fn review(object: &Value, old: &Value, namespace: NamespaceOwner) -> (&'static str, Value) {
    let request = json!({"uid": "4e9b", "object": object, "oldObject": old});
    let body = json!({"apiVersion": API_VERSION, "kind": "AdmissionReview", "request": request});
    let AdmissionResult { answer, outcome } = review_rule(body.to_string().as_bytes(), namespace).unwrap();
    assert_eq!(answer["response"]["uid"], "4e9b");
    assert_eq!(answer["response"]["allowed"], outcome != "rejected");
    (outcome, answer["response"].clone())
}

fn create(object: &Value) -> (&'static str, Value) {
    review(object, &Value::Null, NamespaceOwner::Isthmus)
}

#[test]
fn mistake_is_rejected_with_the_message_of_lint() {
    let (outcome, response) = create(&build_virtual_service("timeuot"));
    assert_eq!(outcome, "rejected");
    assert_eq!(response["status"]["message"], MISTAKE);
    let (outcome, response) = create(&build_virtual_service("timeout"));
    assert_eq!((outcome, &response["warnings"]), ("valid", &Value::Null));
}

#[test]
fn warning_of_lint_is_an_admission_warning() {
    let mut object = build_virtual_service("timeout");
    object["spec"]["http"][0]["match"] = json!([{"statPrefix": "pay", "port": 80}]);
    let (outcome, response) = create(&object);
    let expected = "spec.http[0].match[0].statPrefix: is not supported; metrics are labeled by service";
    assert_eq!((outcome, &response["warnings"]), ("valid", &json!([expected])));
}

#[test]
fn object_that_another_controller_may_use_is_never_rejected() {
    let with = |key: &str, value: Value| {
        let mut object = build_virtual_service("timeuot");
        object["spec"][key] = value;
        object
    };
    let route = |parents: &[&Value]| {
        let filter = json!({"type": "ExtensionRef", "extensionRef": {"group": "a.io", "kind": "B", "name": "c"}});
        let spec = json!({"parentRefs": parents, "rules": [{"filters": [filter]}]});
        build_object(GATEWAY_API, "HTTPRoute", &spec)
    };
    let gateway = json!({"group": GATEWAY_API, "kind": "Gateway", "name": "public"});
    let service = json!({"group": "", "kind": "Service", "name": "pay"});
    let for_waypoint = json!({"targetRefs": [{"kind": "ServiceEntry", "name": "pay"}]});
    let for_waypoint = build_object("security.istio.io", "AuthorizationPolicy", &for_waypoint);
    let istio = |kind: &str, spec: Value| build_object("networking.istio.io", kind, &spec);
    let tls = json!({"mode": "MUTUAL", "credentialName": "client"});
    let with_secret = json!({"host": "api.example.com", "trafficPolicy": {"tls": tls}});
    let with_name = json!({"address": "vm.example.com"});
    for (object, expected) in [
        (istio("DestinationRule", with_secret), "valid"),
        (istio("WorkloadEntry", with_name), "valid"),
        (with("gateways", json!(["mesh"])), "rejected"),
        (with("gateways", json!(["mesh", "public"])), "invalid_admitted"),
        (with("gateways", json!(["public"])), "skipped"),
        (with("hosts", json!([])), "invalid_admitted"),
        (route(&[&service]), "rejected"),
        (route(&[&gateway, &service]), "invalid_admitted"),
        (route(&[&gateway]), "skipped"),
        (route(&[]), "skipped"),
        (for_waypoint, "invalid_admitted"),
    ] {
        assert_eq!(create(&object).0, expected, "{object}");
    }
}

#[test]
fn outside_our_namespaces_only_our_own_kinds_are_rejected() {
    let review = |object: &Value| review(object, &Value::Null, NamespaceOwner::Unknown);
    let mut object = build_virtual_service("timeuot");
    let (outcome, response) = review(&object);
    assert_eq!(outcome, "invalid_admitted");
    assert_eq!(response["warnings"][0], format!("not valid in Isthmus: {MISTAKE}"));
    object["metadata"]["namespace"] = "isthmus-system".into();
    assert_eq!(review(&object).0, "rejected");
    let policy = build_object("isthmus.dev", "EgressPolicy", &json!({"default": "denny"}));
    assert_eq!(review(&policy).0, "rejected");
}

#[test]
fn invalid_object_can_be_relabeled_finalized_and_deleted() {
    let old = build_virtual_service("timeuot");
    let update = |object: &Value, old: &Value| review(object, old, NamespaceOwner::Isthmus).0;
    let mut new = old.clone();
    new["metadata"]["labels"] = json!({"team": "pay"});
    new["metadata"]["finalizers"] = json!(["example.com/keep"]);
    new["status"] = json!({"conditions": []});
    assert_eq!(update(&new, &old), "invalid_admitted");
    new["spec"]["http"][0]["name"] = "changed".into();
    assert_eq!(update(&new, &old), "rejected");
    new["metadata"]["deletionTimestamp"] = "2026-10-01T11:00:00Z".into();
    assert_eq!(update(&new, &old), "skipped");
    assert_eq!(update(&Value::Null, &old), "skipped");

    let valid = build_virtual_service("timeout");
    let mut annotated = valid.clone();
    annotated["metadata"]["annotations"]["istio.io/dry-run"] = "true".into();
    assert_eq!(update(&annotated, &valid), "rejected");
}

#[test]
fn cluster_kinds_get_no_advice_that_is_meant_for_files() {
    for (kind, spec) in [
        ("Tenant", json!({"namespaces": ["shop"]})),
        ("Peer", json!({"tokenSecret": "token"})),
    ] {
        let (outcome, response) = create(&build_object("isthmus.dev", kind, &spec));
        assert_eq!((outcome, &response["warnings"]), ("valid", &Value::Null), "{kind}");
    }
}

#[test]
fn number_of_reported_findings_is_limited() {
    let mut object = build_virtual_service("timeuot");
    let rules = (0..FINDINGS_MAX + 3).map(|at| {
        let mut rule = object["spec"]["http"][0].clone();
        rule["match"] = json!([{"uri": {"exact": format!("/{at}")}}]);
        rule
    });
    object["spec"]["http"] = Vec::from_iter(rules).into();
    let (_, response) = create(&object);
    let message = response["status"]["message"].as_str().unwrap();
    assert_eq!(message.matches("timeuot").count(), FINDINGS_MAX);
    assert!(message.ends_with("3 more; run `isthmus lint` on the file"), "{message}");
}

#[test]
fn chart_sends_every_watched_kind_and_fails_open() {
    let chart = include_str!("../../../../deploy/helm/isthmus/templates/webhook.yaml");
    let (_, validating) = chart.split_once("\nkind: ValidatingWebhookConfiguration\n").unwrap();
    for kind in ObjectKind::watched() {
        let mut words = validating.split(|letter: char| !letter.is_ascii_lowercase());
        assert!(words.any(|word| ObjectKind::find(word) == Some(kind)), "{}", kind.name);
    }
    let count = |text: &str| validating.matches(text).count();
    assert_eq!(count("failurePolicy: Ignore"), count("\n  - name: "));
}
