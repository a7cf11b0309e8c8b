//! String matching in policies: exact (`abc`), prefix (`abc*`), suffix (`*abc`) and presence (`*`). Any other `*` is
//! literal. Deterministic, no I/O.

use super::path::decode_fully;

/// A string matcher of an AuthorizationPolicy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PolicyStringMatch {
    Exact(Box<str>),
    Prefix(Box<str>),
    Suffix(Box<str>),
    Present,
}

impl PolicyStringMatch {
    pub(super) fn new(text: &str) -> Self {
        if text == "*" {
            Self::Present
        } else if let Some(end) = text.strip_prefix('*') {
            Self::Suffix(end.into())
        } else if let Some(start) = text.strip_suffix('*') {
            Self::Prefix(start.into())
        } else {
            Self::Exact(text.into())
        }
    }

    pub(super) fn map_text(&self, change: impl Fn(&str) -> String) -> Self {
        match self {
            Self::Exact(whole) => Self::Exact(change(whole).into()),
            Self::Prefix(start) => Self::Prefix(change(start).into()),
            Self::Suffix(end) => Self::Suffix(change(end).into()),
            Self::Present => Self::Present,
        }
    }

    pub(super) fn matches(&self, text: &str) -> bool {
        match self {
            Self::Exact(whole) => *text == **whole,
            Self::Prefix(start) => text.starts_with(&**start),
            Self::Suffix(end) => text.ends_with(&**end),
            Self::Present => !text.is_empty(),
        }
    }

    /// Whether the decoded form of a path also matches, given that its normalized form does.
    pub(super) fn matches_decoded(&self, path: &str) -> bool {
        match self {
            Self::Prefix(start) => path.starts_with(&decode_fully(start)),
            Self::Suffix(end) => path.ends_with(&decode_fully(end)),
            // The normalized path already matched, and decoding cannot change the result of an exact or presence match.
            Self::Exact(_) | Self::Present => true,
        }
    }

    /// Like `matches`, but ignores ASCII case.
    pub(super) fn matches_ignore_case(&self, text: &str) -> bool {
        let same =
            |part: Option<&[u8]>, other: &str| part.is_some_and(|part| part.eq_ignore_ascii_case(other.as_bytes()));
        let bytes = text.as_bytes();
        match self {
            Self::Exact(whole) => same(Some(bytes), whole),
            Self::Prefix(start) => same(bytes.get(..start.len()), start),
            Self::Suffix(end) => same(bytes.len().checked_sub(end.len()).and_then(|at| bytes.get(at..)), end),
            Self::Present => !text.is_empty(),
        }
    }
}

/// Matches a pattern with `*` wildcards in any position, which a policy supports only for namespaces.
pub(super) fn glob_matches(pattern: &str, text: &str) -> bool {
    let Some((start, rest)) = pattern.split_once('*') else {
        return pattern == text;
    };
    let Some(mut text) = text.strip_prefix(start) else {
        return false;
    };
    let (middle, end) = rest.rsplit_once('*').unwrap_or(("", rest));
    // Matching each part at its earliest position leaves the most text for the rest.
    for part in middle.split('*') {
        let Some(at) = text.find(part) else { return false };
        text = &text[at + part.len()..];
    }
    text.ends_with(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_applies_only_at_start_or_end() {
        for (pattern, text, expected) in [
            ("abc", "abc", true),
            ("abc", "abcd", false),
            ("abc*", "abcd", true),
            ("abc*", "ab", false),
            ("*abc", "xabc", true),
            ("*abc", "abcx", false),
            ("*", "x", true),
            ("*", "", false),
            ("a*c", "abc", false),
            ("a*c", "a*c", true),
            ("a.c", "abc", false),
        ] {
            assert_eq!(
                PolicyStringMatch::new(pattern).matches(text),
                expected,
                "{pattern} with {text}"
            );
            assert_eq!(
                PolicyStringMatch::new(pattern).matches_ignore_case(&text.to_uppercase()),
                expected,
                "{pattern} with {text}"
            );
        }
    }

    #[test]
    fn namespace_wildcard_applies_anywhere() {
        for (pattern, text, expected) in [
            ("shop", "shop", true),
            ("shop", "shops", false),
            ("sh*", "shop", true),
            ("*op", "shop", true),
            ("s*p", "shop", true),
            ("s*p*", "shop-eu", true),
            ("s*x*p", "shop", false),
            ("ab*ba", "aba", false),
            ("*", "", true),
            ("a*b*c", "a-b-b-c", true),
        ] {
            assert_eq!(glob_matches(pattern, text), expected, "{pattern} with {text}");
        }
    }
}
