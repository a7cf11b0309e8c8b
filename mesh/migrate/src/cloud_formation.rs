//! Resolves the references in a CloudFormation template's App Mesh resources. A parameter without a default stays as
//! `${Name}`. YAML tags are lost in parsing, so short forms such as `!Ref` are recognized by their arguments.
//! Deterministic, no I/O.

use serde_json::Value;

pub(crate) const TYPE_PREFIX: &str = "AWS::AppMesh::";
/// References followed for one value, which ends loops.
const LOOKUPS_MAX: usize = 64;
/// App Mesh allows no longer names.
const NAME_LENGTH_MAX: usize = 255;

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

/// Returns any other document unchanged.
pub(crate) fn resolve_references(mut document: Value) -> Value {
    if has_mesh_resources(&document) {
        let template = document.clone();
        let resources = document["Resources"].as_object_mut().into_iter().flatten();
        for (_, resource) in resources.filter(|(_, resource)| is_mesh_resource(resource)) {
            resolve_tree(&template, &mut resource["Properties"]);
        }
    }
    document
}

fn resolve_tree(template: &Value, value: &mut Value) {
    let mut resolver = ReferenceResolver { template, lookups: 0 };
    match (resolver.evaluate(value), value) {
        (Some(text), value) => *value = Value::String(text),
        (None, Value::Object(fields)) => fields.values_mut().for_each(|it| resolve_tree(template, it)),
        (None, Value::Array(items)) => items.iter_mut().for_each(|it| resolve_tree(template, it)),
        (None, _) => {}
    }
}

struct ReferenceResolver<'a> {
    template: &'a Value,
    lookups: usize,
}

impl ReferenceResolver<'_> {
    fn evaluate(&mut self, value: &Value) -> Option<String> {
        match value {
            Value::Number(number) => Some(number.to_string()),
            Value::String(text) => self.look_up(text).or_else(|| self.substitute(text, &Value::Null)),
            Value::Array(items) => match items.as_slice() {
                [Value::String(text), variables @ Value::Object(_)] => self.substitute(text, variables),
                [Value::String(resource), Value::String(key)] => self.look_up(&format!("{resource}.{key}")),
                [Value::String(separator), Value::Array(parts)] if separator.len() <= NAME_LENGTH_MAX => {
                    let parts: Option<Vec<String>> = parts.iter().map(|part| self.evaluate(part)).collect();
                    Some(parts?.join(separator))
                }
                _ => None,
            },
            Value::Object(fields) if fields.len() == 1 => {
                let (function, argument) = fields.iter().next()?;
                match (function.as_str(), argument) {
                    ("Ref" | "Fn::GetAtt", Value::String(name)) => self.look_up(name),
                    ("Fn::GetAtt" | "Fn::Sub" | "Fn::Join", _) => self.evaluate(argument),
                    _ => None,
                }
            }
            _ => None,
        }
    }

    /// Finds a parameter, or an attribute that repeats a property of its resource.
    fn look_up(&mut self, name: &str) -> Option<String> {
        let template = self.template;
        let value = match name.split_once('.') {
            None => &template["Parameters"].get(name)?["Default"],
            Some((resource, key)) => &template["Resources"].get(resource)?["Properties"][key],
        };
        let text = self.follow(value);
        Some(text.unwrap_or_else(|| format!("${{{name}}}")))
    }

    fn follow(&mut self, value: &Value) -> Option<String> {
        self.lookups += 1;
        if self.lookups > LOOKUPS_MAX {
            return None;
        }
        self.evaluate(value).filter(|text| text.len() <= NAME_LENGTH_MAX)
    }

    fn substitute(&mut self, text: &str, variables: &Value) -> Option<String> {
        let mut parts = text.split("${");
        let mut result = parts.next()?.to_owned();
        for part in parts {
            let (name, rest) = part.split_once('}')?;
            let value = match variables.get(name) {
                Some(value) => self.follow(value),
                None => self.look_up(name),
            };
            result.push_str(&value.unwrap_or_else(|| format!("${{{name}}}")));
            result.push_str(rest);
        }
        Some(result)
    }
}
