//! Passive health and load tracking for endpoints and gateways. Load is kept in atomics, and health behind a leaf lock
//! that successful responses normally skip. Decides ejections and triggers route rebuilds.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use mesh::{
    ops::MetricsRegistry,
    route::{
        HealthState, RampConfig,
        eject::{self, EjectionConfig, FailureKind, MonotonicTime},
        pick::EndpointLoad,
    },
};
use metrics::Counter;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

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
        stats.record_activity(self.started.elapsed());
        self.clear_errors(stats, began);
    }

    /// Ends a run of errors, and the ejection that a success of this request disproves.
    #[inline]
    pub(crate) fn clear_errors(&self, stats: &EndpointStats, began: MonotonicTime) {
        let was_ejected = stats.is_ejected();
        if stats.has_errors.load(Ordering::Relaxed) || was_ejected {
            stats.update_health(|health| {
                health.record_success();
                health.record_last_resort_success(self.started.elapsed(), began, &self.pace);
            });
            if was_ejected && !stats.is_ejected() {
                self.wake.notify_one();
            }
        }
    }

    /// Ends an ejection for silence: the endpoint was only paused, and no other did better. Its load would go to others
    /// that are just as weak.
    pub(crate) fn record_resumed(&self, stats: &EndpointStats) {
        let state = stats.health_state(self.started.elapsed(), &self.pace);
        if matches!(
            state,
            HealthState::Out {
                fault: FailureKind::Lost,
                ..
            }
        ) {
            stats.uneject();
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
#[derive(Debug, Default)]
pub(crate) struct EndpointStats {
    pub(crate) load: EndpointLoad,
    /// Time of the last response, in microseconds since the proxy started.
    responded_at: AtomicU64,
    /// The same for the last ping or handshake that timed out.
    silent_at: AtomicU64,
    /// Whether the endpoint is ejected. Like `has_errors`, a copy of the state in `health` for
    /// lock-free reads on the request path.
    ejected: AtomicBool,
    has_errors: AtomicBool,
    /// A probe is in progress.
    probing: AtomicBool,
    /// Whether this gateway should be probed soon although it is not ejected, because an endpoint behind it timed out.
    suspect: AtomicBool,
    /// The ejection state machine. Locked briefly on failures, probes and route planning.
    health: Mutex<eject::OutlierDetector>,
}

impl EndpointStats {
    /// Modifies the health state and updates the atomic flags that copy it.
    fn update_health<T>(&self, change: impl FnOnce(&mut eject::OutlierDetector) -> T) -> T {
        let mut health = self.health.lock();
        let result = change(&mut health);
        self.ejected.store(health.is_ejected(), Ordering::Relaxed);
        self.has_errors.store(!health.has_no_errors(), Ordering::Relaxed);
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
        InFlightGuard {
            number: self.load.begin(),
            stats: Arc::clone(self),
        }
    }

    /// Whether a requested probe is still outstanding.
    pub(crate) fn is_suspect(&self) -> bool {
        self.suspect.load(Ordering::Relaxed)
    }

    pub(crate) fn last_response_at(&self) -> MonotonicTime {
        Duration::from_micros(self.responded_at.load(Ordering::Relaxed))
    }

    pub(crate) fn has_responded_since(&self, then: MonotonicTime) -> bool {
        self.last_response_at() > then
    }

    /// Records a sign of life.
    pub(crate) fn record_activity(&self, now: MonotonicTime) {
        self.responded_at
            .store(u64::try_from(now.as_micros()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    pub(crate) fn record_silence(&self, now: MonotonicTime) {
        self.silent_at
            .store(u64::try_from(now.as_micros()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    pub(crate) fn was_silent_since(&self, then: MonotonicTime) -> bool {
        Duration::from_micros(self.silent_at.load(Ordering::Relaxed)) > then
    }

    /// Restores an endpoint that was ejected for a failure that was not its own.
    pub(crate) fn uneject(&self) {
        self.update_health(|health| *health = eject::OutlierDetector::default());
    }

    pub(crate) fn hasten_return(&self, now: MonotonicTime) -> bool {
        self.update_health(|health| health.hasten_return(now))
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
pub(crate) struct InFlightGuard {
    stats: Arc<EndpointStats>,
    number: u64,
}

impl InFlightGuard {
    pub(crate) fn record_latency(&self, latency: Duration) {
        self.stats.load.record_latency(self.number, latency);
    }

    pub(crate) fn record_abandoned(&self, waited: Duration) {
        self.stats.load.record_abandoned(self.number, waited);
    }

    pub(crate) fn record_completion(&self) {
        self.stats.load.record_completion(self.number);
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.stats.load.end();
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
