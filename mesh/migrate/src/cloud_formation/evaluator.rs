//! Evaluates CloudFormation's intrinsic functions. A parameter or attribute without a value stays as `${Name}`, which
//! is enough for resources to refer to each other. Deterministic, no I/O.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

/// Ends loops of references. A resource itself is about 15 levels deep.
const DEPTH_MAX: usize = 64;
/// For all templates together, since references multiply. CloudFormation allows 1 MB per template.
const EXPANSION_BYTES_MAX: usize = 64 << 20;
/// What a value takes in memory besides its text.
const VALUE_BYTES: usize = 64;
/// Properties whose values do not reach the output, and so need not be known.
const UNUSED_PROPERTIES: [&str; 6] = [
    "Enforce",
    "MeshName",
    "MeshOwner",
    "Tags",
    "CertificateArn",
    "CertificateAuthorityArns",
];

/// A value, or why there is none.
type Evaluated<T = Value> = Result<T, String>;

pub(super) struct FunctionEvaluator<'a> {
    parameters: &'a BTreeMap<String, String>,
    /// The templates that export each name, with their outputs.
    exports: BTreeMap<String, Vec<(&'a Value, &'a Value)>>,
    depth: usize,
    bytes: usize,
}

/// The name and argument of a function in the long or the short form.
pub(super) fn parse_function(value: &Value) -> Option<(&str, &Value)> {
    let fields = value.as_object()?;
    if let Some(argument) = fields.get("Fn::Transform") {
        return Some(("Transform", argument));
    }
    let (key, argument) = fields.iter().next().filter(|_| fields.len() == 1)?;
    let bare = ["Ref", "Condition"].into_iter().find(|name| name == key);
    Some((key.strip_prefix("Fn::").or(key.strip_prefix('!')).or(bare)?, argument))
}

fn format_placeholder(name: &str) -> Value {
    json!(format!("${{{name}}}"))
}

fn require_text(value: &Value) -> Evaluated<&str> {
    value
        .as_str()
        .ok_or_else(|| "has an argument that is not a string".to_owned())
}

/// For an argument that decides something, and so cannot stay a placeholder.
fn require_known(value: &Value) -> Evaluated<&str> {
    let text = require_text(value)?;
    match text.split_once("${").and_then(|(_, rest)| rest.split_once('}')) {
        Some((name, _)) => Err(format!("depends on {name}; pass --parameter {name}=VALUE")),
        None => Ok(text),
    }
}

impl<'a> FunctionEvaluator<'a> {
    pub(super) fn new(templates: impl Iterator<Item = &'a Value>, parameters: &'a BTreeMap<String, String>) -> Self {
        let mut evaluator = Self {
            parameters,
            exports: BTreeMap::new(),
            depth: 0,
            bytes: 0,
        };
        for template in templates {
            for (_, output) in template["Outputs"].as_object().into_iter().flatten() {
                if let Ok(Value::String(name)) = evaluator.evaluate(template, &output["Export"]["Name"]) {
                    evaluator.exports.entry(name).or_default().push((template, output));
                }
            }
        }
        evaluator
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.bytes > EXPANSION_BYTES_MAX
    }

    pub(super) fn evaluate_property(&mut self, template: &Value, key: &str, value: &Value) -> Evaluated {
        self.count_bytes(key.len())?;
        match self.evaluate(template, value) {
            Err(_) if UNUSED_PROPERTIES.contains(&key) => Ok(format_placeholder(key)),
            result => result,
        }
    }

    pub(super) fn test_condition(&mut self, template: &Value, name: &Value) -> Evaluated<bool> {
        let name = require_text(name)?;
        let result = self.evaluate(template, &template["Conditions"][name])?;
        result
            .as_bool()
            .ok_or_else(|| format!("{name} is not one of the template's Conditions"))
    }

    fn count_bytes(&mut self, bytes: usize) -> Evaluated<()> {
        self.bytes = self.bytes.saturating_add(bytes);
        if self.is_exhausted() {
            return Err(format!(
                "the templates expand to over {} MiB",
                EXPANSION_BYTES_MAX >> 20
            ));
        }
        Ok(())
    }

    /// As in CloudFormation, every literal becomes a string. `AWS::NoValue` becomes `null`.
    fn evaluate(&mut self, template: &Value, value: &Value) -> Evaluated {
        self.count_bytes(VALUE_BYTES + value.as_str().map_or(0, str::len))?;
        if self.depth == DEPTH_MAX {
            return Err(format!("leads into a loop, or is over {DEPTH_MAX} levels deep"));
        }
        self.depth += 1;
        let result = match (parse_function(value), value) {
            (Some((function, argument)), _) => self.call(template, function, argument),
            (_, Value::Object(fields)) => self.evaluate_fields(template, fields),
            (_, Value::Array(items)) => {
                let items = items.iter().map(|item| self.evaluate(template, item));
                items.filter(|item| *item != Ok(Value::Null)).collect()
            }
            (_, Value::String(text)) if text.contains("{{resolve:") => {
                Err("is a dynamic reference; replace it with its value".to_owned())
            }
            (_, Value::Null | Value::String(_)) => Ok(value.clone()),
            (_, Value::Bool(_) | Value::Number(_)) => Ok(json!(value.to_string())),
        };
        self.depth -= 1;
        result
    }

    fn evaluate_fields(&mut self, template: &Value, fields: &Map<String, Value>) -> Evaluated {
        let fields = fields.iter();
        fields
            .map(|(key, value)| Ok((key.clone(), self.evaluate_property(template, key, value)?)))
            .collect()
    }

    fn call(&mut self, template: &Value, function: &str, argument: &Value) -> Evaluated {
        if function == "If" {
            let branch = if self.test_condition(template, &argument[0])? {
                1
            } else {
                2
            };
            return self.evaluate(template, argument.get(branch).ok_or("Fn::If needs three arguments")?);
        }
        let argument = self.evaluate(template, argument)?;
        let arguments = argument
            .as_array()
            .map_or(std::slice::from_ref(&argument), Vec::as_slice);
        match (function, arguments) {
            ("Ref" | "GetAtt", [Value::String(name)]) => self.look_up(template, name),
            ("GetAtt", [Value::String(id), Value::String(key)]) => self.look_up(template, &format!("{id}.{key}")),
            ("ImportValue", [Value::String(name)]) => self.import(name),
            ("Sub", [Value::String(text), ..]) => self.substitute(template, text, &argument[1]),
            ("Join", [Value::String(separator), Value::Array(parts)]) => {
                self.count_bytes(separator.len().saturating_mul(parts.len()))?;
                let parts: Evaluated<Vec<&str>> = parts.iter().map(require_text).collect();
                Ok(json!(parts?.join(separator)))
            }
            ("Split", [Value::String(separator), text]) => self.split(require_known(text)?, separator),
            ("Select", [index, Value::Array(items)]) => {
                let item = require_known(index)?.parse::<usize>().ok().and_then(|at| items.get(at));
                Ok(item.ok_or("the index of Fn::Select is not in its list")?.clone())
            }
            ("FindInMap", [map, first, second]) => {
                let entry = &template["Mappings"][require_known(map)?][require_known(first)?];
                let value = entry.get(require_known(second)?);
                self.evaluate(template, value.ok_or("is not in the template's Mappings")?)
            }
            ("Condition", [name]) => self.test_condition(template, name).map(Value::Bool),
            ("Equals", [one, other]) => Ok(json!(require_known(one)? == require_known(other)?)),
            ("Not", [Value::Bool(holds)]) => Ok(json!(!holds)),
            ("And", all) if all.iter().all(Value::is_boolean) => Ok(json!(!all.contains(&json!(false)))),
            ("Or", all) if all.iter().all(Value::is_boolean) => Ok(json!(all.contains(&json!(true)))),
            _ => Err(format!("Fn::{function} cannot be evaluated; replace it with its value")),
        }
    }

    fn split(&mut self, text: &str, separator: &str) -> Evaluated {
        self.count_bytes(text.split(separator).count().saturating_mul(VALUE_BYTES))?;
        Ok(text.split(separator).map(str::trim).collect())
    }

    /// Finds a parameter, or an attribute that repeats a property of its resource.
    fn look_up(&mut self, template: &Value, name: &str) -> Evaluated {
        if name == "AWS::NoValue" {
            return Ok(Value::Null);
        }
        let (parameter, resources) = (&template["Parameters"][name], &template["Resources"]);
        let kind = parameter["Type"].as_str().unwrap_or_default();
        let written = match name.split_once('.') {
            Some((id, key)) => &resources[id]["Properties"][key],
            None if resources[name]["Type"] == "AWS::Route53::RecordSet" => &resources[name]["Properties"]["Name"],
            // The default is a key in Systems Manager, not the value.
            None if kind.starts_with("AWS::SSM::Parameter::Value") => &Value::Null,
            None => &parameter["Default"],
        };
        let given = self.parameters.get(name).map(|text| json!(text));
        match self.evaluate(template, given.as_ref().unwrap_or(written))? {
            Value::Null => Ok(format_placeholder(name)),
            Value::String(text) if kind.contains("List") => self.split(&text, ","),
            value => Ok(value),
        }
    }

    fn import(&mut self, name: &str) -> Evaluated {
        if let Some(given) = self.parameters.get(name) {
            return self.evaluate(&Value::Null, &json!(given));
        }
        let mut values = Vec::new();
        for (template, output) in self.exports.get(name).cloned().unwrap_or_default() {
            if output["Condition"].is_null() || self.test_condition(template, &output["Condition"])? {
                values.push(self.evaluate(template, &output["Value"])?);
            }
        }
        values.dedup();
        let problem = match values.as_slice() {
            [only @ Value::String(_)] => return Ok(only.clone()),
            [_, _, ..] => "several templates export; keep one",
            _ => "no template of the input exports; add it",
        };
        Err(format!(
            "imports {name}, which {problem}, or pass --parameter '{name}=VALUE'"
        ))
    }

    fn substitute(&mut self, template: &Value, text: &str, variables: &Value) -> Evaluated {
        let mut parts = text.split("${");
        let mut result = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let (name, rest) = part.split_once('}').ok_or("Fn::Sub has a ${ without its }")?;
            let value = match (name.strip_prefix('!'), variables.get(name)) {
                (Some(escaped), _) => format_placeholder(escaped),
                (None, Some(value)) => self.evaluate(template, value)?,
                (None, None) => self.look_up(template, name)?,
            };
            result.extend([require_text(&value)?, rest]);
        }
        Ok(json!(result))
    }
}
