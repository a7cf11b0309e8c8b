//! Names the rules that earlier releases accepted and ignored, so that an upgrade changes their traffic.
//! Deterministic, no I/O.

use crate::{
    rules::{FieldFinding, ParsedObject, RuleHost, Spec},
    view::View,
};

/// Returns a warning if the object does more than it did below feature level 13.
#[must_use]
pub fn warn_about_new_effects(view: &View, parsed: &ParsedObject) -> Option<FieldFinding> {
    let is_place = |(key, _): (&str, &str)| key.starts_with("topology.");
    let is_external = |host: &RuleHost| match host {
        RuleHost::Service(name) => view
            .service_entries
            .iter()
            .any(|it| matches!(&it.rule, Spec::Outside(entry) if entry.has_host(&name.to_string()))),
        _ => !host.is_mesh_wildcard(),
    };
    let what = match &parsed.rule {
        Spec::Destinations(rule) if rule.host.is_mesh_wildcard() => "a wildcard for services",
        Spec::Destinations(rule) if rule.subsets.iter().flat_map(|it| it.labels.iter()).any(is_place) => {
            "a subset by place"
        }
        Spec::Destinations(rule)
            if rule.has_tls()
                && rule
                    .host
                    .service()
                    .is_some_and(|it| it.namespace() == parsed.object.id.namespace()) =>
        {
            "TLS for a host that ends with its namespace"
        }
        Spec::Routes(routes) => {
            let (hosts, rules) = (routes.parents.iter().map(|it| &it.host), || routes.rules.iter());
            let has_external = hosts
                .chain(rules().flat_map(|it| it.destination_hosts()))
                .any(is_external);
            if has_external && (routes.parents.is_empty() || routes.changes_traffic()) {
                "a route from or to a host outside the mesh"
            } else {
                let mut labels = rules().flat_map(|it| &it.matches).flat_map(|it| it.scope.labels.iter());
                labels.any(is_place).then_some("a match on the client's place")?
            }
        }
        _ => return None,
    };
    let text = format!(
        "has {what}, which releases below feature level 13 ignore; if you upgrade from one, check that you want it"
    );
    Some(FieldFinding::warning("spec", text))
}
