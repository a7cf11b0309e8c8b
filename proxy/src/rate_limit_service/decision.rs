//! Answers `ShouldRateLimit`: matches each descriptor with the domain's limits, and counts its hits.

use std::sync::Arc;

use mesh::{
    model::{Namespace, View},
    ops::MetricsRegistry,
    rules::access::{DescriptorMatch, RateLimitDomain, RequestRate, find_own_rate_limit_domain},
    subscribe::UsageReporter,
};
use tonic::Status;

use super::{
    messages::{
        CODE_OK, CODE_OVER_LIMIT, DescriptorStatus, RateLimitRequest, RateLimitResponse, RequestDescriptor, UNITS,
        UnitLimit,
    },
    stats::{ServiceStats, warn_throttled},
};

/// Maximum descriptors in a call. Envoy sends one for each `rate_limits` entry of a route.
const DESCRIPTORS_MAX: usize = 1_024;

/// The rate limit service of one workload. It knows only the domains of that workload's namespace.
pub(crate) struct RateLimitService {
    namespace: Namespace,
    usage: Arc<UsageReporter>,
    pub(super) stats: ServiceStats,
}

impl RateLimitService {
    pub(crate) fn new(namespace: Namespace, usage: Arc<UsageReporter>, metrics: &MetricsRegistry) -> Self {
        Self {
            namespace,
            usage,
            stats: ServiceStats::new(metrics),
        }
    }

    /// Counts each descriptor, even if another one is over its limit. A call that fails counts nothing.
    pub(super) fn decide(&self, view: &View, request: &RateLimitRequest) -> Result<RateLimitResponse, Status> {
        if request.domain.is_empty() || !(1..=DESCRIPTORS_MAX).contains(&request.descriptors.len()) {
            let text = format!("a call needs a domain and 1 to {DESCRIPTORS_MAX} descriptors");
            return Err(Status::invalid_argument(text));
        }
        if view.region().is_none() {
            return Err(Status::unavailable(
                "the proxy has not received the limits from the registry yet",
            ));
        }
        let Some(domain) = find_own_rate_limit_domain(view, &self.namespace, &request.domain) else {
            return Ok(self.admit_unknown_domain(request));
        };
        let matches = request.descriptors.iter().map(|it| match_descriptor(domain, it));
        let matches = matches.collect::<Result<Vec<_>, Status>>()?;
        let replaced: Vec<_> = matches.iter().flatten().flat_map(|it| &it.limit.replaces).collect();
        let mut statuses = Vec::new();
        for (descriptor, found) in request.descriptors.iter().zip(&matches) {
            let hits = descriptor.hits_addend.unwrap_or(u64::from(request.hits_addend.max(1)));
            let (result, status) = match found {
                None => ("no-match", build_status_without_limit(0)),
                Some(found) if found.limit.name.as_ref().is_some_and(|name| replaced.contains(&name)) => {
                    ("replaced", build_status_without_limit(0))
                }
                Some(found) => self.count(&domain.name, found, hits),
            };
            let rule = found.as_ref().map_or("", |found| found.rule.as_str());
            self.stats.count_hits(&domain.name, rule, result, hits);
            statuses.push(status);
        }
        let (overall_code, calls) = if statuses.iter().all(|status| status.code == CODE_OK) {
            (CODE_OK, &self.stats.ok)
        } else {
            (CODE_OVER_LIMIT, &self.stats.over_limit)
        };
        calls.increment(1);
        Ok(RateLimitResponse { overall_code, statuses })
    }

    /// An error would make an Envoy with `failure_mode_deny` reject all requests, unlike with envoyproxy/ratelimit.
    fn admit_unknown_domain(&self, request: &RateLimitRequest) -> RateLimitResponse {
        let domain: String = request.domain.chars().take(100).collect();
        self.stats.unknown_domain.increment(1);
        let message = format_args!(
            "domain {domain:?} is not limited: no ConfigMap in namespace {} defines it; add one with `isthmus apply`",
            self.namespace
        );
        warn_throttled(&self.stats.domain_warning, message);
        RateLimitResponse {
            overall_code: CODE_OK,
            statuses: request
                .descriptors
                .iter()
                .map(|_| build_status_without_limit(0))
                .collect(),
        }
    }

    /// Returns the metric's `result` and the descriptor's status.
    fn count(&self, domain: &str, found: &DescriptorMatch, hits: u64) -> (&'static str, DescriptorStatus) {
        let Some(rate) = found.limit.rate else {
            return ("ok", build_status_without_limit(u32::MAX));
        };
        let outcome = self.usage.count_hits(domain, found, rate, hits);
        self.stats.overflows.increment(u64::from(outcome.is_overflow));
        let (result, code) = match (outcome.is_admitted, found.limit.is_shadow) {
            (true, _) => ("ok", CODE_OK),
            (false, true) => ("would-limit", CODE_OK),
            (false, false) => ("over-limit", CODE_OVER_LIMIT),
        };
        let unit = UNITS.iter().find(|(_, seconds)| *seconds == rate.seconds);
        let status = DescriptorStatus {
            code,
            current_limit: Some(UnitLimit {
                requests_per_unit: rate.requests,
                unit: unit.map_or(0, |(unit, _)| *unit),
                name: found.limit.name.as_deref().unwrap_or_default().to_owned(),
            }),
            limit_remaining: outcome.remaining,
            // Envoy drops fractions, so round up: a client that waits this long must not be early.
            seconds_until_reset: Some(outcome.reset.as_secs() + u64::from(outcome.reset.subsec_millis() > 0)),
        };
        (result, status)
    }
}

fn match_descriptor(
    domain: &RateLimitDomain,
    descriptor: &RequestDescriptor,
) -> Result<Option<DescriptorMatch>, Status> {
    if descriptor.is_negative_hits {
        return Err(Status::invalid_argument(
            "is_negative_hits is not supported; remove it from Envoy's hits_addend",
        ));
    }
    let entries = descriptor.entries.iter();
    let entries: Vec<_> = entries.map(|it| (it.key.as_str(), it.value.as_slice())).collect();
    let Some(limit) = &descriptor.limit else {
        return Ok(domain.find_limit(&entries));
    };
    let Some(&(_, seconds)) = UNITS.iter().find(|(unit, _)| *unit == limit.unit) else {
        return Err(Status::invalid_argument(
            "the unit of a limit override is not SECOND, MINUTE, HOUR or DAY",
        ));
    };
    let requests = limit.requests_per_unit;
    Ok(Some(domain.override_limit(&entries, RequestRate { requests, seconds })))
}

fn build_status_without_limit(limit_remaining: u32) -> DescriptorStatus {
    DescriptorStatus {
        code: CODE_OK,
        limit_remaining,
        ..DescriptorStatus::default()
    }
}
