//! Feeds a route's sampled outcomes to its [`OutcomeController`] and carries out the decisions: ejections, logs and
//! metrics. The shares take effect when the route is rebuilt.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use mesh::{
    model::{EndpointId, View},
    ops::MetricsRegistry,
    route::{
        DegradedCause, EvidenceKinds, FailoverPlan, HealthState, LocalityTier, RouteCandidate, TierKey, TierSteering,
        eject::{FailureKind, MonotonicTime},
        outcome::{OutcomeController, OutcomeEvent},
    },
    subscribe::OutcomeExchange,
};
use tracing::{debug, info, warn};

use super::route::OutboundRoute;
use crate::outbound::upstream::{endpoint::LoadBalancer, health::HealthTracker, sampler::OutcomeSampler};

/// A route is evaluated for this long after its last request, since requests in flight can still become late.
const ACTIVE_TIME: Duration = Duration::from_secs(10);
/// Its diversions are reported for this long after its last request. Without requests, a recovery would go unnoticed.
const REPORT_TIME: Duration = Duration::from_secs(60);
/// It follows the other clients of the region for this long after its last request, and then forgets all outcomes.
const IDLE_TIME: Duration = Duration::from_secs(300);
/// The request rate is averaged over about this long, or over the time since the previous request if that is longer.
const RATE_WINDOW: Duration = Duration::from_secs(1);
/// How often the outcomes of a route without trouble are prepared for the next heartbeat.
const SHARING_INTERVAL: Duration = Duration::from_secs(1);
/// An endpoint is not suspect for this long after a success. That spans several updates, so that none is missed.
const PROVEN_TIME: Duration = Duration::from_secs(1);

/// What a route is built from: for each tier its steering, problem, overflow rank and whether its errors are shared.
type TierDecisions = (TierSteering, Option<DegradedCause>, Option<u8>, bool);

/// The outcome-based failover state of one route. It outlives rebuilds of the route.
#[derive(Default)]
pub(crate) struct RouteSteering {
    pub(crate) controller: OutcomeController,
    samplers: HashMap<EndpointId, Arc<OutcomeSampler>>,
    tiers: Vec<TierKey>,
    /// The share of each tier that has a usable endpoint, and one of those.
    shares: Box<[(TierKey, (f64, EndpointId))]>,
    /// The route's request count when it last changed, and when that was.
    requests: (u64, MonotonicTime),
    requests_per_second: f64,
    is_in_use: bool,
    next_sharing: MonotonicTime,
    /// What the FailoverPolicy allowed for the last plan.
    evidence: Option<EvidenceKinds>,
    /// The route must be rebuilt.
    pub(crate) is_changed: bool,
}

impl RouteSteering {
    pub(crate) fn sampler(&mut self, id: &EndpointId) -> Arc<OutcomeSampler> {
        Arc::clone(self.samplers.entry(id.clone()).or_default())
    }

    /// The endpoints of `plan` whose tier has a confirmed problem but keeps its traffic.
    pub(crate) fn degraded_endpoints(&self, plan: &FailoverPlan) -> Vec<(EndpointId, DegradedCause)> {
        let describe = |it: &RouteCandidate| Some((it.endpoint.id.clone(), self.controller.degraded_cause(&it.tier)?));
        plan.candidates().filter_map(describe).collect()
    }

    /// The cause and the endpoints of each diverted tier of `plan` that would otherwise get requests.
    pub(crate) fn diverted_tiers(&self, plan: &FailoverPlan) -> Vec<(DegradedCause, Vec<EndpointId>)> {
        let describe = |tier: &LocalityTier| {
            let is_current = self.is_in_use && (tier.share > 0.0 || self.controller.has_recent_loss(&tier.key));
            let ids = tier.candidates.iter().map(|candidate| candidate.endpoint.id.clone());
            Some((self.controller.moved_cause(tier).filter(|_| is_current)?, ids.collect()))
        };
        plan.tiers.iter().filter_map(describe).collect()
    }

    /// The entries for the health report. A route without a problem has none.
    pub(crate) fn encode_figures(&self) -> impl Iterator<Item = String> {
        let is_reported = self.is_in_use && !self.controller.is_settled();
        let tiers = self.shares.iter().filter(move |_| is_reported);
        tiers.filter_map(|(tier, (share, id))| Some(self.controller.figures(tier, *share)?.encode(id)))
    }

    /// Forgets all outcomes if other kinds of evidence count from now on. Returns whether it did.
    pub(crate) fn change_evidence(&mut self, evidence: EvidenceKinds, now: MonotonicTime) -> bool {
        let has_changed = self.evidence.replace(evidence).is_some_and(|before| before != evidence);
        if has_changed {
            self.reset(now);
        }
        has_changed
    }

    /// Records the tiers of the rebuilt route.
    pub(crate) fn set_plan(&mut self, plan: &FailoverPlan, view: &View, is_hashed: bool) {
        self.controller.set_plan(plan, view, is_hashed);
        self.tiers.clone_from(&plan.order);
        let mut shares = BTreeMap::new();
        for tier in &plan.tiers {
            let unused = (0.0_f64, tier.candidates[0].endpoint.id.clone());
            shares.entry(tier.key.clone()).or_insert(unused).0 += tier.share;
        }
        self.shares = shares.into_iter().collect();
        self.is_changed = false;
    }

    /// Forgets all outcomes and diversions.
    pub(crate) fn reset(&mut self, now: MonotonicTime) {
        self.controller.reset(now);
        for sampler in self.samplers.values() {
            sampler.stall.set_timeouts(None);
            sampler.stall.set_suspect(false);
        }
        self.is_changed = true;
    }

    /// Forgets the endpoints that the rebuilt route does not use.
    pub(crate) fn retain_samplers(&mut self, balancer: &LoadBalancer) {
        self.samplers = balancer
            .all_endpoints()
            .filter_map(|endpoint| self.samplers.remove_entry(&endpoint.upstream.endpoint.id))
            .collect();
    }

    /// Evaluates the outcomes of this proxy and of the region's other clients. `requests` is the route's request count.
    /// Returns `false` if the route is idle.
    pub(crate) fn update(
        &mut self,
        route: &OutboundRoute,
        requests: u64,
        health: &HealthTracker,
        metrics: &MetricsRegistry,
        exchange: &OutcomeExchange,
    ) -> bool {
        let now = health.started.elapsed();
        self.update_rate(requests, now);
        let (idle, is_settled) = (now.saturating_sub(self.requests.1), self.controller.is_settled());
        let follows_outcomes = route.target.protocol.is_http() || route.lifetimes.are_short();
        if !follows_outcomes || self.samplers.is_empty() || idle > IDLE_TIME {
            if !is_settled {
                self.reset(now);
            }
            return false;
        }
        let pool = exchange.pooled(&route.target);
        if idle > ACTIVE_TIME && is_settled && pool.is_none() {
            return true;
        }
        let before = self.decisions();
        self.is_in_use = idle < REPORT_TIME;
        for (id, sampler) in &self.samplers {
            self.controller.observe(id, &mut sampler.window.lock(), now);
        }
        let rate = self.requests_per_second;
        for event in self
            .controller
            .decide(&pool.unwrap_or_default(), rate, &health.pace, now)
        {
            match event {
                OutcomeEvent::NoBetterTier(tier, cause) if self.evidence.is_some_and(|it| it.is_report_only) => {
                    warn!(service = route.label, %tier, cause = cause.as_str(), "traffic stays: evidence.mode is report");
                }
                event => apply_event(&event, route, health, metrics),
            }
        }
        if self.decisions() != before {
            self.is_changed = true;
            self.log_shares(&route.label);
        }
        self.is_changed |= self.controller.trial_kind().is_some();
        self.update_endpoints(route, health, now);
        let is_troubled = self.controller.is_troubled();
        if is_troubled || now >= self.next_sharing {
            self.next_sharing = now + SHARING_INTERVAL;
            exchange.share(
                &route.target,
                self.controller.report(rate),
                is_troubled && self.is_in_use,
            );
        }
        true
    }

    fn log_shares(&self, service: &str) {
        for (tier, (share, _)) in &self.shares {
            let TierSteering { keep, trial_share, .. } = self.controller.steering(tier);
            debug!(service, %tier, keep, trial_share, figures = ?self.controller.figures(tier, *share), "shares changed");
        }
    }

    fn decisions(&self) -> (Vec<TierDecisions>, bool) {
        let controller = &self.controller;
        let decide = |tier| {
            let (cause, has_shared_errors) = (controller.degraded_cause(tier), controller.has_shared_errors(tier));
            (
                controller.steering(tier),
                cause,
                controller.overflow_rank(tier),
                has_shared_errors,
            )
        };
        (
            self.tiers.iter().map(decide).collect(),
            controller.has_errors_everywhere(),
        )
    }

    /// Ends the ejections for errors that a whole tier has, and tells waiting requests which endpoints do not respond.
    fn update_endpoints(&mut self, route: &OutboundRoute, health: &HealthTracker, now: MonotonicTime) {
        let may_divert = !self.controller.is_settled() && self.evidence.is_some_and(|it| !it.is_report_only);
        for endpoint in route.balancer.all_endpoints() {
            let (upstream, stats) = (&endpoint.upstream, &endpoint.upstream.stats);
            let ejection = match stats.is_ejected().then(|| stats.health_state(now, &health.pace)) {
                Some(HealthState::Out { fault, .. }) => Some(fault),
                _ => None,
            };
            let is_default_ejection = ejection == Some(FailureKind::Errors) && upstream.outliers.is_none();
            if is_default_ejection && self.controller.has_shared_errors(&endpoint.standing.tier) {
                stats.uneject();
                self.is_changed = true;
            }
            if upstream.outliers.is_none() && self.controller.is_missed(&endpoint.standing.tier) {
                self.is_changed |= stats.hasten_return(now);
            }
            let is_left = ejection == Some(FailureKind::Stalled)
                || self.controller.steering(&endpoint.standing.tier).diverted.is_some();
            let timeouts = self
                .controller
                .stall_timeouts(&upstream.endpoint.id)
                .filter(|_| is_left);
            let OutcomeSampler { stall, window, .. } = &*endpoint.sampler;
            stall.set_timeouts(timeouts);
            // A quiet client needs many seconds to divert a tier, and each request there is a probe meanwhile. A healthy
            // tier must not be checked: after a short pause, it would return its request to the frozen one.
            let is_in_doubt = may_divert && self.controller.is_in_doubt(&endpoint.standing.tier);
            // The suspicion outlasts an ejection, which ends without any sign from the application.
            if is_left || is_in_doubt || stall.is_suspect() {
                stall.set_suspect(!window.lock().has_succeeded_since(now.saturating_sub(PROVEN_TIME)));
            }
        }
    }

    fn update_rate(&mut self, requests: u64, now: MonotonicTime) {
        let (before, since) = self.requests;
        let elapsed = now.saturating_sub(since);
        if requests != before && !elapsed.is_zero() {
            let count = u32::try_from(requests.saturating_sub(before)).unwrap_or(u32::MAX);
            let weight = elapsed.div_duration_f64(RATE_WINDOW).min(1.0);
            self.requests_per_second += (f64::from(count) / elapsed.as_secs_f64() - self.requests_per_second) * weight;
            self.requests = (requests, now);
        }
    }
}

fn apply_event(event: &OutcomeEvent, route: &OutboundRoute, health: &HealthTracker, metrics: &MetricsRegistry) {
    let service = &route.label;
    match event {
        OutcomeEvent::Diverted(tier, cause) => {
            warn!(service, %tier, cause = cause.as_str(), "traffic diverted: another tier does better");
            let (service, tier) = (route.target.service.to_string(), tier.to_string());
            let labels = [("service", &*service), ("tier", &*tier), ("cause", cause.as_str())];
            let help = "times that traffic was moved away from a tier because another one did better";
            metrics
                .counter("isthmus_outbound_diversions_total", help, &labels)
                .increment(1);
        }
        OutcomeEvent::Restored(tier) => info!(service, %tier, "traffic ramps back"),
        OutcomeEvent::NoBetterTier(tier, cause) => {
            info!(service, %tier, cause = cause.as_str(), "traffic stays: no other tier does better");
        }
        OutcomeEvent::Outlier(id, cause) => {
            let mut upstreams = route.balancer.all_endpoints().map(|endpoint| &endpoint.upstream);
            let Some(upstream) = upstreams.find(|upstream| upstream.endpoint.id == *id) else {
                return;
            };
            let failure = match cause {
                DegradedCause::Errors => FailureKind::ErrorRate,
                DegradedCause::Slow | DegradedCause::Stalled => FailureKind::Stalled,
            };
            info!(service, endpoint = %id, cause = cause.as_str(), "endpoint does worse than the rest of its tier");
            match &upstream.outliers {
                None => health.record_failure(&upstream.stats, failure, true),
                // A DestinationRule sets its own threshold for errors, and limits how many endpoints are ejected.
                Some(_) if failure == FailureKind::ErrorRate => {}
                Some(outliers) => outliers.record_failure(health, &upstream.stats, failure),
            }
        }
    }
}
