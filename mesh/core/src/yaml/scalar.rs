//! The type of a scalar by kubectl's rules, which are mostly those of YAML 1.1: `yes` is true and `0644` is octal.
//! Deterministic, no I/O.

use std::sync::Arc;

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::Number;
use serde_saphyr::granit_parser::{ScalarStyle, Tag};

use super::document::{LocalTag, YamlData};

/// Resolves a scalar's type and value from its text, style and tag.
pub(super) fn resolve_scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Result<YamlData, String> {
    let Some(tag) = tag else {
        return match style {
            ScalarStyle::Plain { .. } => resolve_plain_scalar(text),
            _ => Ok(YamlData::Text(text.into())),
        };
    };
    if let Some(local) = LocalTag::read(tag) {
        return Ok(YamlData::TaggedText(Arc::new((local, text.into()))));
    }
    match tag.suffix_in_namespace("tag:yaml.org,2002:").as_deref() {
        Some("binary") => {
            let bytes = STANDARD.decode(text.split_whitespace().collect::<String>());
            let bytes = bytes.map_err(|_| "the value of !!binary is not base64")?;
            Ok(YamlData::Text(String::from_utf8_lossy(&bytes).into()))
        }
        Some(name @ ("null" | "bool" | "int" | "float" | "merge")) => match (name, resolve_plain_scalar(text)?) {
            ("null", data @ YamlData::Null)
            | ("bool", data @ YamlData::Bool(_))
            | ("int" | "float", data @ YamlData::Number(_))
            | ("merge", data @ YamlData::Merge) => Ok(data),
            _ => Err(format!("the value does not have the type !!{name}")),
        },
        _ => Ok(YamlData::Text(text.into())),
    }
}

fn resolve_plain_scalar(text: &str) -> Result<YamlData, String> {
    Ok(match text {
        "" | "~" | "null" | "Null" | "NULL" => YamlData::Null,
        "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => YamlData::Bool(true),
        "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => YamlData::Bool(false),
        "<<" => YamlData::Merge,
        _ if is_not_finite(text) => return Err(format!("{text} is not a finite number")),
        _ => parse_number(text).unwrap_or_else(|| YamlData::Text(text.into())),
    })
}

fn is_not_finite(text: &str) -> bool {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    matches!(text, ".nan" | ".NaN" | ".NAN") || matches!(unsigned, ".inf" | ".Inf" | ".INF")
}

fn parse_number(text: &str) -> Option<YamlData> {
    if !text.starts_with(|char: char| char.is_ascii_digit() || matches!(char, '+' | '-' | '.')) {
        return None;
    }
    let text = text.replace('_', "");
    let integer = parse_integer(&text).map(YamlData::Number);
    integer.or_else(|| convert_float(text.parse().ok()?))
}

fn parse_integer(text: &str) -> Option<Number> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (radix, digits) = match unsigned.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &unsigned[2..]),
        [b'0', b'o' | b'O', ..] => (8, &unsigned[2..]),
        [b'0', b'b' | b'B', ..] => (2, &unsigned[2..]),
        [b'0', ..] => (8, unsigned),
        _ => (10, unsigned),
    };
    let magnitude = u64::from_str_radix(digits, radix).ok();
    let magnitude = magnitude.filter(|_| !digits.starts_with('+'))?;
    match text.starts_with('-') {
        true => 0_i64.checked_sub_unsigned(magnitude).map(Number::from),
        false => Some(magnitude.into()),
    }
}

/// Converts a float, turning whole numbers into integers as kubectl does (`80.0` becomes `80`). `None` if it is not
/// finite.
pub(super) fn convert_float(number: f64) -> Option<YamlData> {
    let is_whole = number.fract() == 0.0 && number.abs() < 9e18;
    let number = match is_whole {
        true => (number as i64).into(),
        false => Number::from_f64(number)?,
    };
    Some(YamlData::Number(number))
}

/// Whether a YAML writer must put a string in double quotes so that kubectl reads the same string. The writers already quote YAML
/// syntax; this covers kubectl's types and line breaks, and white space that a block scalar could lose.
#[must_use]
pub fn needs_double_quotes(text: &str) -> bool {
    let has_fragile_lines = text.contains('\n')
        && (text.starts_with(char::is_whitespace)
            || text.ends_with("\n\n")
            || text.lines().any(|line| line.trim_end() != line));
    has_fragile_lines
        || text.contains(|char| char != '\n' && needs_escape(char))
        || !matches!(resolve_plain_scalar(text), Ok(YamlData::Text(_)))
}

/// Whether kubectl rejects the character, or takes it for a line break, unless it is written as an escape.
#[must_use]
pub fn needs_escape(char: char) -> bool {
    char.is_control() || matches!(char, '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}')
}
