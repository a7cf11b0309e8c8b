//! Writes Eureka's JSON as its XML: an array repeats its element, `@name` is an attribute, and `$` is the text.
//! Deterministic, no I/O.

use serde_json::Value;

use super::request::to_text;

/// Returns nothing if `name` is not a plain XML name, since one bad metadata key would make the whole list unreadable.
pub(super) fn format_element(name: &str, value: &Value) -> String {
    let is_name = name.starts_with(|it: char| it.is_ascii_alphabetic() || it == '_')
        && name.chars().all(|it| it.is_ascii_alphanumeric() || "_-.".contains(it));
    let (mut attributes, mut content) = (String::new(), String::new());
    match value {
        _ if !is_name => return String::new(),
        Value::Array(items) => return items.iter().map(|item| format_element(name, item)).collect(),
        Value::Object(fields) => {
            for (key, field) in fields {
                match key.as_str() {
                    // Users choose these keys.
                    _ if name == "metadata" => content += &format_element(key, field),
                    "@class" | "@enabled" => attributes += &format!(" {}=\"{}\"", &key[1..], escape_text(field)),
                    "$" => content += &escape_text(field),
                    "overriddenStatus" => content += &format_element("overriddenstatus", field),
                    _ => content += &format_element(key, field),
                }
            }
        }
        _ => content = escape_text(value),
    }
    format!("<{name}{attributes}>{content}</{name}>")
}

/// The result is ASCII, so clients need not agree on an encoding.
fn escape_text(value: &Value) -> String {
    let mut escaped = String::new();
    for character in to_text(value).chars() {
        match character {
            ' '..='~' if !"<>&\"".contains(character) => escaped.push(character),
            '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'.. => escaped += &format!("&#{};", u32::from(character)),
            // XML 1.0 cannot represent the others.
            _ => escaped += "&#65533;",
        }
    }
    escaped
}
