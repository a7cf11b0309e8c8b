//! Converts routes on Services, and the annotations for retries, timeouts and circuit breaking. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::{find_routes, grpc_routes};
use crate::{
    detect::SourceMesh,
    input::{Input, Service, peek_items},
    matching::read_attempts,
    names::ServiceRef,
    output::Output,
    source::{Field, Source},
};

/// The `retry.linkerd.io` annotations of a route or Service.
struct RetryAnnotations<'a> {
    /// Statuses, ranges and classes.
    http: Vec<&'a str>,
    grpc: Field<'a>,
    attempts: u64,
    timeout: Option<String>,
}

impl<'a> RetryAnnotations<'a> {
    fn read(source: &'a Source) -> Option<Self> {
        let fields = ["http", "grpc", "limit", "timeout"]
            .map(|key| source.annotations().get(&format!("retry.linkerd.io/{key}")));
        if !fields.iter().any(Field::is_some) {
            return None;
        }
        let [http, grpc, limit, timeout] = fields;
        if split_list(&http).into_iter().any(|word| parse_statuses(word).is_none()) {
            http.error("is not a list of 5xx, gateway-error, and statuses or ranges from 400 to 599");
        }
        Some(Self {
            http: split_list(&http),
            grpc,
            attempts: read_attempts(&limit).unwrap_or(1),
            timeout: timeout.duration(),
        })
    }

    fn statuses(&self) -> BTreeSet<u16> {
        self.http
            .iter()
            .filter_map(|word| parse_statuses(word))
            .flatten()
            .collect()
    }

    fn to_istio(&self) -> Value {
        let mut conditions = vec!["connect-failure".to_owned()];
        match self.http[..] {
            [class @ ("5xx" | "gateway-error")] => conditions.push(class.to_owned()),
            _ => conditions.extend(self.statuses().iter().map(u16::to_string)),
        }
        conditions.extend(split_list(&self.grpc).into_iter().map(str::to_owned));
        json!({"attempts": self.attempts, "perTryTimeout": self.timeout, "retryOn": conditions.join(",")})
    }
}

fn split_list<'a>(field: &Field<'a>) -> Vec<&'a str> {
    field
        .text()
        .into_iter()
        .flat_map(|text| text.split(','))
        .map(str::trim)
        .collect()
}

fn parse_statuses(word: &str) -> Option<std::ops::RangeInclusive<u16>> {
    let (first, last) = match word {
        // The registered ones: an HTTPRoute must list each.
        "5xx" => ("500", "511"),
        "gateway-error" => ("502", "504"),
        _ => word.split_once('-').unwrap_or((word, word)),
    };
    let (first, last) = (first.parse::<u16>().ok()?, last.parse::<u16>().ok()?);
    (first >= 400 && first <= last && last <= 599).then_some(first..=last)
}

fn read_timeout(source: &Source) -> Option<String> {
    source.annotations().get("timeout.linkerd.io/request").duration()
}

pub(super) fn convert_routes(input: &Input<'_>, output: &mut Output) {
    let profiles = input.of_kind("linkerd.io", "ServiceProfile").into_iter();
    let profiled: BTreeSet<_> = profiles
        .filter(|profile| !peek_items(&profile.spec().peek()["routes"]).is_empty())
        .filter_map(|profile| {
            input
                .resolve_host(profile.name(), "")
                .filter(|id| id.namespace == profile.namespace())
        })
        .collect();
    let mut routed = profiled.clone();
    let mut parents = BTreeMap::<_, Vec<_>>::new();
    for route in find_routes(input, "Service") {
        if !["HTTPRoute", "GRPCRoute"].contains(&route.kind()) {
            continue;
        }
        route.attribute_to(SourceMesh::Linkerd);
        for parent in route.spec().get("parentRefs").items() {
            let namespace = parent.namespace();
            let id = ServiceRef::new(namespace, parent.get("name").text().unwrap_or_default());
            if profiled.contains(&id) {
                parent.note("is left out: the Service has a ServiceProfile, which Linkerd uses instead");
            } else {
                parents.entry((route.namespace(), id.clone())).or_default().push(parent);
            }
            routed.extend((namespace == route.namespace()).then_some(id));
        }
    }
    for ((namespace, id), parents) in &parents {
        convert_service_routes(input, output, namespace, id, parents);
    }
    for route in find_routes(input, "Service") {
        route.spec().ignore();
    }
    for service in &input.services {
        convert_failure_accrual(output, service);
        if routed.contains(&service.id) {
            continue;
        }
        let retries = RetryAnnotations::read(service.source).map(|retries| retries.to_istio());
        let timeout = read_timeout(service.source);
        if retries.is_some() || timeout.is_some() {
            let rules = vec![json!({"retries": retries, "timeout": timeout})];
            output.partial_routes(&service.source.annotations(), &service.id.namespace, &service.id, rules);
        }
    }
}

/// The retries and timeout of a route, which default to those of its Service.
fn read_settings<'a>(
    route: &'a Source,
    service: Option<&Service<'a>>,
) -> (Option<RetryAnnotations<'a>>, Option<String>) {
    let service = service.map(|service| service.source);
    (
        RetryAnnotations::read(route).or(service.and_then(RetryAnnotations::read)),
        read_timeout(route).or(service.and_then(read_timeout)),
    )
}

/// Converts one namespace's routes for a Service. They do not merge with a VirtualService, so if one GRPCRoute needs
/// that kind, all do.
fn convert_service_routes(
    input: &Input<'_>,
    output: &mut Output,
    namespace: &str,
    id: &ServiceRef,
    parents: &[Field<'_>],
) {
    let (service, mut rules) = (input.service(id), Vec::new());
    let mut rewritten: Vec<_> = parents
        .iter()
        .filter(|parent| parent.source.kind() == "GRPCRoute")
        .collect();
    if rewritten
        .iter()
        .all(|parent| matches!(read_settings(parent.source, service), (None, None)))
    {
        rewritten.clear();
    }
    for parent in &rewritten {
        let (retries, timeout) = read_settings(parent.source, service);
        let settings = json!({"retries": retries.as_ref().map(RetryAnnotations::to_istio), "timeout": timeout});
        rules.extend(grpc_routes::read_rules(parent, id, &settings));
        if !(parent.is_clean() && parent.source.spec().get("rules").is_clean()) {
            rules.clear();
            parent.error("stays a GRPCRoute, so the Service's gRPC routes get no retries or timeouts");
            break;
        }
    }
    if rules.is_empty() {
        rewritten.clear();
    }
    if let Some(first) = rewritten.first() {
        rules.sort_by_key(|(precedence, _)| *precedence);
        let rules: Vec<_> = rules.into_iter().map(|(_, rule)| rule).collect();
        let spec = json!({"hosts": [id.host()], "http": rules});
        output.merge(first, "VirtualService", namespace, &id.object_name(namespace), spec);
    }
    for parent in parents {
        let route = parent.source;
        let kind = if route.kind() == "GRPCRoute" {
            "GRPCRoute"
        } else {
            "HTTPRoute"
        };
        let covers = |port: &Value| {
            rewritten
                .iter()
                .any(|other| [&Value::Null, port].contains(&&other.peek()["port"]))
        };
        if covers(&parent.peek()["port"]) {
            parent.note(
                "is replaced by a VirtualService with the port's GRPCRoutes, retries and timeouts; delete this route, \
                 because the older object applies",
            );
            continue;
        }
        if !rewritten.is_empty() && parent.peek()["port"].is_null() {
            parent.error("could hide the VirtualService for the Service's GRPCRoutes; write its port");
        }
        for reference in split_by_port(parent, service) {
            output.add(
                &route.spec(),
                kind,
                namespace,
                route.name(),
                build_route(route, &reference, service),
            );
        }
    }
}

/// A rule without backends goes to its parent, and a backend needs a port. Such a route is written for each port.
fn split_by_port(parent: &Field<'_>, service: Option<&Service<'_>>) -> Vec<Value> {
    let (reference, rules) = (parent.peek(), peek_items(&parent.source.spec().peek()["rules"]));
    let has_backends = !rules.is_empty() && rules.iter().all(|rule| !rule["backendRefs"].is_null());
    if has_backends || reference["kind"] != "Service" || !reference["port"].is_null() {
        return vec![reference.clone()];
    }
    let ports = service
        .map(|service| peek_items(&service.source.spec().peek()["ports"]))
        .unwrap_or_default();
    if ports.is_empty() {
        parent.error("has no port; write one, or add the Service to the input");
    }
    let with_port = |port: &Value| {
        let mut reference = reference.clone();
        reference["port"] = port["port"].clone();
        reference
    };
    ports.iter().map(with_port).collect()
}

/// Copies a route for one parent, whose annotations are its defaults. The rule parser checks the copied fields.
fn build_route(route: &Source, parent: &Value, service: Option<&Service<'_>>) -> Value {
    let (retries, timeout) = read_settings(route, service);
    let is_http = route.kind() == "HTTPRoute";
    let mut spec = route.spec().peek().clone();
    spec["parentRefs"] = json!([parent]);
    if spec["rules"].is_null() {
        spec["rules"] = json!([{}]);
    }
    for rule in spec["rules"]
        .as_array_mut()
        .into_iter()
        .flatten()
        .filter(|rule| rule.is_object())
    {
        let redirects = peek_items(&rule["filters"])
            .iter()
            .any(|filter| filter["type"] == "RequestRedirect");
        if rule["backendRefs"].is_null() && !redirects {
            rule["backendRefs"] =
                json!([{"name": parent["name"], "namespace": parent["namespace"], "port": parent["port"]}]);
        }
        let per_try = retries.as_ref().and_then(|retries| retries.timeout.as_ref());
        for (key, value) in [("request", timeout.as_ref()), ("backendRequest", per_try)] {
            let is_unset = rule["timeouts"]
                .as_object()
                .map_or(rule["timeouts"].is_null(), |set| !set.contains_key(key));
            if is_http && is_unset && value.is_some() {
                rule["timeouts"][key] = json!(value);
            }
        }
        if let Some(retries) = retries.as_ref().filter(|_| is_http) {
            rule["retry"] = json!({"attempts": retries.attempts, "codes": retries.statuses()});
        }
    }
    spec
}

fn convert_failure_accrual(output: &mut Output, service: &Service<'_>) {
    let get = |suffix: &str| {
        service
            .source
            .annotations()
            .get(&format!("balancer.linkerd.io/failure-accrual{suffix}"))
    };
    match get("").text() {
        None => {}
        Some("consecutive") => {
            get("").note("the ejection time grows linearly up to 300 s, not exponentially");
            // Linkerd's defaults.
            let failures = get("-consecutive-max-failures").integer().unwrap_or(7);
            let penalty = get("-consecutive-min-penalty")
                .duration()
                .unwrap_or_else(|| "1s".to_owned());
            let detection =
                json!({"consecutive5xxErrors": failures, "baseEjectionTime": penalty, "maxEjectionPercent": 100});
            output.destination_rule(
                &get(""),
                &service.id,
                json!({"trafficPolicy": {"outlierDetection": detection}}),
            );
        }
        Some(_) => get("").error("is not converted: only `consecutive` has an equivalent"),
    }
}
