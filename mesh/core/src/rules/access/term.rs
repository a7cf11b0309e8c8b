//! Conditions of authorization rules. Each tests one request attribute against allowed and excluded values. Sources,
//! operations and `when` clauses are lists of them. Deterministic, no I/O.

use std::{borrow::Cow, net::IpAddr};

use http::{HeaderMap, HeaderName};

use super::{
    AccessRequest, HttpAttributes, JwtClaims, MeshDomains,
    path::{PathTemplate, decode_fully},
    text::{PolicyStringMatch, glob_matches},
};
use crate::{
    model::Namespace,
    rules::{IpRange, PathPrefixFilter, SpecField, matching::escape::fold_escapes},
    spiffe::{SpiffeId, TrustDomain},
};

/// The request attribute that a condition tests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PolicyAttribute {
    Principal,
    Namespace,
    Account,
    Domain,
    Ip,
    RemoteIp,
    TokenPrincipal,
    /// A JWT claim by its key path, including the audiences and the presenter.
    Claim(Box<[Box<str>]>),
    Host,
    Port,
    Method,
    Path,
    Header(HeaderName),
    /// The `host` or `:authority` header, which Envoy treats as one.
    Authority,
    /// The `:path` pseudo-header.
    PathAndQuery,
    /// The `:scheme` pseudo-header.
    Scheme,
    ToIp,
    ServerName,
}

impl PolicyAttribute {
    /// Whether the attribute exists only for HTTP.
    pub(super) fn is_http(&self) -> bool {
        use PolicyAttribute::{Authority, Claim, Header, Host, Method, Path, PathAndQuery, Scheme, TokenPrincipal};
        matches!(
            self,
            Authority | Claim(_) | Header(_) | Host | Method | Path | PathAndQuery | Scheme | TokenPrincipal
        )
    }

    /// Returns the attribute's display name if the request leaves it unspecified.
    pub(crate) fn name_if_unspecified(&self, call: &AccessRequest<'_>) -> Option<String> {
        let request = call.request.as_ref();
        let lacks = |lacks: fn(&HttpAttributes<'_>) -> bool| request.is_some_and(lacks);
        let (is_unspecified, name) = match self {
            // Identity attributes always count as specified: a missing certificate means a plaintext client.
            Self::Principal | Self::Namespace | Self::Account | Self::Domain | Self::Scheme => (false, ""),
            Self::Ip | Self::RemoteIp => (call.from.is_none(), "the caller's address"),
            Self::ToIp => (call.to.is_none(), "the endpoint's address"),
            Self::Port => (call.to.is_none(), "the application's port"),
            Self::ServerName => (call.server_name.is_none(), "the TLS server name"),
            Self::TokenPrincipal | Self::Claim(_) => (lacks(|request| request.token.is_none()), "the user's token"),
            Self::Host | Self::Authority => (lacks(|request| request.host.is_empty()), "the host"),
            Self::Method => (lacks(|request| request.method.is_empty()), "the method"),
            Self::Path | Self::PathAndQuery => (lacks(|request| request.path.text.is_empty()), "the path"),
            Self::Header(name) => {
                let is_unspecified = request.is_some_and(|request| !request.headers.contains_key(name));
                return is_unspecified.then(|| format!("the header {name}"));
            }
        };
        is_unspecified.then(|| name.to_owned())
    }

    /// Whether the attribute identifies the client or end user.
    pub(super) fn is_identity(&self) -> bool {
        use PolicyAttribute::{Account, Claim, Domain, Namespace, Principal, TokenPrincipal};
        matches!(
            self,
            Account | Claim(_) | Domain | Namespace | Principal | TokenPrincipal
        )
    }
}

/// How to match a request that applications may interpret in several ways.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MatchStrictness {
    /// Every interpretation must match. Used to grant access.
    Strict,
    /// Any interpretation may match. Used to deny access.
    Loose,
}

/// Matches one attribute value.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ValueMatcher {
    Text(PolicyStringMatch),
    /// The part after `cluster.local`. Matches only the trust domains of the mesh.
    LocalDomain(PolicyStringMatch),
    Glob(Box<str>),
    /// Matches a client by namespace and service account.
    Account(Box<str>, Box<str>),
    Net(IpRange),
    Port(u16),
    Template(PathTemplate),
    /// A path with escapes. `folded` matches all of its spellings, after [`fold_escapes`].
    EscapedPath {
        written: Box<Self>,
        folded: Box<Self>,
    },
}

/// A condition on one attribute, with values to match and values to exclude.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PolicyCondition {
    pub(crate) attribute: PolicyAttribute,
    /// One of these must match. Empty matches anything.
    values: Vec<ValueMatcher>,
    /// None of these may match.
    not_values: Vec<ValueMatcher>,
}

/// The name that policies use for the local trust domain.
const OWN_DOMAIN: &str = "cluster.local";
/// The SPIFFE ID prefix, which policies omit.
const SCHEME: &str = "spiffe://";

/// Whether the list is present and not empty. An empty list sets no condition.
pub(super) fn has_values(list: &SpecField<'_>) -> bool {
    list.is_some() && !list.is_empty()
}

impl PolicyCondition {
    /// Parses a condition from a value list and its negated list, such as `paths` and `notPaths`. `own` is the policy's
    /// namespace.
    pub(super) fn read(
        attribute: PolicyAttribute,
        values: &SpecField<'_>,
        not: &SpecField<'_>,
        own: &Namespace,
    ) -> Option<Self> {
        let read = |list: &SpecField<'_>| list.read_items(|item| ValueMatcher::read(&attribute, item, own));
        let (any, none) = (read(values), read(not));
        (has_values(values) || has_values(not)).then_some(Self {
            attribute,
            values: any,
            not_values: none,
        })
    }

    /// Returns the common prefix of the matched paths, if this is a path condition.
    pub(super) fn path_prefix(&self) -> Option<PathPrefixFilter> {
        let stem = |matcher: &ValueMatcher| match matcher {
            ValueMatcher::Text(PolicyStringMatch::Exact(start) | PolicyStringMatch::Prefix(start)) => {
                PathPrefixFilter::new(start)
            }
            _ => PathPrefixFilter::default(),
        };
        (self.attribute == PolicyAttribute::Path).then(|| PathPrefixFilter::common(self.values.iter().map(stem)))
    }

    /// An example ID path for each `cluster.local` value in the values or, if `is_negated`, in the excluded
    /// values. Wildcards are filled in with `namespace` and the default service account.
    pub(super) fn local_client_paths(&self, is_negated: bool, namespace: &Namespace) -> impl Iterator<Item = String> {
        let matchers = if is_negated { &self.not_values } else { &self.values };
        let example = format!("/ns/{namespace}/sa/default");
        matchers.iter().filter_map(move |matcher| match matcher {
            ValueMatcher::LocalDomain(path) if path.matches(&example) => Some(example.clone()),
            ValueMatcher::LocalDomain(PolicyStringMatch::Exact(path)) => Some(path.to_string()),
            ValueMatcher::LocalDomain(PolicyStringMatch::Prefix(start)) => Some(format!("{start}default")),
            _ => None,
        })
    }

    /// Whether the request matches. Ambiguous requests are
    /// resolved toward denial.
    pub(super) fn matches(&self, call: &AccessRequest<'_>, mesh: &MeshDomains, is_allow: bool) -> bool {
        if let Some(holds) = call.unsaid.assumed_match(is_allow)
            && self.attribute.name_if_unspecified(call).is_some()
        {
            return holds;
        }
        let (included, excluded) = match is_allow {
            true => (MatchStrictness::Strict, MatchStrictness::Loose),
            false => (MatchStrictness::Loose, MatchStrictness::Strict),
        };
        let test = |strictness| move |matcher| self.value_matches(matcher, call, mesh, strictness);
        (self.values.is_empty() || self.values.iter().any(test(included)))
            && !self.not_values.iter().any(test(excluded))
    }

    /// Whether every request that satisfies `other` satisfies this condition. Compares patterns only for equality.
    pub(super) fn follows_from(&self, other: &Self) -> bool {
        let has_all = !other.values.is_empty() && other.values.iter().all(|it| self.values.contains(it));
        self.attribute == other.attribute
            && (self.values.is_empty() || has_all)
            && self.not_values.iter().all(|it| other.not_values.contains(it))
    }

    fn value_matches(
        &self,
        matcher: &ValueMatcher,
        call: &AccessRequest<'_>,
        mesh: &MeshDomains,
        strictness: MatchStrictness,
    ) -> bool {
        let caller = || call.caller.map(PrincipalParts::new);
        let text = |text: &str| matcher.matches(text);
        match &self.attribute {
            PolicyAttribute::Principal if call.is_foreign => {
                // A suffix such as `*/ns/shop/sa/web` names no trust domain, so it may deny but not grant.
                let is_suffix = matches!(matcher, ValueMatcher::Text(PolicyStringMatch::Suffix(_)));
                (!is_suffix || strictness == MatchStrictness::Loose)
                    && caller().is_some_and(|caller| text(caller.whole))
            }
            PolicyAttribute::Domain if call.is_foreign => caller().is_some_and(|caller| text(caller.domain)),
            PolicyAttribute::Namespace | PolicyAttribute::Account
                if call.is_foreign && strictness == MatchStrictness::Strict =>
            {
                false
            }
            PolicyAttribute::Principal => caller().is_some_and(|caller| match matcher {
                ValueMatcher::LocalDomain(path) => mesh.contains(caller.domain) && path.matches(caller.path),
                matcher => {
                    let as_alias = |alias| text(&format!("{alias}{}", caller.path));
                    matcher.matches(caller.whole) || caller.aliases(&mesh.aliases).any(as_alias)
                }
            }),
            PolicyAttribute::Namespace => caller().is_some_and(|caller| caller.namespace.is_some_and(text)),
            PolicyAttribute::Account => caller().is_some_and(|caller| match matcher {
                ValueMatcher::Account(namespace, account) => {
                    caller.namespace == Some(&**namespace) && caller.account == Some(&**account)
                }
                _ => false,
            }),
            PolicyAttribute::Domain => caller().is_some_and(|caller| match matcher {
                ValueMatcher::LocalDomain(_) => mesh.contains(caller.domain),
                matcher => matcher.matches(caller.domain) || caller.aliases(&mesh.aliases).any(text),
            }),
            PolicyAttribute::Ip => call.from.is_some_and(|address| matcher.contains_ip(address)),
            PolicyAttribute::ToIp => call.to.is_some_and(|to| matcher.contains_ip(to.ip())),
            PolicyAttribute::Port => call.to.is_some_and(|to| *matcher == ValueMatcher::Port(to.port())),
            PolicyAttribute::ServerName => call.server_name.is_some_and(text),
            PolicyAttribute::RemoteIp => find_remote_ip(call).is_some_and(|address| matcher.contains_ip(address)),
            PolicyAttribute::Scheme if call.ingress.is_some_and(|client| client.is_https) => text("https"),
            of_request => {
                let request = call.request.as_ref();
                request.is_some_and(|request| matches_http_attribute(of_request, matcher, request, strictness))
            }
        }
    }
}

fn matches_http_attribute(
    attribute: &PolicyAttribute,
    matcher: &ValueMatcher,
    request: &HttpAttributes<'_>,
    strictness: MatchStrictness,
) -> bool {
    let text = |text: &str| matcher.matches(text);
    let path_matches = |path: &str, decoded: Option<&str>| match strictness {
        MatchStrictness::Strict => text(path) && decoded.is_none_or(|decoded| matcher.matches_decoded(decoded)),
        MatchStrictness::Loose => {
            matcher.matches_any_spelling(path) || decoded.is_some_and(|path| matcher.matches_any_spelling(path))
        }
    };
    let token = request.token;
    match attribute {
        PolicyAttribute::TokenPrincipal => token.and_then(JwtClaims::principal).is_some_and(|name| text(&name)),
        // Istio matches only strings, so that a condition on `email_verified: true` never holds.
        PolicyAttribute::Claim(keys) => {
            token.is_some_and(|token| token.has_string(keys, text) || token.has_boolean_or_number(keys, text))
        }
        PolicyAttribute::Authority if strictness == MatchStrictness::Strict => text(request.host),
        PolicyAttribute::Host | PolicyAttribute::Authority => {
            let bare = strip_authority(request.host);
            let fits =
                matcher.matches_ignore_case(request.host) || bare != request.host && matcher.matches_ignore_case(bare);
            fits || matcher.matches_empty(strictness)
        }
        // The proxy terminates TLS, so the application sees plain HTTP.
        PolicyAttribute::Scheme => text("http"),
        PolicyAttribute::PathAndQuery => {
            let query = request.path.query.map(|query| format!("?{query}")).unwrap_or_default();
            let target = format!("{}{query}", request.path.text);
            let decoded = request.path.decoded.as_ref().map(|path| format!("{path}{query}"));
            path_matches(&target, decoded.as_deref())
        }
        PolicyAttribute::Method if strictness == MatchStrictness::Loose => matcher.matches_ignore_case(request.method),
        PolicyAttribute::Method => text(request.method),
        PolicyAttribute::Path => path_matches(&request.path.text, request.path.decoded()),
        PolicyAttribute::Header(name) => match strictness {
            MatchStrictness::Strict => matches_header(name, matcher, request.headers, strictness),
            MatchStrictness::Loose => {
                let mut names = request.headers.keys().filter(|other| header_names_collide(other, name));
                names.any(|name| matches_header(name, matcher, request.headers, strictness))
            }
        },
        // The remaining attributes describe the connection, not the HTTP request, so they never match here.
        _ => false,
    }
}

fn matches_header(name: &HeaderName, matcher: &ValueMatcher, headers: &HeaderMap, strictness: MatchStrictness) -> bool {
    let values = headers.get_all(name);
    let all = || values.iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
    let separator = if *name == http::header::COOKIE { "; " } else { "," };
    let joined = all().reduce(|one, other| Cow::Owned(format!("{one}{separator}{other}")));
    joined.is_some_and(|joined| matcher.matches(&joined) || matcher.matches_empty(strictness))
        || strictness == MatchStrictness::Loose && all().any(|one| matcher.matches(&one))
}

/// Whether an application may confuse two header names. CGI, WSGI and PHP map all non-alphanumeric characters to the
/// same one.
#[must_use]
pub fn header_names_collide(name: &HeaderName, other: &HeaderName) -> bool {
    let (name, other) = (name.as_str().as_bytes(), other.as_str().as_bytes());
    let same = |(a, b): (&u8, &u8)| a == b || !a.is_ascii_alphanumeric() && !b.is_ascii_alphanumeric();
    name.len() == other.len() && name.iter().zip(other).all(same)
}

/// Strips the user info, port and trailing dot from a host.
pub(super) fn strip_authority(host: &str) -> &str {
    let host = host.rsplit_once('@').map_or(host, |(_, host)| host);
    let bare = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) && !name.ends_with(':') => name,
        _ => host,
    };
    bare.strip_suffix('.').unwrap_or(bare)
}

/// Returns the original client's IP: the last `x-forwarded-for` entry, or else the source IP. The header is ignored for
/// clients outside the mesh, and if that entry is not an address. An ingress has already determined the address.
pub(super) fn find_remote_ip(call: &AccessRequest<'_>) -> Option<IpAddr> {
    let forwarded = || -> Option<IpAddr> {
        let request = call.request.filter(|_| call.caller.is_some() && !call.is_foreign)?;
        let list = request.headers.get_all("x-forwarded-for").iter().next_back()?;
        // Split before decoding, so that the entries that a client wrote cannot hide the one that an ingress appended.
        let last = list.as_bytes().rsplit(|byte| *byte == b',').next()?;
        std::str::from_utf8(last).ok()?.trim().parse().ok()
    };
    let at_ingress = call.ingress.map(|client| client.address);
    at_ingress.or_else(forwarded).or(call.from)
}

/// The components of a client's SPIFFE ID.
struct PrincipalParts<'a> {
    /// The whole SPIFFE ID without `spiffe://`, as policies write it.
    whole: &'a str,
    domain: &'a str,
    path: &'a str,
    namespace: Option<&'a str>,
    account: Option<&'a str>,
}

impl<'a> PrincipalParts<'a> {
    fn new(id: &'a SpiffeId) -> Self {
        let (whole, path) = (id.as_str().strip_prefix(SCHEME).unwrap_or_default(), id.path());
        let workload = path.strip_prefix("/ns/").and_then(|rest| rest.split_once("/sa/"));
        // A path with extra segments is not a workload ID.
        let workload = workload.filter(|(namespace, account)| !namespace.contains('/') && !account.contains('/'));
        Self {
            domain: &whole[..whole.len() - path.len()],
            namespace: workload.map(|(namespace, _)| namespace),
            account: workload.map(|(_, account)| account),
            whole,
            path,
        }
    }

    /// Returns the other aliases of the client's trust domain, if it is a local one.
    fn aliases(&self, mesh: &'a [TrustDomain]) -> impl Iterator<Item = &'a str> + use<'a> {
        let (domain, names) = (self.domain, mesh.iter().map(TrustDomain::as_str));
        let is_member = names.clone().any(|name| name == domain);
        names.filter(move |name| is_member && *name != domain)
    }
}

/// If a condition's value is valid but can never match, returns advice on fixing it. Such a value would leave a DENY
/// policy without effect.
fn explain_unmatchable_value(attribute: &PolicyAttribute, text: &str) -> Option<&'static str> {
    match attribute {
        PolicyAttribute::Path if text.contains('?') => Some("paths are matched without their query"),
        PolicyAttribute::Path if !text.starts_with(['/', '*']) => Some("a path starts with /"),
        PolicyAttribute::Method if text.contains([',', ' ']) => Some("write each method as an item of the list"),
        PolicyAttribute::Principal if text.matches('/').count() == 1 && !text.contains('*') => {
            Some("write cluster.local/ns/NAMESPACE/sa/ACCOUNT, or use serviceAccounts")
        }
        _ => None,
    }
}

impl ValueMatcher {
    fn read(attribute: &PolicyAttribute, item: &SpecField<'_>, own: &Namespace) -> Option<Self> {
        let text = item.text()?;
        if text.is_empty() {
            return item.reject_as_none("is empty");
        }
        if let Some(hint) = explain_unmatchable_value(attribute, text) {
            item.warn_keep_checking(format!("matches no request: {hint}"));
        }
        let read = match attribute {
            PolicyAttribute::Ip | PolicyAttribute::RemoteIp | PolicyAttribute::ToIp => text.parse().map(Self::Net),
            PolicyAttribute::Port => match text.parse::<u16>() {
                Ok(port) if port > 0 => Ok(Self::Port(port)),
                _ => Err("is not a port from 1 to 65535; write it in quotes, as \"8080\""),
            },
            PolicyAttribute::Account => {
                let (namespace, account) = text.split_once('/').unwrap_or((own.as_str(), text));
                let is_whole =
                    Namespace::parse(namespace).is_ok() && !account.contains(['*', '/']) && !account.is_empty();
                let account = is_whole.then(|| Self::Account(namespace.into(), account.into()));
                account.ok_or("is not <namespace>/<service account>, without '*'")
            }
            PolicyAttribute::Namespace => Ok(Self::Glob(text.into())),
            PolicyAttribute::Domain if text == OWN_DOMAIN => Ok(Self::LocalDomain(PolicyStringMatch::Present)),
            PolicyAttribute::Principal => {
                let bare = text.strip_prefix(SCHEME);
                if bare.is_some() {
                    item.warn_keep_checking("should be written without spiffe://; the prefix is ignored");
                }
                let text = bare.unwrap_or(text);
                let path = text.strip_prefix(OWN_DOMAIN).filter(|path| path.starts_with('/'));
                Ok(path.map_or_else(
                    || Self::Text(PolicyStringMatch::new(text)),
                    |path| Self::LocalDomain(PolicyStringMatch::new(path)),
                ))
            }
            PolicyAttribute::Path => match PathTemplate::parse(text) {
                Some(template) => template.map(Self::Template),
                None => Ok(Self::Text(PolicyStringMatch::new(text))),
            },
            _ => Ok(Self::Text(PolicyStringMatch::new(text))),
        };
        let read = read.map_err(|problem| item.reject(format!("{text} {problem}"))).ok()?;
        Some(match attribute {
            PolicyAttribute::Path | PolicyAttribute::PathAndQuery if text.contains('%') => read.into_escaped_path(),
            _ => read,
        })
    }

    fn into_escaped_path(self) -> Self {
        let fold = |text: &str| fold_escapes(text).into_owned();
        let folded = Box::new(match &self {
            Self::Text(matcher) => Self::Text(matcher.map_text(fold)),
            Self::Template(template) => Self::Template(template.map_segments(fold)),
            _ => return self,
        });
        let written = Box::new(self);
        Self::EscapedPath { written, folded }
    }

    fn matches_any_spelling(&self, path: &str) -> bool {
        self.matches(path) || matches!(self, Self::EscapedPath { folded, .. } if folded.matches(&fold_escapes(path)))
    }

    fn matches(&self, text: &str) -> bool {
        match self {
            Self::Text(matcher) => matcher.matches(text),
            Self::Glob(pattern) => glob_matches(pattern, text),
            Self::Template(template) => template.matches(text),
            Self::EscapedPath { written, .. } => written.matches(text),
            Self::LocalDomain(_) | Self::Account(..) | Self::Net(_) | Self::Port(_) => false,
        }
    }

    /// Whether the decoded form of a path also matches, given that its normalized form does.
    fn matches_decoded(&self, path: &str) -> bool {
        match self {
            Self::Text(matcher) => matcher.matches_decoded(path),
            Self::Template(template) => template.map_segments(decode_fully).matches(path),
            Self::EscapedPath { written, .. } => written.matches_decoded(path),
            _ => false,
        }
    }

    /// Whether the matcher accepts an empty header value. Envoy's `*` does; an application may treat it as absent.
    fn matches_empty(&self, strictness: MatchStrictness) -> bool {
        strictness == MatchStrictness::Loose && *self == Self::Text(PolicyStringMatch::Present)
    }

    fn matches_ignore_case(&self, text: &str) -> bool {
        matches!(self, Self::Text(matcher) if matcher.matches_ignore_case(text))
    }

    fn contains_ip(&self, address: IpAddr) -> bool {
        matches!(self, Self::Net(net) if net.contains(address))
    }
}
