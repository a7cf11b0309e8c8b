//! The chart's values. Every assignment is validated against the chart's schema. Deterministic, no I/O.

use regex::Regex;
use serde_json::Value;

use super::InstallError;
use crate::inject::SidecarResources;

const DEFAULTS: &str = include_str!("../../../deploy/helm/isthmus/values.yaml");
const HIGHLY_AVAILABLE: &str = include_str!("../../../deploy/helm/isthmus/values-ha.yaml");
const SCHEMA: &str = include_str!("../../../deploy/helm/isthmus/values.schema.json");

#[derive(Clone, Debug)]
pub struct ChartValues(Value);

impl Default for ChartValues {
    fn default() -> Self {
        Self(parse_values_yaml(DEFAULTS))
    }
}

impl ChartValues {
    /// The defaults with `values-ha.yaml` applied, for production.
    #[must_use]
    pub fn highly_available() -> Self {
        let mut values = Self::default();
        merge_values(&mut values.0, parse_values_yaml(HIGHLY_AVAILABLE));
        values
    }

    /// Applies an assignment such as `gateway.replicas=3`. Maps and lists are given as JSON. Fails on an unknown key or
    /// an invalid value.
    pub fn set(&mut self, assignment: &str) -> Result<(), InstallError> {
        let malformed = || InstallError::Malformed(assignment.to_owned());
        let (key, given) = assignment.split_once('=').ok_or_else(malformed)?;
        let schema: Value = serde_json::from_str(SCHEMA).unwrap_or_default();
        let mut known = Vec::new();
        collect_leaf_keys(&schema, "", &mut known);
        let unknown = || InstallError::Unknown {
            key: key.to_owned(),
            nearest: find_nearest_key(key, &known),
        };
        let (_, rule) = known.iter().find(|(name, _)| name == key).ok_or_else(unknown)?;
        let value = parse_value(given, rule).and_then(|value| match key {
            // The controller would refuse to start, and the schema can compare no quantities.
            "sidecar.resources" | "ingress.resources" => given.parse::<SidecarResources>().map(|_| value),
            _ => Ok(value),
        });
        let value = value.map_err(|expected| InstallError::Invalid {
            key: key.to_owned(),
            given: given.to_owned(),
            expected,
        })?;
        *key.split('.').fold(&mut self.0, |parent, name| &mut parent[name]) = value;
        Ok(())
    }

    pub(super) fn as_json(&self) -> &Value {
        &self.0
    }
}

fn parse_values_yaml(yaml: &str) -> Value {
    serde_saphyr::from_str(yaml).expect("the embedded chart values are valid YAML")
}

fn merge_values(under: &mut Value, over: Value) {
    match (under, over) {
        (Value::Object(under), Value::Object(over)) => {
            for (name, value) in over {
                merge_values(under.entry(name).or_insert(Value::Null), value);
            }
        }
        (under, over) => *under = over,
    }
}

/// Collects all settable keys with their schemas. Untyped entries belong to Helm and are skipped.
fn collect_leaf_keys<'a>(schema: &'a Value, prefix: &str, found: &mut Vec<(String, &'a Value)>) {
    for (name, rule) in schema["properties"].as_object().into_iter().flatten() {
        let path = format!("{prefix}{name}");
        if rule["properties"].is_object() {
            collect_leaf_keys(rule, &format!("{path}."), found);
        } else if rule["type"].is_string() {
            found.push((path, rule));
        }
    }
}

/// The known key most similar to `key`. Also compares last segments, since users often omit the parent path.
fn find_nearest_key(key: &str, known: &[(String, &Value)]) -> String {
    let is_inside = |inner: &str, outer: &str| inner.strip_prefix(outer).is_some_and(|rest| rest.starts_with('.'));
    let distance = |name: &str| {
        if is_inside(name, key) || is_inside(key, name) {
            return 0;
        }
        let last = name.rsplit('.').next().unwrap_or(name);
        strsim::damerau_levenshtein(key, name).min(strsim::damerau_levenshtein(key, last) + 1)
    };
    let names = known.iter().map(|(name, _)| name);
    names.min_by_key(|name| distance(name)).cloned().unwrap_or_default()
}

/// Parses a value according to its schema. The error describes what is expected.
fn parse_value(given: &str, rule: &Value) -> Result<Value, String> {
    let kind = rule["type"].as_str().unwrap_or_default();
    let value = match kind {
        "string" => Value::from(given),
        _ => serde_json::from_str(given).unwrap_or_default(),
    };
    let wanted = match kind {
        "string" => None,
        "integer" => (!value.is_u64()).then_some("write a whole number"),
        "boolean" => (!value.is_boolean()).then_some("write true or false"),
        "array" => (!value.is_array()).then_some(r#"write a list as JSON, for example [{"name": "value"}]"#),
        _ => (!value.is_object()).then_some(r#"write a map as JSON, for example {"name": "value"}"#),
    };
    if let Some(wanted) = wanted {
        return Err(wanted.to_owned());
    }
    if let Some(allowed) = rule["enum"].as_array().filter(|allowed| !allowed.contains(&value)) {
        let allowed: Vec<_> = allowed.iter().map(|one| one.to_string().replace('"', "")).collect();
        return Err(format!("write {}", allowed.join(" or ")));
    }
    if !satisfies_constraints(&value, rule) {
        let description = rule["description"].as_str();
        return Err(description
            .unwrap_or(r#"write each value as a string, for example {"name": "true"}"#)
            .to_owned());
    }
    Ok(value)
}

/// Whether a value has the range and `pattern` of its schema, and its members the type and constraints of theirs.
fn satisfies_constraints(value: &Value, rule: &Value) -> bool {
    let is_member_valid = |member: &Value, rule: &Value| match rule["type"].as_str() {
        Some("string") if !member.is_string() => false,
        Some("object") if !member.is_object() => false,
        _ => satisfies_constraints(member, rule),
    };
    match value {
        Value::Number(number) => {
            let (least, most) = (rule["minimum"].as_u64(), rule["maximum"].as_u64());
            number.as_u64() >= least && (most.is_none() || number.as_u64() <= most)
        }
        Value::String(text) => {
            let pattern = rule["pattern"].as_str().and_then(|pattern| Regex::new(pattern).ok());
            pattern.is_none_or(|pattern| pattern.is_match(text))
        }
        Value::Array(items) => items.iter().all(|item| is_member_valid(item, &rule["items"])),
        Value::Object(fields) => fields
            .values()
            .all(|field| is_member_valid(field, &rule["additionalProperties"])),
        Value::Null | Value::Bool(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn values_are_typed_by_the_schema() {
        let mut values = ChartValues::default();
        for assignment in [
            "region=1",
            "ha=true",
            "gateway.replicas=3",
            "gateway.service.type=NodePort",
            "nodeSelector={\"kubernetes.io/os\": \"linux\"}",
        ] {
            values.set(assignment).unwrap();
        }
        let values = values.as_json();
        assert_eq!((&values["region"], &values["ha"]), (&json!("1"), &json!(true)));
        assert_eq!(values["nodeSelector"], json!({"kubernetes.io/os": "linux"}));
        assert_eq!(values["gateway"]["replicas"], 3);
        assert_eq!(values["gateway"]["service"]["type"], "NodePort");
    }

    #[test]
    fn errors_suggest_a_fix() {
        for (assignment, expected) in [
            (
                "gateway",
                "\"gateway\" is not KEY=VALUE; write for example gateway.replicas=3",
            ),
            ("regoin=eu", "unknown value regoin; the closest match is region"),
            (
                "nodePort=30443",
                "unknown value nodePort; the closest match is federation.service.nodePort",
            ),
            (
                "gateway.service=NodePort",
                "unknown value gateway.service; the closest match is gateway.service.annotations",
            ),
            (
                "registry.resources.cpu=1",
                "unknown value registry.resources.cpu; the closest match is registry.resources",
            ),
            (
                "registry.resources=1",
                "registry.resources=1 is not valid: write a map as JSON, for example {\"name\": \"value\"}",
            ),
            ("crds=true", "unknown value crds; the closest match is mcs.crds"),
            (
                "gateway.service.nodePort=99999",
                "gateway.service.nodePort=99999 is not valid: write a port from 30000 to 32767, or 0 for any",
            ),
            (
                "registry.storage.size=big",
                "registry.storage.size=big is not valid: write a size, for example 2Gi",
            ),
            (
                "gateway.replicas=two",
                "gateway.replicas=two is not valid: write a whole number",
            ),
            (
                "gateway.service.type=nodeport",
                "gateway.service.type=nodeport is not valid: write LoadBalancer or NodePort or ClusterIP",
            ),
            (
                "gateway.advertise=2001:db8::7",
                "gateway.advertise=2001:db8::7 is not valid: write HOST:PORT, with an IPv6 address in brackets",
            ),
            (
                r#"gateway.service.loadBalancerSourceRanges=["10.0.0.1"]"#,
                r#"gateway.service.loadBalancerSourceRanges=["10.0.0.1"] is not valid: write a list of CIDR blocks as JSON, for example ["203.0.113.0/24"]"#,
            ),
            (
                r#"podAnnotations={"a":true}"#,
                r#"podAnnotations={"a":true} is not valid: write each value as a string, for example {"name": "true"}"#,
            ),
            (
                r#"image.pullSecrets=["pull"]"#,
                r#"image.pullSecrets=["pull"] is not valid: write a list of references as JSON, for example [{"name": "my-secret"}]"#,
            ),
            (
                "region=EU",
                "region=EU is not valid: at most 63 lower-case letters, digits and inner hyphens",
            ),
        ] {
            assert_eq!(
                ChartValues::default().set(assignment).unwrap_err().to_string(),
                expected
            );
        }
    }

    #[test]
    fn schema_and_values_file_have_the_same_keys() {
        fn collect_value_keys(values: &Value, path: &str, found: &mut Vec<String>) {
            match values
                .as_object()
                .filter(|fields| !fields.is_empty() && !path.ends_with("resources."))
            {
                Some(fields) => fields
                    .iter()
                    .for_each(|(name, value)| collect_value_keys(value, &format!("{path}{name}."), found)),
                None => found.push(path.trim_end_matches('.').to_owned()),
            }
        }
        let schema = serde_json::from_str(SCHEMA).unwrap();
        let mut known = Vec::new();
        collect_leaf_keys(&schema, "", &mut known);
        let mut known: Vec<_> = known.into_iter().map(|(name, _)| name).collect();
        // This key is explained, but left unset.
        assert!(DEFAULTS.contains("# drainDelaySeconds: "));
        let mut explained = vec!["ingress.drainDelaySeconds".to_owned()];
        collect_value_keys(ChartValues::highly_available().as_json(), "", &mut explained);
        known.sort();
        explained.sort();
        assert_eq!(known, explained);
    }

    #[test]
    fn values_cannot_inject_yaml() {
        const MARK: &str = "zz9";
        let objects = |key: &str, text: &str| {
            let mut values = ChartValues::highly_available();
            for assignment in [
                "region=eu",
                "sharedProxy.enabled=true",
                "registry.bundleEndpoint=true",
                "registry.jwtIssuer=https://id.test",
                &format!("{key}={text}"),
            ] {
                values.set(assignment).ok()?;
            }
            let documents = mesh::yaml::read_documents(&super::super::render_manifests(&values).unwrap()).unwrap();
            Some(Value::from_iter(documents.iter().map(mesh::yaml::YamlDocument::value)).to_string())
        };
        let (schema, mut known, mut free) = (serde_json::from_str(SCHEMA).unwrap(), Vec::new(), Vec::new());
        collect_leaf_keys(&schema, "", &mut known);
        let hostile = "a\"\n---\nkind: b #\\ {{ c }}\u{1b}\u{85}\u{2028}'";
        for (key, _) in known.iter().filter(|(_, rule)| rule["type"] == "string") {
            let Some(rendered) = objects(key, hostile) else {
                continue;
            };
            let quoted = json!(hostile).to_string();
            let expected = objects(key, MARK).unwrap().replace(MARK, &quoted[1..quoted.len() - 1]);
            assert!(rendered == expected, "{key} changes more than its own text");
            free.push(key.as_str());
        }
        assert!(free.contains(&"image.tag") && free.contains(&"log"), "{free:?}");
    }

    #[test]
    fn sidecar_resources_are_checked_as_the_controller_does() {
        let set = |resources: &str| ChartValues::default().set(&format!("sidecar.resources={resources}"));
        set(r#"{"requests": {"cpu": 1}, "limits": {"memory": "256Mi"}}"#).unwrap();
        let of_ingress = ChartValues::default().set(r#"ingress.resources={"limits": {"memory": "256MB"}}"#);
        assert!(of_ingress.unwrap_err().to_string().contains("limits.memory"));
        for (resources, expected) in [
            (r#"{"request": {"cpu": "1"}}"#, "request is unknown"),
            (r#"{"limits": {"memory": "256MB"}}"#, "limits.memory"),
            (
                r#"{"requests": {"cpu": "2"}, "limits": {"cpu": "1"}}"#,
                "requests.cpu is above limits.cpu",
            ),
        ] {
            let error = set(resources).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
