//! Reads concatenated JSON objects, as `jq` writes them. A YAML parser accepts only one. Deterministic, no I/O.

use serde::de::IgnoredAny;
use serde_json::{Deserializer, Value};

use super::{
    YamlError,
    builder::DocumentBuilder,
    document::{YamlData, YamlNode},
    error::TextPosition,
    scalar,
};
use crate::input::BOM;

/// Reads the valid JSON objects at the start of a text. Returns the rest of the text and its position.
pub(super) fn read_json_objects<'a>(
    mut text: &'a str,
    mut at: TextPosition,
    builder: &mut DocumentBuilder<'_>,
) -> Result<(&'a str, TextPosition), YamlError> {
    loop {
        let object = text.trim_start_matches([' ', '\t', '\r', '\n', BOM]);
        let mut values = Deserializer::from_str(object).into_iter::<IgnoredAny>();
        if !object.starts_with('{') || !matches!(values.next(), Some(Ok(_))) {
            return Ok((text, at));
        }
        let (object, rest) = text.split_at(text.len() - object.len() + values.byte_offset());
        at = build_json_document(object, at, builder)?;
        text = rest;
    }
}

/// Passes the tokens of valid JSON to the builder. Returns the position of its end.
fn build_json_document(
    mut text: &str,
    mut at: TextPosition,
    builder: &mut DocumentBuilder<'_>,
) -> Result<TextPosition, YamlError> {
    let is_filler = |char| matches!(char, ' ' | '\t' | '\r' | '\n' | ',' | ':' | BOM);
    while let Some(first) = text.chars().next() {
        let mut length = 1;
        match first {
            '{' | '[' => builder.open_collection(at, 0, None)?,
            '}' => builder.close_map()?,
            ']' => builder.close_list()?,
            _ if is_filler(first) => length = text.len() - text.trim_start_matches(is_filler).len(),
            _ => {
                let mut values = Deserializer::from_str(text).into_iter::<Value>();
                let value = values.next().transpose();
                let data = match value.map_err(|error| YamlError::syntax(at, &error.to_string()))? {
                    Some(Value::String(text)) => YamlData::Text(text.into()),
                    Some(Value::Bool(flag)) => YamlData::Bool(flag),
                    Some(Value::Number(number)) if !number.is_f64() => YamlData::Number(number),
                    Some(Value::Number(number)) => number
                        .as_f64()
                        .and_then(scalar::convert_float)
                        .unwrap_or(YamlData::Null),
                    _ => YamlData::Null,
                };
                builder.push_scalar(YamlNode { at, data }, 0)?;
                length = values.byte_offset();
            }
        }
        at = at.after_text(&text[..length]);
        text = &text[length..];
    }
    Ok(at)
}
