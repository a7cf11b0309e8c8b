//! The tag for workloads and routes that handle personal data. Deterministic, no I/O.

use std::sync::Arc;

use super::{ObjectMetadata, RouteRule, Spec, SpecField};

/// A label of a workload, or an annotation or label of a route.
pub const KEY: &str = "isthmus.dev/personal-data";

/// Whether a value of [`KEY`] sets the tag. A mistyped value does, because a missing tag is the worse error.
#[must_use]
pub fn is_tagged(value: Option<&str>) -> bool {
    value.is_some_and(|value| value != "false")
}

/// Tags all rules of a route, or those that the value names.
pub(super) fn tag_routes(object: &SpecField<'_>, metadata: &ObjectMetadata, spec: &mut Spec) {
    let (place, value) = match (metadata.annotations.get(KEY), metadata.labels.get(KEY)) {
        (Some(value), _) => ("annotations", value),
        (None, Some(value)) => ("labels", value),
        (None, None) => return,
    };
    let field = object.get("metadata").get(place).get(KEY);
    let Spec::Routes(routes) = spec else {
        // Tools such as Kustomize put the same labels on all objects of an application.
        if place == "annotations" {
            field.warn_keep_checking("has no effect on this kind; annotate a route, or label the workloads");
        }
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

    use super::KEY;
    use crate::rules::testing::{build_test_object, collect_findings, parse_valid};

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
