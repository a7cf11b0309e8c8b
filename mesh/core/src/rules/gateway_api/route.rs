//! Parsing shared by all Gateway API routes: parents, backends and header matches. The most specific match
//! across all routes of a service wins. Deterministic, no I/O.

use std::sync::Arc;

use http::{HeaderName, StatusCode};

use super::{
    fields::{
        CORE_GROUP, MCS_GROUP, describe_kind, read_destination, read_header_name, read_host_pattern,
        read_namespaced_name, read_service,
    },
    filters::{FilterLocation, RouteFilters},
};
use crate::{
    model::Namespace,
    rules::{
        DirectResponse, HeaderOrder, ObjectMetadata, RouteAction, RouteBackend, RouteMergeMode, RouteParent, RouteRule,
        RouteSet, RuleHost, SpecField, StringMatcher,
        gateway::{GatewayBinding, GatewayParent, GatewayParentKind},
        routing::fields::format_rule_name,
    },
};

/// The API group of the Gateway API.
pub(in crate::rules) const GROUP: &str = "gateway.networking.k8s.io";
const MATCHES_MAX: usize = 128;
const WEIGHT_MAX: u32 = 1_000_000;

/// Parses a route's `spec`. `read_rule` parses one rule, given its display name.
pub(super) fn read_route_set(
    spec: &SpecField<'_>,
    metadata: &ObjectMetadata,
    read_rule: impl Fn(&SpecField<'_>, String) -> RouteRule,
) -> RouteSet {
    spec.get("useDefaultGateways")
        .warn_if_present("is not supported: routes apply to what parentRefs names");
    let refs = spec.get("parentRefs");
    let fields = refs.items_up_to(32);
    reject_duplicate_parents(&fields);
    let own = &metadata.namespace;
    let (mut parents, mut gateways, mut entries) = (Vec::new(), Vec::new(), Vec::new());
    for (index, field) in fields.iter().enumerate() {
        match find_gateway_kind(field) {
            Some(kind) => gateways.extend(read_gateway_parent(field, index, kind, own)),
            None if is_service_entry(field) => entries.extend(read_entry_parent(field, own)),
            None => parents.extend(read_parent(field, own)),
        }
    }
    let gateways = read_binding(spec, metadata, gateways);
    if !refs.is_some() {
        refs.warn_keep_checking(
            "is missing, so the rules apply to nothing; name a service, with group \"\" and kind Service",
        );
    }
    let (rules, mut names, mut matches) = (spec.get("rules"), Vec::new(), 0);
    let read = rules.items_up_to(16).into_iter().enumerate().map(|(at, rule)| {
        matches += rule.get("matches").items_up_to(64).len(); if matches!(metadata.kind.as_str(), "TCPRoute" | "TLSRoute") { rule.get("matches").warn_if_present("has no effect: the rule takes every connection"); }
        let name = rule.get("name").text();
        if name.is_some_and(|name| names.contains(&name)) {
            rule.get("name").reject("duplicates the name of an earlier rule");
        }
        names.extend(name);
        let text = "is not supported; write a DestinationRule with loadBalancer.consistentHash.httpCookie";
        rule.get("sessionPersistence").warn_if_present(text);
        let read = read_rule(&rule, format_rule_name(at, name));
        if read.external_auth.is_some() && !parents.is_empty() {
            rule.get("filters").reject(
                "has ExternalAuth, which only Gateways apply; for a service, write an AuthorizationPolicy with action CUSTOM",
            );
        }
        Arc::new(read)
    });
    let read: Vec<_> = read.collect();
    if !entries.is_empty() && read.iter().any(|rule| rule.external_auth.is_some()) {
        rules.reject_unless_stored("has ExternalAuth, which only Gateways apply; remove the ServiceEntry parent");
        entries.clear();
    }
    if matches > MATCHES_MAX {
        rules.reject(format!("has {matches} matches; at most {MATCHES_MAX} are allowed"));
    }
    RouteSet {
        parents,
        clients: None,
        rules: read,
        style: RouteMergeMode::Merged,
        is_delegate: false,
        entry_parents: entries.into(),
        gateways,
    }
}

fn find_gateway_kind(parent: &SpecField<'_>) -> Option<GatewayParentKind> {
    let (group, kind) = (parent.get("group").text(), parent.get("kind").text());
    match (group.unwrap_or(GROUP), kind.unwrap_or("Gateway")) {
        (GROUP, "Gateway") => Some(GatewayParentKind::Gateway),
        (GROUP, "ListenerSet") => Some(GatewayParentKind::ListenerSet),
        _ => None,
    }
}

fn is_service_entry(parent: &SpecField<'_>) -> bool {
    (parent.get("group").text(), parent.get("kind").text()) == (Some("networking.istio.io"), Some("ServiceEntry"))
}

/// Reads the raw value, because stored objects may have any other fields.
fn read_entry_parent(field: &SpecField<'_>, own: &Namespace) -> Option<(Box<str>, Option<u16>)> {
    field.get("name").reject_if_absent("is missing");
    let raw = field.raw()?;
    let is_local = raw["namespace"].is_null() || raw["namespace"] == own.as_str();
    let name = raw["name"]
        .as_str()
        .filter(|_| is_local && raw["sectionName"].is_null());
    if name.is_none() {
        field.warn("has no effect; name a ServiceEntry of the route's namespace, without sectionName");
    }
    Some((name?.into(), field.get("port").port()))
}

fn read_gateway_parent(
    field: &SpecField<'_>,
    index: usize,
    kind: GatewayParentKind,
    own: &Namespace,
) -> Option<GatewayParent> {
    Some(GatewayParent {
        index,
        kind,
        section: field.get("sectionName").text().map(Into::into),
        port: field.get("port").port(),
        target: read_namespaced_name(field, own)?,
    })
}

fn read_binding(
    spec: &SpecField<'_>,
    metadata: &ObjectMetadata,
    parents: Vec<GatewayParent>,
) -> Option<Box<GatewayBinding>> {
    let hostnames = spec.get("hostnames");
    let names = hostnames.items_up_to(16);
    if parents.is_empty() {
        if metadata.kind != "TLSRoute" && !names.is_empty() {
            hostnames.warn(
                "is ignored: the rules apply to all requests to the services in parentRefs, whatever host name they use",
            );
        }
        return None;
    }
    Some(Box::new(GatewayBinding {
        parents: parents.into(),
        hostnames: names.iter().filter_map(read_host_pattern).collect(),
    }))
}

/// Rejects duplicate parent references. A parent may only repeat with a different port or section.
fn reject_duplicate_parents(refs: &[SpecField<'_>]) {
    let text = |field: &SpecField<'_>, key| field.get(key).text().map(str::to_owned);
    let parent = |field: &SpecField<'_>| {
        let group = text(field, "group").map(|group| if group == CORE_GROUP { String::new() } else { group });
        (group, ["kind", "namespace", "name"].map(|key| text(field, key)))
    };
    let part = |field: &SpecField<'_>| (text(field, "sectionName"), field.get("port").port());
    for (at, field) in refs.iter().enumerate() {
        let (section, port) = part(field);
        let is_duplicate = |other: &SpecField<'_>| {
            let theirs = part(other);
            let is_alike = theirs.0.is_some() == section.is_some() && theirs.1.is_some() == port.is_some();
            !is_alike || theirs == (section.clone(), port)
        };
        let mut earlier = refs[..at].iter();
        if earlier.any(|other| parent(other) == parent(field) && is_duplicate(other)) {
            field.reject("duplicates an earlier parent; keep one, or give each its port");
        }
    }
}

fn read_parent(field: &SpecField<'_>, own: &Namespace) -> Option<RouteParent> {
    let (group, kind) = (field.get("group"), field.get("kind"));
    let (group_text, kind_text) = (group.text().unwrap_or(GROUP), kind.text().unwrap_or("Gateway"));
    let host = match (group_text, kind_text) {
        ("" | CORE_GROUP, "Service") | (MCS_GROUP, "ServiceImport") => read_service(field, own),
        (GROUP, "Service") => {
            group.reject_as_none(format!("defaults to {GROUP}, which has no Service; write group: \"\""))
        }
        _ => {
            field.get("name").reject_if_absent("is missing");
            let kind_text = describe_kind(group_text, kind_text);
            field.warn(format!(
                "is a {kind_text}: no proxy uses it; name a Gateway or a service, with group \"\" and kind Service"
            ));
            return None;
        }
    };
    field
        .get("sectionName")
        .reject_if_present("is not supported for services; write the number of the port in port");
    Some(RouteParent {
        port: field.get("port").port(),
        host: RuleHost::Service(host?),
    })
}

/// Parses a rule's backends. `missing` is the status returned when a backend does not exist.
pub(super) fn read_action(rule: &SpecField<'_>, own: &Namespace, missing: StatusCode) -> RouteAction {
    let refs = rule.get("backendRefs");
    let read = |field: SpecField<'_>| {
        let weight = field.get("weight").integer_in(0..=WEIGHT_MAX);
        let filters = field.get("filters");
        let mut headers = RouteFilters::read(&filters, own, FilterLocation::Backend).headers;
        if !headers.request.take_host_header_values().is_empty() {
            filters.warn_keep_checking("does not set the host for one backend; set it for the whole rule");
        }
        Some(RouteBackend {
            weight: weight.unwrap_or(1),
            to: read_destination(&field, own)?,
            headers,
            header_order: HeaderOrder::Nested,
            authority: None,
            missing,
        })
    };
    let mut backends: Vec<_> = refs.items_up_to(16).into_iter().filter_map(read).collect();
    backends.shrink_to_fit();
    if backends.iter().any(|backend| backend.weight > 0) {
        return RouteAction::Send(backends);
    }
    let status = missing.as_u16();
    refs.warn_keep_checking(format!(
        "has no backend with a weight: requests are answered with {status}"
    ));
    RouteAction::Answer(DirectResponse {
        status: missing,
        body: "this rule has no backend".into(),
    })
}

/// Parses the header matches of an HTTPRoute or GRPCRoute.
pub(super) fn read_headers(field: &SpecField<'_>) -> Vec<(HeaderName, StringMatcher)> {
    let mut tests: Vec<(HeaderName, StringMatcher)> = Vec::new();
    for item in field.items_up_to(16) {
        let name_field = item.get("name");
        let (name, value) = (read_header_name(&name_field), read_value_match(&item));
        if tests.iter().any(|(other, _)| Some(other) == name.as_ref()) {
            name_field.reject("is listed twice; use one match for each header");
        }
        tests.extend(name.zip(value));
    }
    tests
}

/// Parses the `{type, value}` of a header or query parameter match.
pub(super) fn read_value_match(field: &SpecField<'_>) -> Option<StringMatcher> {
    let value = field.get("value").required();
    match field.get("type").one_of(&["Exact", "RegularExpression"])? {
        "Exact" if value.text()?.is_empty() => value.reject_as_none("is empty; write the value to match"),
        "Exact" => Some(StringMatcher::exact(value.text()?)),
        _ => value.ok_or_reject(StringMatcher::regex(value.text()?)),
    }
}
