//! Request matching for route rules. Deterministic, no I/O.

use std::{borrow::Cow, sync::Arc};

use http::{HeaderMap, HeaderName, header::HOST};

use super::{escape::percent_decode, ip_net::IpRange, path_prefix::PathPrefixFilter, pattern::StringMatcher};
use crate::{
    model::{Labels, Namespace},
    rules::access::call::JwtClaims,
};

/// The request attributes that route rules match on.
#[derive(Clone, Copy, Debug)]
pub struct RequestAttributes<'a> {
    pub method: &'a str,
    /// The path, without the query.
    pub path: &'a str,
    /// The query string, without the `?`.
    pub query: Option<&'a str>,
    /// The requested host, with the port if the request names one.
    pub host: &'a str,
    pub headers: &'a HeaderMap,
}

impl<'a> RequestAttributes<'a> {
    /// The attributes of a connection, of which only the SNI is known.
    pub(crate) fn for_connection(host: &'a str, headers: &'a HeaderMap) -> Self {
        Self {
            method: "",
            path: "",
            query: None,
            host,
            headers,
        }
    }

    pub(crate) fn host_without_port(&self) -> &'a str {
        match self.host.rsplit_once(':') {
            Some((host, port)) if !port.contains(']') && (!host.contains(':') || host.ends_with(']')) => host,
            _ => self.host,
        }
    }
}

/// A route match. All of its conditions must hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RouteMatch {
    /// The clients and ports that the match applies to. Evaluated when the route table is built, not per request.
    pub scope: MatchScope,
    pub path: Option<StringMatcher>,
    /// Whether to match the path case-insensitively.
    pub any_case: bool,
    pub method: Option<StringMatcher>,
    /// Compared with `http`, which is what applications speak to their proxy.
    pub scheme: Option<StringMatcher>,
    /// The requested host, with or without its port.
    pub host: Option<StringMatcher>,
    pub headers: Vec<(HeaderName, StringMatcher)>,
    /// Headers that must not match. A missing header counts as empty, except in a test for its presence.
    pub without: Vec<(HeaderName, StringMatcher)>,
    pub query: Vec<(Box<str>, StringMatcher)>,
    #[doc(hidden)]
    pub claims: Vec<ClaimMatch>,
}

/// A condition on a claim of the JWT that an ingress has verified. For a list, one item has to match.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ClaimMatch {
    pub(crate) keys: Box<[Box<str>]>,
    pub(crate) value: StringMatcher,
    pub(crate) is_negated: bool,
}

impl ClaimMatch {
    fn matches(&self, token: Option<&JwtClaims>) -> bool {
        let test = |text: &str| self.value.matches(Some(text));
        let is_found =
            token.is_some_and(|it| it.has_string(&self.keys, test) || it.has_boolean_or_number(&self.keys, test));
        is_found != self.is_negated
    }
}

/// The clients and destinations that a route match is restricted to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct MatchScope {
    /// Only for this port of the service.
    pub port: Option<u16>,
    /// Only for services with an address in one of these blocks. Empty means all.
    pub addresses: Vec<IpRange>,
    /// Only callers of this namespace.
    pub namespace: Option<Namespace>,
    /// Only callers with these labels.
    pub labels: Labels,
    /// Only on these Istio Gateways. `None` means all that the object is bound to.
    pub gateways: Option<Box<GatewayScope>>,
}

/// The Gateways that a VirtualService's match lists.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct GatewayScope {
    /// Each Gateway's namespace and name.
    pub names: Vec<(Namespace, Arc<str>)>,
    /// Only for this port of a Gateway. It replaces [`MatchScope::port`], which is zero unless the list has `mesh`.
    pub port: Option<u16>,
}

impl RouteMatch {
    /// Whether it matches every request in its scope, perhaps by the prefix `/`.
    pub(crate) fn is_catch_all(&self) -> bool {
        let rest = Self {
            path: self
                .path
                .clone()
                .filter(|path| !matches!(path.rewritable_prefix(), Some("" | "/"))),
            any_case: false,
            ..self.clone()
        };
        rest.matches_everything()
    }

    /// Whether the request satisfies all conditions.
    #[must_use]
    pub fn matches(&self, request: &RequestAttributes<'_>) -> bool {
        self.matches_with_token(request, None)
    }

    #[inline]
    pub(crate) fn matches_path(&self, path: &str) -> bool {
        self.path.as_ref().is_none_or(|test| match self.any_case {
            true => test.matches_ignore_case(path) || test.matches_other_spelling(path, u8::eq_ignore_ascii_case),
            false => test.matches(Some(path)) || test.matches_other_spelling(path, u8::eq),
        })
    }

    pub(crate) fn matches_with_token(&self, request: &RequestAttributes<'_>, token: Option<&JwtClaims>) -> bool {
        let allows = |test: &Option<StringMatcher>, text| test.as_ref().is_none_or(|test| test.matches(Some(text)));
        let header = |name| join_header_values(request, name);
        let parameter = |name| find_query_parameter(request.query, name);
        let is_excluded = |name, test: &StringMatcher| match header(name) {
            Some(value) => test.matches(Some(&value)),
            None => !test.is_presence_test() && test.matches(Some("")),
        };
        let (mut headers, mut without, mut query) = (self.headers.iter(), self.without.iter(), self.query.iter());
        self.matches_path(request.path)
            && allows(&self.method, request.method)
            && allows(&self.scheme, "http")
            && (allows(&self.host, request.host) || allows(&self.host, request.host_without_port()))
            && headers.all(|(name, test)| test.matches(header(name).as_deref()))
            && !without.any(|(name, test)| is_excluded(name, test))
            && query.all(|(name, test)| test.matches(parameter(name).as_deref()))
            && self.claims.iter().all(|claim| claim.matches(token))
    }

    /// Returns the path matcher, unless it accepts more than one spelling of its text.
    fn literal_path(&self) -> Option<&StringMatcher> {
        self.path
            .as_ref()
            .filter(|path| !self.any_case && !path.has_other_spellings())
    }

    /// Returns the literal prefix of all matching paths.
    pub(in crate::rules) fn literal_path_prefix(&self) -> Option<&str> {
        self.literal_path()?.literal_prefix()
    }

    pub(crate) fn whole_path_segments(&self) -> &str {
        self.literal_path().map_or("", StringMatcher::whole_segments)
    }

    pub(crate) fn path_prefix(&self) -> PathPrefixFilter {
        self.literal_path_prefix()
            .map(PathPrefixFilter::new)
            .unwrap_or_default()
    }

    /// Whether every request within the scope matches.
    #[must_use]
    pub fn matches_everything(&self) -> bool {
        let unconditional = Self {
            scope: self.scope.clone(),
            scheme: self.scheme.clone().filter(|scheme| scheme.matches(Some("http"))),
            ..Self::default()
        };
        *self == unconditional
    }

    /// Returns a sort key for the Gateway API's match precedence. Greater is more specific.
    #[must_use]
    pub fn specificity(&self) -> impl Ord + use<> {
        let rank = |test: &Option<StringMatcher>| test.as_ref().map_or((0, 0), StringMatcher::specificity);
        let (host, path) = (rank(&self.host), rank(&self.path));
        (host, path, self.method.is_some(), self.headers.len(), self.query.len())
    }
}

/// Returns a header's values joined by commas, or cookies by `; `. Bytes that are not UTF-8 become U+FFFD.
fn join_header_values<'a>(request: &RequestAttributes<'a>, name: &HeaderName) -> Option<Cow<'a, str>> {
    // Use the request's host, which also covers HTTP/2's `:authority` and omits the port.
    if *name == HOST {
        return Some(request.host_without_port().into());
    }
    let values = request.headers.get_all(name).into_iter();
    let texts = values.map(|value| String::from_utf8_lossy(value.as_bytes()));
    let separator = if *name == http::header::COOKIE { "; " } else { "," };
    texts.reduce(|joined, next| Cow::Owned(joined.into_owned() + separator + &next))
}

/// Returns the first query parameter with this name, decoded.
fn find_query_parameter(query: Option<&str>, name: &str) -> Option<String> {
    query?.split('&').find_map(|pair| {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        (decode_query_component(key) == name).then(|| decode_query_component(value))
    })
}

fn decode_query_component(text: &str) -> String {
    String::from_utf8_lossy(&percent_decode(&text.replace('+', " "), |_| true)).into_owned()
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn match_checks_every_condition() {
        let mut headers = HeaderMap::new();
        headers.append("x-user", HeaderValue::from_static("a"));
        headers.append("x-user", HeaderValue::from_static("b"));
        let request = RequestAttributes {
            method: "GET",
            path: "/pay",
            query: Some("debug&to=a%20b&to=c"),
            host: "pay.shop:81",
            headers: &headers,
        };
        let user = HeaderName::from_static("x-user");
        let none = HeaderName::from_static("x-none");
        let with = |change: &dyn Fn(&mut RouteMatch)| {
            let mut test = RouteMatch::default();
            change(&mut test);
            test.matches(&request)
        };
        assert!(with(&|_| {}));
        for (host, expected) in [("pay.shop", true), ("pay.shop:81", true), ("pay.shop:8", false)] {
            assert_eq!(
                with(&|test| test.host = Some(StringMatcher::exact(host))),
                expected,
                "{host}"
            );
        }
        assert!(with(&|test| test
            .headers
            .push((user.clone(), StringMatcher::exact("a,b")))));
        assert!(!with(&|test| test
            .headers
            .push((none.clone(), StringMatcher::present()))));
        assert!(!with(&|test| test
            .without
            .push((user.clone(), StringMatcher::present()))));
        assert!(with(&|test| test
            .query
            .push(("to".into(), StringMatcher::exact("a b")))));
        assert!(with(&|test| test
            .query
            .push(("debug".into(), StringMatcher::exact("")))));
        assert!(!with(&|test| test.method = Some(StringMatcher::exact("POST"))));
        assert!(with(
            &|test| (test.path, test.any_case) = (Some(StringMatcher::exact("/PAY")), true)
        ));
    }

    #[test]
    fn path_matches_however_it_is_escaped() {
        let headers = HeaderMap::new();
        let matches = |matcher: &StringMatcher, path: &str| {
            let test = RouteMatch {
                path: Some(matcher.clone()),
                ..RouteMatch::default()
            };
            let request = RequestAttributes {
                method: "GET",
                path,
                query: None,
                host: "",
                headers: &headers,
            };
            test.path_prefix().may_match(PathPrefixFilter::new(path)) && test.matches(&request)
        };
        for written in ["/caf%C3%A9", "/caf%c3%a9", "/caf\u{e9}"] {
            for matcher in [
                StringMatcher::exact(written),
                StringMatcher::prefix(written),
                StringMatcher::segments(written),
                StringMatcher::regex(written).unwrap(),
            ] {
                for path in ["/caf%C3%A9", "/caf%c3%a9", "/caf%c3%A9", "/caf\u{e9}"] {
                    assert!(matches(&matcher, path), "{matcher} with {path}");
                }
                for path in ["/Caf%C3%A9", "/caf%C3%A8", "/caf%25C3%25A9", "/caf%C3"] {
                    assert!(!matches(&matcher, path), "{matcher} with {path}");
                }
            }
        }
        let slash = StringMatcher::exact("/a%2Fb");
        assert!(matches(&slash, "/a%2fb") && !matches(&slash, "/a/b"));
        assert!(matches(&StringMatcher::exact("/%7Eada"), "/~ada"));
        assert!(!matches(&StringMatcher::segments("/%C3%A9"), "/%c3%a9s"));
    }

    #[test]
    fn split_cookies_are_joined_by_semicolons() {
        let (name, mut headers) = (http::header::COOKIE, HeaderMap::new());
        headers.append(&name, HeaderValue::from_static("a=1"));
        headers.append(&name, HeaderValue::from_static("b=2"));
        let request = RequestAttributes {
            method: "GET",
            path: "/",
            query: None,
            host: "pay.shop",
            headers: &headers,
        };
        assert_eq!(join_header_values(&request, &name).as_deref(), Some("a=1; b=2"));
    }
}
