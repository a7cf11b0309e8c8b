//! The metrics and warnings of the rate limit service.

use std::{collections::HashMap, fmt::Display, time::Duration};

use mesh::ops::{LogThrottle, MetricsRegistry};
use metrics::Counter;
use parking_lot::Mutex;
use tracing::warn;

/// Maximum series of hits. Their labels come from ConfigMaps, which can change any number of times.
const SERIES_MAX: usize = 3_000;
/// Minimum interval between warnings, since a misconfigured Envoy causes one for each request.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct ServiceStats {
    pub(super) ok: Counter,
    pub(super) over_limit: Counter,
    pub(super) unknown_domain: Counter,
    pub(super) failed: Counter,
    pub(super) overflows: Counter,
    registry: MetricsRegistry,
    /// By domain, descriptor and result.
    hits: Mutex<HashMap<[String; 3], Counter>>,
    pub(super) domain_warning: LogThrottle,
    pub(super) error_warning: LogThrottle,
}

impl ServiceStats {
    pub(super) fn new(registry: &MetricsRegistry) -> Self {
        let calls = |result: &str| {
            let help = "calls to the rate limit service";
            registry.counter("isthmus_rate_limit_service_calls_total", help, &[("result", result)])
        };
        let help = "times that rate limit counters were evicted because the table was full";
        Self {
            ok: calls("ok"),
            over_limit: calls("over-limit"),
            unknown_domain: calls("unknown-domain"),
            failed: calls("error"),
            overflows: registry.counter("isthmus_rate_limit_service_overflows_total", help, &[]),
            registry: registry.clone(),
            hits: Mutex::default(),
            domain_warning: LogThrottle::new(WARNING_INTERVAL, 1),
            error_warning: LogThrottle::new(WARNING_INTERVAL, 1),
        }
    }

    pub(super) fn count_hits(&self, domain: &str, descriptor: &str, result: &str, hits: u64) {
        let mut key = [domain, descriptor, result].map(str::to_owned);
        let mut series = self.hits.lock();
        if series.len() >= SERIES_MAX && !series.contains_key(&key) {
            key = ["(other)", "(other)", result].map(str::to_owned);
        }
        let counter = series.entry(key).or_insert_with_key(|key| {
            let [domain, descriptor, result] = key.each_ref().map(String::as_str);
            let labels = [("domain", domain), ("descriptor", descriptor), ("result", result)];
            let help = "hits of the descriptors that the rate limit service was asked about";
            self.registry
                .counter("isthmus_rate_limit_service_hits_total", help, &labels)
        });
        counter.increment(hits);
    }
}

pub(super) fn warn_throttled(throttle: &LogThrottle, message: impl Display) {
    if throttle.admit() {
        warn!("rate limit service: {message}");
    }
}
