//! Writes values as YAML that kubectl and this crate read as the same values. Deterministic, no I/O.

use serde::{Serialize, Serializer};
use serde_json::Value;
use serde_saphyr::{DoubleQuoted, ser::Error, ser_options};

use super::scalar::needs_double_quotes;

/// Writes one document, with a line end. With `compact_lists`, a list's dashes stand under its key, as kubectl has them.
#[doc(hidden)]
pub fn write_document(value: &Value, compact_lists: bool) -> Result<String, Error> {
    let options = ser_options! { folded_wrap_chars: usize::MAX, compact_list_indent: compact_lists };
    serde_saphyr::to_string_with_options(&KubectlSafeYaml(value), options)
}

/// Serializes a value with double quotes around each string that kubectl would otherwise read as something else.
struct KubectlSafeYaml<'a>(&'a Value);

impl Serialize for KubectlSafeYaml<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Value::String(text) if needs_double_quotes(text) => DoubleQuoted(text).serialize(serializer),
            Value::Array(items) => serializer.collect_seq(items.iter().map(Self)),
            Value::Object(fields) => serializer.collect_map(fields.iter().map(|(key, value)| (key, Self(value)))),
            value => value.serialize(serializer),
        }
    }
}
