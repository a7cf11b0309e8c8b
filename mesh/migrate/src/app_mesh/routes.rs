//! Converts routes to the rules of a VirtualService. Deterministic, no I/O.

use std::{cmp::Reverse, collections::BTreeMap};

use serde_json::{Value, json};

use super::{
    nodes::VirtualNodes,
    resources::{read_duration, read_timeout},
};
use crate::{
    matching::{add_header_match, add_query_match, read_attempts, read_string_match},
    pattern::{PolicyPattern, is_policy_literal},
    source::Field,
};

/// A range becomes a list of its numbers, which must fit a regex.
const RANGE_LENGTH_MAX: u64 = 150;

#[derive(Clone)]
pub(super) struct RouteRule {
    /// Has exactly one match, except that a TCP rule may have none.
    pub(super) rule: Value,
    pub(super) is_http: bool,
    pub(super) targets: Vec<RouteTarget>,
}

impl RouteRule {
    /// Whether it matches only some requests to its port.
    pub(super) fn is_conditional(&self) -> bool {
        let mut tests = self.rule["match"][0].as_object().into_iter().flatten();
        tests.any(|(key, test)| key != "port" && *test != json!({"prefix": "/"}))
    }

    /// Whether it certainly takes all requests of a later rule.
    pub(super) fn shadows(&self, later: &Self) -> bool {
        let [own, other] = [self, later].map(|it| &it.rule["match"][0]);
        let covers_port = own["port"].is_null() || own["port"] == other["port"];
        self.is_http == later.is_http && (own == other || (covers_port && !self.is_conditional()))
    }
}

/// A value of a policy for a string match, if one matches the same.
fn to_literal_pattern(matcher: &Value) -> Option<String> {
    let literal = |kind: &str| matcher[kind].as_str().filter(|it| is_policy_literal(it));
    literal("exact")
        .map(str::to_owned)
        .or_else(|| Some(format!("{}*", literal("prefix")?)))
}

/// A node, and the requests that a route sends to it. `None` stands for all.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RouteTarget {
    /// The index of the resource.
    pub(super) node: usize,
    pub(super) port: Option<u16>,
    /// As a policy matches it.
    pub(super) path: Option<String>,
    pub(super) method: Option<String>,
    /// By name, as a policy matches them.
    pub(super) headers: BTreeMap<String, String>,
}

impl RouteTarget {
    pub(super) fn new(node: usize, port: Option<u16>) -> Self {
        Self {
            node,
            port,
            ..Self::default()
        }
    }

    fn with_match(self, conditions: &Value) -> Self {
        let pattern = conditions["uri"]["regex"]
            .as_str()
            .and_then(PolicyPattern::from_path_regex);
        let path = to_literal_pattern(&conditions["uri"])
            .filter(|it| it != "/*")
            .or(pattern.filter(|it| it.is_exact).map(|it| it.text));
        let headers = conditions["headers"].as_object().into_iter().flatten();
        // The destination may see other values for these than the caller's proxy did.
        let headers = headers.filter(|(name, _)| ![":", "host", "x-forwarded-"].iter().any(|it| name.starts_with(it)));
        Self {
            path,
            headers: headers
                .filter_map(|(name, it)| Some((name.clone(), to_literal_pattern(it)?)))
                .collect(),
            method: conditions["method"]["exact"].as_str().map(str::to_owned),
            ..self
        }
    }
}

/// Finds the route of whichever protocol, and whether that is HTTP. The short keys are those of `v1beta1`.
pub(super) fn find_protocol_route<'a>(spec: &Field<'a>) -> Option<(Field<'a>, bool)> {
    let mut keys = [
        "httpRoute",
        "http2Route",
        "grpcRoute",
        "tcpRoute",
        "http",
        "http2",
        "grpc",
        "tcp",
    ]
    .into_iter();
    let found = keys.find_map(|key| Some((spec.get(key).present()?, !key.starts_with("tcp"))));
    found.or_else(|| spec.fail("has no httpRoute, http2Route, grpcRoute or tcpRoute"))
}

/// Sorts by priority, and then puts the more specific match first.
pub(super) fn sort_routes(specs: &mut [Field<'_>]) {
    // Sorting a single route would not read its priority.
    for spec in specs.iter() {
        spec.get("priority").ignore();
    }
    specs.sort_by_cached_key(|spec| {
        let conditions = find_protocol_route(spec).map(|(route, _)| read_http_match(&route.get("match")));
        let conditions = conditions.unwrap_or_default();
        let length = conditions["uri"]["prefix"].as_str().map_or(usize::MAX, str::len);
        let count = conditions.as_object().map_or(0, serde_json::Map::len);
        (
            spec.get("priority").integer().unwrap_or(u64::MAX),
            Reverse((length, count)),
        )
    });
}

pub(super) fn read_route(nodes: &VirtualNodes<'_>, spec: &Field<'_>) -> Option<RouteRule> {
    let name = spec.get("name").text();
    let (route, is_http) = find_protocol_route(spec)?;
    let (conditions, timeout) = (
        read_http_match(&route.get("match")),
        read_timeout(&route.get("timeout")),
    );
    let (mut destinations, mut targets) = (Vec::new(), Vec::new());
    for target in route.get("action").get("weightedTargets").required().items() {
        let (weight, port) = (target.get("weight").required().integer(), target.get("port").port());
        if let Some(node) = nodes.follow(&target) {
            destinations.push(json!({"destination": node.destination(&target, port), "weight": weight}));
            targets.extend(
                (weight != Some(0)).then(|| RouteTarget::new(node.resource.index, port).with_match(&conditions)),
            );
        }
    }
    let rule = if is_http {
        let retries = route.get("retryPolicy").present().map(|it| read_retries(&it));
        json!({"name": name, "match": [conditions], "route": destinations, "timeout": timeout, "retries": retries})
    } else {
        let matches = conditions.get("port").map(|port| json!([{"port": port}]));
        json!({"match": matches, "route": destinations})
    };
    spec.is_clean().then_some(RouteRule { rule, is_http, targets })
}

/// Reads the match of a route or gateway route. The result always has a `uri`.
pub(super) fn read_http_match(field: &Field<'_>) -> Value {
    let mut conditions = json!({"uri": {"prefix": field.get("prefix").text().unwrap_or("/")}});
    if let Some(path) = field.get("path").present() {
        conditions["uri"] = read_string_match(&path);
    }
    if let Some(service) = field.get("serviceName").text() {
        conditions["uri"] = match field.get("methodName").text() {
            Some(method) => json!({"exact": format!("/{service}/{method}")}),
            None => json!({"prefix": format!("/{service}/")}),
        };
    }
    for key in ["method", "scheme"] {
        if let Some(text) = field.get(key).text() {
            conditions[key] = json!({"exact": text});
        }
    }
    if let Some(host) = field.get("hostname").present() {
        conditions["authority"] = read_string_match(&host);
    }
    if let Some(port) = field.get("port").port() {
        conditions["port"] = json!(port);
    }
    for header in field
        .get("headers")
        .items()
        .into_iter()
        .chain(field.get("metadata").items())
    {
        let matcher = header.get("match");
        let range = matcher.get("range").present().and_then(|it| read_range(&it));
        add_header_match(
            &mut conditions,
            &header,
            range.unwrap_or_else(|| read_string_match(&matcher)),
        );
    }
    for parameter in field.get("queryParameters").items() {
        add_query_match(&mut conditions, &parameter, read_string_match(&parameter.get("match")));
    }
    if conditions.to_string().contains("${") {
        field.error("has a parameter without a value; pass --parameter");
    }
    conditions
}

fn read_range(range: &Field<'_>) -> Option<Value> {
    let (start, end) = (
        range.get("start").required().integer()?,
        range.get("end").required().integer()?,
    );
    if !(1..=RANGE_LENGTH_MAX).contains(&end.saturating_sub(start)) {
        return range.fail(format!(
            "is empty or has over {RANGE_LENGTH_MAX} numbers; write a regex"
        ));
    }
    let numbers: Vec<String> = (start..end).map(|number| number.to_string()).collect();
    Some(json!({"regex": format!("0*({})", numbers.join("|"))}))
}

fn read_retries(policy: &Field<'_>) -> Value {
    let mut conditions: Vec<&str> = Vec::new();
    for key in ["httpRetryEvents", "tcpRetryEvents", "grpcRetryEvents"] {
        conditions.extend(policy.get(key).texts().into_iter().map(|event| match event {
            "server-error" => "5xx",
            "client-error" => "retriable-4xx",
            "stream-error" => "refused-stream",
            "connection-error" => "connect-failure",
            same => same,
        }));
    }
    let millis = policy
        .get("perRetryTimeoutMillis")
        .integer()
        .map(|it| format!("{it}ms"));
    let timeout = read_duration(&policy.get("perRetryTimeout")).or(millis);
    match read_attempts(&policy.get("maxRetries").required()).filter(|it| *it > 0 && !conditions.is_empty()) {
        Some(attempts) => json!({"attempts": attempts, "perTryTimeout": timeout, "retryOn": conditions.join(",")}),
        None => json!({"attempts": 0}),
    }
}
