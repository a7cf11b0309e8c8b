//! Host names of listeners and routes: an exact name, `*.example.com` or `*`. Deterministic, no I/O.

use std::{borrow::Cow, iter, sync::Arc};

/// Returns a pattern's key in a table of hosts: `example.com`, `.example.com` or the empty string.
pub(super) fn table_key(pattern: &Arc<str>) -> Arc<str> {
    pattern
        .strip_prefix('*')
        .map_or_else(|| Arc::clone(pattern), Into::into)
}

/// Iterates over the keys of the patterns that match a normalized host, most specific first.
pub(super) fn matching_keys(host: &str) -> impl Iterator<Item = &str> {
    let suffixes = host.match_indices('.').map(|(at, _)| &host[at..]);
    let named = iter::once(host).chain(suffixes);
    // An empty first label matches no wildcard.
    named.filter(|_| !host.starts_with('.')).chain([""])
}

/// Lowercases a host and removes its trailing dot. Allocates only if it has capital letters.
pub(super) fn normalize_host(host: &str) -> Cow<'_, str> {
    let host = host.strip_suffix('.').unwrap_or(host);
    if host.bytes().any(|byte| byte.is_ascii_uppercase()) {
        host.to_ascii_lowercase().into()
    } else {
        host.into()
    }
}

/// Returns the pattern of the hosts that match both patterns, if any do.
pub(super) fn intersect<'a>(one: &'a Arc<str>, other: &'a Arc<str>) -> Option<&'a Arc<str>> {
    let covers = |wide: &str, narrow: &str| match wide.strip_prefix('*') {
        Some(suffix) => narrow.ends_with(suffix),
        None => wide == narrow,
    };
    if covers(one, other) {
        Some(other)
    } else {
        covers(other, one).then_some(one)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intersection_is_the_narrower_pattern() {
        for (one, other, expected) in [
            ("*", "a.com", Some("a.com")),
            ("*.a.com", "x.y.a.com", Some("x.y.a.com")),
            ("*.a.com", "*.y.a.com", Some("*.y.a.com")),
            ("*.a.com", "a.com", None),
            ("*.a.com", "xa.com", None),
            ("a.com", "b.com", None),
        ] {
            let (one, other) = (Arc::<str>::from(one), Arc::<str>::from(other));
            assert_eq!(intersect(&one, &other).map(|it| &**it), expected);
            assert_eq!(intersect(&other, &one).map(|it| &**it), expected);
        }
    }

    #[test]
    fn keys_go_from_the_exact_name_to_any_host() {
        let keys: Vec<_> = matching_keys("x.a.com").collect();
        assert_eq!(keys, ["x.a.com", ".a.com", ".com", ""]);
        assert_eq!(matching_keys(".a.com").collect::<Vec<_>>(), [""]);
        assert_eq!(normalize_host("X.A.com."), "x.a.com");
    }
}
