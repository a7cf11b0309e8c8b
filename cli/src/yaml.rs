//! Writes values as YAML that kubectl and `mesh::yaml` read as the same values. Deterministic, no I/O.

use serde_json::Value;

use crate::failure::{CliResult, OrFail};

/// Writes a value as YAML, with a line end.
pub(crate) fn to_yaml_string(value: &Value) -> CliResult<String> {
    mesh::yaml::write_document(value, false).or_fail()
}

pub(crate) fn to_yaml_documents(values: &[Value]) -> CliResult<String> {
    let documents: CliResult<Vec<_>> = values.iter().map(to_yaml_string).collect();
    Ok(documents?.join("---\n"))
}

#[cfg(test)]
mod tests {
    use mesh::yaml::needs_escape;
    use serde_json::json;

    use super::*;

    #[test]
    fn written_yaml_round_trips() {
        let texts = mesh::yaml::AWKWARD_TEXTS;
        let keys: serde_json::Map<_, _> = texts.iter().map(|text| ((*text).to_owned(), json!(text))).collect();
        let value = json!({"apiVersion": "v1", "spec": {"empty": {}, "none": [], "list": [{"a": 1, "b": ["x"]}, 2.5, null],
            "texts": texts, "keys": keys, "8080": true}});
        let text = to_yaml_string(&value).unwrap();
        assert_eq!(mesh::yaml::read_documents(&text).unwrap()[0].value(), value, "{text}");
        assert!(text.starts_with("apiVersion: v1\nspec:\n"), "{text}");
        assert!(!text.contains(|char| char != '\n' && needs_escape(char)), "{text:?}");
    }
}
