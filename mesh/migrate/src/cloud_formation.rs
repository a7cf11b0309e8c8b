//! Replaces the functions in a CloudFormation template's App Mesh resources by their values. Deterministic, no I/O.

mod evaluator;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use mesh_core::yaml::YamlDocument;
use serde_json::{Value, json};

use self::evaluator::{FunctionEvaluator, parse_function};

pub(crate) const TYPE_PREFIX: &str = "AWS::AppMesh::";
/// A function that has no value is replaced by a map with this key and the reason.
pub(crate) const UNRESOLVED_KEY: &str = "Fn::Unresolved";

fn is_mesh_resource(resource: &Value) -> bool {
    resource["Type"]
        .as_str()
        .is_some_and(|name| name.starts_with(TYPE_PREFIX))
}

pub(crate) fn has_mesh_resources(document: &Value) -> bool {
    document["Resources"]
        .as_object()
        .is_some_and(|all| all.values().any(is_mesh_resource))
}

/// Returns the value of each document. Templates can import each other's exports, and other documents are unchanged.
pub(crate) fn resolve_templates<'a>(
    documents: impl Iterator<Item = &'a YamlDocument>,
    parameters: &BTreeMap<String, String>,
) -> Vec<Value> {
    let (mut values, mut templates) = (Vec::new(), BTreeMap::new());
    for document in documents {
        let value = document.value();
        if value["Resources"].is_object() {
            templates.insert(values.len(), document.tagged_value());
        }
        values.push(value);
    }
    let mut evaluator = FunctionEvaluator::new(templates.values(), parameters);
    for (index, template) in &templates {
        for (id, resource) in template["Resources"].as_object().into_iter().flatten() {
            if is_mesh_resource(resource) {
                values[*index]["Resources"][id] = resolve_resource(&mut evaluator, template, resource);
            } else if id.starts_with("Fn::") {
                values[*index]["Resources"][id] = json!({UNRESOLVED_KEY: "is a macro; use the processed template"});
            }
        }
    }
    values
}

/// A resource whose condition is false becomes `null`.
fn resolve_resource(evaluator: &mut FunctionEvaluator<'_>, template: &Value, resource: &Value) -> Value {
    let mut resolved = resource.clone();
    let condition = resource.get("Condition");
    match condition.map_or(Ok(true), |name| evaluator.test_condition(template, name)) {
        Ok(true) => resolve_tree(evaluator, template, "", &mut resolved["Properties"]),
        Ok(false) => resolved = Value::Null,
        Err(reason) => resolved["Condition"] = json!({UNRESOLVED_KEY: reason}),
    }
    resolved
}

fn resolve_tree(evaluator: &mut FunctionEvaluator<'_>, template: &Value, key: &str, value: &mut Value) {
    match evaluator.evaluate_property(template, key, value) {
        Ok(resolved) => *value = resolved,
        // Find the function that failed, so that the error has its line.
        Err(reason) => match (parse_function(value).is_some() || evaluator.is_exhausted(), value) {
            (false, Value::Object(fields)) => {
                for (key, field) in fields {
                    resolve_tree(evaluator, template, key, field);
                }
            }
            (false, Value::Array(items)) => items
                .iter_mut()
                .for_each(|it| resolve_tree(evaluator, template, key, it)),
            (_, value) => *value = json!({UNRESOLVED_KEY: reason}),
        },
    }
}
