//! RequestLimit, an Isthmus kind for inbound rate limits that uses Envoy's descriptor format. Unlike in Envoy, where
//! separate actions build descriptors (see `envoy`), the key itself names the request attribute. Deterministic, no I/O.

use std::{borrow::Cow, time::Duration};

use http::{HeaderMap, HeaderName, header::HOST};

use super::{
    AccessRequest, HttpAttributes, JwtClaims, PolicyTarget,
    path::NormalizedPath,
    target::read_selector_or_targets,
    term::{find_remote_ip, strip_authority},
};
use crate::{
    model::{Labels, RegionId, TenantQuota},
    rules::{SpecField, StringMatcher},
    spiffe::SpiffeId,
};

/// A parsed RequestLimit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestLimitSpec {
    /// Selects workloads by label. Empty selects the whole namespace.
    pub selector: Labels,
    /// The Gateways and Services that it applies to, in place of the selector.
    pub targets: Vec<PolicyTarget>,
    /// Top-level descriptors, each evaluated independently.
    pub descriptors: Vec<LimitDescriptor>,
    /// Headers added to rate-limited responses.
    pub headers: HeaderMap,
    /// Dry run: requests over the limit are counted and logged, but not rejected.
    pub is_dry: bool,
    /// The region that counts for all regions. With `None`, each counts separately.
    #[doc(hidden)]
    pub home_region: Option<RegionId>,
}

/// A rate limit descriptor, which defines the requests that share a counter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitDescriptor {
    pub(super) key: DescriptorKey,
    /// The value to match. A trailing `*` makes it a prefix, and `None` matches anything. Each value gets its own
    /// counter.
    pub(super) value: Option<Box<str>>,
    /// `None` if the descriptor only groups nested ones.
    pub(super) limit: Option<DescriptorLimit>,
    /// Nested descriptors, for requests that match this one.
    pub(super) below: Vec<LimitDescriptor>,
}

/// The limit of one counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DescriptorLimit {
    /// Shared by all replicas of the workload. The burst is one period's requests.
    Shared(RequestRate),
    /// Shared by all replicas of the workload, with this burst.
    SharedWithBurst(RequestRate, u32),
    /// Enforced separately by each replica.
    PerCopy(TokenBucketSpec),
}

impl DescriptorLimit {
    /// Converts the limit to a rate and burst.
    #[must_use]
    pub fn quota(self) -> TenantQuota {
        let (requests_per_second, burst) = match self {
            Self::Shared(rate) => (rate.per_second(), rate.requests),
            Self::SharedWithBurst(rate, burst) => (rate.per_second(), burst),
            Self::PerCopy(bucket) => (f64::from(bucket.fill) / bucket.every.as_secs_f64(), bucket.most),
        };
        TenantQuota {
            requests_per_second,
            burst: burst.into(),
            ..TenantQuota::default()
        }
    }

    /// Returns the rate that the registry enforces for all replicas together, or `None` for a per-replica limit. The
    /// registry allows a burst of one period, so the period is chosen to fit the burst.
    #[must_use]
    pub fn shared_rate(self) -> Option<RequestRate> {
        match self {
            Self::Shared(rate) => Some(rate),
            Self::SharedWithBurst(rate, burst) => Some(rate.with_period_for(burst)),
            Self::PerCopy(_) => None,
        }
    }
}

/// A token bucket configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenBucketSpec {
    /// The capacity. The bucket starts full.
    pub most: u32,
    /// Tokens added per interval.
    pub fill: u32,
    /// The fill interval.
    pub every: Duration,
}

/// A number of requests per period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestRate {
    /// Requests per period.
    pub requests: u32,
    /// The period's length.
    pub seconds: u32,
}

impl RequestRate {
    /// Returns the average rate.
    #[must_use]
    pub fn per_second(self) -> f64 {
        f64::from(self.requests) / f64::from(self.seconds)
    }

    /// Returns exactly the same rate, over the shortest period that has at least `burst` requests.
    fn with_period_for(self, burst: u32) -> Self {
        let (mut divisor, mut rest) = (self.requests.max(1), self.seconds);
        while rest > 0 {
            (divisor, rest) = (rest, divisor % rest);
        }
        let (requests, seconds) = (self.requests / divisor, self.seconds / divisor);
        let periods = burst.div_ceil(requests.max(1));
        Self {
            requests: requests.saturating_mul(periods),
            seconds: seconds.saturating_mul(periods),
        }
    }
}

/// The request attribute that a descriptor matches on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum DescriptorKey {
    /// Matches every request.
    Generic,
    /// Matches requests to this service port or application port.
    Port(u16),
    /// Matches if "all header matchers match" equals the final flag (Envoy's `expect_match`). Each matcher may be
    /// inverted.
    HeaderMatch(Vec<(DescriptorKey, StringMatcher, bool)>, bool),
    Host,
    /// The client's principal, in the format that policies use.
    Caller,
    /// The connection's source address, or at an ingress the client's.
    Address,
    /// The original client's address, as `remoteIpBlocks` sees it.
    ForwardedAddress,
    Method,
    Path,
    /// The end user: the subject of a verified JWT, or else the value of this header.
    User(HeaderName),
    Header(HeaderName),
}

const UNITS: [(&str, u32); 4] = [("second", 1), ("minute", 60), ("hour", 3600), ("day", DAY_SECONDS)];
/// The longest period that the registry accepts.
const DAY_SECONDS: u32 = 86_400;
/// The largest burst that a limiter can hold.
const BURST_MAX: u32 = 1_000_000_000;

/// Parses a RequestLimit's `spec`.
pub(in crate::rules) fn read_request_limit(spec: &SpecField<'_>) -> RequestLimitSpec {
    let descriptors = spec.get("descriptors");
    if descriptors.items().is_empty() {
        descriptors.reject("is missing; specify what to limit");
    }
    let (selector, targets) = read_selector_or_targets(spec);
    RequestLimitSpec {
        selector,
        targets,
        descriptors: descriptors.read_items(read_descriptor),
        is_dry: spec.get("dryRun").flag(),
        home_region: spec.get("homeRegion").parse(),
        ..RequestLimitSpec::default()
    }
}

fn read_descriptor(item: &SpecField<'_>) -> Option<LimitDescriptor> {
    let (key, value) = (item.get("key"), item.get("value"));
    let (limit, below) = (item.get("rate_limit"), item.get("descriptors"));
    key.reject_if_absent("is missing");
    if !limit.is_some() && !below.is_some() {
        item.reject("has no rate_limit and no descriptors, so it would limit nothing");
    }
    // Parse every field before returning, so that all errors are reported.
    let (read, value_read, below) = (
        read_descriptor_key(&key),
        value.text(),
        below.read_items(read_descriptor),
    );
    let limit = limit.optional(read_limit).flatten();
    let key = read?;
    if let (DescriptorKey::Caller, Some(id)) = (&key, value_read)
        && (SpiffeId::parse(&format!("spiffe://{id}")).is_err() || id.starts_with("cluster.local/"))
    {
        value.reject(
            "is not a client identity; write <region>/ns/<namespace>/sa/<service account>, such as eu/ns/shop/sa/web",
        );
    }
    Some(LimitDescriptor {
        key,
        value: value_read.map(Into::into),
        limit,
        below,
    })
}

fn read_limit(limit: &SpecField<'_>) -> Option<DescriptorLimit> {
    let field = limit.get("burst");
    let (rate, burst) = (read_rate(limit), field.integer_in(1..=BURST_MAX));
    let rate = rate?;
    let per_day = u64::from(rate.requests) * u64::from(DAY_SECONDS / rate.seconds);
    match burst {
        None => Some(DescriptorLimit::Shared(rate)),
        Some(burst) if u64::from(burst) <= per_day => Some(DescriptorLimit::SharedWithBurst(rate, burst)),
        Some(_) => field.reject_as_none(format!(
            "is more than the {per_day} requests that the rate allows in a day; lower it, or raise requests_per_unit"
        )),
    }
}

pub(super) fn read_rate(limit: &SpecField<'_>) -> Option<RequestRate> {
    let (unit, requests) = (limit.get("unit"), limit.get("requests_per_unit"));
    let text = unit.text().unwrap_or_default();
    let seconds = UNITS.iter().find(|(name, _)| name.eq_ignore_ascii_case(text));
    if seconds.is_none() {
        unit.reject("is not one of second, minute, hour and day");
    }
    Some(RequestRate {
        requests: requests.required().integer()?,
        seconds: seconds?.1,
    })
}

fn read_descriptor_key(field: &SpecField<'_>) -> Option<DescriptorKey> {
    let text = field.text()?;
    let key = DescriptorKey::from_name(text);
    match &key {
        Some(DescriptorKey::User(_)) => {
            field.warn_keep_checking(
                "is the subject of a verified token, or else the header x-user-id, which clients can set",
            );
        }
        Some(DescriptorKey::Header(header)) => {
            field.warn_keep_checking(format!("is treated as the header {header}, which clients can set"));
        }
        Some(_) => {}
        None => field.reject(format!("{text} is neither a known key nor a valid header name")),
    }
    key
}

impl DescriptorKey {
    /// Interprets a descriptor key by its name. Unknown names are treated as headers.
    pub(super) fn from_name(text: &str) -> Option<Self> {
        Some(match text.to_ascii_lowercase().as_str() {
            "generic_key" => Self::Generic,
            "source_principal" | "caller" => Self::Caller,
            "remote_address" => Self::Address,
            "method" | ":method" => Self::Method,
            "path" | ":path" => Self::Path,
            "user_id" => Self::User(HeaderName::from_static("x-user-id")),
            name => Self::Header(name.replace('_', "-").parse().ok()?),
        })
    }

    /// Whether the descriptor key takes no value from the request. All sibling descriptors with such a key can match
    /// together.
    fn is_constant(&self) -> bool {
        matches!(self, Self::Generic | Self::Port(_) | Self::HeaderMatch(..))
    }

    /// Converts a descriptor's value to the form that [`Self::extract_value`] returns.
    fn normalize_value<'a>(&self, written: &'a str) -> Cow<'a, str> {
        match self {
            Self::Path if written.contains('%') => {
                let path = NormalizedPath::new(written);
                path.decoded().unwrap_or(&path.text).to_owned().into()
            }
            _ => written.into(),
        }
    }

    fn extract_value(&self, call: &AccessRequest<'_>, request: &HttpAttributes<'_>) -> Option<String> {
        let header = |name| Some(String::from_utf8_lossy(request.headers.get(name)?.as_bytes()).into_owned());
        match self {
            Self::Generic => Some(String::new()),
            Self::Port(port) => {
                let ports = [call.service_port, call.to.map(|to| to.port())];
                ports.contains(&Some(*port)).then(String::new)
            }
            Self::HeaderMatch(tests, expected) => {
                let fits = |(key, pattern, inverted): &(Self, StringMatcher, bool)| {
                    let value = key.extract_value(call, request);
                    // A missing header can only satisfy a presence test.
                    let can_fit = value.is_some() || *pattern == StringMatcher::present();
                    let path = value.as_deref().filter(|_| *key == Self::Path);
                    let is_match = pattern.matches(value.as_deref())
                        || path.is_some_and(|path| pattern.matches_other_spelling(path, u8::eq));
                    can_fit && is_match != *inverted
                };
                (tests.iter().all(fits) == *expected).then(String::new)
            }
            // An ingress routes by the bare name. Its clients could otherwise avoid the limit by adding a port, or with
            // HTTP/2, which has no `Host` header.
            Self::Host | Self::Header(HOST) if call.ingress.is_some() => {
                Some(strip_authority(request.host).to_ascii_lowercase())
            }
            Self::Host => Some(request.host.to_ascii_lowercase()),
            Self::Caller => Some(call.caller?.as_str().trim_start_matches("spiffe://").to_owned()),
            Self::Address | Self::ForwardedAddress if call.ingress.is_some() => Some(call.ingress?.rate_limit_key()),
            Self::Address => call.from.map(|address| address.to_string()),
            Self::ForwardedAddress => find_remote_ip(call).map(|address| address.to_string()),
            Self::Method => Some(request.method.to_owned()),
            // Use the decoded path, so that alternative encodings cannot evade the limit.
            Self::Path => Some(request.path.decoded().unwrap_or(&request.path.text).to_owned()),
            Self::User(name) => match request.token.and_then(JwtClaims::subject) {
                Some(subject) => Some(subject.to_owned()),
                None => header(name),
            },
            Self::Header(name) => header(name),
        }
    }
}

/// Calls `visit_one` with the name and limit of each counter that applies to a request. The name is built from the
/// matched values.
pub(crate) fn for_each_matching_counter(
    descriptors: &[LimitDescriptor],
    call: &AccessRequest<'_>,
    request: &HttpAttributes<'_>,
    name: &str,
    visit_one: &mut impl FnMut(&str, DescriptorLimit),
) {
    let mut seen: Vec<&DescriptorKey> = Vec::new();
    for descriptor in descriptors {
        if seen.contains(&&descriptor.key) {
            continue;
        }
        seen.push(&descriptor.key);
        let Some(value) = descriptor.key.extract_value(call, request) else {
            continue;
        };
        let same = || descriptors.iter().filter(|other| other.key == descriptor.key);
        let is_value = |written: &str| descriptor.key.normalize_value(written) == value;
        let named = |other: &&LimitDescriptor| other.value.as_deref().is_some_and(is_value);
        let begins = |other: &&LimitDescriptor| {
            let start = other.value.as_deref().and_then(|text| text.strip_suffix('*'));
            start.is_some_and(|start| value.starts_with(&*descriptor.key.normalize_value(start)))
        };
        let fitting: Vec<&LimitDescriptor> = if descriptor.key.is_constant() {
            same().collect()
        } else {
            // Prefer an exact value, then a prefix, then a wildcard.
            let own = same().find(named).or_else(|| same().find(begins));
            Vec::from_iter(own.or_else(|| same().find(|other| other.value.is_none())))
        };
        for fitting in fitting {
            let at = descriptors.iter().position(|other| std::ptr::eq(other, fitting));
            let at = at.unwrap_or_default();
            // Keep unverified user IDs separate, so that a forged header cannot exhaust an authenticated user's limit.
            let sign = match descriptor.key {
                DescriptorKey::User(_) if request.token.and_then(JwtClaims::subject).is_none() => '~',
                _ => '=',
            };
            // The length prefix keeps names unambiguous.
            let name = format!("{name}/{at}{sign}{}:{value}", value.len());
            if let Some(limit) = fitting.limit {
                visit_one(&name, limit);
            }
            for_each_matching_counter(&fitting.below, call, request, &name, visit_one);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::rules::{
        Spec,
        testing::{assert_finding, build_test_object, parse_valid},
    };

    fn build_limit(requests: u32, unit: &str, burst: u32) -> Value {
        let rate = json!({"unit": unit, "requests_per_unit": requests, "burst": burst});
        let spec = json!({"descriptors": [{"key": "caller", "rate_limit": rate}]});
        build_test_object("isthmus.dev/v1", "RequestLimit", &spec)
    }

    #[test]
    fn reported_period_keeps_the_rate_and_fits_the_burst() {
        for (requests, unit, burst, expected) in [
            (600, "minute", 20, (20, 2)),
            (600, "minute", 25, (30, 3)),
            (100, "second", 10, (100, 1)),
            (100, "second", 500, (500, 5)),
            (7, "minute", 2, (7, 60)),
            (1, "second", 86_400, (86_400, 86_400)),
        ] {
            let Spec::Limits(spec) = parse_valid(&build_limit(requests, unit, burst)) else {
                panic!("not a RequestLimit");
            };
            let rate = spec.descriptors[0].limit.and_then(super::DescriptorLimit::shared_rate);
            assert_eq!(rate.map(|rate| (rate.requests, rate.seconds)), Some(expected));
        }
    }

    #[test]
    fn invalid_burst_and_dry_run_are_rejected() {
        let path = "spec.descriptors[0].rate_limit.burst";
        assert_finding(&build_limit(5, "second", 0), "refused", path, "between 1 and");
        assert_finding(&build_limit(5, "hour", 121), "refused", path, "120 requests");
        assert_finding(&build_limit(0, "hour", 1), "refused", path, "raise requests_per_unit");
        let mut annotated = build_limit(5, "second", 1);
        annotated["metadata"]["annotations"] = json!({"istio.io/dry-run": "true"});
        assert_finding(&annotated, "refused", "metadata.annotations", "spec.dryRun");
    }
}
