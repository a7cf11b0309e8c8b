//! Models one route of a client's proxy around the real plan, controller, outlier detection and load balancer.

use std::{sync::Arc, time::Duration};

use super::scenario::{Fault, REGIONS, REPLICAS, endpoint_index, region_id};
use crate::{
    model::{EndpointId, Locality, Timestamp},
    route::{
        ClientAttributes, DegradedCause, HealthObservations, HealthState, RampConfig, RouteQuery, RouteSource, TierKey,
        TierSteering,
        balance::testing::{SimulatedBalancer, SimulatedStats, build_balancer},
        build_plan,
        eject::{EjectionConfig, FailureKind, MonotonicTime, OutlierDetector},
        outcome::{
            AttemptOutcome, EndpointHistories, OutcomeController, OutcomeEvent, OutcomeWindow, RequestKind, SampleId,
        },
    },
    view::View,
};

/// The proxy's constants of the same names.
const ACTIVE_TIME: Duration = Duration::from_secs(10);
const IDLE_TIME: Duration = Duration::from_secs(300);

/// What the client's proxy gets for one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AttemptResult {
    Success,
    ServerError,
    Shed,
    Refused,
    TimedOut,
}

#[derive(Default)]
pub(super) struct ClientProxy {
    region: usize,
    controller: OutcomeController,
    /// By endpoint index, like `stats` and `health`.
    windows: Vec<OutcomeWindow>,
    stats: Vec<Arc<SimulatedStats>>,
    /// Empty while all endpoints are up.
    health: Vec<HealthState>,
    pub(super) balancer: Option<SimulatedBalancer>,
    /// Whether the plan sends all requests to the proxy's own region.
    pub(super) is_all_local: bool,
    /// The endpoints of the plan, with their tiers.
    candidates: Vec<(EndpointId, TierKey)>,
    /// The steering of each tier when the plan was built.
    planned_steering: Vec<(TierKey, TierSteering)>,
    pub(super) is_plan_stale: bool,
    /// Requests since the rate was last updated, and when that was.
    new_requests: u32,
    rate_updated_at: MonotonicTime,
    requests_per_second: f64,
}

impl HealthObservations for ClientProxy {
    fn endpoint(&self, id: &EndpointId) -> HealthState {
        self.health.get(endpoint_index(id)).copied().unwrap_or_default()
    }

    fn steering(&self, tier: &TierKey) -> TierSteering {
        self.controller.steering(tier)
    }
}

impl ClientProxy {
    pub(super) fn new(region: usize) -> Self {
        Self {
            region,
            windows: vec![OutcomeWindow::default(); REGIONS * REPLICAS],
            stats: (0..REGIONS * REPLICAS).map(|_| Arc::default()).collect(),
            is_plan_stale: true,
            ..Self::default()
        }
    }

    pub(super) fn count_request(&mut self) {
        self.new_requests += 1;
    }

    /// Samples every attempt, since the simulated rates are below the proxy's sampling rate.
    pub(super) fn begin_attempt(&mut self, endpoint: usize, now: MonotonicTime) -> SampleId {
        self.windows[endpoint].begin_kind(RequestKind::default(), now)
    }

    pub(super) fn finish_attempt(
        &mut self,
        (endpoint, sample, began): (usize, SampleId, MonotonicTime),
        result: AttemptResult,
        now: MonotonicTime,
    ) {
        let outcome = match result {
            AttemptResult::Success => {
                self.stats[endpoint].detector.lock().record_success();
                self.stats[endpoint]
                    .detector
                    .lock()
                    .record_last_resort_success(now, began, &RampConfig::default());
                AttemptOutcome::Succeeded
            }
            AttemptResult::ServerError => {
                if !self.has_shared_errors(endpoint) {
                    self.record_failure(endpoint, FailureKind::Errors, now);
                }
                AttemptOutcome::Failed
            }
            AttemptResult::Refused => {
                // As if the region's gateway were ejected.
                let first = endpoint - endpoint % REPLICAS;
                (first..first + REPLICAS).for_each(|endpoint| self.record_failure(endpoint, FailureKind::Connect, now));
                AttemptOutcome::Ignored
            }
            AttemptResult::Shed => AttemptOutcome::Shed,
            AttemptResult::TimedOut => AttemptOutcome::Abandoned,
        };
        self.windows[endpoint].finish(sample, outcome, now);
    }

    /// Runs the proxy's periodic work, and returns the controller's decisions.
    pub(super) fn tick(&mut self, view: &View, faults: &[Option<Fault>], now: MonotonicTime) -> Vec<OutcomeEvent> {
        if !self.health.is_empty() {
            self.probe_ejected(faults, now);
        }
        self.update_rate(now);
        let idle = now - self.rate_updated_at;
        if self.candidates.is_empty() || idle > IDLE_TIME || idle > ACTIVE_TIME && self.controller.is_settled() {
            return Vec::new();
        }
        self.refresh_plan(view);
        for (id, _) in &self.candidates {
            self.controller.observe(id, &mut self.windows[endpoint_index(id)], now);
        }
        let (pool, pace) = (EndpointHistories::default(), RampConfig::default());
        let events = self.controller.decide(&pool, self.requests_per_second, &pace, now);
        events.iter().for_each(|event| self.apply_event(event, now));
        self.restore_endpoints_with_shared_errors(now);
        let mut tiers = self.planned_steering.iter();
        self.is_plan_stale |= tiers.any(|(key, planned)| self.controller.steering(key) != *planned);
        events
    }

    pub(super) fn refresh_plan(&mut self, view: &View) {
        if !std::mem::take(&mut self.is_plan_stale) {
            return;
        }
        let region = region_id(self.region);
        let source = RouteSource {
            cluster: region.as_str().parse().unwrap(),
            locality: Locality {
                region,
                zone: "a".parse().unwrap(),
            },
            client: ClientAttributes::default(),
        };
        let query = RouteQuery {
            view,
            entry: view.entry_of(&"pay.shop".parse().unwrap()).unwrap(),
            port: 80,
            subset: None,
            routed_from: None,
            region: None,
            source: &source,
            prefer: &[],
            now: Timestamp(0),
        };
        let plan = build_plan(&query, &*self);
        self.is_all_local = plan
            .tiers
            .iter()
            .any(|it| !matches!(it.key, TierKey::Peer(_)) && it.share > 0.9999);
        self.controller.set_plan(&plan, view, false);
        self.balancer = Some(build_balancer(
            &plan,
            &self.controller,
            &self.stats,
            endpoint_index,
            fastrand::f64,
        ));
        self.candidates = plan
            .candidates()
            .map(|it| (it.endpoint.id.clone(), it.tier.clone()))
            .collect();
        self.planned_steering = plan
            .order
            .iter()
            .map(|key| (key.clone(), self.controller.steering(key)))
            .collect();
    }

    fn has_shared_errors(&self, endpoint: usize) -> bool {
        let mut candidates = self.candidates.iter();
        candidates.any(|(id, tier)| endpoint_index(id) == endpoint && self.controller.has_shared_errors(tier))
    }

    fn restore_endpoints_with_shared_errors(&mut self, now: MonotonicTime) {
        for endpoint in 0..self.health.len() {
            let is_ejected = matches!(
                self.health.get(endpoint),
                Some(HealthState::Out {
                    fault: FailureKind::Errors,
                    ..
                })
            );
            if is_ejected && self.has_shared_errors(endpoint) {
                *self.stats[endpoint].detector.lock() = OutlierDetector::default();
                self.refresh_health(now);
            }
        }
    }

    fn update_rate(&mut self, now: MonotonicTime) {
        if self.new_requests > 0 && now > self.rate_updated_at {
            let seconds = (now - self.rate_updated_at).as_secs_f64();
            let observed = f64::from(self.new_requests) / seconds;
            self.requests_per_second += (observed - self.requests_per_second) * seconds.min(1.0);
            (self.new_requests, self.rate_updated_at) = (0, now);
        }
    }

    fn apply_event(&mut self, event: &OutcomeEvent, now: MonotonicTime) {
        if let OutcomeEvent::Outlier(id, cause) = event {
            let failure = match cause {
                DegradedCause::Errors => FailureKind::ErrorRate,
                DegradedCause::Slow | DegradedCause::Stalled => FailureKind::Stalled,
            };
            self.record_failure(endpoint_index(id), failure, now);
        }
    }

    fn record_failure(&mut self, endpoint: usize, failure: FailureKind, now: MonotonicTime) {
        if self.stats[endpoint]
            .detector
            .lock()
            .record_failure(now, failure, true, 0.0, &EjectionConfig::default())
        {
            self.refresh_health(now);
        }
    }

    /// These probes only connect, so they pass whatever the application does.
    fn probe_ejected(&mut self, faults: &[Option<Fault>], now: MonotonicTime) {
        let detectors = self.stats.iter().map(|it| it.detector.lock()).enumerate();
        for (endpoint, mut detector) in detectors.filter(|(_, detector)| detector.is_probe_due(now)) {
            match faults[endpoint / REPLICAS] {
                Some(Fault::Dead) => detector.record_probe_failure(now, 0.0, &EjectionConfig::default()),
                _ => detector.record_probe_success(now),
            }
        }
        self.refresh_health(now);
    }

    fn refresh_health(&mut self, now: MonotonicTime) {
        // The time left does not affect the shares, and would make the plan stale at every tick.
        let (left, pace) = (Duration::ZERO, RampConfig::default());
        let state_of = |detector: &OutlierDetector| match detector.health_state(now, &pace) {
            HealthState::Out { fault, .. } => HealthState::Out { left, fault },
            HealthState::Held { .. } => HealthState::Held { left },
            state => state,
        };
        let mut health: Vec<_> = self.stats.iter().map(|it| state_of(&it.detector.lock())).collect();
        if health.iter().all(|state| *state == HealthState::Up) {
            health.clear();
        }
        self.is_plan_stale |= health != self.health;
        self.health = health;
    }
}
