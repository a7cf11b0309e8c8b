//! Describes a policy rule in text: which callers and which operations it matches. Deterministic, no I/O.

use serde_json::Value;

use crate::render::{join_items, non_empty_or};

/// Prefixes of condition keys that match the caller. Other keys match the request.
const CALLER_KEY_PREFIXES: [&str; 3] = ["source.", "remote.", "request.auth."];

/// Describes the callers that a rule matches: `principals a, b and source.ip is not c; or …`.
pub(super) fn describe_sources(rule: &Value) -> String {
    let conditions = describe_conditions(rule, true);
    let mut sources = describe_fields(&rule["from"], "source");
    if sources.is_empty() {
        sources.push(Vec::new());
    }
    let one = |source: Vec<String>| [source, conditions.clone()].concat().join(" and ");
    let text = join_items(sources.into_iter().map(one), "; or ");
    non_empty_or(&text, "everybody").to_owned()
}

/// Describes the requests that a rule matches: `methods GET and paths /pay; or … if request.headers[x-debug] is 1`.
pub(super) fn describe_operations(rule: &Value) -> String {
    let operations = describe_fields(&rule["to"], "operation").into_iter();
    let operations: Vec<_> = operations.map(|operation| operation.join(" and ")).collect();
    let mut text = match operations.as_slice() {
        [] => "everything".to_owned(),
        operations => operations.join("; or "),
    };
    let conditions = describe_conditions(rule, false);
    if !conditions.is_empty() {
        text += &format!(" if {}", conditions.join(" and "));
    }
    text
}

/// Iterates over a JSON array. Any other value counts as empty.
pub(super) fn iter_json_array(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Formats each field of each list item as its name and values: `principals a, b`.
fn describe_fields(list: &Value, inner: &str) -> Vec<Vec<String>> {
    let field = |(name, values): (&String, &Value)| format!("{name} {}", join_values(values));
    let one = |item: &Value| item[inner].as_object().into_iter().flatten().map(field).collect();
    iter_json_array(list).map(one).collect()
}

fn describe_conditions(rule: &Value, of_callers: bool) -> Vec<String> {
    let mut found = Vec::new();
    for condition in iter_json_array(&rule["when"]) {
        let key = condition["key"].as_str().unwrap_or_default();
        if CALLER_KEY_PREFIXES.iter().any(|start| key.starts_with(start)) != of_callers {
            continue;
        }
        for (name, word) in [("values", "is"), ("notValues", "is not")] {
            let values = condition.get(name).map(join_values);
            found.extend(values.map(|values| format!("{key} {word} {values}")));
        }
    }
    found
}

fn join_values(values: &Value) -> String {
    join_items(iter_json_array(values).filter_map(Value::as_str), ", ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn conditions_are_split_into_caller_and_request() {
        let when = json!([
            {"key": "source.principal", "values": ["eu/ns/shop/sa/web"]},
            {"key": "request.headers[x-debug]", "notValues": ["1"]},
        ]);
        let rule = json!({"when": when});
        assert_eq!(describe_sources(&rule), "source.principal is eu/ns/shop/sa/web");
        assert_eq!(
            describe_operations(&rule),
            "everything if request.headers[x-debug] is not 1"
        );
        let rule =
            json!({"when": when, "from": [{"source": {"namespaces": ["a"]}}, {"source": {"namespaces": ["b"]}}]});
        let both = "namespaces a and source.principal is eu/ns/shop/sa/web; or namespaces b and source.principal is eu/ns/shop/sa/web";
        assert_eq!(describe_sources(&rule), both);
        assert_eq!(describe_sources(&json!({})), "everybody");
    }
}
