//! Builds Isthmus objects, merges those for the same host, and validates them. Deterministic, no I/O.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    fmt::Display,
};

use mesh_core::{
    limits,
    rules::{FindingSeverity, parse_object},
};
use serde_json::{Value, json};

use crate::{
    names::{LabelMap, ServiceRef},
    report::Severity,
    source::{Field, Source},
};

/// Kinds whose absence allows more. If one of them is invalid, the migration has no output.
const PROTECTING_KINDS: [&str; 6] = [
    "AuthorizationPolicy",
    "PeerAuthentication",
    "RequestAuthentication",
    "EgressPolicy",
    "FailoverPolicy",
    "Sidecar",
];

/// Leaves room for a suffix within the 253 characters of a name.
const NAME_LENGTH_MAX: usize = 240;

/// The converted objects. `null` values are removed from every spec, so builders can pass an `Option`.
#[derive(Default)]
pub(crate) struct Output {
    objects: BTreeMap<ObjectKey, OutputObject>,
    /// The VirtualServices of `partial_routes`, with their services.
    partial: Vec<(ObjectKey, ServiceRef)>,
    is_withheld: bool,
}

/// Namespace, kind and name.
type ObjectKey = (String, &'static str, String);

struct OutputObject {
    value: Value,
    /// The source and field that get the error if the object is invalid.
    origin: (usize, String),
}

impl Output {
    /// Adds an object and returns it. The name is made valid, and unique unless an equal object has it.
    pub(crate) fn add(
        &mut self,
        origin: &Field<'_>,
        kind: &'static str,
        namespace: &str,
        name: &str,
        mut spec: Value,
    ) -> &mut Value {
        remove_nulls(&mut spec);
        let stem = sanitize_name(name);
        let (mut key, mut count) = ((namespace.to_owned(), kind, stem.clone()), 1);
        while self.objects.get(&key).is_some_and(|other| other.value["spec"] != spec) {
            count += 1;
            key.2 = format!("{stem}-{count}");
        }
        let object = OutputObject::new(origin, &key, spec);
        &mut self.objects.entry(key).or_insert(object).value
    }

    /// Adds an object, or merges the spec into the one with that name. Lists are joined, and a conflict is an error.
    pub(crate) fn merge(
        &mut self,
        origin: &Field<'_>,
        kind: &'static str,
        namespace: &str,
        name: &str,
        mut spec: Value,
    ) {
        remove_nulls(&mut spec);
        match self.objects.entry((namespace.to_owned(), kind, sanitize_name(name))) {
            Entry::Occupied(mut entry) => merge_values(origin, kind, &mut entry.get_mut().value["spec"], spec),
            Entry::Vacant(entry) => {
                let object = OutputObject::new(origin, entry.key(), spec);
                entry.insert(object);
            }
        }
    }

    /// Merges the spec into the object that is named after a service.
    pub(crate) fn configure(&mut self, origin: &Field<'_>, kind: &'static str, service: &ServiceRef, spec: Value) {
        self.merge(origin, kind, &service.namespace, &service.name, spec);
    }

    pub(crate) fn failover_policy(&mut self, origin: &Field<'_>, service: &ServiceRef, mut spec: Value) {
        spec["service"] = json!(service.name);
        self.configure(origin, "FailoverPolicy", service, spec);
    }

    /// Merges `http`, `tcp` or `tls` rules into the service's VirtualService. A rule without `match` goes last.
    pub(crate) fn virtual_service(&mut self, origin: &Field<'_>, service: &ServiceRef, mut spec: Value) {
        spec["hosts"] = json!([service.host()]);
        self.configure(origin, "VirtualService", service, spec);
    }

    /// Merges HTTP rules that need not cover all requests or have a `route`. Such requests go where another source's
    /// rule without `match` sends them, or else to the service.
    pub(crate) fn partial_routes(
        &mut self,
        origin: &Field<'_>,
        namespace: &str,
        service: &ServiceRef,
        rules: Vec<Value>,
    ) {
        if !rules.is_empty() {
            let spec = json!({"hosts": [service.host()], "http": rules});
            let name = service.object_name(namespace);
            self.merge(origin, "VirtualService", namespace, &name, spec);
            let key = (namespace.to_owned(), "VirtualService", sanitize_name(&name));
            self.partial.push((key, service.clone()));
        }
    }

    fn complete_routes(&mut self) {
        for (key, service) in &self.partial {
            let object = self.objects.get_mut(key);
            let Some(rules) = object.and_then(|object| object.value["spec"]["http"].as_array_mut()) else {
                continue;
            };
            if rules.iter().all(|rule| !rule["match"].is_null()) {
                rules.push(json!({}));
            }
            let route = rules
                .last()
                .and_then(|rule| rule.get("route").cloned())
                .unwrap_or_else(|| service.route());
            for rule in rules.iter_mut().filter(|rule| rule["route"].is_null()) {
                rule["route"] = route.clone();
            }
        }
    }

    /// Denies a namespace all external hosts but these and those of earlier calls.
    pub(crate) fn restrict_egress(&mut self, origin: &Field<'_>, namespace: &str, hosts: Vec<String>) {
        self.merge(
            origin,
            "EgressPolicy",
            namespace,
            "egress",
            json!({"default": "deny", "allow": non_empty(hosts)}),
        );
    }

    /// Merges `subsets` or a `trafficPolicy` into the service's DestinationRule.
    pub(crate) fn destination_rule(&mut self, origin: &Field<'_>, service: &ServiceRef, mut spec: Value) {
        spec["host"] = json!(service.host());
        self.configure(origin, "DestinationRule", service, spec);
    }

    /// Adds an ALLOW policy, which closes the selected workloads to everything else. In `rules`, an empty list of
    /// values matches nothing, whereas the policy itself would take it for no condition.
    pub(crate) fn allow(
        &mut self,
        origin: &Field<'_>,
        namespace: &str,
        name: &str,
        selector: &LabelMap,
        mut rules: Vec<Value>,
    ) -> &mut Value {
        rules.retain_mut(simplify_rule);
        let spec = json!({"selector": match_labels(selector), "action": "ALLOW", "rules": non_empty(rules)});
        self.add(origin, "AuthorizationPolicy", namespace, name, spec)
    }

    pub(crate) fn deny(
        &mut self,
        origin: &Field<'_>,
        namespace: &str,
        name: &str,
        selector: &LabelMap,
        rules: &[Value],
    ) {
        let spec = json!({"selector": match_labels(selector), "action": "DENY", "rules": rules});
        self.add(origin, "AuthorizationPolicy", namespace, name, spec);
    }

    /// Gives up all output, for an error after which no safe policy can be written.
    pub(crate) fn withhold(&mut self, origin: &Field<'_>, reason: impl Display) {
        origin.error(format!(
            "{reason}; nothing is printed, because the rest could allow too much"
        ));
        self.is_withheld = true;
    }

    /// ALLOW policies add up, so one mesh's default could open what another mesh closes.
    fn reject_mixed_policies(&mut self, sources: &[Source]) {
        let policies = self.objects.iter().filter(|(key, _)| key.1 == "AuthorizationPolicy");
        let mut origins: Vec<_> = policies
            .map(|(_, object)| &sources[object.origin.0])
            .filter(|source| source.mesh().is_some())
            .collect();
        origins.dedup_by_key(|source| source.mesh());
        if let Some(source) = origins.get(1) {
            self.withhold(
                &source.root().get("kind"),
                "the input has access policies of two meshes; convert each alone",
            );
        }
    }

    /// Returns the valid objects, and reports the others at their sources.
    pub(crate) fn finish(mut self, sources: &[Source]) -> Vec<Value> {
        self.complete_routes();
        self.reject_mixed_policies(sources);
        let mut objects = Vec::new();
        for ((_, kind, name), OutputObject { value, origin }) in self.objects {
            let Some(error) = find_error(&value) else {
                objects.push(value);
                continue;
            };
            let is_protecting = PROTECTING_KINDS.contains(&kind);
            self.is_withheld |= is_protecting;
            let effect = if is_protecting {
                "nothing is printed"
            } else {
                "it is left out"
            };
            let text = format!("{kind} {name} would be invalid, so {effect}: {error}");
            sources[origin.0].record(&origin.1, Severity::Error, text);
        }
        if self.is_withheld { Vec::new() } else { objects }
    }
}

impl OutputObject {
    fn new(origin: &Field<'_>, (namespace, kind, name): &ObjectKey, spec: Value) -> Self {
        let version = match *kind {
            "VirtualService" | "DestinationRule" | "ServiceEntry" | "Sidecar" => "networking.istio.io/v1",
            "EnvoyFilter" => "networking.istio.io/v1alpha3",
            "AuthorizationPolicy" | "PeerAuthentication" | "RequestAuthentication" => "security.istio.io/v1",
            "NetworkPolicy" => "networking.k8s.io/v1",
            "ConfigMap" => "v1",
            "Telemetry" => "telemetry.istio.io/v1",
            "Gateway" | "HTTPRoute" | "GRPCRoute" => "gateway.networking.k8s.io/v1",
            "TCPRoute" | "TLSRoute" => "gateway.networking.k8s.io/v1alpha2",
            "ReferenceGrant" => "gateway.networking.k8s.io/v1beta1",
            _ => "isthmus.dev/v1",
        };
        let metadata = json!({"name": name, "namespace": namespace});
        Self {
            value: json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec}),
            origin: (origin.source.index, origin.path.clone()),
        }
    }
}

/// The `selector` of a policy. Without labels, a policy selects its whole namespace.
pub(crate) fn match_labels(labels: &LabelMap) -> Option<Value> {
    (!labels.is_empty()).then(|| json!({"matchLabels": labels}))
}

pub(crate) fn non_empty<T>(items: Vec<T>) -> Option<Vec<T>> {
    (!items.is_empty()).then_some(items)
}

fn find_error(object: &Value) -> Option<String> {
    if let Err(error) = limits::check_object_size(object.to_string().len()) {
        return Some(error.to_string());
    }
    if object["kind"] == "NetworkPolicy" {
        return None;
    }
    let mut findings = parse_object(object).1.into_iter();
    let error = findings.find(|finding| finding.verdict == FindingSeverity::Refused)?;
    Some(format!("{}: {}", error.path, error.text))
}

fn sanitize_name(name: &str) -> String {
    let mut name = name
        .to_lowercase()
        .replace(|char: char| !char.is_ascii_alphanumeric() && char != '.', "-");
    name.truncate(NAME_LENGTH_MAX);
    name.trim_matches(['-', '.']).to_owned()
}

pub(crate) fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, value| !value.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}

fn merge_values(origin: &Field<'_>, key: &str, into: &mut Value, from: Value) {
    let conflict = || {
        let text = format!("conflicts with an earlier object about `{key}`; the earlier one is kept");
        origin.source.record(&origin.path, Severity::Error, text);
    };
    match (into, from) {
        (Value::Object(into), Value::Object(from)) => {
            for (key, value) in from {
                merge_values(origin, &key, into.entry(key.as_str()).or_insert(Value::Null), value);
            }
        }
        (Value::Array(into), Value::Array(from)) => {
            let is_default_route = |rule: &Value| ["http", "tcp"].contains(&key) && rule["match"].is_null();
            for item in from {
                if into.contains(&item) {
                    continue;
                }
                match is_default_route(&item) && into.iter().any(is_default_route) {
                    true => conflict(),
                    false => into.push(item),
                }
            }
            into.sort_by_key(is_default_route);
        }
        (into, from) => {
            if into.is_null() {
                *into = from;
            } else if *into != from {
                conflict();
            }
        }
    }
}

/// Removes the empty lists and maps of a policy rule. Returns false if it matches nothing.
pub(crate) fn simplify_rule(rule: &mut Value) -> bool {
    let is_empty_list = |value: &Value| value.as_array().is_some_and(Vec::is_empty);
    remove_nulls(rule);
    for (list, inner) in [("from", "source"), ("to", "operation")] {
        let Some(items) = rule[list].as_array_mut() else {
            continue;
        };
        items.retain_mut(|item| {
            item[inner].as_object_mut().is_some_and(|conditions| {
                conditions.retain(|key, values| !(key.starts_with("not") && is_empty_list(values)));
                !conditions.values().any(is_empty_list)
            })
        });
        if items.is_empty() {
            return false;
        }
        if items.iter().any(|item| item[inner] == json!({})) {
            rule[list] = Value::Null;
        }
    }
    if is_empty_list(&rule["when"]) {
        rule["when"] = Value::Null;
    }
    remove_nulls(rule);
    let mut conditions = rule["when"].as_array().into_iter().flatten();
    !conditions.any(|condition| is_empty_list(&condition["values"]))
}
