//! Passive health and load tracking for endpoints and gateways. Load is kept in atomics, and health behind a leaf lock
//! that successful responses normally skip. Decides ejections and triggers route rebuilds.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use mesh::{
    ops::MetricsRegistry,
    route::{
        HealthState, RampConfig,
        eject::{self, EjectionConfig, FailureKind, MonotonicTime},
        pick,
    },
};
use metrics::Counter;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

/// After this long without a request, an endpoint's latency is measured again.
const LATENCY_STALE_SECONDS: u64 = 30;

/// Applies the ejection limits and signals health changes.
pub(crate) struct HealthTracker {
    pub(crate) limits: EjectionConfig,
    pub(crate) pace: RampConfig,
    /// When the outbound proxy started: the origin of every `MonotonicTime`.
    pub(crate) started: Instant,
    /// Notified when routes must be rebuilt or a probe is due.
    pub(crate) wake: Notify,
    /// Notified when an attempt is sampled, so that outcomes are only evaluated while there is traffic.
    pub(crate) sampled: Notify,
    pub(crate) ejections: EjectionCounters,
}

impl HealthTracker {
    /// Records a failure, which may eject the endpoint. `has_others` is whether other endpoints could take its traffic.
    pub(crate) fn record_failure(&self, stats: &EndpointStats, fault: FailureKind, has_others: bool) {
        self.record_failure_with_limits(stats, fault, has_others, &self.limits);
    }

    /// Like `record_failure`, with custom ejection limits.
    pub(crate) fn record_failure_with_limits(
        &self,
        stats: &EndpointStats,
        fault: FailureKind,
        has_others: bool,
        limits: &EjectionConfig,
    ) {
        let now = self.started.elapsed();
        if stats.update_health(|health| health.record_failure(now, fault, has_others, fastrand::f64(), limits)) {
            self.ejections.for_cause(fault).increment(1);
            self.wake.notify_one();
        }
    }

    /// Records a successful response to a request that started at `began`.
    pub(crate) fn record_success(&self, stats: &EndpointStats, began: MonotonicTime) {
        let was_ejected = stats.is_ejected();
        let now = self.started.elapsed();
        stats.record_response(began, now);
        if !stats.clean.load(Ordering::Relaxed) || stats.is_ejected() {
            stats.update_health(|health| {
                health.record_success();
                health.record_last_resort_success(now, began, &self.pace);
            });
        }
        if was_ejected && !stats.is_ejected() {
            self.wake.notify_one();
        }
    }

    /// Requests a probe of a gateway that may be unresponsive.
    pub(crate) fn request_probe(&self, stats: &EndpointStats) {
        stats.suspect.store(true, Ordering::Relaxed);
        self.wake.notify_one();
    }
}

/// Health, latency and load of one endpoint or gateway. The atomics are independent, so all use relaxed ordering.
#[derive(Debug)]
pub(crate) struct EndpointStats {
    /// Peak EWMA latency in microseconds, as `f64` bits.
    latency_us: AtomicU64,
    /// Time of the last response, in microseconds since the proxy started.
    latency_at: AtomicU64,
    in_flight: AtomicU32,
    /// About how long the endpoint has had no request, in seconds.
    unused_seconds: AtomicU64,
    /// Whether the endpoint is ejected. Like `clean` (no errors recorded), a copy of the state in `health` for
    /// lock-free reads on the request path.
    ejected: AtomicBool,
    clean: AtomicBool,
    /// A probe is in progress.
    probing: AtomicBool,
    /// Whether this gateway should be probed soon although it is not ejected, because an endpoint behind it timed out.
    suspect: AtomicBool,
    /// The ejection state machine. Locked briefly on failures, probes and route planning.
    health: Mutex<eject::OutlierDetector>,
}

impl Default for EndpointStats {
    fn default() -> Self {
        Self::new(eject::OutlierDetector::default())
    }
}

impl EndpointStats {
    pub(crate) fn new(health: eject::OutlierDetector) -> Self {
        Self {
            latency_us: AtomicU64::new(pick::LATENCY_UNKNOWN_US.to_bits()),
            latency_at: AtomicU64::new(0),
            in_flight: AtomicU32::new(0),
            unused_seconds: AtomicU64::new(0),
            ejected: AtomicBool::new(health.is_ejected()),
            clean: AtomicBool::new(health.has_no_errors()),
            probing: AtomicBool::new(false),
            suspect: AtomicBool::new(false),
            health: Mutex::new(health),
        }
    }

    /// Modifies the health state and updates the atomic flags that copy it.
    fn update_health<T>(&self, change: impl FnOnce(&mut eject::OutlierDetector) -> T) -> T {
        let mut health = self.health.lock();
        let result = change(&mut health);
        self.ejected.store(health.is_ejected(), Ordering::Relaxed);
        self.clean.store(health.has_no_errors(), Ordering::Relaxed);
        result
    }

    /// Replaces the health state, unless the endpoint is ejected.
    pub(crate) fn reset(&self, fresh: eject::OutlierDetector) {
        self.update_health(|health| {
            if !health.is_ejected() {
                *health = fresh;
            }
        });
    }

    pub(crate) fn is_ejected(&self) -> bool {
        self.ejected.load(Ordering::Relaxed)
    }

    pub(crate) fn health_state(&self, now: MonotonicTime, pace: &RampConfig) -> HealthState {
        self.health.lock().health_state(now, pace)
    }

    /// Counts a request as in flight until the guard is dropped.
    pub(crate) fn begin_request(self: &Arc<Self>) -> InFlightGuard {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        self.unused_seconds.store(0, Ordering::Relaxed);
        InFlightGuard(Arc::clone(self))
    }

    /// Adds `interval` to the time without requests, unless one is in flight.
    pub(crate) fn add_unused_time(&self, interval: Duration) {
        if self.in_flight() == 0 {
            self.unused_seconds.fetch_add(interval.as_secs(), Ordering::Relaxed);
        }
    }

    /// The load balancing cost of one more request. Only a response lowers the latency, and the endpoint with the highest
    /// cost loses every comparison, so one that has been unused for long wins the next.
    pub(crate) fn cost(&self, weight: f64) -> f64 {
        if self.unused_seconds.load(Ordering::Relaxed) >= LATENCY_STALE_SECONDS {
            return 0.0;
        }
        pick::endpoint_cost(self.latency_us(), self.in_flight(), weight)
    }

    pub(crate) fn in_flight(&self) -> u32 {
        self.in_flight.load(Ordering::Relaxed)
    }

    pub(crate) fn latency_us(&self) -> f64 {
        f64::from_bits(self.latency_us.load(Ordering::Relaxed))
    }

    /// Records the latency of any response to a request that started at `began`.
    pub(crate) fn record_response(&self, began: MonotonicTime, now: MonotonicTime) {
        let sample = now.saturating_sub(began).as_secs_f64() * 1e6;
        let now_us = u64::try_from(now.as_micros()).unwrap_or(u64::MAX);
        let since = now_us.saturating_sub(self.latency_at.swap(now_us, Ordering::Relaxed));
        // Concurrent updates may lose a sample, which is harmless.
        let next = pick::update_peak_ewma(self.latency_us(), Duration::from_micros(since), sample);
        self.latency_us.store(next.to_bits(), Ordering::Relaxed);
    }

    /// Raises the latency to `waited` for a request canceled before its response. Does not count as a sign of life.
    pub(crate) fn record_canceled_wait(&self, waited: Duration) {
        let waited_us = (waited.as_secs_f64() * 1e6).max(self.latency_us());
        self.latency_us.store(waited_us.to_bits(), Ordering::Relaxed);
    }

    /// Whether a requested probe is still outstanding.
    pub(crate) fn is_suspect(&self) -> bool {
        self.suspect.load(Ordering::Relaxed)
    }

    pub(crate) fn last_response_at(&self) -> MonotonicTime {
        Duration::from_micros(self.latency_at.load(Ordering::Relaxed))
    }

    pub(crate) fn has_responded_since(&self, then: MonotonicTime) -> bool {
        self.last_response_at() > then
    }

    /// Records a sign of life without a latency sample.
    pub(crate) fn record_activity(&self, now: MonotonicTime) {
        self.latency_at
            .store(u64::try_from(now.as_micros()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Restores an endpoint that was ejected because of its gateway's failure.
    pub(crate) fn uneject(&self) {
        self.update_health(|health| *health = eject::OutlierDetector::default());
    }

    /// Restores an endpoint that was ejected for consecutive errors.
    pub(crate) fn uneject_after_errors(&self) {
        self.update_health(|health| {
            let state = health.health_state(MonotonicTime::ZERO, &RampConfig::default());
            if let HealthState::Out {
                fault: FailureKind::Errors,
                ..
            } = state
            {
                *health = eject::OutlierDetector::default();
            }
        });
    }

    /// Forgets errors and slowness, but not that the endpoint is unreachable.
    pub(crate) fn forget_bad_responses(&self) {
        self.update_health(|health| {
            let is_unreachable = matches!(
                health.health_state(MonotonicTime::ZERO, &RampConfig::default()),
                HealthState::Out { fault, .. } if !matches!(fault, FailureKind::Errors | FailureKind::ErrorRate | FailureKind::Stalled)
            );
            if !is_unreachable {
                *health = eject::OutlierDetector::default();
            }
        });
    }

    /// Returns `true` if a probe is due and none is in progress. The caller must then call `finish_probe`.
    pub(crate) fn try_start_probe(&self, now: MonotonicTime) -> bool {
        let due = self.health.lock().is_probe_due(now) || self.suspect.load(Ordering::Relaxed);
        due && !self.probing.swap(true, Ordering::Relaxed)
    }

    /// Records a probe result. Returns `true` if the ejection state changed.
    pub(crate) fn finish_probe(&self, is_healthy: bool, now: MonotonicTime, limits: &EjectionConfig) -> bool {
        let was_ejected = self.is_ejected();
        self.suspect.store(false, Ordering::Relaxed);
        self.update_health(|health| match (is_healthy, was_ejected) {
            (true, _) => health.record_probe_success(now),
            (false, true) => health.record_probe_failure(now, fastrand::f64(), limits),
            (false, false) => {
                health.record_failure(now, FailureKind::Connect, true, fastrand::f64(), limits);
            }
        });
        self.probing.store(false, Ordering::Relaxed);
        self.is_ejected() != was_ejected
    }
}

/// Counts a request as in flight until this guard is dropped.
#[derive(Debug)]
pub(crate) struct InFlightGuard(Arc<EndpointStats>);

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Ejection counters, by cause.
pub(crate) struct EjectionCounters([Counter; 4]);

impl EjectionCounters {
    pub(crate) fn new(metrics: &MetricsRegistry) -> Self {
        let help = "endpoints and gateways ejected by this proxy";
        let reasons = ["unreachable", "connection-lost", "errors", "stalled"];
        Self(reasons.map(|reason| metrics.counter("isthmus_outbound_ejections_total", help, &[("reason", reason)])))
    }

    pub(crate) fn for_cause(&self, fault: FailureKind) -> &Counter {
        let [unreachable, lost, errors, stalled] = &self.0;
        match fault {
            FailureKind::Connect => unreachable,
            FailureKind::Lost => lost,
            FailureKind::Errors | FailureKind::Unavailable | FailureKind::ErrorRate => errors,
            FailureKind::Stalled => stalled,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_with_one_slow_response_gets_requests_again() {
        let (fast, slow) = (EndpointStats::default(), Arc::new(EndpointStats::default()));
        let wins = || slow.cost(1.0) < fast.cost(1.0);
        slow.record_response(Duration::ZERO, Duration::from_secs(1));
        slow.add_unused_time(Duration::from_secs(25));
        assert!(!wins());
        slow.add_unused_time(Duration::from_secs(5));
        assert!(wins());

        // It gets one request, and no other while that one hangs.
        let _request = slow.begin_request();
        slow.add_unused_time(Duration::from_secs(60));
        assert!(!wins());
    }
}
