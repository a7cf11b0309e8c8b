//! One route of a client's proxy: the real plan, controller, outlier detection and load balancing, with a model of the
//! code that connects them.

use std::{collections::BTreeMap, time::Duration};

use fastrand::Rng;
use mesh::{
    model::{EndpointId, ServiceName, Timestamp, View, WorkloadId},
    quota::gate::Fallback,
    route::{
        ClientAttributes, DegradedCause, HealthObservations, HealthState, RampConfig, RouteCandidate, RouteQuery,
        RouteSource, TierKey, TierSteering, build_plan,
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
const SPILLOVER_ATTEMPTS_PER_TIER: usize = 2;
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(3_333);
const EARLY_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// What a proxy knows about one endpoint.
struct Upstream {
    id: EndpointId,
    region: Region,
    tier: TierKey,
    window: OutcomeWindow,
    sample_due: Duration,
    detector: OutlierDetector,
    load: EndpointLoad,
}

/// A tier of the current plan. Endpoints are identified by their position among all servers.
struct PlannedTier {
    key: TierKey,
    share: f64,
    steering: TierSteering,
    members: Vec<(usize, f64)>,
}

/// What the proxy remembers of an attempt.
#[derive(Clone, Copy)]
pub(super) struct AttemptTicket {
    began: Duration,
    number: u64,
    sample: Option<SampleId>,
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
    tiers: Vec<PlannedTier>,
    reserve: Vec<usize>,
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
                region: replica.region,
                tier: TierKey::Region,
                window: OutcomeWindow::default(),
                sample_due: Duration::ZERO,
                detector: OutlierDetector::default(),
                load: EndpointLoad::default(),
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
            tiers: Vec::new(),
            reserve: Vec::new(),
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
        self.upstreams[at]
            .detector
            .health_state(self.now, &RampConfig::default())
    }

    pub(super) fn count_request(&mut self) {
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
        let position = |candidate: &RouteCandidate| self.positions[&candidate.endpoint.id];
        let tiers = plan.tiers.iter().map(|tier| PlannedTier {
            key: tier.key.clone(),
            share: tier.share,
            steering: tier.steering,
            members: tier.candidates.iter().map(|it| (position(it), it.weight)).collect(),
        });
        (self.tiers, self.reserve) = (tiers.collect(), plan.reserve.iter().map(position).collect());
        for candidate in plan.candidates() {
            self.upstreams[position(candidate)].tier = candidate.tier.clone();
        }
        self.controller.set_plan(&plan, view, false);
        self.is_plan_stale = false;
    }

    /// Picks the better of two endpoints among those of `members` that `is_usable`.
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
        let pair = [first, second].map(|(at, weight)| (&self.upstreams[at].load, weight));
        Some(if EndpointLoad::prefers_second(pair) {
            second.0
        } else {
            first.0
        })
    }

    /// Picks the endpoint for a first attempt or a retry. Mirrors `LoadBalancer::pick`.
    pub(super) fn pick(
        &self,
        tried: &[usize],
        is_last: bool,
        stays_in_region: bool,
        random: &mut Rng,
    ) -> Option<usize> {
        let drawn = pick_weighted(self.tiers.iter().map(|tier| tier.share), random.f64());
        let was_tried = |tier: &PlannedTier| tier.members.iter().any(|(at, _)| tried.contains(at));
        let mut tiers: Vec<_> = self.tiers.iter().enumerate().collect();
        tiers.sort_by_key(|(at, tier)| {
            let is_diverted = tier.steering.diverted.is_some() && !tried.is_empty();
            (is_diverted, is_last && was_tried(tier), Some(*at) != drawn)
        });
        let home = tried
            .first()
            .filter(|_| stays_in_region)
            .map(|at| self.upstreams[*at].region);
        let is_allowed = |at: usize| !tried.contains(&at) && home.is_none_or(|it| it == self.upstreams[at].region);
        let is_usable = |at: usize| is_allowed(at) && !self.upstreams[at].detector.is_ejected();
        let found = tiers
            .iter()
            .find_map(|(_, tier)| self.choose(&tier.members, is_usable, random));
        let all = self
            .reserve
            .iter()
            .chain(self.tiers.iter().flat_map(|tier| tier.members.iter().map(|it| &it.0)));
        found.or_else(|| all.copied().find(|at| is_allowed(*at)))
    }

    /// Picks the endpoint for a request that was returned. Mirrors `LoadBalancer::pick_spillover`.
    pub(super) fn pick_spillover(&self, tried: &[usize], random: &mut Rng) -> Option<usize> {
        let rank = |tier: &PlannedTier| match tier.steering.diverted {
            Some(_) if random.f64() >= tier.steering.keep => self.controller.overflow_rank(&tier.key).map(Some),
            _ => Some(None),
        };
        let has_room = |tier: &&PlannedTier| {
            tier.members.iter().filter(|(at, _)| tried.contains(at)).count() < SPILLOVER_ATTEMPTS_PER_TIER
        };
        let open: Vec<_> = self.tiers.iter().filter(has_room).collect();
        let mut ranked: Vec<_> = open
            .iter()
            .copied()
            .map(rank)
            .zip(&open)
            .filter(|it| it.0.is_some())
            .collect();
        ranked.sort_by_key(|(rank, _)| *rank);
        let is_usable = |at: usize| !tried.contains(&at) && !self.upstreams[at].detector.is_ejected();
        let found = ranked
            .iter()
            .find_map(|(rank, tier)| Some((rank.flatten(), self.choose(&tier.members, is_usable, random)?)));
        let is_degraded = |at: &usize| match self.health(*at) {
            HealthState::Out { fault, .. } => fault == FailureKind::ErrorRate,
            state => matches!(state, HealthState::Held { .. }),
        };
        let reserve = self.reserve.iter().copied().filter(is_degraded);
        let reserve = reserve.filter(|at| !tried.contains(at) && !self.is_down(*at));
        let rank = |at: usize| {
            Some((
                Some(self.controller.endpoint_overflow_rank(&self.upstreams[at].id)?),
                at,
            ))
        };
        found
            .into_iter()
            .chain(reserve.filter_map(rank))
            .min_by_key(|(rank, _)| *rank)
            .map(|(_, at)| at)
    }

    /// Mirrors `LoadBalancer::fallback`.
    pub(super) fn fallback(&self, at: usize, tried: &[usize]) -> Fallback {
        let is_open = |tier: &&PlannedTier| {
            let used = tier.members.iter().filter(|it| it.0 == at || tried.contains(&it.0));
            tier.steering.diverted.is_none() && used.count() < SPILLOVER_ATTEMPTS_PER_TIER.min(tier.members.len())
        };
        let mut open = self.tiers.iter().filter(is_open).peekable();
        match open.peek().is_some() {
            false => Fallback::Degraded,
            true if self.upstreams[at].tier == TierKey::Zone && open.any(|tier| tier.key == TierKey::Region) => {
                Fallback::Nearby
            }
            true => Fallback::Healthy,
        }
    }

    pub(super) fn keeps_retries_in_region(&self) -> bool {
        self.controller.has_errors_everywhere()
    }

    pub(super) fn is_down(&self, at: usize) -> bool {
        self.controller.is_down(&self.upstreams[at].tier)
    }

    pub(super) fn is_ejected(&self, at: usize) -> bool {
        self.upstreams[at].detector.is_ejected()
    }

    fn is_in_use(&self, at: usize) -> bool {
        let upstream = &self.upstreams[at];
        !upstream.detector.is_ejected() && self.controller.steering(&upstream.tier).diverted.is_none()
    }

    /// The endpoint for a read that has waited for a stalled one since `ticket` began, if it should leave.
    pub(super) fn leave_stalled(
        &self,
        tried: &[usize],
        kind: RequestKind,
        ticket: &AttemptTicket,
        random: &mut Rng,
    ) -> Option<usize> {
        let at = *tried.last().filter(|at| !self.is_in_use(**at))?;
        let timeout = self.controller.stall_timeouts(&self.upstreams[at].id)?.get(kind)?;
        let other = (self.now >= ticket.began + timeout).then(|| self.pick(tried, true, false, random))?;
        other.filter(|other| self.is_in_use(*other))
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
            number: upstream.load.begin(),
            sample,
        }
    }

    pub(super) fn record_headers(&mut self, at: usize, ticket: &mut AttemptTicket, phase: AttemptPhase, now: Duration) {
        let upstream = &mut self.upstreams[at];
        upstream.load.record_latency(ticket.number, now - ticket.began);
        if let Some(sample) = &mut ticket.sample {
            upstream.window.record_progress(sample, phase, now);
        }
    }

    /// [`AttemptOutcome::InFlight`] stands for a refused connection.
    pub(super) fn finish_attempt(&mut self, at: usize, ticket: &AttemptTicket, outcome: AttemptOutcome, now: Duration) {
        let upstream = &mut self.upstreams[at];
        upstream.load.end();
        if let Some(sample) = ticket.sample {
            let is_refused = outcome == AttemptOutcome::InFlight;
            upstream
                .window
                .finish(sample, if is_refused { AttemptOutcome::Ignored } else { outcome }, now);
        }
        match outcome {
            AttemptOutcome::Succeeded => {
                upstream.load.record_completion(ticket.number);
                self.is_plan_stale |= upstream.detector.is_ejected();
                upstream.detector.record_success();
                upstream
                    .detector
                    .record_last_resort_success(now, ticket.began, &RampConfig::default());
            }
            AttemptOutcome::Failed | AttemptOutcome::Rejected if !self.controller.has_shared_errors(&upstream.tier) => {
                self.eject(at, FailureKind::Errors, now);
            }
            AttemptOutcome::Shed => upstream.load.record_latency(ticket.number, Duration::MAX),
            AttemptOutcome::InFlight => self.eject(at, FailureKind::Connect, now),
            _ => {}
        }
    }

    fn eject(&mut self, at: usize, failure: FailureKind, now: Duration) {
        let detector = &mut self.upstreams[at].detector;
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
            let Upstream { detector, tier, .. } = &mut self.upstreams[at];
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
            self.is_plan_stale |= health != HealthState::Up;
        }
        self.is_plan_stale |= !was_settled || !self.controller.is_settled();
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
