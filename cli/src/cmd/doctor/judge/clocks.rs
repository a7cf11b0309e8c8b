//! Detects clock skew against the median of the nodes and this machine. Deterministic, no I/O.

use super::{DiagnosisContext, DoctorCheckFindings, format_duration_ms};

/// Maximum tolerated skew.
const SKEW_MAX_MS: i64 = 30_000;
/// Skew that triggers a warning.
const WARN_MS: i64 = 10_000;
const NEXT: &str = "run a time service there (chronyd, systemd-timesyncd) and look at `timedatectl`";

/// Clocks relative to this machine's.
pub(super) struct ClockOffsets {
    nodes: Vec<(u64, i64)>,
    /// Offset of the median clock from this machine's.
    pub(super) reference_ms: i64,
}

impl ClockOffsets {
    pub(super) fn new(nodes: impl Iterator<Item = (u64, i64)>) -> Self {
        let nodes: Vec<_> = nodes.collect();
        let mut all: Vec<i64> = nodes.iter().map(|(_, ahead)| *ahead).chain([0]).collect();
        all.sort_unstable();
        // With only two clocks there is no majority, so the median is a guess. The skew finding says so.
        let reference_ms = all[(all.len() - 1) / 2];
        Self { nodes, reference_ms }
    }

    /// Offset of a node's clock from the median.
    fn ahead_ms(&self, node: u64) -> i64 {
        let found = self.nodes.iter().find(|(id, _)| *id == node);
        found.map_or(0, |(_, ahead)| ahead - self.reference_ms)
    }
}

pub(super) fn check_clocks(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    let clocks = &case.clocks;
    if let [(node, ahead)] = clocks.nodes[..] {
        let skew = format_duration_ms(ahead);
        let text = format!("the clocks of node {node} and of this machine differ by {skew}; one of them is wrong");
        report_clock_skew(ahead, &text, findings);
    } else {
        report_clock_offset("this machine's clock", -clocks.reference_ms, findings);
        for (node, _) in &clocks.nodes {
            report_clock_offset(&format!("the clock of node {node}"), clocks.ahead_ms(*node), findings);
        }
    }
    // A peer region's clock offset was measured against one node, so add that node's own offset from the median.
    let best = case.authoritative_report();
    let own = match clocks.nodes.len() {
        0 | 1 => 0,
        _ => clocks.ahead_ms(best.node),
    };
    for peer in &best.facts.peers {
        if let Some(ahead) = peer.clock_ahead_ms.filter(|_| peer.connected) {
            let clock = format!("the clock of region {}", peer.region);
            report_clock_offset(&clock, ahead.saturating_add(own), findings);
        }
    }
}

fn report_clock_offset(clock: &str, ahead_ms: i64, findings: &mut DoctorCheckFindings) {
    let side = if ahead_ms < 0 { "behind" } else { "ahead" };
    let text = format!("{clock} is {} {side}", format_duration_ms(ahead_ms));
    report_clock_skew(ahead_ms, &text, findings);
}

fn report_clock_skew(ahead_ms: i64, text: &str, findings: &mut DoctorCheckFindings) {
    if ahead_ms.abs() >= SKEW_MAX_MS {
        findings.add_fault("clock-skew", text, NEXT);
    } else if ahead_ms.abs() >= WARN_MS {
        findings.add_warning("clock-skew", text, NEXT);
    }
}
