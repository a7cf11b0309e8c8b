//! Reads and edits the query of a request. Names are compared after percent-decoding, as applications do.
//! Deterministic, no I/O.

use std::fmt::Write as _;

use http::{Uri, uri::PathAndQuery};
use mesh::rules::access::percent_decode;

pub(super) fn decode_query_text(text: &str) -> String {
    String::from_utf8_lossy(&percent_decode(text, |_| true)).into_owned()
}

fn encode_query_text(text: &str) -> String {
    let mut encoded = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            encoded.push(byte.into());
        } else {
            let _ = write!(encoded, "%{byte:02X}"); // Writing to a `String` cannot fail.
        }
    }
    encoded
}

/// The values of every parameter of this name.
pub(super) fn find_query_values(uri: &Uri, name: &str) -> Vec<String> {
    let pairs = uri.query().unwrap_or_default().split('&');
    let named = pairs.filter_map(|pair| pair.split_once('=').filter(|(key, _)| decode_query_text(key) == name));
    named.map(|(_, value)| decode_query_text(value)).collect()
}

/// Overwrites parameters, then removes others. The rest stay as they were written.
pub(super) fn edit_query(uri: &mut Uri, set: &[(String, String)], remove: &[String]) {
    if set.is_empty() && remove.is_empty() {
        return;
    }
    let is_kept = |pair: &&str| {
        let name = decode_query_text(pair.split_once('=').map_or(*pair, |(name, _)| name));
        !pair.is_empty() && !remove.contains(&name) && set.iter().all(|(other, _)| *other != name)
    };
    let kept = uri.query().unwrap_or_default().split('&').filter(is_kept);
    let added = set.iter().filter(|(name, _)| !remove.contains(name));
    let added = added.map(|(name, value)| format!("{}={}", encode_query_text(name), encode_query_text(value)));
    let query = kept.map(str::to_owned).chain(added).collect::<Vec<_>>().join("&");
    // Rebuilding the URI fails only if it exceeds 64 KiB, in which case it stays unchanged.
    if let Some(edited) = replace_uri_target(uri, uri.path(), Some(query.as_str()).filter(|query| !query.is_empty())) {
        *uri = edited;
    }
}

pub(super) fn replace_uri_target(uri: &Uri, path: &str, query: Option<&str>) -> Option<Uri> {
    let mut parts = uri.clone().into_parts();
    let target = query.map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
    parts.path_and_query = Some(PathAndQuery::try_from(target).ok()?);
    Uri::from_parts(parts).ok()
}
