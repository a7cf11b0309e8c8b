mod selection;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use kube::core::ApiResource;
use mesh::rules::{self, FieldFinding, FindingSeverity};
use serde_json::{Value, json};

use super::{
    super::{
        objects::{ObjectSyncOutcome, RegistryObjectKey},
        testing::MockApiServer,
    },
    *,
};
use crate::install::{self, ChartValues};

const ISTIO: &str = "networking.istio.io/v1";
const NOW: &str = "2026-01-31T18:00:00Z";

fn build_installed_kind(group: &str, kind: &'static str) -> InstalledKind {
    let gvk = kube::core::GroupVersionKind::gvk(group, "v1", kind);
    InstalledKind {
        kind,
        resource: ApiResource::from_gvk(&gvk),
    }
}

fn parse_test_object(object: Value) -> DynamicObject {
    serde_json::from_value(object).unwrap()
}

/// Builds a VirtualService with one destination. `host` is the key of the destination's host field.
fn build_virtual_service(name: &str, host: &str) -> Value {
    json!({
        "apiVersion": ISTIO,
        "kind": "VirtualService",
        "metadata": {"name": name, "namespace": "shop", "generation": 3, "labels": {"app": name}, "uid": "x",
            "creationTimestamp": NOW,
            "annotations": {"kubectl.kubernetes.io/last-applied-configuration": "{}"}},
        "spec": {"hosts": [name], "http": [{"route": [{"destination": {host: name}}]}]},
    })
}

/// An HTTPRoute with one parent of each given group and kind.
fn build_http_route(parents: &[(&str, &str)]) -> DynamicObject {
    let parent = |(group, kind): &(&str, &str)| json!({"group": group, "kind": kind, "name": "pay"});
    parse_test_object(json!({
        "apiVersion": "gateway.networking.k8s.io/v1",
        "kind": "HTTPRoute",
        "metadata": {"name": "pay", "namespace": "shop", "generation": 1},
        "spec": {"parentRefs": parents.iter().map(parent).collect::<Vec<_>>(),
            "rules": [{"backendRefs": [{"name": "pay", "port": 80}, {"name": "old", "port": 80}]}]},
    }))
}

const SERVICE: (&str, &str) = ("", "Service");
const GATEWAY: (&str, &str) = (GATEWAY_API, "Gateway");

fn build_test_finding(path: &str, verdict: FindingSeverity, text: &str) -> FieldFinding {
    FieldFinding {
        path: path.to_owned(),
        verdict,
        text: text.to_owned(),
    }
}

/// Validates objects as the registry would.
pub(in crate::controller) fn fake_sync_report(wanted: &Arc<RegistryObjects>) -> RegistrySyncReport {
    let outcome = |(name, rule): (&RegistryObjectKey, &Arc<Value>)| {
        let outcome = match rules::parse_object(rule) {
            (Some(_), findings) => ObjectSyncOutcome::Accepted(findings),
            (None, findings) => ObjectSyncOutcome::Refused {
                findings,
                has_older: false,
            },
        };
        (name.clone(), outcome)
    };
    RegistrySyncReport {
        wanted: Arc::clone(wanted),
        outcomes: wanted.iter().map(outcome).collect(),
        states: RegistryObjects::new(),
        stored: RegistryObjects::clone(wanted),
    }
}

#[tokio::test]
async fn sidecars_are_watched_once_their_crd_exists() {
    let server = MockApiServer::start().await;
    server.install_crd(ISTIO, "Sidecar", "sidecars");
    let sources = kinds::wait_for_kind_change(&server.client(), &KINDS, &[]).await;
    assert_eq!(
        sources.iter().map(|source| source.kind).collect::<Vec<_>>(),
        ["Sidecar"]
    );
}

#[tokio::test]
async fn rules_are_synced_and_status_reports_the_outcome() {
    let server = MockApiServer::start().await;
    let client = server.client();
    server.install_crd("apps/v1", "Deployment", "deployments");
    server.install_crd(ISTIO, "VirtualService", "virtualservices");
    server.install_crd("networking.istio.io/v1", "Gateway", "gateways");
    let sources = kinds::wait_for_kind_change(&client, &KINDS, &[]).await;
    assert_eq!(sources, [build_installed_kind("networking.istio.io", "VirtualService")]);

    let group = format!("apis/{ISTIO}");
    let put = |object| server.put(&group, "virtualservices", object);
    let status = |name: &'static str, expected: &'static str| {
        let is_met = move |object: &Value| {
            let conditions = object["status"]["conditions"].as_array().into_iter().flatten();
            conditions
                .filter(|condition| condition["type"] == "Accepted")
                .any(|condition| condition["status"] == expected)
        };
        server.wait_for(&group, "virtualservices", name, is_met)
    };
    put(build_virtual_service("pay", "host"));
    let mut theirs = build_virtual_service("web", "hots");
    theirs["status"]["conditions"] = json!([{"type": "Reconciled", "status": "True"}]);
    put(theirs);

    let ((wanted, mut newest), (judged, outcomes)) = (watch::channel(None), watch::channel(None));
    let mut seen = newest.clone();
    let (due, statuses) = watch::channel(Vec::new());
    let registry = async {
        while newest.changed().await.is_ok() {
            let wanted: DesiredObjects = newest.borrow_and_update().clone();
            judged.send_replace(wanted.as_ref().map(fake_sync_report));
        }
    };
    let steps = async {
        status("pay", "True").await;
        let object = status("web", "False").await;
        let conditions = &object["status"]["conditions"];
        assert_eq!(conditions[0]["type"], "Reconciled", "another controller wrote it");
        assert_eq!(conditions[1]["observedGeneration"], 3);
        let message = conditions[1]["message"].as_str().unwrap();
        assert!(
            message.contains("destination.hots: unknown field; did you mean host?"),
            "{message}"
        );

        put(build_virtual_service("web", "host"));
        status("web", "True").await;
        server.delete(&group, "virtualservices", "shop", "pay");
        let is_gone = |wanted: &DesiredObjects| wanted.as_ref().is_some_and(|wanted| wanted.len() == 1);
        let gone = tokio::time::timeout(Duration::from_secs(20), seen.wait_for(is_gone)).await;
        assert!(gone.is_ok_and(|gone| gone.is_ok()));
    };
    tokio::select! {
        () = plan_rule_changes(&client, &sources, None, &wanted, outcomes, &due) => {}
        () = pending_write::run_kube_writer(&client, statuses) => {}
        () = registry => {}
        () = steps => {}
    }
}

#[test]
fn rule_is_synced_without_server_metadata() {
    let object = parse_test_object(build_virtual_service("pay", "host"));
    let (name, rule) =
        object::to_registry_object(&build_installed_kind("networking.istio.io", "VirtualService"), &object).unwrap();
    assert_eq!(name.to_string(), "VirtualService shop/pay");
    let expected = json!({
        "apiVersion": ISTIO,
        "kind": "VirtualService",
        "metadata": {"name": "pay", "namespace": "shop", "creationTimestamp": NOW,
            "labels": {"app": "pay", "isthmus.dev/managed-by": "controller"}},
        "spec": {"hosts": ["pay"], "http": [{"route": [{"destination": {"host": "pay"}}]}]},
    });
    assert_eq!(*rule, expected);
}

#[test]
fn gateway_only_route_is_ignored() {
    let source = build_installed_kind(crate::rule_object::GATEWAY_API, "HTTPRoute");
    let mut theirs = build_http_route(&[GATEWAY]);
    assert_eq!(object::to_registry_object(&source, &theirs), None);
    assert_eq!(status::cleanup_status_patch(&theirs), None);
    assert!(object::to_registry_object(&source, &build_http_route(&[GATEWAY, SERVICE])).is_some());

    // The route used to have a Service parent.
    let gateway = json!({"controllerName": "example.com/gateway"});
    theirs.data["status"]["parents"] = json!([gateway, {"controllerName": "isthmus.dev/controller"}]);
    assert_eq!(
        status::cleanup_status_patch(&theirs),
        Some(json!({"parents": [gateway]}))
    );
}

#[test]
fn route_has_status_per_service_parent() {
    let mut route = build_http_route(&[GATEWAY, SERVICE]);
    let gateway = json!({"controllerName": "example.com/gateway", "parentRef": {"name": "pay"}, "conditions": []});
    route.data["status"]["parents"] = json!([gateway]);
    let findings = vec![
        build_test_finding("spec.parentRefs[0]", FindingSeverity::Warned, "is a Gateway"),
        build_test_finding(
            "spec.rules[0].backendRefs[1]",
            FindingSeverity::Warned,
            "service old.shop is not registered yet",
        ),
    ];
    let outcome = ObjectSyncOutcome::Accepted(findings);
    let status = status::build_status_patch(&route, &outcome, None, NOW).unwrap();
    let missing = "spec.rules[0].backendRefs[1]: service old.shop is not registered yet";
    let condition = |about: &str, status: &str, reason: &str, message: &str| {
        json!({"type": about, "status": status, "reason": reason, "message": message, "observedGeneration": 1,
            "lastTransitionTime": NOW})
    };
    let ours = json!({
        "controllerName": "isthmus.dev/controller",
        "parentRef": {"group": "", "kind": "Service", "name": "pay"},
        "conditions": [
            condition("Accepted", "True", "Accepted", &format!("in effect with warnings: {missing}")),
            condition("ResolvedRefs", "False", "BackendNotFound", missing),
        ],
    });
    assert_eq!(status, json!({"parents": [gateway, ours]}));

    route.data["status"] = status;
    assert_eq!(
        status::build_status_patch(&route, &outcome, None, "later"),
        None,
        "the status is up to date"
    );
    let status = status::build_status_patch(&route, &ObjectSyncOutcome::Accepted(Vec::new()), None, "later").unwrap();
    let times = [0, 1].map(|at| status["parents"][1]["conditions"][at]["lastTransitionTime"].clone());
    assert_eq!(times, [NOW, "later"], "only one condition changed");
}

#[test]
fn status_reports_which_version_is_in_effect() {
    let object = parse_test_object(build_virtual_service("pay", "host"));
    let summary = |outcome| {
        let status = status::build_status_patch(&object, &outcome, None, NOW).unwrap();
        let condition = &status["conditions"][0];
        ["status", "reason", "message"].map(|key| condition[key].as_str().unwrap().to_owned())
    };
    let findings = vec![
        build_test_finding("spec.http", FindingSeverity::Warned, "is odd"),
        build_test_finding("spec.hosts", FindingSeverity::Refused, "is missing"),
    ];
    let refused = ObjectSyncOutcome::Refused {
        findings,
        has_older: true,
    };
    let expected = [
        "False",
        "Invalid",
        "spec.hosts: is missing; the previous version stays in effect",
    ];
    assert_eq!(summary(refused), expected);
    assert_eq!(
        summary(ObjectSyncOutcome::Accepted(Vec::new())),
        ["True", "Accepted", "in effect"]
    );
    assert_eq!(summary(ObjectSyncOutcome::NameConflict)[..2], ["False", "Conflict"]);
}

#[test]
fn rollout_status_shows_progress() {
    let object = parse_test_object(
        json!({"metadata": {"name": "pay"}, "status": {"phase": "progressing", "step": 1, "weight": 10}}),
    );
    let state = json!({"spec": {"phase": "progressing", "step": 2, "weight": 50, "reason": "", "since": 1}});
    let status =
        status::build_status_patch(&object, &ObjectSyncOutcome::Accepted(Vec::new()), Some(&state), NOW).unwrap();
    let keys: BTreeSet<_> = status.as_object().unwrap().keys().map(String::as_str).collect();
    assert_eq!(keys, ["conditions", "reason", "step", "weight"].into());
    assert_eq!((&status["step"], &status["weight"]), (&json!(2), &json!(50)));
}

/// An example of each Isthmus kind that uses every field.
fn build_example_objects() -> BTreeMap<&'static str, Value> {
    let rate = json!({"unit": "minute", "requests_per_unit": 100, "burst": 10});
    [
        ("EgressPolicy", json!({"default": "deny", "allow": ["api.example.com:443"], "openUntil": "2026-01-31T18:00:00Z", "gateway": "out.shop"})),
        ("FailoverPolicy", json!({"service": "pay", "mode": "nearest", "order": ["us"], "allowedRegions": ["eu", "us"],
            "deniedRegions": ["ap"], "localOnly": false, "maxRemotePercent": 50, "fallback": [{"service": "sorry", "subset": "v1", "port": 80}],
            "evidence": {"mode": "report", "errors": true, "latency": false, "capacity": true}, "weights": {"eu": 70, "us": 30}})),
        ("RequestLimit", json!({"selector": {"matchLabels": {"app": "pay"}}, "homeRegion": "eu", "dryRun": true, "descriptors": [
            {"key": "caller", "value": "x", "rate_limit": rate, "descriptors": [{"key": "path", "rate_limit": rate}]}]})),
        ("RequestPriority", json!({"selector": {"matchLabels": {"app": "pay"}}, "concurrent": 100, "classes": [{
            "name": "checkout", "maxWait": "1s", "from": [{"source": {"principals": ["cluster.local/ns/shop/sa/web"]}}],
            "to": [{"operation": {"paths": ["/pay"]}}], "when": [{"key": "request.headers[x-batch]", "notValues": ["*"]}]}]})),
        ("ExternalAuthorization", json!({"address": "127.0.0.1:9191", "timeout": "1s", "failOpen": true})),
        ("Tenant", json!({"namespaces": ["shop"], "requestsPerSecond": 100, "burst": 200, "services": 10, "endpoints": 100})),
        ("DrillSchedule", json!({"every": "168h", "utcOffset": "+01:00", "windows": [{"days": ["Tue"], "from": "10:00", "to": "16:00"}],
            "drill": {"region": "eu", "cluster": "a", "zone": "a", "service": "pay.shop", "steps": [10, 100], "drain": true, "for": "10m",
                "reason": "weekly", "force": true, "minSuccess": 99, "maxP99": "300ms", "noGuards": false}})),
        ("ServiceLevelObjective", json!({"service": "pay", "successRate": 99.9, "latency": {"percentile": 99, "limit": "300ms"}, "days": 28})),
        ("Rollout", json!({"service": "pay", "regions": ["eu"], "from": "v1", "to": "v2", "onBreach": "pause",
            "steps": [{"headers": {"a": {"exact": "x"}, "b": {"prefix": "x"}, "c": {"regex": "x"}}, "hold": "1m"}, {"weight": 10, "hold": "1m"}],
            "objectives": {"successRate": 99.5, "latency": {"percentile": 99, "limit": "300ms"}, "minimumRequests": 10}})),
    ]
    .into()
}

/// Drills with the fields that cannot be combined with those of the DrillSchedule example.
fn build_exclusive_drills() -> [Value; 4] {
    [
        json!({"region": "eu", "percent": 50}),
        json!({"cutLink": {"peer": "us", "data": true}}),
        json!({"gateway": {"id": "g1", "drain": true}}),
        json!({"fault": {"service": "pay.shop", "delay": "1s", "errorPercent": 10, "status": 503}}),
    ]
}

/// Specs with the fields that cannot be combined with those of the kind's example, or with each other.
fn build_exclusive_access_specs(kind: &str) -> Vec<Value> {
    let gateway = json!({"group": "gateway.networking.k8s.io", "kind": "Gateway", "name": "public"});
    let descriptor = json!({"key": "generic_key", "rate_limit": {"unit": "second", "requests_per_unit": 1}});
    let http = json!({"path": "/check", "allowedHeaders": ["cookie"], "allowedResponseHeaders": ["x-user"]});
    match kind {
        "RequestLimit" => vec![
            json!({"targetRefs": [gateway], "descriptors": [descriptor]}),
            json!({"targetRef": gateway, "descriptors": [descriptor]}),
        ],
        "ExternalAuthorization" => vec![
            json!({"address": "opa:9191", "grpc": {"allowedHeaders": ["cookie"]}, "forwardBody": {"maxSize": 1024}}),
            json!({"address": "login:80", "protocol": "HTTP", "http": http}),
            json!({"address": "opa:8181", "protocol": "OPA", "opa": {"path": "shop/allow"}}),
        ],
        _ => Vec::new(),
    }
}

/// Collects the paths of all schema fields, with `*` for map keys.
fn fields_of_schema(schema: &Value, path: &str, fields: &mut BTreeSet<String>) {
    for (name, below) in schema["properties"].as_object().into_iter().flatten() {
        let path = format!("{path}.{name}");
        fields_of_schema(below, &path, fields);
        fields.insert(path);
    }
    for (key, step) in [("items", ""), ("additionalProperties", ".*")] {
        if schema[key].is_object() {
            fields_of_schema(&schema[key], &format!("{path}{step}"), fields);
        }
    }
}

fn fields_of_value(value: &Value, schema: &Value, path: &str, fields: &mut BTreeSet<String>) {
    for item in value.as_array().into_iter().flatten() {
        fields_of_value(item, &schema["items"], path, fields);
    }
    for (name, value) in value.as_object().into_iter().flatten() {
        if schema["x-kubernetes-preserve-unknown-fields"] == true && schema["properties"].is_null() {
            return;
        }
        let is_free = schema["additionalProperties"].is_object();
        let below = if is_free {
            &schema["additionalProperties"]
        } else {
            &schema["properties"][name]
        };
        let path = format!("{path}.{}", if is_free { "*" } else { name });
        fields_of_value(value, below, &path, fields);
        if !is_free {
            fields.insert(path);
        }
    }
}

fn render_own_crds() -> Vec<Value> {
    let mut values = ChartValues::default();
    values.set("region=eu").unwrap();
    let mut installed: Vec<Value> = serde_saphyr::from_multiple(&install::render_manifests(&values).unwrap()).unwrap();
    installed.retain(|it| it["kind"] == "CustomResourceDefinition" && it["spec"]["group"] == "isthmus.dev");
    installed
}

/// Valid objects that together use every field of a kind's CRD.
fn list_examples(kind: &str) -> Vec<Value> {
    let mut examples = build_example_objects();
    let drill = examples["DrillSchedule"]["drill"].clone();
    let (mut specs, mut metadata) = (Vec::from_iter(examples.remove(kind)), json!({"name": "pay"}));
    match kind {
        "Drill" => specs.extend(build_exclusive_drills().into_iter().chain([drill])),
        "DrillSchedule" => {
            metadata["namespace"] = "isthmus-system".into();
            specs.extend(build_exclusive_drills().map(|drill| json!({"every": "24h", "drill": drill})));
        }
        "Peer" => specs.push(json!({"tokenSecret": "peer-us"})),
        _ => specs.extend(build_exclusive_access_specs(kind)),
    }
    let build = |spec| json!({"apiVersion": "isthmus.dev/v1", "kind": kind, "metadata": metadata, "spec": spec});
    specs.into_iter().map(build).collect()
}

/// The words that follow `intro` in the parser's error, once the field at `pointer` has a wrong value.
fn list_parser_choices(object: &Value, pointer: &str, wrong: Value, intro: &str) -> BTreeSet<String> {
    let mut changed = object.clone();
    *changed.pointer_mut(pointer).unwrap() = wrong;
    let findings = rules::parse_object(&changed).1;
    let lists = findings
        .iter()
        .filter_map(|it| it.text.split_once(intro)?.1.split(';').next());
    lists.flat_map(|list| list.split(", ")).map(str::to_owned).collect()
}

/// Collects the keys and enum values below `pointer` that only the parser or only the schema has.
fn collect_schema_drift(object: &Value, pointer: &str, schema: &Value, drift: &mut BTreeSet<String>) {
    let (kind, value) = (object["kind"].as_str().unwrap(), object.pointer(pointer).unwrap());
    if let Some(properties) = schema["properties"].as_object() {
        let mut wrong = value.clone();
        wrong["unknownKey"] = "?".into();
        let parsed = list_parser_choices(object, pointer, wrong, "known here: ");
        let keys = &parsed ^ &properties.keys().cloned().collect();
        drift.extend(keys.iter().map(|key| format!("{kind} {pointer}/{key}")));
    }
    if let Ok(declared) = serde_json::from_value::<BTreeSet<String>>(schema["enum"].clone()) {
        let parsed = list_parser_choices(object, pointer, "?".into(), "one of ");
        // Not every parser lists its values.
        let words = parsed.symmetric_difference(&declared).filter(|_| !parsed.is_empty());
        drift.extend(words.map(|word| format!("{kind} {pointer}={word}")));
    }
    for at in 0..value.as_array().map_or(0, Vec::len) {
        collect_schema_drift(object, &format!("{pointer}/{at}"), &schema["items"], drift);
    }
    for (key, _) in value.as_object().into_iter().flatten() {
        let below = schema["properties"].get(key).unwrap_or(&schema["additionalProperties"]);
        collect_schema_drift(object, &format!("{pointer}/{key}"), below, drift);
    }
}

/// The API server drops or rejects a field that its CRD lacks.
#[test]
fn crds_declare_the_keys_and_values_that_the_parsers_ask_for() {
    let left_out = [
        // The parsers read these only to report that they are not supported.
        "RequestLimit /spec/targetRef/namespace",
        "RequestLimit /spec/targetRef/sectionName",
        "RequestLimit /spec/targetRefs/0/namespace",
        "RequestLimit /spec/targetRefs/0/sectionName",
        "RequestPriority /spec/targetRef",
        "RequestPriority /spec/targetRefs",
    ];
    let mut drift = BTreeSet::new();
    for definition in render_own_crds() {
        let kind = definition["spec"]["names"]["kind"].as_str().unwrap();
        let schema = &definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"];
        let examples = list_examples(kind);
        assert!(!examples.is_empty(), "add an example of {kind}");
        for object in examples {
            collect_schema_drift(&object, "/spec", schema, &mut drift);
        }
    }
    assert_eq!(Vec::from_iter(drift), left_out, "update the CRDs in the Helm chart");
}

#[test]
fn crd_schemas_match_the_parsed_fields() {
    let mut examples = build_example_objects();
    for definition in render_own_crds() {
        let names = &definition["spec"]["names"];
        // Skip kinds that are not rules, such as Drill.
        let Some(kind) = rules::ObjectKind::find(names["kind"].as_str().unwrap()) else {
            continue;
        };
        if names["singular"] != kind.short {
            assert_eq!(names["shortNames"], json!([kind.short]));
        }
        assert_eq!(rules::ObjectKind::find(names["plural"].as_str().unwrap()), Some(kind));
        examples.remove(kind.name).unwrap();
        let schema = &definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"];
        let (mut known, mut used) = (BTreeSet::new(), BTreeSet::new());
        fields_of_schema(schema, "", &mut known);
        for object in list_examples(kind.name) {
            let (read, findings) = rules::parse_object(&object);
            assert!(read.is_some(), "{findings:?}");
            fields_of_value(&object["spec"], schema, "", &mut used);
        }
        assert_eq!(known, used, "{}", kind.name);
    }
    assert!(examples.is_empty(), "no definition: {examples:?}");
    let own = KINDS.iter().filter(|(group, _)| *group == "isthmus.dev");
    assert_eq!(own.count(), 8, "each watched kind has a CRD");
}
