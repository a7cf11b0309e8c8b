//! Feeds a route's sampled outcomes to its [`OutcomeController`] and carries out the decisions: ejections, logs and
//! metrics. The shares take effect when the route is rebuilt.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use mesh::{
    model::{EndpointId, View},
    ops::MetricsRegistry,
    route::{
        DegradedCause, EvidenceKinds, FailoverPlan, HealthState, RankReason, RouteCandidate, TierKey, TierSteering,
        eject::{FailureKind, MonotonicTime},
        outcome::{DiversionReport, OutcomeConfig, OutcomeController, OutcomeEvent, TierEvidence},
    },
};
use tracing::{info, warn};

use super::route::OutboundRoute;
use crate::outbound::upstream::{health::HealthTracker, load_balancer::LoadBalancer, sampler::OutcomeSampler};

/// A route is evaluated for this long after its last request, since requests in flight can still become late.
const ACTIVE_TIME: Duration = Duration::from_secs(10);
/// A diverted route pauses after this long without requests.
const IDLE_TIME: Duration = Duration::from_secs(120);
/// The request rate is averaged over about this long, or over the time since the previous request if that is longer.
const RATE_WINDOW: Duration = Duration::from_secs(1);
/// After a fault drill, other proxies take up to this long to withdraw the diversions that it caused.
const WITHDRAWAL_TIME: Duration = Duration::from_secs(10);

/// The outcome-based failover state of one route. It outlives rebuilds of the route.
#[derive(Default)]
pub(crate) struct RouteSteering {
    controller: OutcomeController,
    evidence: EvidenceKinds,
    is_hashed: bool,
    samplers: HashMap<EndpointId, Arc<OutcomeSampler>>,
    /// The route's tiers as last planned, in order of preference and without samples.
    tiers: Vec<TierEvidence>,
    /// The route's request count when it last changed, and when that was.
    requests: (u64, MonotonicTime),
    requests_per_second: f64,
    /// The diversions of other proxies are ignored until then.
    ignores_shared_until: MonotonicTime,
    /// The route must be rebuilt.
    pub(crate) is_changed: bool,
}

impl RouteSteering {
    pub(crate) fn sampler(&mut self, id: &EndpointId) -> Arc<OutcomeSampler> {
        Arc::clone(self.samplers.entry(id.clone()).or_default())
    }

    pub(crate) fn for_tier(&self, tier: &TierKey) -> TierSteering {
        self.controller.steering(steered_tier(tier, self.is_hashed))
    }

    pub(crate) fn has_errors_everywhere(&self) -> bool {
        self.controller.has_errors_everywhere()
    }

    /// The endpoints of `plan` whose tier has a confirmed symptom but keeps its traffic.
    pub(crate) fn degraded_endpoints(&self, plan: &FailoverPlan) -> Vec<(EndpointId, DegradedCause)> {
        let describe = |candidate: &RouteCandidate| {
            let cause = self
                .controller
                .degraded_cause(steered_tier(&candidate.tier, self.is_hashed))?;
            Some((candidate.endpoint.id.clone(), cause))
        };
        plan.candidates().filter_map(describe).collect()
    }

    /// Records the tiers of the rebuilt route.
    pub(crate) fn set_plan(&mut self, plan: &FailoverPlan, view: &View, is_hashed: bool) {
        let mut keys: Vec<_> = plan.order.iter().map(|key| steered_tier(key, is_hashed)).collect();
        keys.dedup();
        let describe = |key: &TierKey| {
            let mut planned = plan
                .tiers
                .iter()
                .filter(|tier| steered_tier(&tier.key, is_hashed) == key);
            let is_member = |candidate: &&RouteCandidate| steered_tier(&candidate.tier, is_hashed) == key;
            // Whether errors are local to a tier is for the comparison to decide, even if they have ejected all of it.
            let has_errors =
                |candidate: &RouteCandidate| matches!(candidate.reason, RankReason::Ejected(FailureKind::Errors, _));
            let round_trip = match key {
                TierKey::Peer(region) => view.region_status(region).and_then(|status| status.round_trip),
                TierKey::Zone | TierKey::Region => None,
            };
            let is_planned = planned.clone().any(|tier| tier.keep > 0.0);
            let is_ejected = !is_planned && plan.reserve.iter().filter(is_member).any(has_errors);
            let members = plan.candidates().filter(is_member);
            TierEvidence {
                key: key.clone(),
                round_trip: round_trip.unwrap_or_default(),
                is_available: is_planned || is_ejected,
                has_share: is_ejected || planned.any(|tier| tier.planned_share > 0.0),
                endpoints: members
                    .map(|candidate| (candidate.endpoint.id.clone(), Vec::new()))
                    .collect(),
            }
        };
        self.tiers = keys.into_iter().map(describe).collect();
        if self.evidence != plan.evidence || self.is_hashed != is_hashed {
            self.controller = OutcomeController::default();
        }
        (self.evidence, self.is_hashed, self.is_changed) = (plan.evidence, is_hashed, false);
    }

    /// Forgets all samples and diversions, because a drill's fault has ended.
    pub(crate) fn reset(&mut self, now: MonotonicTime) {
        self.controller = OutcomeController::default();
        for sampler in self.samplers.values() {
            sampler.window.lock().clear();
            sampler.stall.set_timeout(None);
        }
        (self.ignores_shared_until, self.is_changed) = (now + WITHDRAWAL_TIME, true);
    }

    /// Forgets the endpoints that the rebuilt route does not use.
    pub(crate) fn retain_samplers(&mut self, balancer: &LoadBalancer) {
        let sampled = balancer.all_endpoints().filter(|member| member.sampler.is_some());
        self.samplers = sampled
            .filter_map(|member| self.samplers.remove_entry(&member.upstream.endpoint.id))
            .collect();
        for tier in &mut self.tiers {
            tier.endpoints.retain(|(id, _)| self.samplers.contains_key(id));
        }
    }

    /// Evaluates the samples and the endpoints that other proxies have diverted, and adds the route to `report`.
    /// `requests` is the route's request count. Returns `false` if the route is idle.
    pub(crate) fn update(
        &mut self,
        route: &OutboundRoute,
        requests: u64,
        health: &HealthTracker,
        metrics: &MetricsRegistry,
        (shared, report): (&BTreeSet<EndpointId>, &mut DiversionReport),
    ) -> bool {
        let now = health.started.elapsed();
        self.update_rate(requests, now);
        if self.samplers.is_empty()
            || now > self.requests.1 + ACTIVE_TIME && self.controller.is_settled()
            || now > self.requests.1 + IDLE_TIME
        {
            return false;
        }
        let mut tiers = self.tiers.clone();
        for (id, samples) in tiers.iter_mut().flat_map(|tier| &mut tier.endpoints) {
            *samples = self
                .samplers
                .get(id)
                .map(|sampler| sampler.window.lock().snapshot())
                .unwrap_or_default();
        }
        let decisions = |controller: &OutcomeController| {
            let decide = |tier: &TierEvidence| (controller.steering(&tier.key), controller.degraded_cause(&tier.key));
            let steering: Vec<_> = tiers.iter().map(decide).collect();
            (steering, controller.has_errors_everywhere())
        };
        let before = decisions(&self.controller);
        let config = OutcomeConfig {
            evidence: self.evidence,
            pace: health.pace,
        };
        let rate = self.requests_per_second;
        let mut events = self.controller.update(&tiers, rate, &config, now);
        let none = BTreeSet::new();
        let shared = if now < self.ignores_shared_until { &none } else { shared };
        events.extend(self.controller.share_diversions(&tiers, rate, shared, &config, report));
        // Other proxies use other subsets of a large tier, so report all of it.
        for (_, ids) in &route.diverted_tiers {
            if ids.iter().any(|id| report.diverted.contains(id)) {
                report.diverted.extend(ids.iter().cloned());
            }
        }
        for event in events {
            self.apply_event(&event, route, health, metrics);
        }
        self.is_changed |= decisions(&self.controller) != before;
        self.signal_stalls(route, health, now);
        true
    }

    /// Tells waiting requests which endpoints are diverted or ejected because they do not respond.
    fn signal_stalls(&self, route: &OutboundRoute, health: &HealthTracker, now: MonotonicTime) {
        let upstreams = route.balancer.all_endpoints().map(|member| &member.upstream);
        let ejected: Vec<_> = upstreams
            .filter(|upstream| {
                let state = upstream.stats.health_state(now, &health.pace);
                matches!(state, HealthState::Out { fault, .. } if fault == FailureKind::Stalled)
            })
            .map(|upstream| &upstream.endpoint.id)
            .collect();
        let timeout = self.controller.stall_timeout(&self.tiers);
        for tier in &self.tiers {
            let is_diverted = self.controller.steering(&tier.key).diverted == Some(DegradedCause::Stalled);
            for (id, sampler) in tier
                .endpoints
                .iter()
                .filter_map(|(id, _)| self.samplers.get_key_value(id))
            {
                let is_stalled = is_diverted || ejected.contains(&id);
                sampler.stall.set_timeout(is_stalled.then_some(timeout));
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

    fn apply_event(
        &self,
        event: &OutcomeEvent,
        route: &OutboundRoute,
        health: &HealthTracker,
        metrics: &MetricsRegistry,
    ) {
        let service = &route.label;
        match event {
            OutcomeEvent::Diverted(tier, cause) => {
                warn!(service, %tier, cause = cause.as_str(), "traffic diverted: another tier does better");
                count_diversion(metrics, route, tier, *cause);
            }
            OutcomeEvent::Restored(tier) => info!(service, %tier, "traffic ramps back"),
            OutcomeEvent::NoBetterTier(tier, cause) => {
                info!(service, %tier, cause = cause.as_str(), "traffic stays: no other tier does better");
                if self.has_errors_everywhere() {
                    let members = route
                        .balancer
                        .all_endpoints()
                        .filter(|member| member.upstream.outliers.is_none());
                    members.for_each(|member| member.upstream.stats.uneject_after_errors());
                }
            }
            OutcomeEvent::Outlier(id, cause) => {
                let Some(member) = route
                    .balancer
                    .all_endpoints()
                    .find(|member| member.upstream.endpoint.id == *id)
                else {
                    return;
                };
                let failure = match cause {
                    DegradedCause::Errors => FailureKind::ErrorRate,
                    DegradedCause::Slow | DegradedCause::Stalled => FailureKind::Stalled,
                };
                info!(service, endpoint = %id, cause = cause.as_str(), "endpoint does worse than the rest of its tier");
                match &member.upstream.outliers {
                    None => health.record_failure(&member.upstream.stats, failure, true),
                    // A DestinationRule sets its own threshold for errors, and limits how many endpoints are ejected.
                    Some(_) if failure == FailureKind::ErrorRate => {}
                    Some(outliers) => outliers.record_failure(health, &member.upstream.stats, failure),
                }
                member.sampler.iter().for_each(|sampler| sampler.window.lock().clear());
            }
        }
    }
}

/// With consistent hashing, the zones of the client's region form one tier.
fn steered_tier(tier: &TierKey, is_hashed: bool) -> &TierKey {
    match tier {
        TierKey::Zone if is_hashed => &TierKey::Region,
        _ => tier,
    }
}

fn count_diversion(metrics: &MetricsRegistry, route: &OutboundRoute, tier: &TierKey, cause: DegradedCause) {
    let (service, tier) = (route.target.service.to_string(), tier.to_string());
    let labels = [("service", &*service), ("tier", &*tier), ("cause", cause.as_str())];
    let help = "times that traffic was moved away from a tier because another one did better";
    metrics
        .counter("isthmus_outbound_diversions_total", help, &labels)
        .increment(1);
}
