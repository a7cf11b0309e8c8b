//! The verdict of a drill that ran to its end. It succeeds only with evidence that it took effect and that clients were
//! served. Deterministic, no I/O.

mod movement;
mod streams;

use std::{collections::BTreeMap, time::Duration};

use proto::admin::v1 as pb;

pub use self::{
    movement::{EvacuationStep, Movement, TRANSITION, find_unmoved},
    streams::StreamEvidence,
};
use super::{
    RequestStats,
    budget::MISSED_MIN,
    client_errors::ClientErrorRate,
    count_failed, count_total,
    guard::{
        DrillGuard, DrillStats, EARLY_TIME, GuardBreach, GuardWindow, RECENT_WINDOW, REQUESTS_MIN, StatsByService,
        TargetResult, find_breach_in,
    },
};
use crate::codes::VerdictCause;

pub const SUCCEEDED: &str = "SUCCEEDED";
pub const FAILED: &str = "FAILED";
pub const INCONCLUSIVE: &str = "INCONCLUSIVE";
#[doc(hidden)]
pub const RUNNING: &str = "RUNNING";
#[doc(hidden)]
pub const INTERRUPTED: &str = "INTERRUPTED";
#[doc(hidden)]
pub const SKIPPED: &str = "SKIPPED";

/// The success rate that a service needs unless one of its guards allows less.
const SUCCESS_PERCENT_DEFAULT: f64 = 99.0;
/// Maximum services that a verdict names as kept by policy.
const NAMED_MAX: usize = 3;
const NOTHING_TO_MOVE: &str =
    "nothing to move: the evacuated endpoints served none of the measured traffic before the drill";

/// What was measured during a drill.
#[derive(Clone, Debug)]
pub struct DrillEvidence<'a> {
    pub guards: &'a [DrillGuard],
    pub baseline: &'a [StatsByService],
    /// Includes the requests that were waiting at the end.
    pub stats: &'a DrillStats,
    /// The last seconds of `stats`. A few clients that hang are lost among the requests of the whole drill.
    pub latest: &'a DrillStats,
    pub effect: EffectEvidence,
    pub streams: StreamEvidence,
    /// The services that a FailoverPolicy keeps on the evacuated endpoints. They are not in `effect`.
    pub pinned: &'a [&'a str],
    /// Clients that the drill may have affected, but that were not measured.
    pub unmeasured: Option<String>,
}

/// What shows that a drill took effect.
#[derive(Clone, Debug)]
pub enum EffectEvidence {
    Evacuation(Vec<EvacuationStep>),
    GatewayOutage {
        /// Successful requests that entered this region from another. Those that leave it use the peer's gateways.
        crossed: u64,
    },
    #[doc(hidden)]
    EdgeGatewayOutage {
        gateway: String,
        /// Whether it still got traffic at the end. `None` if it did not report then.
        is_in_use: Option<bool>,
        /// The requests or connections that its other replicas have taken since its last one.
        taken: u64,
    },
    LinkCut {
        peer: String,
        /// The link was up before the drill, went down, and stayed down.
        was_cut: bool,
        /// Successful requests over a link that should have carried none.
        leaked: u64,
    },
    Fault {
        service: String,
        injected: u64,
    },
}

/// An outcome and its reason.
pub type DrillJudgment = (&'static str, pb::DrillVerdict);

fn build_judgment(outcome: &'static str, cause: VerdictCause, text: String) -> DrillJudgment {
    let verdict = pb::DrillVerdict {
        cause: cause.into(),
        text,
        ..pb::DrillVerdict::default()
    };
    (outcome, verdict)
}

/// Judges a finished drill. A measured failure outranks missing measurements.
#[must_use]
pub fn judge_drill(evidence: &DrillEvidence<'_>) -> DrillJudgment {
    let (outcome, mut verdict) = evidence.streams.amend(judge_evidence(evidence));
    if !evidence.pinned.is_empty() {
        verdict.text += &format!("; stayed by policy: {}", describe_pinned(evidence.pinned));
    }
    (outcome, verdict)
}

/// Names the first few of the services that a FailoverPolicy keeps in place.
#[must_use]
pub fn describe_pinned(services: &[&str]) -> String {
    match services.split_at_checked(NAMED_MAX) {
        Some((named, rest)) if !rest.is_empty() => format!("{} and {} more", named.join(", "), rest.len()),
        _ => services.join(", "),
    }
}

fn judge_evidence(evidence: &DrillEvidence<'_>) -> DrillJudgment {
    let unserved = find_unserved(evidence.guards, evidence.baseline, evidence.stats, evidence.latest);
    let failures = |service: &str| evidence.stats.all.get(service).map(|counts| counts.slo_misses(None));
    if let Some(worst) = unserved.values().max_by_key(|breach| failures(&breach.service)) {
        let mut verdict = worst.to_verdict(VerdictCause::NotServed.code());
        verdict.text += &describe_others(unserved.len());
        return (FAILED, verdict);
    }
    let stats = &evidence.stats.all;
    let judgment = match &evidence.effect {
        EffectEvidence::Evacuation(steps) => evidence.streams.or_reopened(judge_evacuation(steps, stats), stats),
        EffectEvidence::GatewayOutage { crossed } => judge_gateway_outage(*crossed, stats),
        EffectEvidence::EdgeGatewayOutage {
            gateway,
            is_in_use,
            taken,
        } => evidence
            .streams
            .or_reopened(judge_edge_outage(gateway, *is_in_use, *taken, stats), stats),
        EffectEvidence::LinkCut { peer, was_cut, leaked } => judge_link_cut(peer, *was_cut, *leaked, stats),
        EffectEvidence::Fault { service, injected } => judge_fault(service, *injected, evidence),
    };
    match &evidence.unmeasured {
        Some(unmeasured) if judgment.0 != FAILED => build_judgment(
            INCONCLUSIVE,
            VerdictCause::NoMeasurements,
            format!("not measured: {unmeasured}"),
        ),
        None if judgment.0 == SUCCEEDED => find_doubt(evidence).map_or(judgment, |doubt| {
            build_judgment(
                INCONCLUSIVE,
                VerdictCause::NoTraffic,
                format!("{doubt}, which neither passes nor fails the drill"),
            )
        }),
        _ => judgment,
    }
}

/// A sign of harm that is too weak to fail a drill, and too strong for a proof.
fn find_doubt(evidence: &DrillEvidence<'_>) -> Option<String> {
    let DrillEvidence {
        guards,
        baseline,
        stats,
        ..
    } = *evidence;
    let find_rise = |what: &str, rate_of: fn(&RequestStats) -> ClientErrorRate| {
        stats.all.iter().find_map(|(service, counts)| {
            let (usual, rate) = (rate_of(baseline.first()?.get(service)?), rate_of(counts));
            let [from, to] = [usual, rate].map(|it| it.share() * 100.0);
            // Traffic may have changed just before the drill.
            let has_risen =
                rate.exceeds(usual, 0.5) && rate.share() > rate_of(baseline.last()?.get(service)?).share() + 0.01;
            has_risen.then(|| format!("{service}: {what} rose from {from:.0} % to {to:.0} %"))
        })
    };
    let of_guard = guards
        .iter()
        .find_map(|guard| guard.find_doubt(baseline, stats, |_| true));
    of_guard
        .or_else(|| build_default_guard().find_doubt(baseline, stats, |service| has_default_guard(guards, service)))
        .or_else(|| find_rise("4xx responses", RequestStats::client_error_rate))
        .or_else(|| find_rise("redirects", RequestStats::redirect_rate))
}

/// The services that violated a guard or the default success rate. In the latter case the breach names no guard.
#[must_use]
pub fn find_unserved(
    guards: &[DrillGuard],
    baseline: &[StatsByService],
    stats: &DrillStats,
    latest: &DrillStats,
) -> BTreeMap<String, GuardBreach> {
    let find_breaches = |guard: &DrillGuard, window| -> Vec<GuardBreach> {
        let whole = guard.find_breaches(baseline, stats, window);
        let at_end = guard.find_breaches(baseline, latest, GuardWindow::Recent);
        whole.chain(at_end).chain(guard.find_target_breach(latest)).collect()
    };
    let mut unserved = BTreeMap::new();
    for guard in guards {
        // Under a stricter guard or a latency limit, a few misses are noise. The default rate still applies.
        let window = match is_lenient(guard) {
            true => GuardWindow::Final,
            false => GuardWindow::Whole,
        };
        for breach in find_breaches(guard, window) {
            unserved.entry(breach.service.clone()).or_insert(breach);
        }
    }
    for breach in find_breaches(&build_default_guard(), GuardWindow::Final) {
        if has_default_guard(guards, &breach.service) {
            unserved.entry(breach.service.clone()).or_insert(breach);
        }
    }
    unserved
}

/// The breach that ends a drill `elapsed` after its start: of a guard, or else of the default success rate.
#[doc(hidden)]
#[must_use]
pub fn find_harm(
    guards: &[DrillGuard],
    baseline: &[StatsByService],
    [whole, latest]: [&DrillStats; 2],
    elapsed: Duration,
) -> Option<GuardBreach> {
    let windows = [(whole, GuardWindow::Whole), (latest, GuardWindow::Recent)];
    let breach = windows
        .into_iter()
        .find_map(|(stats, window)| find_breach_in(guards, baseline, stats, window));
    // A fault's target and its callers must fail for a moment before their clients can leave.
    let is_fault = latest.exempt.is_some();
    if breach.is_some() || is_fault && elapsed < EARLY_TIME + RECENT_WINDOW {
        return breach;
    }

    let default = build_default_guard();
    let windows = windows
        .into_iter()
        .filter(|(_, window)| !is_fault || *window == GuardWindow::Recent);
    let of_others = windows.flat_map(|(stats, window)| default.find_breaches(baseline, stats, window));
    let check_target = |guard: &DrillGuard| {
        guard
            .find_target_breach(latest)
            .filter(|_| latest.fault.is_clearly_missing(guard))
    };
    let mut by_default = check_target(&default).into_iter().chain(of_others);
    let of_target = guards.iter().find_map(check_target);
    of_target.or_else(|| by_default.find(|breach| has_default_guard(guards, &breach.service)))
}

fn build_default_guard() -> DrillGuard {
    DrillGuard::for_all_services(String::new(), SUCCESS_PERCENT_DEFAULT, None)
}

fn is_lenient(guard: &DrillGuard) -> bool {
    guard.promise.limit.is_none() && guard.promise.part <= SUCCESS_PERCENT_DEFAULT / 100.0
}

/// Whether the default success rate applies to a service.
fn has_default_guard(guards: &[DrillGuard], service: &str) -> bool {
    let applies = |guard: &DrillGuard| guard.service.as_ref().is_none_or(|name| name == service);
    !guards.iter().any(|guard| is_lenient(guard) && applies(guard))
}

fn describe_others(services: usize) -> String {
    match services {
        0 | 1 => String::new(),
        2 => " (and 1 other service)".to_owned(),
        _ => format!(" (and {} other services)", services - 1),
    }
}

fn describe_requests<'a>(services: impl Iterator<Item = &'a RequestStats>) -> String {
    let outcomes = services.map(RequestStats::outcomes);
    let (failed, total) = outcomes.fold((0, 0), |sum, it| (sum.0 + count_failed(&it), sum.1 + count_total(&it)));
    format!("{failed} of {total} requests failed")
}

fn build_too_few(requests: u64, what: &str) -> DrillJudgment {
    let text = format!("too few {what}: {requests}, and a verdict needs {REQUESTS_MIN}; repeat the drill under load");
    build_judgment(INCONCLUSIVE, VerdictCause::NoTraffic, text)
}

fn judge_evacuation(steps: &[EvacuationStep], stats: &StatsByService) -> DrillJudgment {
    let unmoved = find_unmoved(steps);
    if let Some((service, evidence)) = unmoved.first_key_value() {
        let text = format!(
            "{service} {evidence}{}; if it must stay, a FailoverPolicy can declare it local",
            describe_others(unmoved.len())
        );
        let (outcome, mut verdict) = build_judgment(FAILED, VerdictCause::NotMoved, text);
        verdict.service.clone_from(service);
        return (outcome, verdict);
    }
    let mut affected = BTreeMap::<&str, f64>::new();
    for (service, movement) in steps.iter().flat_map(|step| &step.services) {
        *affected.entry(service).or_default() += movement.affected;
    }
    if !stats.is_empty() && affected.values().all(|requests| *requests < 1.0) {
        return build_judgment(INCONCLUSIVE, VerdictCause::NoTraffic, NOTHING_TO_MOVE.to_owned());
    }
    // A service that was already failing violates no guard, but its failures prove nothing either.
    let served = affected.iter().map(|(service, requests)| {
        let succeeded = stats.get(*service).map_or(0, RequestStats::served);
        succeeded.min(requests.round() as u64)
    });
    let served: u64 = served.sum();
    let Some(last) = steps.last().filter(|_| served >= REQUESTS_MIN) else {
        return build_too_few(served, "affected requests were served");
    };
    let (sum, asked) = (last.sum(), last.percent);
    match sum.moved_percent().filter(|_| sum.affected >= MISSED_MIN as f64) {
        Some(moved) if moved >= f64::from(asked) / 2.0 => {
            let text = format!(
                "{:.0} % of the traffic moved, and {}",
                // As in the report, so that 100 % means all.
                moved.floor(),
                describe_requests(stats.values())
            );
            build_judgment(SUCCEEDED, VerdictCause::None, text)
        }
        _ => {
            let text = format!("too few requests to tell whether {asked} % moved; repeat the drill for longer");
            build_judgment(INCONCLUSIVE, VerdictCause::NoTraffic, text)
        }
    }
}

fn judge_gateway_outage(crossed: u64, stats: &StatsByService) -> DrillJudgment {
    if crossed < REQUESTS_MIN {
        return build_too_few(crossed, "requests came from other regions");
    }
    let requests = describe_requests(stats.values());
    let text = format!("{crossed} requests came from other regions without the gateway, and {requests}");
    build_judgment(SUCCEEDED, VerdictCause::None, text)
}

fn judge_edge_outage(gateway: &str, is_in_use: Option<bool>, taken: u64, stats: &StatsByService) -> DrillJudgment {
    match is_in_use {
        None => build_judgment(
            INCONCLUSIVE,
            VerdictCause::NoMeasurements,
            format!("not measured: {gateway} sent no reports"),
        ),
        Some(true) => {
            let advice = "the load balancer of an ingress must check /healthz, and proxies must be up to date";
            build_judgment(
                FAILED,
                VerdictCause::NotMoved,
                format!("{gateway} still got traffic at the end; {advice}"),
            )
        }
        Some(false) if taken < REQUESTS_MIN => build_too_few(taken, "calls passed its other replicas in this region"),
        Some(false) => {
            let requests = describe_requests(stats.values());
            build_judgment(
                SUCCEEDED,
                VerdictCause::None,
                format!("{taken} new calls passed other replicas without {gateway}, and {requests}"),
            )
        }
    }
}

fn judge_link_cut(peer: &str, was_cut: bool, leaked: u64, stats: &StatsByService) -> DrillJudgment {
    if leaked > 0 {
        let text = format!("{leaked} requests still crossed the link to {peer}");
        return build_judgment(FAILED, VerdictCause::NotMoved, text);
    }
    if !was_cut {
        let text = format!("the link to {peer} was already down, or did not stay down during the drill");
        return build_judgment(INCONCLUSIVE, VerdictCause::NoEffect, text);
    }
    let served = stats.values().map(RequestStats::served).sum();
    if served < REQUESTS_MIN {
        return build_too_few(served, "requests were served");
    }
    let text = format!("the link to {peer} was down, and {}", describe_requests(stats.values()));
    build_judgment(SUCCEEDED, VerdictCause::None, text)
}

/// Requires that [`find_unserved`] found nothing.
fn judge_fault(target: &str, injected: u64, evidence: &DrillEvidence<'_>) -> DrillJudgment {
    let (stats, latest) = (&evidence.stats.all, evidence.latest);
    if injected == 0 {
        let text =
            format!("no fault was injected: {target} got no requests in this region, or its proxies are too old");
        return build_judgment(INCONCLUSIVE, VerdictCause::NoEffect, text);
    }
    let requests = stats.get(target).map_or(0, |counts| counts.slo_total(None));
    if requests < REQUESTS_MIN {
        return build_too_few(requests, &format!("requests to {target} were measured"));
    }
    let default = has_default_guard(evidence.guards, target).then(build_default_guard);
    let mut results = evidence
        .guards
        .iter()
        .chain(&default)
        .filter_map(|it| it.check_fault_target(latest));
    if latest.fault.count_succeeded() < MISSED_MIN || results.any(|it| matches!(it, TargetResult::Unsure)) {
        let text = format!(
            "too few requests to tell whether {target} was served at the end; repeat the drill for longer or under more load"
        );
        return build_judgment(INCONCLUSIVE, VerdictCause::NoTraffic, text);
    }
    let mut text = format!(
        "{injected} faults were injected into {target}; for its clients {}, and at the end they were served",
        describe_requests(stats.get(target).into_iter())
    );
    if stats.len() > 1 {
        let others = stats.iter().filter(|(service, _)| *service != target).map(|(_, it)| it);
        text += &format!("; for other services {}", describe_requests(others));
    }
    build_judgment(SUCCEEDED, VerdictCause::None, text)
}

#[cfg(test)]
mod tests;
