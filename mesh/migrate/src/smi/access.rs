//! Converts a TrafficTarget to a policy for each workload of its destination. Deterministic, no I/O.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{
    read_account,
    route_group::{find_route, read_matches, read_ports},
    select_account,
};
use crate::{
    input::{Input, Workload, peek_items},
    names::{LabelMap, selects},
    output::Output,
    source::Field,
};

/// `None` for all ports.
type PortSet = Option<BTreeSet<u16>>;

fn intersect(one: PortSet, other: PortSet) -> PortSet {
    one.into_iter().chain(other).reduce(|one, other| &one & &other)
}

pub(super) fn convert_target(input: &Input<'_>, output: &mut Output, spec: &Field<'_>, is_dry_run: bool) {
    let (namespace, destination) = (spec.source.namespace(), spec.get("destination"));
    let account = read_account(&destination);
    if account.as_ref().is_some_and(|account| account.namespace != namespace) {
        destination.error("is in another namespace, so OSM ignores the target; move the target there");
    }
    let principals = spec.get("sources").read_items(|it| Some(read_account(it)?.principal()));
    let (http, ports) = read_rules(input, &spec.get("specs").present().unwrap_or_else(|| spec.get("rules")));
    let ports = intersect(ports, destination.get("port").port().map(|port| BTreeSet::from([port])));
    let Some(account) = account.filter(|_| spec.is_clean()) else {
        return;
    };
    for selector in select_account(input, &destination, &account) {
        let ports = restrict_to_services(input, &destination, &selector, ports.clone(), http.is_some());
        let ports: Option<Vec<_>> = ports.map(|ports| ports.iter().map(u16::to_string).collect());
        let mut rules = http.clone().unwrap_or_else(|| vec![json!({"to": [{}]})]);
        for rule in &mut rules {
            rule["from"] = json!([{"source": {"principals": principals}}]);
            rule["to"][0]["operation"]["ports"] = json!(ports);
        }
        if is_dry_run {
            spec.note("becomes a dry run, because permissive mode does not enforce it");
            let name = format!("{}-dry-run", spec.source.name());
            let policy = output.allow(spec, namespace, &name, &selector, rules);
            policy["metadata"]["annotations"] = json!({"istio.io/dry-run": "true"});
        } else {
            output.allow(spec, namespace, spec.source.name(), &selector, rules);
        }
    }
}

/// Returns the HTTP rules, if the target has any, and its ports.
fn read_rules(input: &Input<'_>, rules: &Field<'_>) -> (Option<Vec<Value>>, PortSet) {
    let (mut http, mut tcp) = (None::<Vec<Value>>, Vec::new());
    if rules.items().is_empty() {
        rules.error("is missing, so OSM ignores the target; name an HTTPRouteGroup or TCPRoute");
    }
    for rule in rules.items() {
        match rule.get("kind").text() {
            Some("TCPRoute") => tcp.extend(find_route(input, &rule, "TCPRoute").map(read_ports)),
            Some("HTTPRouteGroup") => http.get_or_insert_default().extend(read_http_rule(input, &rule)),
            _ => rule.error("is not an HTTPRouteGroup or TCPRoute, so the target allows nothing"),
        }
    }
    if http.as_ref().is_some_and(Vec::is_empty) {
        rules.error("has no match that could be converted, so the target allows nothing");
    }
    if tcp.is_empty() {
        return (http, None);
    }
    if http.is_some() {
        rules.note(
            "allows the HTTP routes on the TCP routes' ports; to allow each alone, as OSM does, split the target",
        );
    }
    let lists: Option<Vec<Vec<u16>>> = tcp.into_iter().collect();
    (http, lists.map(|lists| lists.into_iter().flatten().collect()))
}

fn read_http_rule(input: &Input<'_>, rule: &Field<'_>) -> Vec<Value> {
    let matches = find_route(input, rule, "HTTPRouteGroup")
        .map(read_matches)
        .unwrap_or_default();
    let (names, mut rules) = (rule.get("matches"), Vec::new());
    if names.items().is_empty() {
        names.error("is missing, which means no match in OSM and all in the SMI standard; list them");
    }
    for name in names.texts() {
        match matches
            .iter()
            .rfind(|one| one.name == name)
            .and_then(|one| one.to_policy_rule(input))
        {
            Some(rule) => rules.push(rule),
            None => names.note(format!("{name} allows nothing, because it is missing or has an error")),
        }
    }
    rules
}

/// OSM opens only the ports of Services: those declared as TCP for a TCPRoute, and the others for HTTP routes.
fn restrict_to_services(
    input: &Input<'_>,
    destination: &Field<'_>,
    selector: &LabelMap,
    ports: PortSet,
    is_http: bool,
) -> PortSet {
    let workloads = input
        .select_workloads(destination.source.namespace(), selector)
        .into_iter();
    let served = workloads
        .map(|workload| find_served_ports(input, workload, is_http))
        .fold(None, intersect);
    if served.is_none() {
        destination
            .note("has no Service in the input, so all its ports count, as in the SMI standard; for OSM, add it");
    }
    let allowed = intersect(ports.clone(), served);
    if (ports.is_some() && allowed != ports) || allowed == Some(BTreeSet::new()) {
        destination.note("is allowed only on ports whose Service declares the protocol of the rules, as in OSM");
    }
    allowed
}

fn find_served_ports(input: &Input<'_>, workload: &Workload<'_>, is_http: bool) -> PortSet {
    let mut served: PortSet = None;
    for service in input
        .services
        .iter()
        .filter(|service| service.id.namespace == workload.namespace)
    {
        if service.selector.is_empty() || !selects(&service.selector, &workload.labels) {
            continue;
        }
        let served = served.get_or_insert_default();
        for port in peek_items(&service.source.spec().peek()["ports"]) {
            let is_named_tcp = port["name"].as_str().is_some_and(|name| name.starts_with("tcp-"));
            let is_tcp = port["appProtocol"]
                .as_str()
                .map_or(is_named_tcp, |protocol| protocol.starts_with("tcp"));
            match port.get("targetPort").unwrap_or(&port["port"]) {
                _ if is_tcp == is_http => {}
                Value::String(name) => served.extend(workload.named_ports(name)),
                number => served.extend(number.as_u64().and_then(|number| u16::try_from(number).ok())),
            }
        }
    }
    served
}
