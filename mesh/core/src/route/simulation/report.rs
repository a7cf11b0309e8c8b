//! What a run has measured.

use std::{collections::BTreeMap, fmt, iter::Sum};

use super::scenario::{FAULTS_END_MS, REGIONS, REPLICAS, STEADY_START_MS, Scenario, region_id};
use crate::route::{TierKey, outcome::OutcomeEvent};

/// The phases of a run, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The warm-up, the onset of the regional faults, and the time that routing gets to react.
    Settling,
    /// The regional faults continue unchanged.
    Steady,
    /// All faults have ended. Lasts until all traffic is local again.
    Recovery,
    Healthy,
    /// All regions are equally bad.
    GlobalFault,
    /// The last requests finish.
    Ended,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RequestCounts {
    pub(super) total: u64,
    pub(super) failed: u64,
    pub(super) served_remotely: u64,
}

impl Sum for RequestCounts {
    fn sum<I: Iterator<Item = Self>>(counts: I) -> Self {
        counts.fold(Self::default(), |sum, one| Self {
            total: sum.total + one.total,
            failed: sum.failed + one.failed,
            served_remotely: sum.served_remotely + one.served_remotely,
        })
    }
}

impl fmt::Display for RequestCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (total, failed, remote) = (self.total, self.failed, self.served_remotely);
        write!(f, "{total} requests, {failed} failed, {remote} served remotely")
    }
}

/// A diversion or restoration of one tier by one proxy.
#[derive(Clone, Copy, Debug)]
pub(super) struct DirectionChange {
    pub(super) at_ms: u64,
    pub(super) phase: Phase,
    pub(super) is_diversion: bool,
}

#[derive(Debug, Default)]
pub(super) struct Report {
    /// The requests of busy proxies, by the client's region and the phase in which they started.
    pub(super) busy: [[RequestCounts; Phase::Ended as usize]; REGIONS],
    pub(super) sporadic: [RequestCounts; REGIONS],
    /// All attempts, by the client's region and the server's. Includes retries, spillover, trials and probes.
    pub(super) attempts: [[u64; REGIONS]; REGIONS],
    /// The time that each region's workers were busy in the steady phase.
    pub(super) steady_work_ms: [u64; REGIONS],
    /// By proxy and tier, oldest first.
    pub(super) changes: BTreeMap<(usize, TierKey), Vec<DirectionChange>>,
    /// How long after the end of the faults each region's traffic was local again.
    pub(super) recovery_ms: [Option<u64>; REGIONS],
}

impl Report {
    pub(super) fn record_decision(&mut self, proxy: usize, at_ms: u64, phase: Phase, event: OutcomeEvent) {
        let (tier, is_diversion) = match event {
            OutcomeEvent::Diverted(tier, _) => (tier, true),
            OutcomeEvent::Restored(tier) => (tier, false),
            OutcomeEvent::NoBetterTier(..) | OutcomeEvent::Outlier(..) => return,
        };
        self.changes.entry((proxy, tier)).or_default().push(DirectionChange {
            at_ms,
            phase,
            is_diversion,
        });
    }

    /// Returns the proxy and tier of each change of direction that no change in the world explains.
    pub(super) fn find_stray_changes(&self, scenario: &Scenario) -> Vec<&(usize, TierKey)> {
        let mut stray = Vec::new();
        for (key @ (proxy, tier), changes) in &self.changes {
            let region = (0..REGIONS).find(|region| *tier == TierKey::Peer(region_id(*region)));
            let has_fault = scenario.regions[region.unwrap_or(proxy % REGIONS)].fault.is_some();
            let is_stray = |(index, change): &(usize, &DirectionChange)| match change.phase {
                // A faulty tier that gets only a trickle of spillover is found late, which reverses nothing.
                Phase::Steady => *index > 0 || !has_fault,
                Phase::Healthy | Phase::GlobalFault => change.is_diversion,
                Phase::Settling | Phase::Recovery | Phase::Ended => false,
            };
            stray.extend(changes.iter().enumerate().filter(is_stray).map(|_| key));
        }
        stray
    }

    /// The fraction of a region's full capacity that was in use in the steady phase.
    pub(super) fn utilization(&self, scenario: &Scenario, region: usize) -> f64 {
        let workers = (scenario.regions[region].workers * REPLICAS) as u64;
        self.steady_work_ms[region] as f64 / (workers * (FAULTS_END_MS - STEADY_START_MS)) as f64
    }

    pub(super) fn in_phase(&self, phase: Phase) -> RequestCounts {
        self.busy.iter().map(|phases| phases[phase as usize]).sum()
    }

    pub(super) fn summarize(&self, scenario: &Scenario) -> String {
        let all: RequestCounts = self.busy.iter().flatten().chain(&self.sporadic).copied().sum();
        let attempts: u64 = self.attempts.iter().flatten().sum();
        let changes = || self.changes.values().flatten();
        let changes_in = |phase| changes().filter(|change| change.phase == phase).count();
        let mut lines = vec![format!(
            "  {all}; {attempts} attempts; {} direction changes, {} in the steady phase, {} stray",
            changes().count(),
            changes_in(Phase::Steady),
            self.find_stray_changes(scenario).len(),
        )];
        lines.extend(scenario.regions.iter().enumerate().map(|(at, region)| {
            format!(
                "  r{at} {:?}, may use {:?}: {:.0}% busy; steady: {}; local again after {:?} ms",
                region.fault,
                region.permitted,
                100.0 * self.utilization(scenario, at),
                self.busy[at][Phase::Steady as usize],
                self.recovery_ms[at],
            )
        }));
        lines.push(format!(
            "  {:?} everywhere: {}; {} direction changes",
            scenario.global_fault,
            self.in_phase(Phase::GlobalFault),
            changes_in(Phase::GlobalFault),
        ));
        lines.join("\n")
    }
}
