//! Property tests: at every position of every kind, an unknown or misplaced key is rejected, and so is a null that would remove a
//! restriction.

use serde_json::{Map, Value, json};

use super::{kinds::KINDS, parse_object, parse_stored_object};
use crate::{
    model::{ConfigObject, ObjectId, Timestamp},
    rules::{
        FindingSeverity, ParsedObject, join_field_path,
        testing::{assert_finding, build_test_object, collect_findings, parse_valid},
    },
    yaml,
};

/// Maps in which users choose the keys, by the end of their path.
const FREE_MAPS: [&str; 14] = [
    ".labels",
    ".annotations",
    ".matchLabels",
    ".sourceLabels",
    "match[].headers",
    "match[].withoutHeaders",
    "match[].queryParams",
    "steps[].headers",
    "request.set",
    "request.add",
    "response.set",
    "response.add",
    ".customTags",
    ".tagOverrides",
];

/// Maps with user-chosen or controller-written keys, by kind.
const FREE_MAPS_OF_KINDS: [(&str, &str); 4] = [
    ("Gateway", "spec.selector"),
    ("WorkloadEntry", "spec.ports"),
    ("ServiceSelector", "spec.selector"),
    ("ClusterExport", "spec"),
];

/// Maps in which an unknown key gets a warning instead of an error: Envoy's own configuration, and kinds without
/// effect.
const WARNED_MAPS: [(&str, &str); 5] = [
    ("EnvoyFilter", "spec.configPatches[].patch.value"),
    ("Sidecar", "spec.egress"),
    ("ConfigMap", "data"),
    ("Telemetry", "spec.metrics[].overrides[].tagOverrides"),
    ("ServiceEntry", "spec.endpoints[].ports"),
];

pub(super) fn load_samples() -> Vec<Value> {
    let documents = yaml::read_documents(include_str!("misplaced_keys/samples.yaml")).expect("YAML");
    documents.iter().map(yaml::YamlDocument::value).collect()
}

/// The position of one value in a sample configuration object.
#[derive(Clone, Default)]
pub(super) struct SamplePosition {
    pub(super) pointer: String,
    /// The path as findings report it.
    pub(super) path: String,
    /// The path without list indexes.
    pub(super) shape: String,
    /// The JSON pointer of the enclosing map.
    outer: Option<String>,
}

fn collect_positions<'a>(value: &'a Value, at: SamplePosition, found: &mut Vec<(SamplePosition, &'a Value)>) {
    for (key, below) in value.as_object().into_iter().flatten() {
        let position = SamplePosition {
            pointer: format!("{}/{key}", at.pointer),
            path: join_field_path(&at.path, key),
            shape: join_field_path(&at.shape, key),
            outer: Some(at.pointer.clone()),
        };
        collect_positions(below, position, found);
    }
    for (index, item) in value.as_array().into_iter().flatten().enumerate() {
        let position = SamplePosition {
            pointer: format!("{}/{index}", at.pointer),
            path: format!("{}[{index}]", at.path),
            shape: format!("{}[]", at.shape),
            outer: at.outer.clone(),
        };
        collect_positions(item, position, found);
    }
    found.push((at, value));
}

fn list_positions(sample: &Value) -> Vec<(SamplePosition, &Value)> {
    let mut found = Vec::new();
    collect_positions(sample, SamplePosition::default(), &mut found);
    found
}

pub(super) fn list_maps(sample: &Value) -> Vec<(SamplePosition, &Map<String, Value>)> {
    let all = list_positions(sample).into_iter();
    all.filter_map(|(at, value)| Some((at, value.as_object()?))).collect()
}

/// Inserts `key` into a sample object. Returns a failure message if the parser does not report it, unless the map
/// allows arbitrary keys.
fn find_unreported_key(sample: &Value, at: &SamplePosition, key: &str, value: &Value) -> Option<String> {
    let kind = sample["kind"].as_str().expect("a kind");
    if FREE_MAPS.iter().any(|end| at.shape.ends_with(end)) || FREE_MAPS_OF_KINDS.contains(&(kind, &at.shape)) {
        return None;
    }
    let mut changed = sample.clone();
    changed.pointer_mut(&at.pointer).expect("a position")[key] = value.clone();
    let (parsed, findings) = parse_object(&changed);
    let path = join_field_path(&at.path, key);
    let may_warn = (WARNED_MAPS.iter()).any(|(warned, shape)| *warned == kind && at.shape.starts_with(shape));
    let is_reported = findings.iter().any(|finding| match finding.verdict {
        FindingSeverity::Refused => parsed.is_none(),
        FindingSeverity::Warned => may_warn && path.starts_with(&finding.path),
    });
    (!is_reported).then(|| format!("{kind} {path}"))
}

#[test]
fn every_kind_has_a_valid_sample() {
    let samples = load_samples();
    let written = KINDS.iter().filter(|kind| !kind.groups.is_empty());
    for name in written.map(|kind| kind.name).chain(["Drill", "Peer"]) {
        let has_sample = samples.iter().any(|sample| sample["kind"] == name);
        assert!(has_sample, "add a {name} with all its fields to samples.yaml");
    }
    let rejected: Vec<_> = samples
        .iter()
        .filter(|sample| parse_object(sample).0.is_none())
        .map(collect_findings)
        .collect();
    assert!(rejected.is_empty(), "{rejected:#?}");
}

#[test]
fn an_unknown_key_is_rejected_at_every_position() {
    let mut missed = Vec::new();
    for sample in load_samples() {
        for (at, _) in list_maps(&sample) {
            for value in [json!("a"), json!(null), json!({})] {
                missed.extend(find_unreported_key(&sample, &at, "unknownKey", &value));
            }
        }
    }
    assert!(missed.is_empty(), "{missed:#?}");
}

#[test]
fn a_dotted_key_is_rejected_at_every_position() {
    let mut missed = Vec::new();
    for sample in load_samples() {
        for (at, fields) in list_maps(&sample) {
            for (key, value) in fields {
                let nested = value.as_object().into_iter().flatten();
                let nested = nested.map(|(inner, value)| (format!("{key}.{inner}"), value));
                for (dotted, value) in nested.chain(value.get(0).map(|item| (format!("{key}[0]"), item))) {
                    missed.extend(find_unreported_key(&sample, &at, &dotted, value));
                }
            }
        }
    }
    assert!(missed.is_empty(), "{missed:#?}");
}

#[test]
fn a_key_one_level_too_high_or_too_low_is_rejected_at_every_position() {
    let mut missed = Vec::new();
    for sample in load_samples() {
        let maps = list_maps(&sample);
        // Some keys are valid on two adjacent levels.
        let is_valid = |at: &SamplePosition, key: &str| {
            let mut same = maps.iter().filter(|(other, _)| other.shape == at.shape);
            same.any(|(_, fields)| fields.contains_key(key))
        };
        for (inner, inner_fields) in &maps {
            let Some((outer, outer_fields)) = maps.iter().find(|(at, _)| inner.outer.as_ref() == Some(&at.pointer))
            else {
                continue;
            };
            for (to, fields) in [(outer, inner_fields), (inner, outer_fields)] {
                for (key, value) in fields.iter().filter(|(key, _)| !is_valid(to, key)) {
                    missed.extend(find_unreported_key(&sample, to, key, value));
                }
            }
        }
    }
    assert!(missed.is_empty(), "{missed:#?}");
}

#[test]
fn a_null_is_rejected_wherever_it_would_remove_a_restriction() {
    const RESTRICTIONS: [&str; 26] = [
        "selector",
        "workloadSelector",
        "exportTo",
        "gateways",
        "match",
        "matches",
        "tls",
        "mtls",
        "portLevelMtls",
        "action",
        "provider",
        "from",
        "to",
        "when",
        "jwtRules",
        "descriptors",
        "namespaces",
        "services",
        "requestsPerSecond",
        "minSuccess",
        "objectives",
        "regions",
        "allowedRegions",
        "deniedRegions",
        "localOnly",
        "maxRemotePercent",
    ];
    let (mut missed, mut tried) = (Vec::new(), 0);
    for sample in &load_samples() {
        for (at, _) in list_positions(sample) {
            let mut keys = at.shape.split(['.', '[']);
            let is_optional = at.shape.ends_with("[].method") || at.shape.ends_with("[].ignoreUriCase");
            if is_optional || at.shape.contains("configPatches") || !keys.any(|key| RESTRICTIONS.contains(&key)) {
                continue;
            }
            let mut changed = sample.clone();
            *changed.pointer_mut(&at.pointer).expect("a position") = Value::Null;
            tried += 1;
            if parse_object(&changed).0.is_some() {
                missed.push(format!("{} {}", sample["kind"], at.path));
            }
        }
    }
    assert!(missed.is_empty() && tried > 200, "of {tried}: {missed:#?}");
}

#[test]
fn errors_name_the_fix() {
    let peer = |spec| build_test_object("security.istio.io/v1", "PeerAuthentication", &spec);
    let dotted = peer(json!({"mtls.mode": "STRICT"}));
    assert_finding(&dotted, "refused", "spec.mtls.mode", "write `mtls:` and indent `mode:`");
    let high = peer(json!({"mode": "STRICT"}));
    assert_finding(&high, "refused", "spec.mode", "indent it below `mtls:`");
    let low = peer(json!({"selector": {"mtls": {"mode": "STRICT"}}}));
    assert_finding(&low, "refused", "spec.selector.mtls", "one level higher");
    let export = build_test_object("isthmus.dev/v1", "ServiceExport", &json!({"to": null}));
    assert_finding(&export, "refused", "spec.to", "give it a value, or delete the key");
    let legacy = peer(json!({"selector": {"matchLabels": {"app": "caf\u{fffd}"}}}));
    assert_finding(&legacy, "refused", "spec.selector.matchLabels.app", "UTF-8");
}

#[test]
fn empty_values_of_templates_are_accepted_where_they_remove_no_restriction() {
    let spec = json!({"host": "pay", "subsets": null, "trafficPolicy": {"outlierDetection": null}});
    let mut rule = build_test_object("networking.istio.io/v1", "DestinationRule", &spec);
    rule["metadata"] = json!({"name": "pay", "namespace": "", "labels": null, "creationTimestamp": null});
    parse_valid(&rule);
    parse_valid(&build_test_object(
        "security.istio.io/v1",
        "AuthorizationPolicy",
        &json!({"rules": null}),
    ));
}

#[test]
fn a_stored_object_keeps_its_effect_although_it_would_be_rejected_now() {
    let route = |mut rule: Value| {
        rule["route"] = json!([{"destination": {"host": "pay"}}]);
        build_test_object(
            "networking.istio.io/v1",
            "VirtualService",
            &json!({"hosts": ["pay"], "http": [rule]}),
        )
    };
    let body = route(json!({"match": null, "unknown": null, "route[0].weight": 1}));
    assert!(parse_object(&body).0.is_none());
    let expected = parse_valid(&route(json!({})));
    assert_eq!(
        parse_stored_object(&body).map(|(_, rule)| rule).as_ref(),
        Some(&expected)
    );
    let (namespace, region) = ("shop".parse().expect("valid"), "eu".parse().expect("valid"));
    let stored = ConfigObject {
        id: ObjectId::new("VirtualService", namespace, "pay", region).expect("valid"),
        body: body.to_string().into(),
        created_at: Timestamp(0),
        generation: 1,
    };
    assert_eq!(ParsedObject::parse(stored).rule, expected);
}

#[test]
fn stored_policy_tolerates_null_key_but_not_dotted_key() {
    let policy = |spec| parse_stored_object(&build_test_object("security.istio.io/v1", "AuthorizationPolicy", &spec));
    assert_eq!(
        policy(json!({"rules": [{"when": null}]})),
        policy(json!({"rules": [{}]}))
    );
    assert!(policy(json!({"rules": [{}]})).is_some());
    assert!(policy(json!({"selector.matchLabels": {"app": "pay"}, "rules": [{}]})).is_none());
}
