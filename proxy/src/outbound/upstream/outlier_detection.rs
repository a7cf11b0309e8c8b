//! Outlier detection using a DestinationRule's thresholds instead of the proxy's defaults. Connect failures are still
//! handled by the default rules, since nothing can be sent to such an endpoint.

use std::{sync::Arc, time::Duration};

use mesh::{
    route::{
        FailoverPlan, RankReason, RouteCandidate,
        eject::{EjectionConfig, FailureKind},
    },
    rules::{BasisPoints, OutlierDetectionSettings},
};

use super::health::{EndpointStats, HealthTracker};

/// Maximum ejection time, as in Envoy.
const EJECTION_TIME_MAX: Duration = Duration::from_secs(300);

/// Applies a DestinationRule's outlier detection to a service's endpoints.
pub(crate) struct OutlierDetector {
    limits: EjectionConfig,
    share_max: Option<BasisPoints>,
    /// All candidate endpoints, for enforcing the maximum ejected share.
    group: Box<[Arc<EndpointStats>]>,
    /// Panic mode: too few endpoints remain, so ejections for error responses are ignored.
    pub(crate) is_panic_mode: bool,
}

/// Whether so few endpoints remain that those ejected for error responses should get requests again.
pub(crate) fn is_below_panic_threshold(rule: &OutlierDetectionSettings, plan: &FailoverPlan) -> bool {
    let is_out = |candidate: &&RouteCandidate| matches!(candidate.reason, RankReason::Ejected(..));
    let (all, ejected) = (plan.candidates().count(), plan.candidates().filter(is_out).count());
    rule.left_min
        .is_some_and(|least| ejected > 0 && (all - ejected) * 10_000 < all * least.0 as usize)
}

impl OutlierDetector {
    pub(crate) fn new(rule: &OutlierDetectionSettings, group: Box<[Arc<EndpointStats>]>, is_panic_mode: bool) -> Self {
        let limits = EjectionConfig {
            base: rule.base,
            max: EJECTION_TIME_MAX.max(rule.base),
            consecutive: rule.errors.unwrap_or(u32::MAX),
            unavailable: rule.gateway_errors.unwrap_or(u32::MAX),
        };
        Self {
            limits,
            share_max: rule.share_max,
            group,
            is_panic_mode,
        }
    }

    /// Records a failed response, unless the maximum share of endpoints is already ejected.
    pub(crate) fn record_failure(&self, health: &HealthTracker, stats: &EndpointStats, fault: FailureKind) {
        let ejected = self.group.iter().filter(|stats| stats.is_ejected()).count();
        if may_eject(ejected, self.group.len(), self.share_max) {
            health.record_failure_with_limits(stats, fault, true, &self.limits);
        }
    }
}

/// Whether one more endpoint may be ejected. The default limit is 10%, but at least one, provided that another endpoint
/// remains.
fn may_eject(ejected: usize, all: usize, share_max: Option<BasisPoints>) -> bool {
    match share_max {
        Some(share) => (ejected + 1) * 10_000 <= all * share.0 as usize,
        None => ejected + 1 < all && (ejected == 0 || (ejected + 1) * 10 <= all),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ejections_respect_max_ejection_percent() {
        let most = |all, share| (0..all).take_while(|ejected| may_eject(*ejected, all, share)).count();
        for (all, share, expected) in [
            (1, Some(50), 0),
            (2, Some(50), 1),
            (3, Some(50), 1),
            (3, Some(100), 3),
            (9, Some(10), 0),
            (10, Some(10), 1),
            (1, None, 0),
            (2, None, 1),
            (3, None, 1),
            (19, None, 1),
            (30, None, 3),
        ] {
            assert_eq!(
                most(all, share.map(|share| BasisPoints(share * 100))),
                expected,
                "{share:?} % of {all}"
            );
        }
    }
}
