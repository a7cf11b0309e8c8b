//! The part of a route object that a peer gets. It never learns the name of a service that is not exported to it, and
//! cannot follow a rule out of the mesh. Deterministic, no I/O.

use serde_json::Value;

use crate::{
    model::{ConfigObject, ServiceName},
    rules::{RouteMatch, RouteMergeMode, RouteRule, RouteSet, RuleHost, TrafficKind},
};

/// Marks an object from which something was left out.
pub(super) const PARTIAL_ANNOTATION: &str = "registry.isthmus.dev/partial";

/// Leaves out the backends and mirrors that are not exported, and the rules that mostly lead to them. Returns
/// `None` if that would take the default rule, since the peer's clients would then get 404.
#[must_use]
pub fn redact_routes(
    object: &ConfigObject,
    routes: &RouteSet,
    is_exported: impl Fn(&ServiceName) -> bool,
) -> Option<ConfigObject> {
    let is_hidden = |host: &RuleHost| !host.service().is_some_and(&is_exported);
    if !routes
        .rules
        .iter()
        .flat_map(|rule| rule.destination_hosts())
        .any(is_hidden)
    {
        return Some(object.clone());
    }
    // Without a majority of its weight, a rule could give all requests to a canary.
    let is_lost = |rule: &RouteRule| {
        let hidden = rule.action.backends().iter().filter(|it| is_hidden(&it.to.host));
        hidden.map(|it| f64::from(it.weight)).sum::<f64>() * 2.0 > rule.action.total_weight()
    };
    let mut body: Value = serde_json::from_str(&object.body).ok()?;
    for rules in routes.rules.chunk_by(|one, next| one.traffic == next.traffic) {
        let (list, backends) = field_names(routes.style, rules[0].traffic);
        let written = body["spec"][list].as_array_mut().filter(|it| it.len() == rules.len())?;
        if rules.iter().all(|it| is_lost(it)) || rules.iter().any(|it| is_lost(it) && is_default(it)) {
            return None;
        }
        for (rule, value) in rules
            .iter()
            .zip(std::mem::take(written))
            .filter(|(rule, _)| !is_lost(rule))
        {
            let Value::Object(mut fields) = value else { return None };
            if let Some(Value::Array(items)) = fields.get_mut(backends) {
                let mut parsed = rule.action.backends().iter();
                items.retain(|_| parsed.next().is_some_and(|it| !is_hidden(&it.to.host)));
            }
            if rule.mirrors.iter().any(|it| is_hidden(&it.to.host)) {
                fields.retain(|key, _| !key.starts_with("mirror"));
                if let Some(Value::Array(filters)) = fields.get_mut("filters") {
                    filters.retain(|filter| filter["type"] != "RequestMirror");
                }
                fields.retain(|_, value| value.as_array().is_none_or(|items| !items.is_empty()));
            }
            written.push(fields.into());
        }
    }
    body["metadata"]["annotations"][PARTIAL_ANNOTATION] = "true".into();
    Some(ConfigObject {
        body: body.to_string().into(),
        ..object.clone()
    })
}

fn is_default(rule: &RouteRule) -> bool {
    rule.matches.is_empty() || rule.matches.iter().any(RouteMatch::is_catch_all)
}

/// The keys of a list of rules, and of the backends in each.
pub(super) fn field_names(style: RouteMergeMode, traffic: TrafficKind) -> (&'static str, &'static str) {
    match (style, traffic) {
        (RouteMergeMode::Merged, _) => ("rules", "backendRefs"),
        (RouteMergeMode::Whole, TrafficKind::Http) => ("http", "route"),
        (RouteMergeMode::Whole, TrafficKind::Tls) => ("tls", "route"),
        (RouteMergeMode::Whole, TrafficKind::Tcp) => ("tcp", "route"),
    }
}
