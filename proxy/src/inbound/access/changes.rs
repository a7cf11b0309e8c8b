//! What an external authorization service changes in a request that it allows, and in the response: Envoy's
//! `OkHttpResponse`. Deterministic, no I/O.

use http::{HeaderMap, HeaderName, HeaderValue, header, request};
use mesh::rules::access::header_names_collide;

use super::{
    ext_authz::{EnvoyHeaderValue, HeaderValueOption, OkHttpResponse},
    query,
};
use crate::http::headers::{CLIENT_CERT, is_connection_header, remove_matching_headers};

/// An ingress sets these, so a pattern such as `x-*` does not remove them.
const INGRESS_HEADERS: [&str; 5] = [
    "client-cert",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-proto",
    "x-request-id",
];

/// Envoy's `HeaderAppendAction`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AppendAction {
    Append,
    AddIfAbsent,
    Overwrite,
    OverwriteIfExists,
}

#[derive(Clone, Debug, PartialEq)]
struct HeaderEdit(AppendAction, HeaderName, HeaderValue);

impl HeaderEdit {
    /// `default` applies if the message sets neither `append` nor `append_action`.
    fn read(option: HeaderValueOption, default: AppendAction) -> Option<Self> {
        let action = match (option.append, option.append_action) {
            (Some(true), _) => AppendAction::Append,
            (None, 0) => default,
            (None, 1) => AppendAction::AddIfAbsent,
            (None, 3) => AppendAction::OverwriteIfExists,
            _ => AppendAction::Overwrite,
        };
        let (name, value) = read_header_option(option)?;
        Some(Self(action, name, value))
    }

    fn apply(&self, headers: &mut HeaderMap) {
        let Self(action, name, value) = self;
        match (action, headers.contains_key(name)) {
            (AppendAction::AddIfAbsent, true) | (AppendAction::OverwriteIfExists, false) => {}
            (AppendAction::Append, _) => drop(headers.append(name, value.clone())),
            _ => drop(headers.insert(name, value.clone())),
        }
    }
}

/// The request and response changes from one provider.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct ExtAuthzChanges {
    headers: Vec<HeaderEdit>,
    remove_headers: Vec<HeaderName>,
    /// The headers that only the provider may set. The client's are removed first, in every spelling.
    reserved_headers: Vec<HeaderName>,
    /// Like `reserved_headers`, for entries such as `x-auth-*`.
    reserved_patterns: Vec<HeaderName>,
    set_query: Vec<(String, String)>,
    remove_query: Vec<String>,
    response_headers: Vec<HeaderEdit>,
}

impl ExtAuthzChanges {
    pub(super) fn read(ok: OkHttpResponse) -> Self {
        let edits = |options: Vec<HeaderValueOption>, default| {
            let read = |option| HeaderEdit::read(option, default);
            options.into_iter().filter_map(read).collect()
        };
        let names = ok.headers_to_remove.iter().filter_map(|name| name.parse().ok());
        let set_query = ok.query_parameters_to_set.into_iter();
        Self {
            reserved_headers: Vec::new(),
            reserved_patterns: Vec::new(),
            remove_headers: names.filter(is_editable_header).collect(),
            // As in Envoy, request headers are overwritten by default, while response headers are appended.
            headers: edits(ok.headers, AppendAction::Overwrite),
            response_headers: edits(ok.response_headers_to_add, AppendAction::Append),
            set_query: set_query.map(|parameter| (parameter.key, parameter.value)).collect(),
            remove_query: ok.query_parameters_to_remove,
        }
    }

    /// Copies the `allowed` headers of an HTTP provider's response, or all if that is empty. An allowed header that the
    /// provider did not send is removed, so that a client cannot supply it.
    pub(super) fn copy_headers(headers: &HeaderMap, allowed: &[HeaderName]) -> Self {
        let describes_response =
            |name: &HeaderName| matches!(*name, header::DATE | header::SERVER) || name.as_str().starts_with("content-");
        let is_copied = |name: &&HeaderName| {
            let is_matched = allowed.is_empty() || matches_header_pattern(allowed, name);
            allowed.contains(name) || is_matched && !describes_response(name)
        };
        let mut changes = Self::default();
        for name in headers.keys().filter(is_copied).filter(|name| is_editable_header(name)) {
            let edit = |value: &HeaderValue| HeaderEdit(AppendAction::Append, name.clone(), value.clone());
            // A provider that refreshes a session means the client.
            let edits = if name == header::SET_COOKIE {
                &mut changes.response_headers
            } else {
                &mut changes.headers
            };
            edits.extend(headers.get_all(name).iter().map(edit));
            changes.reserved_headers.push(name.clone());
        }
        let listed = allowed.iter().filter(|name| is_editable_header(name));
        changes.reserved_headers.extend(listed.cloned());
        // A lone `*` would remove every header of the request.
        let patterns = allowed
            .iter()
            .filter(|it| it.as_str().contains('*') && it.as_str() != "*");
        changes.reserved_patterns.extend(patterns.cloned());
        changes
    }

    /// Changes a request. As in Envoy, removals come last.
    pub(crate) fn apply(self, head: &mut request::Parts) {
        let is_reserved = |name: &HeaderName| {
            let is_matched = matches_header_pattern(&self.reserved_patterns, name);
            let is_kept = || INGRESS_HEADERS.contains(&name.as_str()) || name.as_str().starts_with("x-b3-");
            is_matched && is_editable_header(name) && !is_kept()
                || self.reserved_headers.iter().any(|it| header_names_collide(it, name))
        };
        remove_matching_headers(&mut head.headers, is_reserved);
        self.headers.iter().for_each(|edit| edit.apply(&mut head.headers));
        for name in self.remove_headers {
            head.headers.remove(name);
        }
        query::edit_query(&mut head.uri, &self.set_query, &self.remove_query);
        if !self.response_headers.is_empty() {
            let pending = head.extensions.get_or_insert_default::<ResponseEdits>();
            pending.0.extend(self.response_headers);
        }
    }
}

/// Response header edits, stored in the request's extensions until the response starts.
#[derive(Clone, Debug, Default)]
pub(crate) struct ResponseEdits(Vec<HeaderEdit>);

impl ResponseEdits {
    pub(crate) fn apply(&self, headers: &mut HeaderMap) {
        self.0.iter().for_each(|edit| edit.apply(headers));
    }
}

/// Applies the response header edits that providers requested for `request`.
pub(crate) fn apply_response_headers(request: &request::Parts, headers: &mut HeaderMap) {
    if let Some(edits) = request.extensions.get::<ResponseEdits>() {
        edits.apply(headers);
    }
}

/// Returns `None` for a header that is invalid, or that a provider may not write.
pub(super) fn read_header_option(option: HeaderValueOption) -> Option<(HeaderName, HeaderValue)> {
    let EnvoyHeaderValue { key, value, raw_value } = option.header?;
    let value = if raw_value.is_empty() { value.into() } else { raw_value };
    let name = key.parse().ok().filter(is_editable_header)?;
    Some((name, HeaderValue::from_bytes(&value).ok()?))
}

/// Whether an entry such as `*`, `x-*` or `*-id` matches.
pub(super) fn matches_header_pattern(entries: &[HeaderName], name: &HeaderName) -> bool {
    let mut entries = entries.iter().map(HeaderName::as_str);
    entries.any(|entry| entry.contains('*') && matches_header_entry(entry, name))
}

/// Whether a name or a pattern matches. All punctuation is equal, since CGI reads `x_a` as `x-a`.
pub(super) fn matches_header_entry(entry: &str, name: &HeaderName) -> bool {
    let name = name.as_str();
    let same = |(a, b): (u8, u8)| a == b || !a.is_ascii_alphanumeric() && !b.is_ascii_alphanumeric();
    match entry.split_once('*') {
        _ if entry.len() > name.len() + 1 => false,
        Some((prefix, "")) => prefix.bytes().zip(name.bytes()).all(same),
        Some(("", suffix)) => suffix.bytes().rev().zip(name.bytes().rev()).all(same),
        _ => entry.len() == name.len() && entry.bytes().zip(name.bytes()).all(same),
    }
}

/// A provider may not change the caller's identity, the host or the framing of a message.
pub(super) fn is_editable_header(name: &HeaderName) -> bool {
    !is_connection_header(name)
        && *name != header::HOST
        && *name != CLIENT_CERT
        && !name.as_str().starts_with("x-isthmus-")
}
