//! String matchers of Istio and the Gateway API: exact, prefix and regular expression. Deterministic, no I/O.

use std::{
    fmt,
    hash::{Hash, Hasher},
    sync::{Arc, OnceLock},
};

use regex::Regex;

use super::{
    escape::{EscapeStyle, fold_escapes, strip_path_prefix},
    host::RuleHost,
};
use crate::{names::host, rules::SpecField};

/// Longest regular expression, as in Istio.
const REGEX_CHARS_MAX: usize = 1024;
/// Maximum size of a compiled regular expression. Enough for `.{1,1000}`, the largest count that RE2 allows.
const REGEX_BYTES_MAX: usize = 2 << 20;

/// A string matcher of a route rule.
#[derive(Clone, Debug)]
pub struct StringMatcher {
    text: Box<str>,
    kind: MatcherKind,
    /// Set if a path can match in a spelling other than that of `text`.
    escapes: Option<EscapeStyle>,
}

#[derive(Clone, Debug)]
enum MatcherKind {
    Exact,
    Prefix,
    /// A path prefix on segment boundaries: `/foo` matches `/foo` and `/foo/bar`, but not `/foobar`.
    Segments,
    Regex(Arc<LazyRegex>),
    /// A host name: `pay.shop` also matches aliases such as `pay.shop.svc`, and `*.example.com` matches subdomains.
    Name,
    Present,
}

/// A regular expression that is validated when parsed, but kept in compiled form only after its first use. Every
/// process holds all configuration objects of its region but evaluates few, and a compiled expression is about a
/// thousand times larger than its source.
#[derive(Debug)]
struct LazyRegex {
    source: Box<str>,
    is_unicode: bool,
    compiled: OnceLock<Regex>,
}

impl LazyRegex {
    fn new(source: &str, is_unicode: bool) -> Result<Arc<Self>, regex::Error> {
        let regex = Self {
            source: source.into(),
            is_unicode,
            compiled: OnceLock::new(),
        };
        regex.build()?;
        Ok(Arc::new(regex))
    }

    fn build(&self) -> Result<Regex, regex::Error> {
        let mut builder = regex::RegexBuilder::new(&self.source);
        builder.unicode(self.is_unicode).size_limit(REGEX_BYTES_MAX).build()
    }

    fn get(&self) -> &Regex {
        self.compiled
            .get_or_init(|| self.build().expect("it compiled in `new`"))
    }
}

impl StringMatcher {
    /// Matches exactly `text`.
    #[must_use]
    pub fn exact(text: &str) -> Self {
        Self::new(text, MatcherKind::Exact)
    }

    /// Matches strings that start with `text`.
    #[must_use]
    pub fn prefix(text: &str) -> Self {
        Self::new(text, MatcherKind::Prefix)
    }

    /// Matches a path prefix on segment boundaries.
    #[must_use]
    pub fn segments(text: &str) -> Self {
        let trimmed = text.trim_end_matches('/');
        Self::new(if text.len() > 1 { trimmed } else { text }, MatcherKind::Segments)
    }

    /// Matches a lower-case host name, including all aliases of a service.
    #[must_use]
    pub fn host_name(host: &RuleHost) -> Self {
        Self::new(&host.to_string(), MatcherKind::Name)
    }

    /// Matches any value that is present.
    #[must_use]
    pub fn present() -> Self {
        Self::new("", MatcherKind::Present)
    }

    /// Matches the whole string against a regular expression with RE2's ASCII character classes.
    ///
    /// # Errors
    /// Fails if the expression is invalid or too large.
    pub fn regex(text: &str) -> Result<Self, String> {
        compile_regex(text, &format!("^(?:{text})$")).map(|regex| Self::new(text, MatcherKind::Regex(regex)))
    }

    /// Creates an unanchored regular expression, for searching and replacing.
    ///
    /// # Errors
    /// Fails if the expression is invalid or too large.
    pub fn unanchored_regex(text: &str) -> Result<Self, String> {
        compile_regex(text, text).map(|regex| Self::new(text, MatcherKind::Regex(regex)))
    }

    /// Replaces all matches in `text`. As in RE2, `\1` in `with` refers to the first group.
    #[must_use]
    pub fn replace(&self, text: &str, with: &str) -> String {
        let MatcherKind::Regex(regex) = &self.kind else {
            return with.to_owned();
        };
        let replacement = |found: &regex::Captures<'_>| {
            let mut out = String::new();
            let mut letters = with.chars();
            while let Some(letter) = letters.next() {
                if letter != '\\' {
                    out.push(letter);
                    continue;
                }
                let escaped = letters.next();
                match escaped.and_then(|digit| digit.to_digit(10)) {
                    Some(group) => out.extend(found.get(group as usize).map(|group| group.as_str())),
                    None => out.extend(escaped),
                }
            }
            out
        };
        regex.get().replace_all(text, replacement).into_owned()
    }

    fn new(text: &str, kind: MatcherKind) -> Self {
        let (escapes, text) = (EscapeStyle::detect(text), text.into());
        Self { text, kind, escapes }
    }

    /// Reads `{exact|prefix|regex: text}`.
    #[must_use]
    pub fn read(field: &SpecField<'_>) -> Option<Self> {
        let (exact, prefix, regex) = (field.get("exact"), field.get("prefix"), field.get("regex"));
        match (exact.is_some(), prefix.is_some(), regex.is_some()) {
            (true, false, false) => Some(Self::exact(exact.text()?)),
            (false, true, false) => match prefix.text()? {
                "" => prefix.reject_as_none("is empty; leave the match out to match everything"),
                text => Some(Self::prefix(text)),
            },
            (false, false, true) => regex.ok_or_reject(Self::regex(regex.text()?)),
            (false, false, false) => Some(Self::present()),
            _ => field.reject_as_none("has more than one of exact, prefix and regex; choose one"),
        }
    }

    /// Whether this matcher only tests that a value is present.
    #[must_use]
    pub fn is_presence_test(&self) -> bool {
        matches!(self.kind, MatcherKind::Present)
    }

    /// Whether the value matches. An absent value never does.
    #[must_use]
    pub fn matches(&self, text: Option<&str>) -> bool {
        let Some(text) = text else { return false };
        match &self.kind {
            MatcherKind::Exact => *text == *self.text,
            MatcherKind::Prefix => text.starts_with(&*self.text),
            MatcherKind::Segments => {
                let rest = text.strip_prefix(&*self.text);
                rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/') || self.text.ends_with('/'))
            }
            MatcherKind::Regex(regex) => regex.get().is_match(text),
            MatcherKind::Name => match self.text.strip_prefix('*') {
                Some(end) => text.len() > end.len() && text.ends_with(end),
                // A bare name refers to the service in the client's own namespace.
                None => host::strip_service_suffix(text) == &*self.text || self.text.split('.').next() == Some(text),
            },
            MatcherKind::Present => true,
        }
    }

    /// Like `matches`, but exact and prefix matchers ignore ASCII case.
    #[must_use]
    pub fn matches_ignore_case(&self, text: &str) -> bool {
        match &self.kind {
            MatcherKind::Exact => text.eq_ignore_ascii_case(&self.text),
            MatcherKind::Prefix => text
                .get(..self.text.len())
                .is_some_and(|start| start.eq_ignore_ascii_case(&self.text)),
            _ => self.matches(Some(text)),
        }
    }

    pub(super) fn has_other_spellings(&self) -> bool {
        self.escapes.is_some()
    }

    /// Whether `path` matches with other escapes, as `/caf%c3%a9` does for `/caf%C3%A9`. `is_same` compares two bytes.
    pub(in crate::rules) fn matches_other_spelling(&self, path: &str, is_same: fn(&u8, &u8) -> bool) -> bool {
        let Some(style) = self.escapes else { return false };
        let rest = || strip_path_prefix(path, &self.text, is_same);
        match &self.kind {
            MatcherKind::Exact => rest() == Some(""),
            MatcherKind::Prefix => rest().is_some(),
            MatcherKind::Segments => rest().is_some_and(|rest| rest.is_empty() || rest.starts_with('/')),
            MatcherKind::Regex(regex) => regex.get().is_match(&style.apply(path)),
            MatcherKind::Name | MatcherKind::Present => false,
        }
    }

    /// Returns what follows the prefix in a path that has matched, or `None` if this is not a prefix matcher.
    pub(in crate::rules) fn path_after_prefix<'a>(&self, path: &'a str) -> Option<&'a str> {
        let prefix = self.rewritable_prefix()?;
        let rest = self
            .escapes
            .and_then(|_| strip_path_prefix(path, prefix, u8::eq_ignore_ascii_case));
        rest.or_else(|| path.get(prefix.len()..))
    }

    /// Like [`Self::replace`], but also rewrites a path that matches only with other escapes.
    pub(in crate::rules) fn replace_in_path(&self, path: &str, with: &str) -> String {
        let respelled = self
            .escapes
            .filter(|_| !self.matches(Some(path)))
            .map(|style| style.apply(path));
        match respelled.filter(|path| self.matches(Some(path))) {
            // The rest of the path must not reach the application decoded.
            Some(path) => EscapeStyle::UpperHex.apply(&self.replace(&path, with)).into_owned(),
            None => self.replace(path, with),
        }
    }

    /// Returns the prefix that a prefix rewrite replaces, or `None` if this is not a prefix matcher.
    #[must_use]
    pub fn rewritable_prefix(&self) -> Option<&str> {
        matches!(self.kind, MatcherKind::Prefix | MatcherKind::Segments).then_some(&*self.text)
    }

    /// Returns the literal prefix of every matching value, for exact and prefix matchers.
    #[must_use]
    pub fn literal_prefix(&self) -> Option<&str> {
        let is_literal = matches!(self.kind, MatcherKind::Exact) || self.rewritable_prefix().is_some();
        is_literal.then_some(&*self.text)
    }

    /// Returns the whole segments that every matching path starts with. The prefix `/a/b` also matches `/a/bc`, so it
    /// has only `/a`.
    pub(crate) fn whole_segments(&self) -> &str {
        match self.kind {
            MatcherKind::Exact => &self.text,
            MatcherKind::Segments => self.text.strip_suffix('/').unwrap_or(&self.text),
            MatcherKind::Prefix => self.text.rsplit_once('/').map_or("", |(segments, _)| segments),
            MatcherKind::Regex(_) | MatcherKind::Name | MatcherKind::Present => "",
        }
    }

    /// Returns a precedence key: exact matches rank highest, then longer prefixes, then regular expressions, then
    /// catch-alls.
    #[must_use]
    pub fn specificity(&self) -> (u8, usize) {
        // Escapes do not make a path more specific.
        let length = || fold_escapes(&self.text).len();
        match self.kind {
            MatcherKind::Exact => (3, length()),
            MatcherKind::Name => (if self.text.starts_with('*') { 2 } else { 3 }, self.text.len()),
            MatcherKind::Prefix | MatcherKind::Segments if *self.text == *"/" => (0, 0),
            MatcherKind::Prefix | MatcherKind::Segments => (2, length()),
            MatcherKind::Regex(_) => (1, self.text.len()),
            MatcherKind::Present => (0, 0),
        }
    }
}

fn compile_regex(text: &str, whole: &str) -> Result<Arc<LazyRegex>, String> {
    if text.is_empty() || text.chars().count() > REGEX_CHARS_MAX {
        return Err(format!("a regular expression has 1 to {REGEX_CHARS_MAX} characters"));
    }
    // Patterns that can match non-ASCII characters need Unicode mode.
    match LazyRegex::new(whole, false).or_else(|_| LazyRegex::new(&expand_ascii_classes(whole), true)) {
        Ok(regex) => Ok(regex),
        Err(regex::Error::CompiledTooBig(_)) => Err(
            "the regular expression is too large when compiled; write * or + for large counts, or split it into several matches"
                .to_owned(),
        ),
        Err(_) => Err(format!(
            "{text:?} is not an RE2 regular expression (no look-around, no back-references)"
        )),
    }
}

/// Expands `\d`, `\w` and `\s` to their ASCII forms. In Unicode mode they would be large and differ from RE2.
fn expand_ascii_classes(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut letters = text.chars();
    while let Some(letter) = letters.next() {
        let escaped = if letter == '\\' { letters.next() } else { None };
        match escaped {
            Some('d') => out.push_str("[0-9]"),
            Some('D') => out.push_str("[^0-9]"),
            Some('w') => out.push_str("[0-9A-Za-z_]"),
            Some('W') => out.push_str("[^0-9A-Za-z_]"),
            Some('s') => out.push_str(r"[\t\n\f\r ]"),
            Some('S') => out.push_str(r"[^\t\n\f\r ]"),
            other => {
                out.push(letter);
                out.extend(other);
            }
        }
    }
    out
}

impl PartialEq for StringMatcher {
    fn eq(&self, other: &Self) -> bool {
        #[cfg(test)]
        COMPARISONS.set(COMPARISONS.get() + 1);
        std::mem::discriminant(&self.kind) == std::mem::discriminant(&other.kind) && self.text == other.text
    }
}

impl Eq for StringMatcher {}

impl Hash for StringMatcher {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.text.hash(state);
    }
}

#[cfg(test)]
thread_local! {
    /// Test counter: how many times this thread compared two string matchers.
    pub(in crate::rules) static COMPARISONS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Formats as `= text` (exact), `text*` (prefix) or `~ text` (regex), for `isthmus why`.
impl fmt::Display for StringMatcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            MatcherKind::Exact | MatcherKind::Name => write!(f, "= {}", self.text),
            MatcherKind::Prefix => write!(f, "{}*", self.text),
            MatcherKind::Segments => write!(f, "{}/*", self.text.trim_end_matches('/')),
            MatcherKind::Regex(_) => write!(f, "~ {}", self.text),
            MatcherKind::Present => f.write_str("present"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_matcher_kind_matches_as_specified() {
        let regex = |text| StringMatcher::regex(text).expect("valid");
        for (pattern, text, expected) in [
            (StringMatcher::exact("/a"), "/a", true),
            (StringMatcher::exact("/a"), "/ab", false),
            (StringMatcher::prefix("/a"), "/ab", true),
            (StringMatcher::segments("/a"), "/ab", false),
            (StringMatcher::segments("/a/"), "/a", true),
            (StringMatcher::segments("/a"), "/a/b", true),
            (StringMatcher::segments("/"), "/x", true),
            (regex("a|ab"), "ab", true),
            (regex("a"), "ab", false),
            (regex(r"\d+"), "12", true),
            (regex(r"\d+"), "\u{0661}", false),
            (regex(r"\d+/.*"), "\u{0661}/", false),
            (regex(r"[\w-]+\\d."), "a-b\\d\u{e9}", true),
            (regex("(?i)ABC"), "abc", true),
            (regex("caf\u{e9}"), "caf\u{e9}", true),
            (StringMatcher::present(), "", true),
        ] {
            assert_eq!(pattern.matches(Some(text)), expected, "{pattern} with {text:?}");
            assert!(!pattern.matches(None));
        }
        assert!(StringMatcher::regex("a(?=b)").is_err() && StringMatcher::regex("").is_err());
        assert!(StringMatcher::prefix("/Foo").matches_ignore_case("/foobar"));
    }

    #[test]
    fn regex_takes_memory_only_once_it_is_used() {
        let pattern = StringMatcher::regex("/a+").unwrap();
        let MatcherKind::Regex(regex) = &pattern.kind else {
            panic!("{pattern:?}")
        };
        assert!(regex.compiled.get().is_none());
        assert!(pattern.clone().matches(Some("/aa")));
        assert!(regex.compiled.get().is_some(), "clones share it");
    }

    #[test]
    fn common_regexes_fit_the_size_limit() {
        for text in [
            r"^/api/v[0-9]+/users/[^/]+$",
            r".*\.(png|jpg|css)$",
            r"^[\w.-]+@example\.com$",
            r"/api/[\w-]+/[\w-]+/[\w-]+/[\w-]+/.*",
            r"/orders/[^/]{1,255}",
            ".{1,1000}",
            r"(?i).*(android|iphone|ipad|mobile|windows phone).*",
        ] {
            assert!(StringMatcher::regex(text).is_ok(), "{text}");
        }
        let error = StringMatcher::regex("(.{1,200}/){1,200}").expect_err("large");
        assert!(error.contains("write * or +"), "{error}");
    }

    #[test]
    fn escapes_do_not_make_a_prefix_more_specific() {
        assert!(StringMatcher::prefix("/a%3Ab%3Ac").specificity() < StringMatcher::prefix("/a:b:c/v1").specificity());
    }

    #[test]
    fn rewrite_of_another_spelling_keeps_the_rest_escaped() {
        let pattern = StringMatcher::unanchored_regex("^/caf\u{e9}").unwrap();
        assert_eq!(
            pattern.replace_in_path("/caf%C3%A9/%C3%BC%FF", "/bar"),
            "/bar/%C3%BC%FF"
        );
    }
}
