//! Diffs two versions of an object, as a unified YAML diff or field by field. Deterministic, no I/O.

use std::collections::BTreeMap;

use mesh::rules::join_field_path;
use serde_json::Value;
use similar::TextDiff;

use crate::{
    failure::{CliResult, OrFail},
    yaml,
};

/// Diffs two JSON bodies as YAML. An empty body means that the object does not exist. Equal bodies give an empty diff.
pub(super) fn render_unified_diff(name: &str, before: &str, after: &str) -> CliResult<String> {
    let (old, new) = (json_to_yaml(before)?, json_to_yaml(after)?);
    let label = |side: &str, text: &str| match text {
        "" => "/dev/null".to_owned(),
        _ => format!("{side}/{name}"),
    };
    let (old_label, new_label) = (label("a", before), label("b", after));
    let diff = TextDiff::from_lines(&old, &new);
    Ok(diff.unified_diff().header(&old_label, &new_label).to_string())
}

fn json_to_yaml(body: &str) -> CliResult<String> {
    if body.is_empty() {
        return Ok(String::new());
    }
    let value: Value = serde_json::from_str(body).or_fail()?;
    yaml::to_yaml_string(&value)
}

/// Formats all lines of both versions, each prefixed with `-`, `+` or a space.
pub(super) fn render_line_diff(before: &[String], after: &[String]) -> String {
    let texts = |lines: &[String]| lines.iter().map(|line| format!("{line}\n")).collect::<String>();
    let (before, after) = (texts(before), texts(after));
    let diff = TextDiff::from_lines(&before, &after);
    let changes = diff.iter_all_changes();
    changes.map(|one| format!("{} {}", one.tag(), one.value())).collect()
}

/// Describes each field that differs: `spec.http[0].timeout: 3s → 5s`.
pub(super) fn list_changed_fields(before: &Value, after: &Value) -> Vec<String> {
    let (mut old, mut new) = (BTreeMap::new(), BTreeMap::new());
    collect_json_leaves("", before, &mut old);
    collect_json_leaves("", after, &mut new);
    let mut changes = Vec::new();
    for (path, value) in &old {
        match new.get(path) {
            Some(other) if other == value => {}
            Some(other) => changes.push(format!("{path}: {} → {}", display_value(value), display_value(other))),
            None => changes.push(format!("{path}: {} removed", display_value(value))),
        }
    }
    let added = new.iter().filter(|(path, _)| !old.contains_key(*path));
    changes.extend(added.map(|(path, value)| format!("{path}: {} added", display_value(value))));
    changes
}

fn collect_json_leaves<'a>(path: &str, value: &'a Value, found: &mut BTreeMap<String, &'a Value>) {
    match value {
        Value::Object(fields) if !fields.is_empty() => {
            for (key, value) in fields {
                collect_json_leaves(&join_field_path(path, key), value, found);
            }
        }
        Value::Array(items) if !items.is_empty() => {
            for (at, item) in items.iter().enumerate() {
                collect_json_leaves(&format!("{path}[{at}]"), item, found);
            }
        }
        _ => drop(found.insert(path.to_owned(), value)),
    }
}

fn display_value(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn diff_is_yaml_and_empty_for_equal_objects() {
        let object = |weight| json!({"kind": "VirtualService", "spec": {"weight": weight}}).to_string();
        assert_eq!(render_unified_diff("vs", &object(1), &object(1)).unwrap(), "");
        let diff = render_unified_diff("VirtualService shop/pay", &object(1), &object(2)).unwrap();
        assert!(
            diff.starts_with("--- a/VirtualService shop/pay\n+++ b/VirtualService shop/pay\n@@ "),
            "{diff}"
        );
        assert!(diff.contains("\n-  weight: 1\n+  weight: 2\n"), "{diff}");
        assert!(
            render_unified_diff("vs", "", &object(1))
                .unwrap()
                .starts_with("--- /dev/null\n")
        );
    }

    #[test]
    fn changed_fields_are_named_with_both_values() {
        let before = json!({"spec": {"http": [{"timeout": "3s", "weight": 1, "old": true}]}});
        let after = json!({"spec": {"http": [{"timeout": "5s", "weight": 1}, {"new": "x"}]}});
        let expected = [
            "spec.http[0].old: true removed",
            "spec.http[0].timeout: 3s → 5s",
            "spec.http[1].new: x added",
        ];
        assert_eq!(list_changed_fields(&before, &after), expected);
        assert_eq!(
            render_line_diff(&["a".into(), "b".into()], &["a".into(), "c".into()]),
            "  a\n- b\n+ c\n"
        );
    }
}
