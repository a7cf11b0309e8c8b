//! What must hold in every run. Each check returns its violations.

use std::collections::BTreeSet;

use super::{
    report::{DirectionChange, Phase, Report, RequestCounts},
    scenario::{ClientLoad, Fault, REGIONS, Scenario},
    world::RECOVERY_MAX_MS,
};
use crate::route::{RampConfig, TierKey};

/// Comparisons are statistical, so one in this many busy proxies may change direction while nothing else changes.
/// The measured rate is about one in 50, mostly while all regions return errors.
const PROXIES_PER_STRAY_CHANGE: usize = 15;
/// A region has room if it has no fault and uses less than this fraction of its capacity.
const ROOM_UTILIZATION_MAX: f64 = 0.5;

pub(super) fn find_violations(scenario: &Scenario, report: &Report) -> Vec<String> {
    let checks = [
        check_residency,
        check_hold_down,
        check_stability,
        check_healthy_regions,
        check_failures,
        check_global_fault,
        check_recovery,
    ];
    checks.iter().flat_map(|check| check(scenario, report)).collect()
}

/// No attempt of any kind reaches a region that the client's policy excludes.
fn check_residency(scenario: &Scenario, report: &Report) -> Vec<String> {
    let pairs = (0..REGIONS).flat_map(|from| (0..REGIONS).map(move |to| (from, to)));
    let describe = |(from, to): (usize, usize)| {
        let (region, attempts) = (&scenario.regions[from], report.attempts[from][to]);
        (attempts > 0 && !region.permitted.contains(&to)).then(|| {
            format!(
                "residency: r{from} sent {attempts} attempts to r{to} despite {}",
                region.policy
            )
        })
    };
    pairs.filter_map(describe).collect()
}

/// A tier that is diverted for the third time in a row stays so for the hold-down.
fn check_hold_down(_: &Scenario, report: &Report) -> Vec<String> {
    let hold_ms = RampConfig::default().hold.as_millis() as u64;
    let is_early = |six: &[DirectionChange]| {
        six[0].is_diversion && six[4].at_ms < six[0].at_ms + 60_000 && six[5].at_ms < six[4].at_ms + hold_ms
    };
    let early = report
        .changes
        .iter()
        .filter(|(_, changes)| changes.windows(6).any(is_early));
    early.map(|history| describe_history("hold-down", history)).collect()
}

/// Once routing has settled, it changes only when the world does.
fn check_stability(scenario: &Scenario, report: &Report) -> Vec<String> {
    let busy = scenario.loads.iter().filter(|load| matches!(load, ClientLoad::Busy(_)));
    let stray = report.find_stray_changes(scenario);
    let proxies: BTreeSet<_> = stray.iter().map(|(proxy, _)| proxy).collect();
    if proxies.len() <= busy.count().div_ceil(PROXIES_PER_STRAY_CHANGE) {
        return Vec::new();
    }
    let unstable = report.changes.iter().filter(|(key, _)| stray.contains(key));
    unstable
        .map(|history| describe_history("oscillation", history))
        .collect()
}

/// A region without a fault keeps and serves its own clients, whatever the others send to it.
fn check_healthy_regions(scenario: &Scenario, report: &Report) -> Vec<String> {
    let describe = |region: usize| {
        let during_faults = &report.busy[region][..=Phase::Recovery as usize];
        let counts: RequestCounts = during_faults.iter().copied().chain([report.sporadic[region]]).sum();
        (counts.total == 0 || (counts.failed + counts.served_remotely) * 100 > counts.total)
            .then(|| format!("cascade: healthy r{region} did not keep its clients: {counts}"))
    };
    let healthy = (0..REGIONS).filter(|region| scenario.regions[*region].fault.is_none());
    healthy.filter_map(describe).collect()
}

/// At most 1% of the requests fail once routing has settled, among the clients that may use a region with room.
fn check_failures(scenario: &Scenario, report: &Report) -> Vec<String> {
    let has_room = |region: &usize| {
        scenario.regions[*region].fault.is_none() && report.utilization(scenario, *region) < ROOM_UTILIZATION_MAX
    };
    let affected = scenario.regions.iter().zip(&report.busy);
    let affected = affected.filter(|(region, _)| region.fault.is_some() && region.permitted.iter().any(has_room));
    let counts: RequestCounts = affected.map(|(_, phases)| phases[Phase::Steady as usize]).sum();
    let violation = (counts.failed * 100 > counts.total).then(|| format!("failures despite room: {counts}"));
    violation.into_iter().collect()
}

/// If all regions are equally bad, routing adds no failures to the application's own.
fn check_global_fault(scenario: &Scenario, report: &Report) -> Vec<String> {
    let own_percent = match scenario.global_fault {
        Fault::Hang => 100,
        Fault::Errors(percent) => u64::from(percent),
        _ => 0,
    };
    let counts = report.in_phase(Phase::GlobalFault);
    // Three points are over five standard deviations of the error draws.
    let is_worse = counts.failed * 100 > counts.total * (own_percent + 3);
    let violation = is_worse.then(|| format!("cascade: {:?} everywhere: {counts}", scenario.global_fault));
    violation.into_iter().collect()
}

/// All traffic returns to its own region after the faults have ended.
fn check_recovery(_: &Scenario, report: &Report) -> Vec<String> {
    let away = (0..REGIONS).filter(|region| report.recovery_ms[*region].is_none());
    away.map(|region| {
        format!(
            "recovery: r{region} still uses other regions after {} s",
            RECOVERY_MAX_MS / 1_000
        )
    })
    .collect()
}

fn describe_history(invariant: &str, ((proxy, tier), changes): (&(usize, TierKey), &Vec<DirectionChange>)) -> String {
    let describe = |change: &DirectionChange| {
        let verb = if change.is_diversion { "diverted" } else { "restored" };
        format!("{verb} at {} ms", change.at_ms)
    };
    let changes: Vec<_> = changes.iter().map(describe).collect();
    format!(
        "{invariant}: proxy {proxy} in r{}, {tier}: {}",
        proxy % REGIONS,
        changes.join(", ")
    )
}
