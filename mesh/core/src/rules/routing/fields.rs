//! Parsers and checks for fields that several kinds have. Deterministic, no I/O.

use http::{HeaderName, header, uri::PathAndQuery};

use crate::{
    input::one_line,
    model::Namespace,
    rules::{BasisPoints, SpecField},
};

/// Parses `exportTo`: the client namespaces that the rules apply to, or `None` for all.
pub(in crate::rules) fn read_export_to(field: &SpecField<'_>, own: &Namespace) -> Option<Vec<Namespace>> {
    let mut clients = Vec::new();
    let items = field.items();
    for item in &items {
        match item.text() {
            Some("*") if items.len() == 1 => return None,
            Some("*") => item.reject("is combined with other values; * alone means all namespaces"),
            Some(".") => clients.push(own.clone()),
            _ => clients.extend(item.parse()),
        }
    }
    (!items.is_empty()).then_some(clients)
}

/// Parses a URL path. `before` is prepended for validation only, so that a path fragment can be checked.
pub(in crate::rules) fn read_path(field: &SpecField<'_>, before: &str) -> Option<Box<str>> {
    let text = field.text()?;
    if !text.is_empty() && format!("{before}{text}").parse::<PathAndQuery>().is_err() {
        field.reject("is not a valid path; begin it with / and escape special characters, such as a space as %20");
    }
    Some(text.into())
}

/// Whether only proxies may set this header, because it controls framing or carries the client's identity.
pub(in crate::rules) fn is_reserved_header(name: &HeaderName) -> bool {
    let framing = [
        header::CONNECTION,
        header::CONTENT_LENGTH,
        header::TRANSFER_ENCODING,
        header::UPGRADE,
        header::TE,
    ];
    framing.contains(name) || name == "x-forwarded-client-cert" || name.as_str().starts_with("x-isthmus-")
}

pub(in crate::rules) fn read_scheme(field: &SpecField<'_>) -> Option<Box<str>> {
    field.optional(|field| field.one_of(&["http", "https"]))?.map(Box::from)
}

/// Returns the display name of the rule at index `at`, such as `rule 2 (canary)`.
pub(in crate::rules) fn format_rule_name(at: usize, name: Option<&str>) -> String {
    let name = name.map(|name| format!(" ({})", one_line(name)));
    format!("rule {}{}", at + 1, name.unwrap_or_default())
}

pub(in crate::rules) fn read_percent(place: &SpecField<'_>) -> Option<BasisPoints> {
    let number = place.number()?;
    if !(0.0..=100.0).contains(&number) || number > 0.0 && number < 0.0001 {
        return place.reject_as_none(format!("{number} is not a percentage from 0.0001 to 100"));
    }
    if number > 0.0 && number < 0.01 {
        place.warn_keep_checking("is rounded up to 0.01, the smallest supported percentage");
        return Some(BasisPoints(1));
    }
    Some(BasisPoints((number * 100.0).round() as u32))
}

/// Parses `name`, which is the key or the text of `field`.
pub(in crate::rules) fn parse_header_name(field: &SpecField<'_>, name: &str) -> Option<HeaderName> {
    field.ok_or_reject(name.parse().map_err(|_| "is not a valid header name"))
}
