//! The tag for services, workloads and routes that handle personal data. Deterministic, no I/O.

use std::sync::Arc;

use super::{ObjectMetadata, RouteRule, Spec, SpecField};
use crate::model::Labels;

/// A label of a workload, or an annotation or label of a Service, a ServiceSelector or a route.
pub const KEY: &str = "isthmus.dev/personal-data";

/// The value on an endpoint that has the tag only from its service. It is not `true`, because a policy that selects
/// that value does not apply to the workload.
pub const INHERITED: &str = "service";

/// Returns the labels for an endpoint of a tagged service. They carry the tag to clients in all regions.
#[must_use]
pub fn tag_endpoint(labels: &Labels) -> Labels {
    if is_tagged(labels.get(KEY)) {
        return labels.clone();
    }
    labels
        .iter()
        .filter(|(key, _)| *key != KEY)
        .chain([(KEY, INHERITED)])
        .collect()
}

/// Whether a value of [`KEY`] sets the tag. A mistyped value does, because a missing tag is the worse error.
#[must_use]
pub fn is_tagged(value: Option<&str>) -> bool {
    value.is_some_and(|value| value != "false")
}

/// Whether this is a tagged Service that is only a DNS alias, and so has no endpoints to pass the tag to.
pub(super) fn is_tagged_alias(object: &serde_json::Value) -> bool {
    let has_tag = |place: &str| is_tagged(object["metadata"][place][KEY].as_str());
    object["spec"]["type"] == "ExternalName" && (has_tag("labels") || has_tag("annotations"))
}

/// Tags a ServiceSelector, all rules of a route, or those that the value names.
pub(super) fn tag_spec(object: &SpecField<'_>, metadata: &ObjectMetadata, spec: &mut Spec) {
    let (place, value) = match (metadata.annotations.get(KEY), metadata.labels.get(KEY)) {
        (Some(value), _) => ("annotations", value),
        (None, Some(value)) => ("labels", value),
        (None, None) => return,
    };
    if let Spec::Selector(selector) = spec {
        Arc::make_mut(selector).has_personal_data = is_tagged(Some(value));
        return;
    }
    let field = object.get("metadata").get(place).get(KEY);
    let Spec::Routes(routes) = spec else {
        let fix = match spec {
            Spec::Outside(_) => "annotate a VirtualService for its hosts",
            // Tools such as Kustomize put the same labels on all objects of an application.
            _ if place == "labels" => return,
            _ => "put it on a Service, a route or the workloads",
        };
        field.warn_keep_checking(format!("has no effect on this kind; {fix}"));
        return;
    };
    if !is_tagged(Some(value)) {
        return;
    }
    let has_name = |rule: &RouteRule, name: &str| rule.name.ends_with(&format!(" ({})", name.trim()));
    let unknown = value
        .split(',')
        .find(|name| !routes.rules.iter().any(|rule| has_name(rule, name)));
    if let Some(name) = unknown.filter(|_| value != "true") {
        field.warn_keep_checking(format!(
            "no rule is named {name:?}, so all are tagged; write \"true\" or rule names"
        ));
    }
    for rule in &mut routes.rules {
        let is_named = value.split(',').any(|name| has_name(rule, name));
        Arc::make_mut(rule).has_personal_data = is_named || unknown.is_some();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{INHERITED, KEY, tag_endpoint};
    use crate::rules::testing::{build_test_object, collect_findings, parse_valid};

    #[test]
    fn endpoint_keeps_its_own_tag_but_cannot_opt_out() {
        for (own, expected) in [(None, INHERITED), (Some("false"), INHERITED), (Some("true"), "true")] {
            let labels = tag_endpoint(&own.map(|value| (KEY, value)).into_iter().collect());
            assert_eq!(labels.get(KEY), Some(expected));
        }
    }

    #[test]
    fn label_that_cannot_tag_an_external_host_gives_a_warning() {
        for (version, kind, spec) in [
            (
                "networking.istio.io/v1",
                "ServiceEntry",
                json!({"hosts": ["api.example.com"]}),
            ),
            ("v1", "Service", json!({"type": "ExternalName"})),
        ] {
            let mut object = build_test_object(version, kind, &spec);
            object["metadata"]["labels"] = json!({KEY: "true"});
            assert!(
                format!("{:?}", collect_findings(&object)).contains("annotate a VirtualService"),
                "{kind}"
            );
        }
    }

    #[test]
    fn value_selects_the_tagged_rules() {
        let to = json!([{"destination": {"host": "pay"}}]);
        let cards = json!({"name": "cards", "match": [{"uri": {"prefix": "/cards"}}], "route": to});
        let spec = json!({"hosts": ["pay"], "http": [cards, {"route": to}]});
        for (value, expected, warnings) in [
            ("true", [true, true], 0),
            ("false", [false, false], 0),
            ("cards", [true, false], 0),
            ("crads", [true, true], 1),
        ] {
            let mut object = build_test_object("networking.istio.io/v1", "VirtualService", &spec);
            object["metadata"]["annotations"] = json!({KEY: value});
            let parsed = parse_valid(&object);
            let tags: Vec<_> = parsed
                .routes()
                .unwrap()
                .rules
                .iter()
                .map(|it| it.has_personal_data)
                .collect();
            assert_eq!(tags, expected, "{value}");
            assert_eq!(collect_findings(&object).len(), warnings, "{value}");
        }
    }
}
