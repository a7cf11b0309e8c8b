//! The common representation of route rules for all route kinds. The route table orders a service's rules, and proxies
//! execute them. Deterministic, no I/O.

use std::{sync::Arc, time::Duration};

use http::{HeaderValue, StatusCode};

use super::gateway::{ExternalAuthFilter, GatewayBinding};
use crate::{
    model::{Namespace, Protocol, ServiceName},
    rules::{HeaderOrder, HeaderPolicy, RouteDestination, RouteMatch, RuleHost, SpecField, StringMatcher},
};

/// The name of a ServiceEntry, and one of its ports or `None` for all.
type EntryParent = (Box<str>, Option<u16>);

/// The route rules of one object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteSet {
    /// The hosts that the rules are attached to.
    pub parents: Vec<RouteParent>,
    /// The client namespaces that the rules apply to, or `None` for all.
    pub clients: Option<Vec<Namespace>>,
    /// The rules in evaluation order, grouped by traffic kind.
    pub rules: Vec<Arc<RouteRule>>,
    /// How the rules combine with those of other objects.
    pub style: RouteMergeMode,
    /// Whether this is a VirtualService without `hosts`, to which others can delegate. `parents` then holds its only
    /// destination, if it has just one.
    pub is_delegate: bool,
    /// The Gateways that the rules are attached to.
    pub gateways: Option<Box<GatewayBinding>>,
    /// The ServiceEntries of the route's namespace that it is attached to.
    #[doc(hidden)]
    pub entry_parents: Box<[EntryParent]>,
}

impl RouteSet {
    /// Whether any rule applies to ports of this protocol. An empty rule list applies to HTTP and matches no request.
    #[must_use]
    pub fn applies_to(&self, protocol: Protocol) -> bool {
        let is_on = |rule: &Arc<RouteRule>| rule.traffic.applies_to(protocol);
        self.rules.iter().any(is_on) || self.rules.is_empty() && protocol.is_http()
    }

    /// Iterates over the wildcards among the hosts.
    pub fn wildcard_hosts(&self) -> impl Iterator<Item = &RuleHost> {
        let hosts = self.parents.iter().map(|parent| &parent.host);
        hosts.filter(|host| matches!(host, RuleHost::Wildcard(_)))
    }

    /// Iterates over the objects that the rules delegate to.
    pub fn delegates(&self) -> impl Iterator<Item = &RouteDelegate> {
        self.rules.iter().filter_map(|rule| match &rule.action {
            RouteAction::Delegate(target) => Some(target),
            _ => None,
        })
    }

    /// Whether this is a VirtualService whose `exportTo` lists namespaces. Istio prefers it to one for all namespaces.
    pub(crate) fn names_clients(&self) -> bool {
        self.style == RouteMergeMode::Whole && self.clients.is_some()
    }

    /// Whether a rule can serve `host` without any endpoint of it.
    pub(crate) fn leads_away_from(&self, host: &RuleHost) -> bool {
        let mut actions = self.rules.iter().map(|rule| rule.action.backends());
        actions.any(|backends| backends.is_empty() || backends.iter().any(|it| it.to.host != *host))
    }

    /// Whether the rules do more to the traffic of a host than set timeouts and retries.
    pub(crate) fn changes_traffic(&self) -> bool {
        let changes_port = |rule: &RouteRule| {
            let is_matched =
                |port| !rule.matches.is_empty() && rule.matches.iter().all(|it| it.scope.port == Some(port));
            rule.action
                .backends()
                .iter()
                .any(|it| it.to.port.is_some_and(|port| !is_matched(port)))
        };
        self.parents.iter().any(|parent| self.leads_away_from(&parent.host))
            || self.rules.iter().any(|rule| !rule.is_plain() || changes_port(rule))
    }

    /// The services among the hosts that need no workloads.
    pub(crate) fn redirected_services(&self) -> impl Iterator<Item = &ServiceName> {
        let hosts = self.parents.iter().map(|parent| &parent.host);
        hosts
            .filter(|host| self.leads_away_from(host))
            .filter_map(RuleHost::service)
    }

    /// Whether only ingresses use the rules.
    pub(crate) fn is_only_for_gateways(&self) -> bool {
        self.gateways.is_some() && self.parents.is_empty()
    }

    /// Whether the rules can affect a service that they do not name as a host.
    #[doc(hidden)]
    #[must_use]
    pub fn is_indirect(&self) -> bool {
        self.is_delegate || self.wildcard_hosts().next().is_some() || self.delegates().next().is_some()
    }
}

/// A host, and optionally a port, that routes are attached to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteParent {
    /// A mesh service or an external host.
    pub host: RuleHost,
    /// `None` means all ports.
    pub port: Option<u16>,
}

/// How several route objects for one service combine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteMergeMode {
    /// Only the oldest object applies, with its rules in written order (VirtualService).
    Whole,
    /// Rules of all objects are merged, most specific first (Gateway API).
    Merged,
}

/// The kind of traffic that a rule matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrafficKind {
    /// Requests to HTTP ports.
    Http,
    /// TLS connections to other ports, matched by SNI. TLS is not terminated.
    Tls,
    /// All connections to other ports.
    Tcp,
}

impl TrafficKind {
    /// Returns the traffic kind of a port with this protocol.
    #[must_use]
    pub fn for_protocol(protocol: Protocol) -> Self {
        if protocol.is_http() { Self::Http } else { Self::Tcp }
    }

    /// Whether this traffic can occur on a port with `protocol`.
    #[must_use]
    pub fn applies_to(self, protocol: Protocol) -> bool {
        (self == Self::Http) == protocol.is_http()
    }
}

/// A route rule: matches, an action, and the policies for matching traffic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteRule {
    pub traffic: TrafficKind,
    /// Display name within its object, such as `rule 2 (canary)`.
    pub name: String,
    /// Alternative matches. Empty matches everything.
    pub matches: Vec<RouteMatch>,
    /// What to do with a matching request.
    pub action: RouteAction,
    pub headers: HeaderPolicy,
    /// The host that a VirtualService's `headers` sets. It is inherited with them, and `rewrite` overrides it.
    pub host_header: Option<Box<str>>,
    pub rewrite: Option<UrlRewrite>,
    /// Time from the end of the request body to the response headers, over all attempts. `None` uses the proxy's
    /// default, and zero disables it.
    pub timeout: Option<Duration>,
    /// The retry policy. `None` uses the proxy's default.
    pub retry: Option<RouteRetryPolicy>,
    pub fault: Option<FaultInjection>,
    /// Destinations that receive a copy of the request.
    pub mirrors: Vec<RequestMirror>,
    pub cors: Option<CorsPolicy>,
    pub written: WrittenFields,
    pub has_personal_data: bool,
    /// Only in routes that have no service as a parent.
    pub external_auth: Option<Arc<ExternalAuthFilter>>,
}

/// Which fields a VirtualService rule has, where the parsed values cannot tell. A delegate inherits the others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WrittenFields {
    /// `headers`, even if it is empty.
    pub headers: bool,
    /// `mirror`, as opposed to `mirrors`.
    pub mirror: bool,
    /// `mirrorPercentage` or `mirrorPercent`.
    pub mirror_percent: bool,
}

impl RouteRule {
    /// Creates a rule with an action and no policies.
    #[must_use]
    pub fn new(traffic: TrafficKind, name: String, matches: Vec<RouteMatch>, action: RouteAction) -> Self {
        Self {
            traffic,
            name,
            matches,
            action,
            headers: HeaderPolicy::default(),
            host_header: None,
            rewrite: None,
            timeout: None,
            retry: None,
            fault: None,
            mirrors: Vec::new(),
            cors: None,
            written: WrittenFields::default(),
            has_personal_data: false,
            external_auth: None,
        }
    }

    /// Returns the authority that the rule sets for all its backends.
    #[must_use]
    pub fn authority(&self) -> Option<&str> {
        let rewritten = self.rewrite.as_ref().and_then(|rewrite| rewrite.authority.as_deref());
        rewritten.or(self.host_header.as_deref())
    }

    /// Whether the rule passes requests and responses on unchanged, to any endpoint of its destinations.
    pub(crate) fn is_plain(&self) -> bool {
        let plain = Self {
            timeout: self.timeout,
            retry: self.retry.clone(),
            ..Self::new(
                self.traffic,
                self.name.clone(),
                self.matches.clone(),
                self.action.clone(),
            )
        };
        let is_plain_backend = |it: &RouteBackend| {
            it.to.subset.is_none() && it.authority.is_none() && it.headers == HeaderPolicy::default()
        };
        *self == plain && self.action.backends().iter().all(is_plain_backend)
    }

    /// Iterates over the hosts of all backends and mirrors.
    pub fn destination_hosts(&self) -> impl Iterator<Item = &RuleHost> {
        let mirrors = self.mirrors.iter().map(|mirror| &mirror.to.host);
        let backends = self.action.backends().iter();
        backends.map(|backend| &backend.to.host).chain(mirrors)
    }
}

/// What a route rule does with a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RouteAction {
    /// Forwards the request to one of these backends, by weight.
    Send(Vec<RouteBackend>),
    /// Responds with a redirect.
    Redirect(HttpRedirect),
    /// Responds directly.
    Answer(DirectResponse),
    /// Stands for the rules of another VirtualService. Route tables hold those rules instead.
    Delegate(RouteDelegate),
}

impl RouteAction {
    /// Returns the backends. Empty unless the rule forwards requests itself.
    #[must_use]
    pub fn backends(&self) -> &[RouteBackend] {
        match self {
            Self::Send(backends) => backends,
            Self::Redirect(_) | Self::Answer(_) | Self::Delegate(_) => &[],
        }
    }

    /// Returns the sum of the backends' weights.
    #[must_use]
    pub fn total_weight(&self) -> f64 {
        self.backends().iter().map(|backend| f64::from(backend.weight)).sum()
    }
}

/// A weighted destination of a route rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteBackend {
    /// The weight relative to the rule's other backends.
    pub weight: u32,
    pub to: RouteDestination,
    /// Header changes for this backend only.
    pub headers: HeaderPolicy,
    pub header_order: HeaderOrder,
    /// The authority that this backend's application sees.
    pub authority: Option<Box<str>>,
    /// The HTTP status to return when the destination does not exist.
    pub missing: StatusCode,
}

impl RouteBackend {
    /// Returns the authority to send to this backend, if it or its rule sets one.
    #[must_use]
    pub fn rewritten_authority<'a>(&'a self, rule: &'a RouteRule) -> Option<&'a str> {
        let of_rule = rule.authority();
        match self.header_order {
            HeaderOrder::Together => of_rule.or(self.authority.as_deref()),
            HeaderOrder::RuleLast | HeaderOrder::Nested => self.authority.as_deref().or(of_rule),
        }
    }
}

/// The VirtualService that a rule delegates to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteDelegate {
    pub namespace: Namespace,
    pub name: Box<str>,
}

/// Rewrites the path or authority of a forwarded request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UrlRewrite {
    pub path: Option<PathChange>,
    /// The authority that the application sees.
    pub authority: Option<Box<str>>,
}

impl UrlRewrite {
    /// Returns the host that `Host` header changes set. Records an error on `field` if they and `rewrite` set it more
    /// than once, as Istio does.
    pub(in crate::rules) fn read_host_header(
        rewrite: Option<&Self>,
        hosts: &[HeaderValue],
        field: &SpecField<'_>,
    ) -> Option<Box<str>> {
        let (host, more) = hosts.split_first()?;
        if rewrite.is_some_and(|rewrite| rewrite.authority.is_some()) || !more.is_empty() {
            field.reject("sets the host in more than one place; choose one");
        }
        host.to_str().ok().map(Into::into)
    }
}

/// A path rewrite. The query is preserved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PathChange {
    /// Replaces the matched prefix verbatim, or the whole path if the match was exact or a regex. Without a path
    /// match, the prefix is `/`.
    Text(Box<str>),
    /// Replaces the matched prefix on segment boundaries.
    Segments(Box<str>),
    /// Replaces the whole path.
    Whole(Box<str>),
    /// Replaces the matches of a regular expression.
    Regex(StringMatcher, Box<str>),
}

/// An HTTP redirect response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpRedirect {
    /// The redirect's 3xx status.
    pub status: StatusCode,
    /// `http` or `https`. `None` keeps the request's scheme.
    pub scheme: Option<Box<str>>,
    /// Replaces the host.
    pub host: Option<Box<str>>,
    pub port: Option<u16>,
    /// Whether the request's port stays when the scheme is given, as in Istio. The Gateway API drops it.
    pub keeps_port: bool,
    pub path: Option<PathChange>,
}

/// A fixed response that the proxy returns without forwarding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirectResponse {
    pub status: StatusCode,
    pub body: Box<str>,
}

/// The retry policy of a route rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteRetryPolicy {
    /// Maximum retries after the first attempt.
    pub attempts: u32,
    /// Per-attempt timeout.
    pub per_try: Option<Duration>,
    /// The conditions that trigger a retry.
    pub on: Vec<RetryOn>,
    /// Delay before the first retry. Doubles up to ten times this value, with jitter.
    pub backoff: Duration,
}

impl RouteRetryPolicy {
    /// Upper limit on retries, since more would amplify an outage.
    pub const ATTEMPTS_MAX: u32 = 10;
}

/// Istio's default policy, which retries only requests that were not processed.
impl Default for RouteRetryPolicy {
    fn default() -> Self {
        Self {
            attempts: 2,
            per_try: None,
            on: vec![RetryOn::ConnectFailure, RetryOn::Grpc(14), RetryOn::Grpc(1)],
            backoff: Duration::from_millis(25),
        }
    }
}

/// A `retryOn` condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryOn {
    /// Connecting failed, or the request was refused unprocessed.
    ConnectFailure,
    /// The stream or connection broke before a response.
    Reset,
    /// Any 5xx status, and everything that [`RetryOn::Reset`] covers.
    Server,
    /// A 502, 503 or 504 response.
    Gateway,
    /// A 409 response.
    Conflict,
    /// A response with this HTTP status.
    Status(StatusCode),
    /// A response with this gRPC status.
    Grpc(u8),
}

/// A share of requests, in hundredths of a percent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BasisPoints(pub u32);

impl BasisPoints {
    /// Every request: 10,000 basis points.
    pub const ALL: Self = Self(10_000);

    /// Whether a request is in the share, given a random `draw` from 0 to 1.
    #[must_use]
    pub fn includes(self, draw: f64) -> bool {
        draw * 1e4 < f64::from(self.0)
    }
}

/// The fault injection settings of a route rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultInjection {
    /// Delays a share of requests.
    pub delay: Option<(Duration, BasisPoints)>,
    /// Fails a share of requests.
    pub abort: Option<(InjectedError, BasisPoints)>,
    /// Whether the fault is injected into each attempt, like a real failure. Otherwise it precedes retries and
    /// timeouts, and the client sees it directly.
    pub is_behind_retries: bool,
}

/// The error that fault injection returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedError {
    Http(StatusCode),
    Grpc(u8),
}

/// Sends a copy of requests to another destination and discards its responses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestMirror {
    pub to: RouteDestination,
    /// The share of requests to mirror.
    pub percent: BasisPoints,
}

/// The CORS policy of a route rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CorsPolicy {
    pub origins: Vec<StringMatcher>,
    /// The value of `access-control-allow-methods`.
    pub methods: Option<HeaderValue>,
    /// The value of `access-control-allow-headers`.
    pub headers: Option<HeaderValue>,
    /// The value of `access-control-expose-headers`.
    pub expose: Option<HeaderValue>,
    /// The value of `access-control-max-age`, in seconds.
    pub max_age: Option<HeaderValue>,
    /// Whether requests with credentials are allowed.
    pub credentials: bool,
}

impl PathChange {
    /// Rewrites `path`. `matched` is the matcher that selected the request.
    #[must_use]
    pub fn apply(&self, path: &str, matched: Option<&StringMatcher>) -> String {
        let rest = || matched?.path_after_prefix(path);
        match self {
            Self::Text(text) if matched.is_none() => format!("{text}{}", path.strip_prefix('/').unwrap_or(path)),
            Self::Text(text) => format!("{text}{}", rest().unwrap_or_default()),
            Self::Segments(text) => {
                let rest = rest().unwrap_or_default().trim_start_matches('/');
                let stem = text.trim_end_matches('/');
                match (stem, rest) {
                    ("", "") => "/".to_owned(),
                    (stem, "") if !path.ends_with('/') => stem.to_owned(),
                    (stem, rest) => format!("{stem}/{rest}"),
                }
            }
            Self::Whole(text) => text.as_ref().to_owned(),
            Self::Regex(pattern, text) => pattern.replace_in_path(path, text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rewrite_kind_replaces_the_right_part() {
        let (text, segments) = (PathChange::Text, PathChange::Segments);
        for (change, matched, path, expected) in [
            (text("/".into()), Some(StringMatcher::prefix("/foo")), "/foo/x", "//x"),
            (text("/b".into()), Some(StringMatcher::prefix("/a")), "/abc", "/bbc"),
            (text("/b".into()), Some(StringMatcher::exact("/a")), "/a", "/b"),
            (text("/b/".into()), None, "/a/c", "/b/a/c"),
            (text("/".into()), None, "/a/c", "/a/c"),
            (
                segments("/".into()),
                Some(StringMatcher::segments("/foo")),
                "/foo/x",
                "/x",
            ),
            (segments("/".into()), Some(StringMatcher::segments("/foo")), "/foo", "/"),
            (
                segments("/v2".into()),
                Some(StringMatcher::segments("/foo")),
                "/foo/x/",
                "/v2/x/",
            ),
            (
                PathChange::Whole("/all".into()),
                Some(StringMatcher::prefix("/a")),
                "/abc",
                "/all",
            ),
        ] {
            assert_eq!(change.apply(path, matched.as_ref()), expected, "{change:?} of {path}");
        }
        let by_regex = PathChange::Regex(
            StringMatcher::unanchored_regex("^/service/([^/]+)(/.*)$").expect("valid"),
            r"\2/instance/\1".into(),
        );
        assert_eq!(by_regex.apply("/service/foo/v1/api", None), "/v1/api/instance/foo");
    }

    #[test]
    fn rewrite_applies_to_every_spelling_of_a_path() {
        let spellings = ["/caf%C3%A9", "/caf%c3%a9", "/caf\u{e9}"];
        for written in spellings {
            let (prefix, regex) = (
                StringMatcher::prefix(written),
                StringMatcher::unanchored_regex(written).unwrap(),
            );
            for change in [PathChange::Text("/bar".into()), PathChange::Regex(regex, "/bar".into())] {
                let rewritten = spellings.map(|sent| change.apply(&format!("{sent}/menu"), Some(&prefix)));
                assert_eq!(rewritten, ["/bar/menu"; 3], "{written}");
            }
        }
    }
}
