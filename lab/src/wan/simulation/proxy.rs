//! One route of a client's proxy: the real plan, controller, outlier detection and load balancing, with a model of the
//! code that connects them.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use fastrand::Rng;
use mesh::{
    model::{EndpointId, ServiceName, Timestamp, View, WorkloadId},
    quota::RetryBudget,
    route::{
        ClientAttributes, DegradedCause, HealthObservations, HealthState, RampConfig, RouteQuery, RouteSource, TierKey,
        TierSteering,
        balance::testing::{SimulatedBalancer, SimulatedStats, build_balancer},
        build_plan,
        eject::{EjectionConfig, FailureKind, OutlierDetector},
        outcome::{
            AttemptOutcome, AttemptPhase, EndpointHistories, OutcomeController, OutcomeEvent, OutcomePool,
            OutcomeWindow, RequestKind, SampleId,
        },
        pick::{EndpointLoad, pick_weighted},
    },
};
use proto::registry::v1 as pb;

use super::view::{locality_of, service_of};
use crate::wan::topology::{Region, Replica};

/// The proxy's constants of the same names.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
const SAMPLE_BURST: Duration = Duration::from_millis(80);
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(3_333);
const EARLY_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// What a proxy knows about one endpoint.
struct Upstream {
    id: EndpointId,
    tier: TierKey,
    window: OutcomeWindow,
    sample_due: Duration,
}

/// What the proxy remembers of an attempt.
#[derive(Clone, Copy)]
pub(super) struct AttemptTicket {
    pub(super) began: Duration,
    number: u64,
    /// Load balancing and consecutive errors know of a TCP connection only that it was accepted.
    pub(super) is_connection: bool,
    pub(super) sample: Option<SampleId>,
}

pub(super) struct ClientProxy {
    name: WorkloadId,
    pub(super) region: Region,
    /// The hop that it calls.
    pub(super) hop: u8,
    service: ServiceName,
    source: RouteSource,
    controller: OutcomeController,
    upstreams: Vec<Upstream>,
    positions: BTreeMap<EndpointId, usize>,
    stats: Vec<Arc<SimulatedStats>>,
    pub(super) balancer: Option<SimulatedBalancer>,
    pub(super) budget: RetryBudget,
    is_plan_stale: bool,
    now: Duration,
    /// The requests since the rate was last updated, and when that was.
    requests: (f64, Duration),
    rate: f64,
    heartbeat_at: Duration,
    has_pool: bool,
    pooled: Vec<pb::EndpointOutcomes>,
}

impl HealthObservations for ClientProxy {
    fn endpoint(&self, id: &EndpointId) -> HealthState {
        self.health(self.positions[id])
    }

    fn steering(&self, tier: &TierKey) -> TierSteering {
        self.controller.steering(tier)
    }
}

impl ClientProxy {
    pub(super) fn new(number: usize, region: Region, hop: u8, servers: &[Replica]) -> anyhow::Result<Self> {
        let mut upstreams = Vec::new();
        for replica in servers {
            upstreams.push(Upstream {
                id: replica.to_string().parse()?,
                tier: TierKey::Region,
                window: OutcomeWindow::default(),
                sample_due: Duration::ZERO,
            });
        }
        Ok(Self {
            name: format!("proxy-{number}").parse()?,
            region,
            hop,
            service: service_of(hop)?,
            source: RouteSource {
                locality: locality_of(region, "a")?,
                cluster: region.name().parse()?,
                client: ClientAttributes::default(),
            },
            controller: OutcomeController::default(),
            positions: upstreams
                .iter()
                .enumerate()
                .map(|(at, it)| (it.id.clone(), at))
                .collect(),
            upstreams,
            stats: servers.iter().map(|_| Arc::default()).collect(),
            balancer: None,
            budget: RetryBudget::new(RetryBudget::DEFAULT_RATIO),
            is_plan_stale: true,
            now: Duration::ZERO,
            requests: (0.0, Duration::ZERO),
            rate: 0.0,
            heartbeat_at: HEARTBEAT_INTERVAL.mul_f64((number as f64 * 0.618).fract()),
            has_pool: false,
            pooled: Vec::new(),
        })
    }

    fn health(&self, at: usize) -> HealthState {
        self.stats[at]
            .detector
            .lock()
            .health_state(self.now, &RampConfig::default())
    }

    pub(super) fn count_request(&mut self, now: Duration) {
        self.budget.record_request(now);
        self.requests.0 += 1.0;
    }

    pub(super) fn refresh_plan(&mut self, view: &View) {
        let Some(entry) = view.entry_of(&self.service).filter(|_| self.is_plan_stale) else {
            return;
        };
        let query = RouteQuery {
            view,
            entry,
            port: 80,
            subset: None,
            routed_from: None,
            region: None,
            source: &self.source,
            prefer: &[],
            now: Timestamp(0),
        };
        let plan = build_plan(&query, &*self);
        let position = |id: &EndpointId| self.positions[id];
        for candidate in plan.candidates() {
            self.upstreams[position(&candidate.endpoint.id)].tier = candidate.tier.clone();
        }
        self.controller.set_plan(&plan, view, false);
        self.balancer = Some(build_balancer(
            &plan,
            &self.controller,
            &self.stats,
            position,
            fastrand::f64,
        ));
        self.is_plan_stale = false;
    }

    /// For a fixed split: picks the better of two endpoints among those of `members` that `is_usable`.
    pub(super) fn choose(
        &self,
        members: &[(usize, f64)],
        is_usable: impl Fn(usize) -> bool,
        random: &mut Rng,
    ) -> Option<usize> {
        let mut draw = |taken: Option<usize>| {
            let weights = members
                .iter()
                .map(|(at, weight)| weight * f64::from(is_usable(*at) && Some(*at) != taken));
            Some(members[pick_weighted(weights, random.f64())?])
        };
        let first = draw(None)?;
        let second = draw(Some(first.0)).unwrap_or(first);
        let pair = [first, second].map(|(at, weight)| (&self.stats[at].load, weight));
        Some(if EndpointLoad::prefers_second(pair) {
            second.0
        } else {
            first.0
        })
    }

    pub(super) fn keeps_retries_in_region(&self) -> bool {
        self.controller.has_errors_everywhere()
    }

    /// Whether a read has waited long enough for a stalled endpoint.
    pub(super) fn has_stalled(&self, at: usize, kind: RequestKind, ticket: &AttemptTicket) -> bool {
        let timeout = || self.controller.stall_timeouts(&self.upstreams[at].id)?.get(kind);
        *self.stats[at].is_stalled.lock() && timeout().is_some_and(|timeout| self.now >= ticket.began + timeout)
    }

    pub(super) fn begin_attempt(
        &mut self,
        at: usize,
        kind: RequestKind,
        is_queued: bool,
        now: Duration,
    ) -> AttemptTicket {
        let upstream = &mut self.upstreams[at];
        let sample = (now >= upstream.sample_due).then(|| {
            upstream.sample_due = upstream.sample_due.max(now.saturating_sub(SAMPLE_BURST)) + SAMPLE_INTERVAL;
            let mut sample = upstream.window.begin_kind(kind, now);
            if is_queued {
                upstream.window.record_progress(&mut sample, AttemptPhase::Queue, now);
            }
            sample
        });
        AttemptTicket {
            began: now,
            is_connection: false,
            number: self.stats[at].load.begin(),
            sample,
        }
    }

    pub(super) fn mark_guest(&mut self, at: usize, ticket: &mut AttemptTicket) {
        if let Some(sample) = &mut ticket.sample {
            self.upstreams[at].window.mark_guest(sample);
        }
    }

    pub(super) fn record_headers(&mut self, at: usize, ticket: &mut AttemptTicket, phase: AttemptPhase, now: Duration) {
        let upstream = &mut self.upstreams[at];
        let latency = if ticket.is_connection {
            Duration::from_millis(1)
        } else {
            now - ticket.began
        };
        self.stats[at].load.record_latency(ticket.number, latency);
        *self.stats[at].responded_at.lock() = now;
        if let Some(sample) = &mut ticket.sample {
            upstream.window.record_progress(sample, phase, now);
        }
    }

    /// [`AttemptOutcome::InFlight`] stands for a refused connection.
    pub(super) fn finish_attempt(&mut self, at: usize, ticket: &AttemptTicket, outcome: AttemptOutcome, now: Duration) {
        let upstream = &mut self.upstreams[at];
        self.stats[at].load.end();
        if let Some(sample) = ticket.sample {
            let is_refused = outcome == AttemptOutcome::InFlight;
            upstream
                .window
                .finish(sample, if is_refused { AttemptOutcome::Ignored } else { outcome }, now);
        }
        match outcome {
            AttemptOutcome::Succeeded => {
                self.stats[at].load.record_completion(ticket.number);
                self.is_plan_stale |= self.stats[at].detector.lock().is_ejected();
                self.stats[at].detector.lock().record_success();
                self.stats[at]
                    .detector
                    .lock()
                    .record_last_resort_success(now, ticket.began, &RampConfig::default());
            }
            AttemptOutcome::Failed | AttemptOutcome::Rejected
                if !ticket.is_connection && !self.controller.has_shared_errors(&upstream.tier) =>
            {
                self.eject(at, FailureKind::Errors, now);
            }
            AttemptOutcome::Shed => self.stats[at].load.record_latency(ticket.number, Duration::MAX),
            AttemptOutcome::InFlight => self.eject(at, FailureKind::Connect, now),
            _ => {}
        }
    }

    fn eject(&mut self, at: usize, failure: FailureKind, now: Duration) {
        let detector = &mut self.stats[at].detector.lock();
        self.is_plan_stale |= detector.record_failure(now, failure, true, 0.0, &EjectionConfig::default());
    }

    /// Runs the proxy's periodic work. `is_listening` tells whether a probe can connect to an endpoint.
    pub(super) fn tick(
        &mut self,
        view: &View,
        pool: &mut OutcomePool,
        is_listening: impl Fn(usize) -> bool,
        now: Duration,
    ) {
        self.now = now;
        self.refresh_plan(view);
        if self.requests.0 > 0.0 {
            let seconds = (now - self.requests.1).as_secs_f64().max(1e-3);
            self.rate += (self.requests.0 / seconds - self.rate) * seconds.min(1.0);
            self.requests = (0.0, now);
        }
        for upstream in &mut self.upstreams {
            self.controller.observe(&upstream.id, &mut upstream.window, now);
        }
        let mut pooled = EndpointHistories::default();
        pooled.add_report(&self.pooled, now.saturating_sub(self.heartbeat_at));
        let was_settled = self.controller.is_settled();
        for event in self.controller.decide(&pooled, self.rate, &RampConfig::default(), now) {
            if let OutcomeEvent::Outlier(id, cause) = event {
                let is_stalled = cause == DegradedCause::Stalled;
                let at = self.positions[&id];
                self.eject(
                    at,
                    if is_stalled {
                        FailureKind::Stalled
                    } else {
                        FailureKind::ErrorRate
                    },
                    now,
                );
            }
        }
        for at in 0..self.upstreams.len() {
            let health = self.health(at);
            let (Upstream { id, tier, .. }, mut detector) = (&self.upstreams[at], self.stats[at].detector.lock());
            let is_left = matches!(
                health,
                HealthState::Out {
                    fault: FailureKind::Stalled,
                    ..
                }
            ) || self.controller.steering(tier).diverted.is_some();
            *self.stats[at].is_stalled.lock() = is_left && self.controller.stall_timeouts(id).is_some();

            match health {
                HealthState::Out {
                    fault: FailureKind::Errors,
                    ..
                } if self.controller.has_shared_errors(tier) => {
                    *detector = OutlierDetector::default();
                }
                _ if detector.is_probe_due(now) && is_listening(at) => detector.record_probe_success(now),
                _ if detector.is_probe_due(now) => detector.record_probe_failure(now, 0.0, &EjectionConfig::default()),
                _ => {}
            }
            if self.controller.is_missed(tier) {
                detector.hasten_return(now);
            }
            self.is_plan_stale |= health != HealthState::Up;
        }
        self.is_plan_stale |= !was_settled || !self.controller.is_settled() || self.controller.trial_kind().is_some();
        let interval = if self.controller.is_troubled() {
            EARLY_HEARTBEAT_INTERVAL
        } else {
            HEARTBEAT_INTERVAL
        };
        if now >= self.heartbeat_at + interval {
            let report = self.controller.report(self.rate);
            if self.has_pool || OutcomePool::is_needed_for(&report) {
                pool.record(&self.name, &report, now);
            }
            self.has_pool = !pool.is_expired(now);
            (self.pooled, self.heartbeat_at) = (pool.sum(now), now);
        }
    }
}
