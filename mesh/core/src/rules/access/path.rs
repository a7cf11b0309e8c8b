//! Path normalization for policies: removes dot segments and decodes unreserved characters. The normalized path is both
//! evaluated and forwarded. If an application may interpret it differently (`//`, `%2F`, `;`), both forms are
//! evaluated: a DENY must match either, an ALLOW both. Deterministic, no I/O.

use std::borrow::Cow;

use super::percent_decode;

/// A normalized request path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NormalizedPath<'a> {
    /// The path that is evaluated and forwarded.
    pub text: Cow<'a, str>,
    /// The fully decoded form, as some applications read it. `None` if it equals `text`.
    pub(crate) decoded: Option<String>,
    /// The query, which only conditions on the `:path` header see.
    pub(super) query: Option<&'a str>,
}

impl<'a> NormalizedPath<'a> {
    /// Adds the query of the request.
    #[must_use]
    pub fn with_query(self, query: Option<&'a str>) -> Self {
        Self { query, ..self }
    }

    /// Normalizes a request path that has no query.
    #[must_use]
    pub fn new(raw: &'a str) -> Self {
        let path = |text, decoded| Self {
            text,
            decoded,
            query: None,
        };
        // Fast path: most paths need no changes.
        let mut pairs = std::iter::once(0).chain(raw.bytes()).zip(raw.bytes());
        if !pairs.any(|pair| matches!(pair, (_, b'%' | b'\\' | b';') | (b'/', b'.' | b'/'))) {
            return path(Cow::Borrowed(raw), None);
        }
        let is_plain = |text: &str| !text.contains(['%', '\\']) && !text.contains("/.");
        let text = if is_plain(raw) {
            Cow::Borrowed(raw)
        } else {
            let unescaped = percent_decode(&escape_stray_percents(raw), |byte| {
                byte.is_ascii_alphanumeric() || b"-._~".contains(&byte)
            });
            let text = String::from_utf8_lossy(&unescaped).replace('\\', "/");
            Cow::Owned(remove_dot_segments(&text, false))
        };
        if !text.contains(['%', ';']) && !text.contains("//") {
            return path(text, None);
        }
        let decoded = Some(remove_dot_segments(&decode_fully(&text), true)).filter(|decoded| *decoded != *text);
        path(text, decoded)
    }

    /// Returns the fully decoded form, or `None` if it is the same path.
    #[must_use]
    pub fn decoded(&self) -> Option<&str> {
        self.decoded.as_deref()
    }
}

/// Decodes all percent-escapes and turns backslashes into slashes.
pub(super) fn decode_fully(text: &str) -> String {
    String::from_utf8_lossy(&percent_decode(text, |_| true)).replace('\\', "/")
}

/// Escapes each `%` that does not start an escape, so that decoding cannot create a new one.
fn escape_stray_percents(text: &str) -> String {
    let mut parts = text.split('%');
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let is_escape = part.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
        out.push_str(if is_escape { "%" } else { "%25" });
        out.push_str(part);
    }
    out
}

/// Resolves `.` and `..` segments. With `folds`, also drops empty segments and `;` parameters.
fn remove_dot_segments(text: &str, folds: bool) -> String {
    let Some(rest) = text.strip_prefix('/') else {
        // Leave a target without a leading slash unchanged, such as the `*` of `OPTIONS *`.
        return text.to_owned();
    };
    let mut kept = Vec::new();
    let mut segments = rest.split('/').peekable();
    while let Some(whole) = segments.next() {
        let segment = whole.split_once(';').filter(|_| folds).map_or(whole, |(name, _)| name);
        let is_last = segments.peek().is_none();
        match segment {
            "." | ".." => {
                if segment == ".." {
                    kept.pop();
                }
                if is_last {
                    kept.push("");
                }
            }
            "" if folds && !is_last => {}
            _ => kept.push(segment),
        }
    }
    format!("/{}", kept.join("/"))
}

/// A path with `{*}` for one segment and `{**}` for any number of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PathTemplate(Box<[Box<str>]>);

impl PathTemplate {
    /// Parses a template. Returns `None` if the text has no placeholder.
    pub(super) fn parse(text: &str) -> Option<Result<Self, &'static str>> {
        if !text.contains("{*") {
            return None;
        }
        let is_last = text.split_once("{**}").is_none_or(|(_, behind)| !behind.contains('{'));
        let is_odd = |segment: &str| match segment {
            "{*}" => false,
            "{**}" => !is_last,
            other => other.contains(['{', '}', '*']),
        };
        Some(if text.split('/').any(is_odd) {
            Err(
                "is not a path template: {*} matches one whole segment, {**} matches several and must follow every \
                 {*}, and no other * is allowed",
            )
        } else {
            Ok(Self(text.split('/').map(Into::into).collect()))
        })
    }

    pub(super) fn map_segments(&self, change: impl Fn(&str) -> String) -> Self {
        Self(self.0.iter().map(|segment| change(segment).into()).collect())
    }

    pub(super) fn matches(&self, path: &str) -> bool {
        let mut segments = path.split('/');
        for (at, own) in self.0.iter().enumerate() {
            let segment = segments.next();
            match (&**own, segment) {
                ("{**}", Some(_)) => {
                    let mut suffix = self.0[at + 1..].iter().rev();
                    return suffix.all(|own| segments.next_back() == Some(own));
                }
                ("{*}", Some(segment)) if !segment.is_empty() => {}
                (own, Some(segment)) if own == segment => {}
                _ => return false,
            }
        }
        segments.next().is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_normalized() {
        for (raw, text, decoded) in [
            ("/pay", "/pay", None),
            ("/", "/", None),
            ("*", "*", None),
            ("/a/../b", "/b", None),
            ("/a/./b/.", "/a/b/", None),
            ("/../../b", "/b", None),
            ("/a/..", "/", None),
            ("/%61dmin", "/admin", None),
            ("/a/%2e%2E/b", "/b", None),
            ("/a\\..\\b", "/b", None),
            ("/.well-known/x", "/.well-known/x", None),
            ("//admin", "//admin", Some("/admin")),
            ("/a%2Fb", "/a%2Fb", Some("/a/b")),
            ("/pay/%2f..%2fadmin", "/pay/%2f..%2fadmin", Some("/admin")),
            ("/pay/..;/admin", "/pay/..;/admin", Some("/admin")),
            ("/admin;x=1/y", "/admin;x=1/y", Some("/admin/y")),
            ("/a%20b", "/a%20b", Some("/a b")),
            ("/100%", "/100%25", Some("/100%")),
            ("/%%32e%%32e/admin", "/%252e%252e/admin", Some("/%2e%2e/admin")),
        ] {
            let path = NormalizedPath::new(raw);
            assert_eq!((&*path.text, path.decoded.as_deref()), (text, decoded), "{raw}");
        }
    }

    #[test]
    fn normalization_is_idempotent() {
        for raw in [
            "/a//../b",
            "/%2e%2e/%252e%252e/x",
            "/a/%5c..%5cb",
            "/%25%32%65/x",
            "/%%32e",
            "/%2%65",
        ] {
            let once = NormalizedPath::new(raw).text.into_owned();
            assert_eq!(NormalizedPath::new(&once).text, once, "{raw}");
        }
    }

    #[test]
    fn templates_match_whole_segments() {
        for (template, path, expected) in [
            ("/a/{*}/c", "/a/b/c", true),
            ("/a/{*}/c", "/a//c", false),
            ("/a/{*}/c", "/a/b/b/c", false),
            ("/a/{*}", "/a/b/c", false),
            ("/a/{**}", "/a/b/c", true),
            ("/a/{**}", "/a/", true),
            ("/a/{**}", "/a", false),
            ("/a/{**}/d", "/a/b/c/d", true),
            ("/a/{**}/d", "/a/d", false),
            ("/a/{**}/d", "/a/b/d/e", false),
            ("/a/{**}", "/b/c", false),
        ] {
            let template = PathTemplate::parse(template).expect(template).expect(template);
            assert_eq!(template.matches(path), expected, "{template:?} with {path}");
        }
        assert!(PathTemplate::parse("/a/*").is_none());
        for bad in ["/a/{**}/{*}", "/{**}/{**}", "/a/{*}b", "/{*}/*", "/{*"] {
            assert!(PathTemplate::parse(bad).expect(bad).is_err(), "{bad}");
        }
    }
}
