//! A JSON value together with the parser's errors at and below it. Deterministic, no I/O.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use crate::rules::{
    FieldFinding,
    access::{
        PolicyTarget,
        target::{TARGET_GROUP, is_service_name},
    },
    guardrail, join_field_path,
    notes::UNKNOWN_FIELD,
};

/// Error messages by field path.
pub(super) struct FieldErrors(BTreeMap<String, String>);

impl FieldErrors {
    pub(super) fn from_findings(findings: &[FieldFinding]) -> Self {
        let errors = findings.iter().filter(|finding| finding.is_error());
        Self(errors.map(|error| (error.path.clone(), error.text.clone())).collect())
    }

    fn any_path_starts_with(&self, prefix: String) -> bool {
        let first = self.0.range(prefix.clone()..).next();
        first.is_some_and(|(path, _)| path.starts_with(&prefix))
    }
}

/// A field of an object, with access to its parse errors. The value is `Null` if the field is absent.
pub(super) struct FieldWithErrors<'a> {
    pub(super) value: &'a Value,
    path: String,
    errors: &'a FieldErrors,
}

impl<'a> FieldWithErrors<'a> {
    pub(super) fn root(value: &'a Value, errors: &'a FieldErrors) -> Self {
        let path = String::new();
        Self { value, path, errors }
    }

    fn child(&self, path: String, value: &'a Value) -> Self {
        let errors = self.errors;
        Self { value, path, errors }
    }

    pub(super) fn get(&self, key: &str) -> Self {
        self.child(join_field_path(&self.path, key), &self.value[key])
    }

    pub(super) fn items(&self) -> Vec<Self> {
        let items = self.value.as_array().into_iter().flatten().enumerate();
        let child = |(at, item)| self.child(format!("{}[{at}]", self.path), item);
        items.map(child).collect()
    }

    pub(super) fn entries(&self) -> Vec<(&'a str, Self)> {
        let keys = self.value.as_object().into_iter().flat_map(Map::keys);
        keys.map(|key| (key.as_str(), self.get(key))).collect()
    }

    /// Whether the parser rejected this field itself, as opposed to a field nested in it.
    pub(super) fn has_error(&self) -> bool {
        self.errors.0.contains_key(&self.path)
    }

    /// Whether this field was rejected because no parser knows it.
    pub(super) fn has_unknown_key(&self) -> bool {
        let error = self.errors.0.get(&self.path);
        error.is_some_and(|text| text.starts_with(UNKNOWN_FIELD))
    }

    /// Whether the field is part of the rules of an AuthorizationPolicy.
    pub(super) fn is_in_authorization_rules(&self) -> bool {
        self.path.starts_with("spec.rules[")
    }

    /// Whether there is no error at or below this field.
    pub(super) fn is_readable(&self) -> bool {
        let has_error_below = |separator| self.errors.any_path_starts_with(format!("{}{separator}", self.path));
        !self.has_error() && !has_error_below('.') && !has_error_below('[')
    }

    /// The field's value, if it is present and has no parse errors.
    pub(super) fn value_if_valid(&self) -> Option<&'a Value> {
        Some(self.value).filter(|value| !value.is_null() && self.is_readable())
    }

    /// The readable fields of a map.
    pub(super) fn readable_entries(&self) -> Map<String, Value> {
        let readable = |(key, field): (&str, Self)| Some((key.to_owned(), field.value_if_valid()?.clone()));
        self.entries().into_iter().filter_map(readable).collect()
    }

    /// The readable items of a list.
    pub(super) fn readable_items(&self) -> Vec<Value> {
        self.items().iter().filter_map(Self::value_if_valid).cloned().collect()
    }

    /// The fields of a map that have parse errors, except the `known` ones.
    pub(super) fn unreadable_fields_except(&self, known: &[&str]) -> Vec<(&'a str, Self)> {
        let mut entries = self.entries();
        entries.retain(|(key, field)| !known.contains(key) && !field.is_readable());
        entries
    }

    /// Whether any value at or below this field passes a test. Nulls are not tested.
    pub(super) fn any_leaf(&self, test: &dyn Fn(&Value) -> bool) -> bool {
        fn any_leaf_matches(value: &Value, test: &dyn Fn(&Value) -> bool) -> bool {
            match value {
                Value::Null => false,
                Value::Array(items) => items.iter().any(|item| any_leaf_matches(item, test)),
                Value::Object(fields) => fields.values().any(|field| any_leaf_matches(field, test)),
                leaf => test(leaf),
            }
        }
        any_leaf_matches(self.value, test)
    }

    /// Whether the field holds no value at any depth.
    pub(super) fn is_blank(&self) -> bool {
        !self.any_leaf(&|_| true)
    }

    /// A copy without the rejected fields that `is_dropped` picks, at any depth.
    pub(super) fn without_rejected_fields(&self, is_dropped: fn(&str, &FieldWithErrors<'_>) -> bool) -> Value {
        match self.value {
            Value::Array(_) => self
                .items()
                .iter()
                .map(|item| item.without_rejected_fields(is_dropped))
                .collect(),
            Value::Object(_) => {
                let mut entries = self.entries();
                entries.retain(|(key, field)| !(field.has_error() && is_dropped(key, field)));
                let kept = entries
                    .iter()
                    .map(|(key, field)| (*key, field.without_rejected_fields(is_dropped)));
                kept.collect()
            }
            leaf => leaf.clone(),
        }
    }
}

/// Whether release 0.2.0 accepted and ignored this now-rejected field: a key written as a path, such as
/// `selector.matchLabels`, or a key without a value.
pub(super) fn is_legacy_ignored_field(key: &str, field: &FieldWithErrors<'_>) -> bool {
    key.contains(['.', '[']) || field.value.is_null()
}

/// Whether a field was rejected for its key, as opposed to its value.
pub(super) fn is_unknown_field(key: &str, field: &FieldWithErrors<'_>) -> bool {
    is_legacy_ignored_field(key, field) || field.has_unknown_key()
}

/// Which parts of a rejected policy could be parsed: its selector and its `spec` as a whole. Common to all policy
/// kinds.
pub(super) struct PartlyParsedPolicy<'a> {
    pub(super) spec: FieldWithErrors<'a>,
    /// The readable labels of the selector.
    labels: Map<String, Value>,
    /// The references to Gateways and Services, if the policy targets nothing else.
    pub(super) references: Vec<Value>,
    /// Whether part of the selector is unreadable, so that the remaining labels may select more workloads than the
    /// author meant.
    pub(super) is_widened: bool,
    /// Whether the `spec` as a whole is unreadable.
    pub(super) is_spec_unreadable: bool,
    /// Unknown fields in or beside the `spec`. Each may be a condition on the whole policy.
    pub(super) extras: Vec<FieldWithErrors<'a>>,
}

impl<'a> PartlyParsedPolicy<'a> {
    /// Analyzes a policy. `known` lists its `spec` fields other than the selector. Returns `None` for a policy that
    /// targets only Gateways and names none.
    pub(super) fn analyze(root: &FieldWithErrors<'a>, known: &[&str]) -> Option<Self> {
        let spec = root.get("spec");
        let (target, targets) = (spec.get("targetRef"), spec.get("targetRefs"));
        let has_targets = !target.is_blank() || !targets.is_blank();
        let mut targets = targets.items();
        targets.extend((!target.is_blank()).then_some(target));
        let is_gateway =
            |target: &FieldWithErrors<'_>| matches!(target.value["kind"].as_str(), Some("Gateway" | "GatewayClass"));
        let selector = spec.get("selector");
        // Without its Service, an ALLOW would join the workload's own policies, any of which may admit a request.
        let is_service = |target: &FieldWithErrors<'_>| names_own_service(root.value, target.value);
        let keeps_targets =
            !targets.is_empty() && targets.iter().all(|it| is_gateway(it) || is_service(it)) && selector.is_blank();
        let named = targets
            .iter()
            .filter(|it| keeps_targets && (is_service(it) || PolicyTarget::from_reference(it.value).is_some()));
        let reference = |it: &FieldWithErrors<'_>| {
            let group = if is_service(it) { "" } else { TARGET_GROUP };
            json!({"group": group, "kind": it.value["kind"], "name": it.value["name"]})
        };
        let references: Vec<_> = named.map(reference).collect();
        if keeps_targets && references.is_empty() {
            return None;
        }
        let are_targets_readable =
            keeps_targets && spec.get("targetRef").is_readable() && spec.get("targetRefs").is_readable();
        let mut extras = root.unreadable_fields_except(&["apiVersion", "kind", "metadata", "spec"]);
        extras.extend(spec.unreadable_fields_except(&[known, &["selector", "targetRef", "targetRefs"]].concat()));
        // Ignore misplaced metadata and selector keys. The policy then applies to its whole namespace, as in release
        // 0.2.0.
        let harmless = ["metadata.", "selector.", "spec.selector"];
        let is_harmless = |key: &str| harmless.iter().any(|start| key.starts_with(start));
        extras.retain(|(key, field)| !field.value.is_null() && !is_harmless(key));
        Some(Self {
            labels: collect_readable_labels(&selector.get("matchLabels")),
            references,
            is_widened: has_targets && !are_targets_readable || !selector.is_readable() && !selector.is_blank(),
            is_spec_unreadable: root.has_error() || spec.has_error() && !spec.value.is_null(),
            extras: extras.into_iter().map(|(_, field)| field).collect(),
            spec,
        })
    }

    /// A `spec` with these fields and the readable part of the selector or the targets.
    pub(super) fn with_selector(&self, mut spec: Value) -> Value {
        if !self.labels.is_empty() {
            spec["selector"]["matchLabels"] = self.labels.clone().into();
        }
        if !self.references.is_empty() {
            spec["targetRefs"] = self.references.clone().into();
        }
        spec
    }
}

/// Whether `target` is a Service in the namespace of a `policy` that may target one.
fn names_own_service(policy: &Value, target: &Value) -> bool {
    matches!(
        policy["kind"].as_str(),
        Some("AuthorizationPolicy" | "RequestAuthentication" | "RequestLimit")
    ) && !guardrail::is_marked(&policy["metadata"])
        && target["kind"] == "Service"
        && (target["namespace"].is_null() || target["namespace"] == policy["metadata"]["namespace"])
        && target["name"].as_str().is_some_and(is_service_name)
}

/// The labels that were not rejected. Fewer labels select more workloads.
pub(super) fn collect_readable_labels(labels: &FieldWithErrors<'_>) -> Map<String, Value> {
    let mut kept = labels.value.as_object().cloned().unwrap_or_default();
    kept.retain(|key, label| label.is_string() && !labels.get(key).has_error());
    kept
}
