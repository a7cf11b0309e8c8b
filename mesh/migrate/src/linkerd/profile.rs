//! Converts a ServiceProfile to a VirtualService. Deterministic, no I/O.

use serde_json::{Map, Value, json};

use crate::{
    input::Input,
    output::{Output, non_empty},
    source::{Field, Source},
};

/// `any` inside `all` multiplies the matches of a route.
const MATCHES_MAX: usize = 64;

type RouteMatch = Map<String, Value>;

pub(super) fn convert_profile(input: &Input<'_>, output: &mut Output, source: &Source) {
    let (spec, namespace) = (source.spec(), source.namespace());
    let Some(service) = input.resolve_host(source.name(), namespace) else {
        return spec
            .error("is for a host outside the cluster; pass --service HOST=SERVICE.NAMESPACE if it is a service");
    };
    if service.namespace != namespace {
        spec.note(format!("applies only to callers in {namespace}"));
    }
    // Later routes would take the requests of one that is left out, and could retry them.
    let rules: Vec<_> = spec.get("routes").items().iter().map(read_route).collect();
    let mut rules: Vec<_> = rules.into_iter().map_while(|rule| rule).collect();
    let destinations = spec.get("dstOverrides").items();
    let destinations = destinations.iter().map(|item| read_destination(input, item));
    let route = destinations.collect::<Option<Vec<_>>>().and_then(non_empty);
    rules.extend(route.map(|route| json!({"route": route})));
    output.partial_routes(&spec, namespace, &service, rules);
    spec.get("opaquePorts")
        .note_if_present("is left out; set appProtocol: tcp on these ports of the Service");
    if let Some(budget) = spec.get("retryBudget").present() {
        budget.note("limits concurrent retries, not retries within `ttl`");
        budget.get("ttl").ignore();
        let percent = budget
            .get("retryRatio")
            .number()
            .map(|ratio| (ratio * 100.0).round().min(100.0));
        let limits = json!({"percent": percent, "minRetryConcurrency": budget.get("minRetriesPerSecond").integer()});
        let rule = json!({"host": service.host(), "trafficPolicy": {"retryBudget": limits}});
        output.merge(
            &budget,
            "DestinationRule",
            namespace,
            &service.object_name(namespace),
            rule,
        );
    }
}

fn read_destination(input: &Input<'_>, item: &Field<'_>) -> Option<Value> {
    let (authority, weight) = (
        item.get("authority").required().text()?,
        item.get("weight").required().thousandths()?,
    );
    let (host, port) = match authority.split_once(':') {
        Some((host, port)) => (host, Some(json!({"number": port.parse::<u16>().unwrap_or_default()}))),
        None => (authority, None),
    };
    let service = input.resolve_host(host, item.source.namespace());
    let service = service.or_else(|| item.fail("is not a service; pass --service HOST=SERVICE.NAMESPACE"))?;
    Some(json!({"destination": {"host": service.host(), "port": port}, "weight": weight}))
}

fn read_route(route: &Field<'_>) -> Option<Value> {
    let (condition, retryable) = (route.get("condition").required(), route.get("isRetryable"));
    let mut retries = json!({"attempts": 0});
    if retryable.is_true() {
        retryable.note("retries twice at most, not until the budget is spent");
        retries = json!({"attempts": 2, "retryOn": "5xx"});
    }
    route
        .get("responseClasses")
        .note_if_present("is left out: 5xx responses count as failures");
    let (name, timeout) = (route.get("name").text(), route.get("timeout").duration());
    let Some(matches) = read_condition(&condition).filter(|_| condition.is_clean()) else {
        return condition.fail(
            "is left out with all later routes: a match has one path and one method, and cannot be empty or negated",
        );
    };
    Some(json!({"name": name, "match": matches, "timeout": timeout, "retries": retries}))
}

fn read_condition(condition: &Field<'_>) -> Option<Vec<RouteMatch>> {
    let mut own = RouteMatch::new();
    for (from, to, kind) in [("pathRegex", "uri", "regex"), ("method", "method", "exact")] {
        own.extend(
            condition
                .get(from)
                .text()
                .map(|text| (to.to_owned(), json!({kind: text}))),
        );
    }
    let read_all = |key: &str| {
        condition
            .get(key)
            .items()
            .iter()
            .map(read_condition)
            .collect::<Option<Vec<_>>>()
    };
    let mut matches = vec![own];
    for alternatives in read_all("all")?.into_iter().chain(non_empty(read_all("any")?.concat())) {
        for one in std::mem::take(&mut matches) {
            for other in &alternatives {
                if matches.len() == MATCHES_MAX || other.keys().any(|key| one.contains_key(key)) {
                    return None;
                }
                matches.push(one.clone().into_iter().chain(other.clone()).collect());
            }
        }
    }
    matches.iter().all(|one| !one.is_empty()).then_some(matches)
}
