//! Outlier detection for a single endpoint or gateway. Knows only whether alternatives exist. Failover never waits for
//! an ejection, and ejected endpoints are still tried if nothing else is left. Deterministic, no I/O.

use std::time::Duration;

pub use super::evidence::{FailureKind, MonotonicTime};
use super::{HealthState, RampConfig, RecoveryState};

#[doc(hidden)]
pub use crate::compat::route_eject::*;

/// A shorter silence of an endpoint is a pause, as for garbage collection.
pub const STALL_TIME_MIN: Duration = Duration::from_millis(700);

/// Outlier detection thresholds and ejection times.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct EjectionConfig {
    /// Base ejection time, multiplied by the number of recent ejections. Default 5 s, which outlasts a restart.
    pub base: Duration,
    /// Maximum ejection time. Default 60 s.
    pub max: Duration,
    /// Consecutive errors that cause an ejection. Default 5.
    pub consecutive: u32,
    /// Consecutive [`FailureKind::Unavailable`] errors that cause an ejection. Disabled by default, so they only count
    /// as ordinary errors.
    pub unavailable: u32,
}

impl Default for EjectionConfig {
    fn default() -> Self {
        Self {
            base: Duration::from_secs(5),
            max: Duration::from_secs(60),
            consecutive: 5,
            unavailable: u32::MAX,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum EjectionPhase {
    #[default]
    Up,
    SlowStart {
        since: MonotonicTime,
    },
    Ejected {
        since: MonotonicTime,
        until: MonotonicTime,
        fault: FailureKind,
    },
    Recovering(RecoveryState),
}

/// The outlier detection state of one endpoint or gateway.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct OutlierDetector {
    phase: EjectionPhase,
    /// Consecutive errors.
    errors: u32,
    /// Consecutive [`FailureKind::Unavailable`] errors.
    unavailable: u32,
    /// Recent ejections. Reset after `EjectionConfig::max` without one.
    ejections: u32,
    last_ejection_end: MonotonicTime,
    /// It last did worse than its tier, which a probe does not disprove.
    was_outlier: bool,
}

impl OutlierDetector {
    /// Creates the detector for a newly added endpoint, whose slow start begins immediately.
    #[must_use]
    pub fn slow_starting(now: MonotonicTime) -> Self {
        Self {
            phase: EjectionPhase::SlowStart { since: now },
            ..Self::default()
        }
    }

    /// Creates the detector for an endpoint whose locality tier was down. The endpoint waits out a hold period, then
    /// its weight ramps up.
    #[must_use]
    pub fn recovering(now: MonotonicTime) -> Self {
        Self {
            phase: EjectionPhase::Recovering(RecoveryState { since: now }),
            ..Self::default()
        }
    }

    /// Resets the consecutive error counts.
    pub fn record_success(&mut self) {
        (self.errors, self.unavailable) = (0, 0);
    }

    /// Whether recording a success would change nothing, so that the hot path can skip it.
    #[must_use]
    pub fn has_no_errors(&self) -> bool {
        self.errors == 0
    }

    /// Records a failure and returns whether it caused an ejection. Without alternatives (`others`), only consecutive
    /// failures eject, which merely ranks the endpoint last. `jitter` in `[0, 1)` adds up to 10% to the ejection time.
    pub fn record_failure(
        &mut self,
        now: MonotonicTime,
        failure: FailureKind,
        others: bool,
        jitter: f64,
        config: &EjectionConfig,
    ) -> bool {
        if self.is_ejected() {
            return false; // Ignore requests that were in flight at the ejection.
        }
        self.errors = self.errors.saturating_add(1);
        self.unavailable = match failure {
            FailureKind::Unavailable => self.unavailable.saturating_add(1),
            _ => 0,
        };
        let enough = match failure {
            FailureKind::Connect | FailureKind::Lost => others || self.errors >= config.consecutive,
            FailureKind::ErrorRate | FailureKind::Stalled => true,
            FailureKind::Errors | FailureKind::Unavailable => {
                self.errors >= config.consecutive || self.unavailable >= config.unavailable
            }
        };
        if !enough {
            return false;
        }
        if now.saturating_sub(self.last_ejection_end) > config.max {
            self.ejections = 0;
        }
        self.ejections = self.ejections.saturating_add(1);
        self.record_success();
        let until = now + self.ejection_time(jitter, config);
        self.last_ejection_end = until;
        self.was_outlier = matches!(failure, FailureKind::ErrorRate | FailureKind::Stalled);
        self.phase = EjectionPhase::Ejected {
            since: now,
            until,
            fault: failure,
        };
        true
    }

    /// Extends the ejection after a failed probe.
    pub fn record_probe_failure(&mut self, now: MonotonicTime, jitter: f64, config: &EjectionConfig) {
        if let EjectionPhase::Ejected { until, .. } = &mut self.phase {
            self.ejections = self.ejections.saturating_add(1);
            // Probes carry no user requests, so they do not back off. Recovery is detected within seconds.
            *until = now + config.base.mul_f64(1.0 + jitter / 10.0);
            self.last_ejection_end = *until;
        }
    }

    /// Ends the ejection after a successful probe. The endpoint waits out a hold period, then its weight ramps up.
    pub fn record_probe_success(&mut self, now: MonotonicTime) {
        if self.is_ejected() {
            self.phase = EjectionPhase::Recovering(RecoveryState { since: now });
        }
    }

    /// Ends the ejection without a hold period, because a request sent to the ejected endpoint as a last resort
    /// succeeded, or one of those that it had stalled.
    pub fn record_last_resort_success(&mut self, now: MonotonicTime, began: MonotonicTime, pace: &RampConfig) {
        let EjectionPhase::Ejected { since, fault, .. } = self.phase else {
            return;
        };
        if began > since {
            let since = now.checked_sub(pace.hold).unwrap_or_default();
            self.phase = EjectionPhase::Recovering(RecoveryState { since });
        } else if fault == FailureKind::Stalled && began + STALL_TIME_MIN < since {
            self.phase = EjectionPhase::Up;
        }
    }

    /// Probes an unreachable endpoint every second, and skips the hold period and the ramp of one that has recovered. Returns
    /// whether its health has changed.
    #[doc(hidden)]
    pub fn hasten_return(&mut self, now: MonotonicTime) -> bool {
        let is_recovering = matches!(self.phase, EjectionPhase::Recovering(_)) && !self.was_outlier;
        if is_recovering {
            self.phase = EjectionPhase::Up;
        } else if let EjectionPhase::Ejected {
            until,
            fault: FailureKind::Connect | FailureKind::Lost,
            ..
        } = &mut self.phase
        {
            *until = (now + Duration::from_secs(1)).min(*until);
        }
        is_recovering
    }

    /// Whether the ejection time has elapsed, so that a probe is due.
    #[must_use]
    pub fn is_probe_due(&self, now: MonotonicTime) -> bool {
        matches!(self.phase, EjectionPhase::Ejected { until, .. } if now >= until)
    }

    #[must_use]
    pub fn is_ejected(&self) -> bool {
        matches!(self.phase, EjectionPhase::Ejected { .. })
    }

    /// Whether the endpoint's health state no longer changes with time. Until then, failover plans must be recomputed.
    #[must_use]
    pub fn is_settled(&self, now: MonotonicTime, pace: &RampConfig) -> bool {
        self.health_state(now, pace) == HealthState::Up
    }

    /// Returns the health state at `now`.
    #[must_use]
    pub fn health_state(&self, now: MonotonicTime, pace: &RampConfig) -> HealthState {
        match self.phase {
            EjectionPhase::Up => HealthState::Up,
            EjectionPhase::SlowStart { since } => match pace.fraction_at(now.saturating_sub(since)) {
                part if part >= 1.0 => HealthState::Up,
                part => HealthState::Fresh(part),
            },
            EjectionPhase::Ejected { until, fault, .. } => {
                let left = until.saturating_sub(now);
                HealthState::Out { left, fault }
            }
            EjectionPhase::Recovering(returning) => returning.health_state(now, pace),
        }
    }

    fn ejection_time(&self, jitter: f64, config: &EjectionConfig) -> Duration {
        let plain = config.base.saturating_mul(self.ejections).min(config.max);
        plain.mul_f64(1.0 + jitter / 10.0).min(config.max.mul_f64(1.1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: EjectionConfig = EjectionConfig {
        base: Duration::from_secs(5),
        max: Duration::from_secs(60),
        consecutive: 5,
        unavailable: 3,
    };
    const PACE: RampConfig = RampConfig {
        hold: Duration::from_secs(5),
        ramp: Duration::from_secs(10),
    };

    fn time_at(seconds: u64) -> MonotonicTime {
        Duration::from_secs(1000 + seconds)
    }

    #[test]
    fn connect_failure_ejects_if_alternatives_exist() {
        let mut health = OutlierDetector::default();
        assert!(health.record_failure(time_at(0), FailureKind::Connect, true, 0.0, &LIMITS));
        let left = Duration::from_secs(5);
        let failure = FailureKind::Connect;
        assert_eq!(
            health.health_state(time_at(0), &PACE),
            HealthState::Out { left, fault: failure }
        );
        assert!(!health.is_probe_due(time_at(4)) && health.is_probe_due(time_at(5)));
    }

    #[test]
    fn only_endpoint_needs_consecutive_failures() {
        let mut health = OutlierDetector::default();
        for _ in 0..4 {
            assert!(!health.record_failure(time_at(0), FailureKind::Connect, false, 0.0, &LIMITS));
        }
        assert!(health.record_failure(time_at(0), FailureKind::Connect, false, 0.0, &LIMITS));
    }

    #[test]
    fn only_consecutive_errors_eject() {
        let mut health = OutlierDetector::default();
        for _ in 0..4 {
            assert!(!health.record_failure(time_at(0), FailureKind::Errors, true, 0.0, &LIMITS));
        }
        health.record_success();
        for _ in 0..4 {
            assert!(!health.record_failure(time_at(1), FailureKind::Errors, true, 0.0, &LIMITS));
        }
        assert!(health.record_failure(time_at(1), FailureKind::Errors, true, 0.0, &LIMITS));
    }

    #[test]
    fn unavailable_responses_have_separate_threshold() {
        let mut health = OutlierDetector::default();
        let mut fail = |failure| health.record_failure(time_at(0), failure, true, 0.0, &LIMITS);
        assert!(!fail(FailureKind::Unavailable) && !fail(FailureKind::Unavailable));
        assert!(
            !fail(FailureKind::Errors),
            "another error resets only the count of unavailable responses"
        );
        assert!(!fail(FailureKind::Unavailable));
        assert!(fail(FailureKind::Unavailable), "the fifth error");
        let mut health = OutlierDetector::default();
        let ejected = (0..3).map(|_| health.record_failure(time_at(0), FailureKind::Unavailable, true, 0.0, &LIMITS));
        assert_eq!(ejected.collect::<Vec<_>>(), [false, false, true]);
    }

    #[test]
    fn ejection_time_grows_to_max_with_jitter() {
        let mut health = OutlierDetector::default();
        let mut now = time_at(0);
        for count in 1..=20_u32 {
            assert!(health.record_failure(now, FailureKind::Connect, true, 0.99, &LIMITS));
            let HealthState::Out { left, .. } = health.health_state(now, &PACE) else {
                panic!("ejected")
            };
            let plain = Duration::from_secs(u64::from(5 * count).min(60));
            assert!(left >= plain && left <= plain.mul_f64(1.1), "{count}: {left:?}");
            now += left;
            health.record_probe_success(now);
        }
        now += Duration::from_secs(121);
        health.record_failure(now, FailureKind::Connect, true, 0.0, &LIMITS);
        assert!(health.is_probe_due(now + LIMITS.base), "old ejections no longer count");
    }

    #[test]
    fn successful_probe_holds_then_ramps_up() {
        let mut health = OutlierDetector::default();
        health.record_failure(time_at(0), FailureKind::Lost, true, 0.0, &LIMITS);
        health.record_probe_success(time_at(6));
        let left = Duration::from_secs(5);
        assert_eq!(health.health_state(time_at(6), &PACE), HealthState::Held { left });
        let HealthState::Ramp(part) = health.health_state(time_at(16), &PACE) else {
            panic!("ramps")
        };
        assert!((0.4..=0.6).contains(&part), "{part}");
        assert_eq!(health.health_state(time_at(21), &PACE), HealthState::Up);
    }

    #[test]
    fn failed_probe_extends_ejection() {
        let mut health = OutlierDetector::default();
        health.record_failure(time_at(0), FailureKind::Connect, true, 0.0, &LIMITS);
        health.record_probe_failure(time_at(5), 0.0, &LIMITS);
        assert!(health.is_ejected() && !health.is_probe_due(time_at(9)) && health.is_probe_due(time_at(10)));
    }

    #[test]
    fn new_endpoint_ramps_up_without_hold() {
        let health = OutlierDetector::slow_starting(time_at(0));
        assert!(matches!(health.health_state(time_at(0), &PACE), HealthState::Fresh(part) if part > 0.0));
        assert_eq!(health.health_state(time_at(10), &PACE), HealthState::Up);
    }
}
