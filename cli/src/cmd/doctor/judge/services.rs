//! Checks what the clients of each service experience, and when each region's evacuation was last proven.
//! Deterministic, no I/O.

use std::{collections::BTreeMap, time::Duration};

use mesh::{
    health::{ProblemCause, event, state},
    model::Timestamp,
    traffic::verdict::{FAILED, SUCCEEDED},
};
use proto::admin::v1::{DrillRun, HealthProblem, RegionHealth, ServiceHealth};

use super::{DiagnosisContext, DoctorCheckFindings};
use crate::{
    cmd::monitor::health::format_problem,
    render::{format_millis, pluralize},
};

const DAY_SECONDS: u64 = 86_400;
/// An evacuation that was last proven longer ago says little about today's services.
const PROOF_VALIDITY: Duration = Duration::from_secs(90 * DAY_SECONDS);

pub(super) fn check_services(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    let health = match &case.inputs.health {
        Some(Ok(health)) => health,
        Some(Err(error)) => return findings.add_unknown(error),
        None => return,
    };
    let unreachable = list_unreachable_regions(case);
    let own = health.position.as_ref().map_or("", |it| &it.region);
    for service in &health.services {
        let stranded_in = list_stranded_regions(service, &unreachable).join(", ");
        let is_unserved = service.regions.iter().all(|region| region.ready == 0);
        check_standby(service, own, findings);
        for problem in &service.problems {
            let (seen, next) = (format_problem(service, problem), suggest_next_step(service, problem));
            if problem.cause == ProblemCause::MultipleActive.as_str() {
                let next = "ask the database's manager which is the primary; save the other's writes, then demote it";
                findings.add_fault("multiple-active", &seen, next);
            } else if is_unserved && problem.cause == ProblemCause::NoEndpoints.as_str() {
                findings.add_fault("no-endpoint", &seen, &next);
            } else if !stranded_in.is_empty() && problem.cause == ProblemCause::NoEndpoints.as_str() {
                let seen = format!("{seen}; its only ready endpoints are in unreachable {stranded_in}");
                let next = format!("start it in {}, or restore {stranded_in}", problem.region);
                findings.add_fault("no-endpoint", &seen, &next);
            } else if problem.affects_clients {
                findings.add_fault("service-failing", &seen, &next);
            } else {
                findings.add_warning("service-degraded", &seen, &next);
            }
        }
    }
    check_removed_services(case, &health.services, findings);
    if !health.unanswered.is_empty() {
        let nodes = health.unanswered.join(", ");
        findings.add_unknown(&format!("the requests of the proxies on {nodes} are missing"));
    }
    if findings.is_empty() {
        let healthy = health.services.iter().filter(|it| it.state == state::HEALTHY).count();
        let (all, idle) = (health.services.len(), health.services.len() - healthy);
        let services = pluralize(all as u64, "service");
        findings.add_ok(&format!("{services}: {healthy} healthy, {idle} with no data"));
    }
}

/// Clients do not notice a dead standby until they need it.
fn check_standby(service: &ServiceHealth, own: &str, findings: &mut DoctorCheckFindings) {
    let named = service.regions.iter().filter(|it| !it.region.is_empty());
    let (home, standbys): (Vec<_>, Vec<_>) = named.partition(|it| it.region == own);
    if let Some(RegionHealth { region, .. }) = standbys.first()
        && home.iter().any(|it| it.ready > 0)
        && standbys.iter().all(|it| it.ready == 0)
    {
        let name = &service.service;
        let seen = format!("{name} would not fail over: it has no ready endpoint in {region}");
        let next = format!("start it in {region}; if it was retired, run `isthmus services remove {name}` there");
        findings.add_warning("standby-down", &seen, &next);
    }
}

/// The disconnected peers, unless all gateways respond: requests do not need a peer's registry.
fn list_unreachable_regions<'a>(case: &DiagnosisContext<'a>) -> Vec<&'a str> {
    let facts = case.authoritative_report().facts;
    let gateways = || facts.reach.iter().filter(|reach| reach.kind == "gateway");
    if !case.has_quorum || gateways().next().is_some() && gateways().all(|reach| reach.fault.is_empty()) {
        return Vec::new();
    }
    let disconnected = facts.peers.iter().filter(|peer| !peer.connected);
    disconnected.map(|peer| peer.region.as_str()).collect()
}

/// The regions with ready endpoints of a service, if all of them are unreachable and serve no request.
fn list_stranded_regions<'a>(service: &'a ServiceHealth, unreachable: &[&str]) -> Vec<&'a str> {
    let ready = || service.regions.iter().filter(|it| it.ready > 0);
    let is_lost =
        |it: &RegionHealth| unreachable.contains(&it.region.as_str()) && it.outcomes.unwrap_or_default().succeeded == 0;
    match ready().all(is_lost) {
        true => ready().map(|it| it.region.as_str()).collect(),
        false => Vec::new(),
    }
}

/// Names the services that were removed while they were failing. Proxies report no requests to an unknown name.
fn check_removed_services(case: &DiagnosisContext<'_>, services: &[ServiceHealth], findings: &mut DoctorCheckFindings) {
    let removals = case.inputs.events.iter().filter(|it| it.kind == event::REMOVED_FAILING);
    let mut removals: BTreeMap<_, _> = removals.map(|it| (it.name.as_str(), it.at_ms)).collect();
    for service in services {
        removals.remove(service.service.as_str());
    }
    for (name, at_ms) in removals {
        let age = format_millis(case.now().0.abs_diff(at_ms));
        let seen = format!("{name} was removed {age} ago while its clients failed; they are no longer measured");
        let next = format!(
            "start it, or stop its clients and the warning ends within an hour; `isthmus events {name} --last 2h` shows what happened"
        );
        findings.add_warning("service-removed", &seen, &next);
    }
}

fn suggest_next_step(service: &ServiceHealth, problem: &HealthProblem) -> String {
    let (name, region) = (&service.service, &problem.region);
    let has_endpoints = service
        .regions
        .iter()
        .any(|it| it.region == *region && it.endpoints > 0);
    let is = |cause: ProblemCause| problem.cause == cause.as_str();
    if is(ProblemCause::NoEndpoints) && !has_endpoints {
        format!(
            "start it in {region}; if it was retired or scaled to zero on purpose, run `isthmus services remove {name}` there"
        )
    } else if is(ProblemCause::NoEndpoints) {
        format!("`isthmus endpoints {name}` shows their state; the log of each proxy shows which health check fails")
    } else if is(ProblemCause::Unreachable) {
        format!(
            "`isthmus why {region} {name}` shows the endpoints that its routes allow; check their proxies, their workload.address, and the network to {region}"
        )
    } else if is(ProblemCause::Misconfigured) {
        "correct it before the next switch of regions".to_owned()
    } else if is(ProblemCause::Evacuated) {
        "isthmus drill list".to_owned()
    } else if is(ProblemCause::Overloaded) {
        format!(
            "add replicas in {region}, or raise the connectionPool limits if a DestinationRule sets some; \
             `isthmus top {name} --edges` shows who sends the load"
        )
    } else if is(ProblemCause::RateLimited) {
        format!("nothing, if the limit is intended; `isthmus top {name} --edges` shows who exceeds it")
    } else if is(ProblemCause::Denied) {
        format!("nothing, if the policy is intended; `isthmus access report` in {region} shows whom it rejects")
    } else if is(ProblemCause::Slow) || is(ProblemCause::Hanging) {
        format!("isthmus tap {name} --slower 300ms --last 10m")
    } else {
        format!("isthmus tap {name} --failed --last 10m")
    }
}

pub(super) fn check_drills(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    let Some(drills) = &case.inputs.drills else { return };
    let mut summaries = Vec::new();
    for proof in &drills.proofs {
        let region = &proof.region;
        let age = case.now().since(Timestamp(proof.proven_at_ms));
        let days = pluralize(age.as_secs() / DAY_SECONDS, "day");
        let is_judged = |run: &&DrillRun| [SUCCEEDED, FAILED].contains(&run.outcome.as_str());
        let mut runs = drills.runs.iter().filter(is_judged);
        // The failure of a part withdraws the proof too.
        let is_decisive = |run: &DrillRun, is_whole| is_whole || run.outcome == FAILED && proof.proven_at_ms == 0;
        let last = runs
            .find(|run| evacuated_region(run).is_some_and(|(it, is_whole)| it == region && is_decisive(run, is_whole)));
        let command = format!("isthmus drill evacuate --region {region}");
        if let Some(run) = last.filter(|run| run.outcome == FAILED) {
            let seen = format!("the last drill that evacuated {region} failed: {}", run.id);
            let next = format!("fix what `isthmus drill report {}` shows, then run: {command}", run.id);
            findings.add_warning("drill-failed", &seen, &next);
        } else if proof.proven_at_ms == 0 {
            summaries.push(format!("{region} was never proven (try {command})"));
        } else if age > PROOF_VALIDITY {
            let seen = format!("the evacuation of {region} was last proven {days} ago");
            findings.add_warning("drill-overdue", &seen, &command);
        } else {
            summaries.push(format!("{region} was proven {days} ago"));
        }
    }
    if !summaries.is_empty() {
        findings.add_ok(&summaries.join("; "));
    }
}

/// The region that a drill evacuated, and whether as a whole.
fn evacuated_region(run: &DrillRun) -> Option<(&String, bool)> {
    let scope = run.spec.as_ref()?.evacuate.as_ref()?.scope.as_ref()?;
    let is_whole = scope.cluster.is_empty() && scope.zone.is_empty() && scope.service.is_empty();
    Some((&scope.region, is_whole))
}
