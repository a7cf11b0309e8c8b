//! Builds the matches of VirtualService rules. Deterministic, no I/O.

use serde_json::{Value, json};

use crate::source::Field;

/// Reads `exact`, `prefix`, `suffix` or `regex`. Without any, the result tests for presence.
pub(crate) fn read_string_match(field: &Field<'_>) -> Value {
    let mut kinds = ["exact", "prefix", "suffix", "regex"].into_iter();
    match kinds.find_map(|kind| Some((kind, field.get(kind).nonempty_text()?))) {
        Some(("suffix", text)) => json!({"regex": format!(".*{}", regex::escape(text))}),
        Some((kind, text)) => json!({kind: text}),
        None => json!({}),
    }
}

/// Adds a test of the header that `field` has in `name`, which `invert` negates.
pub(crate) fn add_header_match(conditions: &mut Value, field: &Field<'_>, matcher: Value) {
    let is_inverted = field.get("invert").is_true();
    if is_inverted && matcher != json!({}) {
        field.get("invert").note("also matches a request without this header");
    }
    let list = if is_inverted { "withoutHeaders" } else { "headers" };
    if let Some(name) = field.get("name").required().text() {
        set_once(&mut conditions[list][name.to_lowercase()], field, matcher);
    }
}

/// Adds a test of the query parameter that `field` has in `name`.
pub(crate) fn add_query_match(conditions: &mut Value, field: &Field<'_>, matcher: Value) {
    if let Some(name) = field.get("name").required().text() {
        set_once(&mut conditions["queryParams"][name], field, matcher);
    }
}

fn set_once(slot: &mut Value, field: &Field<'_>, matcher: Value) {
    if !std::mem::replace(slot, matcher).is_null() {
        field.error("tests the same name twice; combine the tests in one regex");
    }
}

/// Lowers a number of retries to what a route allows.
pub(crate) fn read_attempts(field: &Field<'_>) -> Option<u64> {
    const ATTEMPTS_MAX: u64 = 10;
    let attempts = field.integer()?;
    if attempts > ATTEMPTS_MAX {
        field.note(format!("is lowered to the maximum of {ATTEMPTS_MAX}"));
    }
    Some(attempts.min(ATTEMPTS_MAX))
}
