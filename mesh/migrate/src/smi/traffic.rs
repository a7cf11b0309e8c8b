//! Converts TrafficSplits, and OSM's retries and upstream settings. Deterministic, no I/O.

use serde_json::{Value, json};

use super::{
    rate_limit::convert_rate_limits,
    read_account,
    route_group::{GroupMatch, find_route, read_matches},
    select_account,
};
use crate::{input::Input, matching::read_attempts, names::ServiceRef, output::Output, source::Field};

fn read_service(input: &Input<'_>, field: &Field<'_>, namespace: &str) -> Option<ServiceRef> {
    let service = input.resolve_host(field.required().text()?, namespace);
    service.or_else(|| field.fail("is not the name of a Service; pass --service NAME=SERVICE.NAMESPACE"))
}

pub(super) fn convert_split(input: &Input<'_>, output: &mut Output, spec: &Field<'_>) {
    let (namespace, mut matches) = (spec.source.namespace(), Vec::new());
    let mut backends: Vec<(ServiceRef, u64)> = Vec::new();
    for backend in spec.get("backends").required().items() {
        let service = read_service(input, &backend.get("service"), namespace);
        backends.extend(service.zip(backend.get("weight").required().thousandths()));
    }
    let unit = if backends.iter().all(|(_, weight)| weight.is_multiple_of(1000)) {
        1000
    } else {
        1
    };
    let route = backends
        .iter()
        .map(|(service, weight)| json!({"destination": {"host": service.host()}, "weight": weight / unit}));
    let route: Vec<Value> = route.collect();
    for reference in spec.get("matches").items() {
        reference.ignore_keys(&["apiGroup", "kind"]);
        let group = find_route(input, &reference, "HTTPRouteGroup").map(read_matches);
        if group.as_ref().is_some_and(Vec::is_empty) {
            reference.error("has no valid match, so the split is left out");
        }
        matches.extend(group.iter().flatten().map(GroupMatch::to_route_match));
    }
    let Some(service) = read_service(input, &spec.get("service"), namespace).filter(|_| spec.is_clean()) else {
        return;
    };
    if input
        .service(&service)
        .is_some_and(|service| service.selector.is_empty())
    {
        spec.get("service")
            .note("has no selector; give it one that selects the backends' pods, so that the mesh knows it");
    }
    if service.namespace != namespace {
        spec.get("service")
            .error("is in another namespace; move the split there");
    } else if matches.is_empty() {
        output.virtual_service(
            spec,
            &service,
            json!({"http": [{"route": route}], "tcp": [{"route": route}]}),
        );
    } else {
        output.partial_routes(
            spec,
            namespace,
            &service,
            vec![json!({"match": matches, "route": route})],
        );
    }
}

pub(super) fn convert_retry(input: &Input<'_>, output: &mut Output, spec: &Field<'_>) {
    let (source, policy, mut matches) = (spec.get("source"), spec.get("retryPolicy").required(), Vec::new());
    let retries = json!({
        "attempts": read_attempts(&policy.get("numRetries")).unwrap_or(1),
        "retryOn": policy.get("retryOn").text().map(|conditions| conditions.replace(' ', "")),
        "perTryTimeout": policy.get("perTryTimeout").duration(),
        "backoff": policy.get("retryBackoffBaseInterval").duration(),
    });
    if let Some(account) = read_account(&source) {
        let selectors = select_account(input, &source, &account).into_iter();
        matches.extend(selectors.map(|labels| json!({"sourceNamespace": account.namespace, "sourceLabels": labels})));
    }
    policy.note("applies whatever enableRetryPolicy says, except to requests that a TrafficSplit's `matches` take");
    for destination in spec.get("destinations").required().items() {
        destination.get("kind").ignore();
        let namespace = destination.namespace();
        if let Some(service) = read_service(input, &destination.get("name"), namespace).filter(|_| !matches.is_empty())
        {
            output.partial_routes(
                spec,
                &service.namespace,
                &service,
                vec![json!({"match": matches, "retries": retries})],
            );
        }
    }
}

pub(super) fn convert_upstream_setting(input: &Input<'_>, output: &mut Output, spec: &Field<'_>) {
    let service = read_service(input, &spec.get("host"), spec.source.namespace());
    let Some(service) = service.filter(|service| service.namespace == spec.source.namespace()) else {
        return spec.error("is left out: it is not for a Service of its namespace");
    };
    if let Some(settings) = spec.get("connectionSettings").present() {
        let tcp = settings.get("tcp").present().map(|tcp| {
            json!({"maxConnections": tcp.get("maxConnections").integer(), "connectTimeout": tcp.get("connectTimeout").duration()})
        });
        let http = settings.get("http").present().map(|http| {
            json!({
                "http2MaxRequests": http.get("maxRequests").integer(),
                "http1MaxPendingRequests": http.get("maxPendingRequests").integer(),
                "maxRequestsPerConnection": http.get("maxRequestsPerConnection").integer(),
                "maxRetries": http.get("maxRetries").integer(),
            })
        });
        output.destination_rule(
            &settings,
            &service,
            json!({"trafficPolicy": {"connectionPool": {"tcp": tcp, "http": http}}}),
        );
    }
    convert_rate_limits(input, output, spec, &service);
}
