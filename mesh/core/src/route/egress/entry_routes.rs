//! Merges the Gateway API routes of each ServiceEntry into the equivalent of one VirtualService for its hosts.
//! Deterministic, no I/O.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use crate::{
    model::Namespace,
    route::ClientAttributes,
    rules::{ParsedObject, RouteMatch, RouteParent, RouteRule, RouteSet, RuleHost, Spec, access::is_root_namespace},
    view::View,
};

/// Returns one object for each ServiceEntry that has routes. It has the ID of the oldest route.
pub(super) fn attach_to_entries(view: &View, client: &ClientAttributes) -> Vec<Arc<ParsedObject>> {
    let attached = view
        .local_objects()
        .filter(|it| it.rule.routes().is_some_and(|routes| !routes.entry_parents.is_empty()));
    let mut by_entry = BTreeMap::new();
    for parsed in ParsedObject::oldest_first(attached) {
        let Spec::Routes(routes) = &parsed.rule else { continue };
        let id = &parsed.object.id;
        if crosses_tenant(view, id.namespace(), routes, client) {
            continue;
        }
        for (name, port) in &routes.entry_parents {
            let (oldest, rules) = by_entry.entry((id.namespace(), name)).or_insert((parsed, Vec::new()));
            for mut rule in routes.rules.iter().flat_map(|rule| split_matches(rule, *port)) {
                if oldest.object.id != *id {
                    rule.name = format!("merged with {id}, {}", rule.name);
                }
                rules.push(Arc::new(rule));
            }
        }
    }
    by_entry
        .into_iter()
        .filter_map(|((_, name), (oldest, rules))| build_routes(view, name, oldest, rules))
        .collect()
}

/// Whether a route in a tenant's namespace would act on an outside client, or lead to another tenant. Earlier releases
/// ignored these parents, so they let a tenant's operator store such a route.
fn crosses_tenant(view: &View, owner: &Namespace, routes: &RouteSet, client: &ClientAttributes) -> bool {
    let find_tenant = |it: &Namespace| {
        view.tenant_of(it)
            .filter(|_| !is_root_namespace(it))
            .map(|tenant| &tenant.id)
    };
    let Some(tenant) = find_tenant(owner) else {
        return false;
    };
    let hosts = routes.rules.iter().flat_map(|rule| rule.destination_hosts());
    let mut reached = hosts.filter_map(|host| find_tenant(host.service()?.namespace()));
    reached.any(|it| it != tenant) || client.namespace.as_ref().and_then(find_tenant) != Some(tenant)
}

/// Returns a rule for each match, because the Gateway API orders matches one by one.
fn split_matches(rule: &RouteRule, port: Option<u16>) -> Vec<RouteRule> {
    let catch_all = rule.matches.is_empty().then(RouteMatch::default);
    let build = |mut test: RouteMatch| {
        test.scope.port = port;
        RouteRule {
            matches: vec![test],
            ..rule.clone()
        }
    };
    rule.matches.iter().cloned().chain(catch_all).map(build).collect()
}

fn build_routes(
    view: &View,
    entry_name: &str,
    oldest: &ParsedObject,
    mut rules: Vec<Arc<RouteRule>>,
) -> Option<Arc<ParsedObject>> {
    let parent = view.local_object("ServiceEntry", oldest.object.id.namespace(), entry_name)?;
    let Spec::Outside(entry) = &parent.rule else {
        return None;
    };
    let hosts = entry.hosts.iter().map(|host| match host.starts_with('*') {
        true => RuleHost::Wildcard(host.clone()),
        false => RuleHost::Outside(host.clone()),
    });
    rules.sort_by_key(|rule| Reverse(rule.matches.first().map(RouteMatch::specificity)));
    let mut merged = oldest.clone();
    merged.rule = Spec::Routes(RouteSet {
        parents: hosts.map(|host| RouteParent { host, port: None }).collect(),
        clients: entry.clients.clone(),
        rules,
        ..oldest.rule.routes()?.clone()
    });
    Some(Arc::new(merged))
}
