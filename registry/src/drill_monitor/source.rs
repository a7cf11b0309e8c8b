//! The leader's copy of one node's counters for a drill. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use mesh::{
    model::ServiceName,
    traffic::{RequestStats, TrafficCallee, decode_report, guard::BASELINE_WINDOWS},
};
use proto::{
    federation::v1::{DrillTrafficReport, TrafficWindow},
    registry::v1::Traffic,
};

use crate::observe::drill_traffic::{
    CalleeCounts, ROWS_MAX, ZoneCounts, encode_callee_counts, encode_zone_counts, find_or_add_row,
};

/// The service under which a checkpoint sums those that it has no room for. It counts only in the totals.
pub(super) const UNLISTED: &str = "unlisted.isthmus-system";
/// A node that learned of the drill later than this has no baseline: its history includes the drill.
const BASELINE_DELAY_MAX_MS: u64 = 5_000;
/// Longer cluster and zone names are invalid.
const NAME_BYTES_MAX: usize = 253;

#[derive(Default)]
pub(super) struct SourceCounters {
    pub(super) cursor: u64,
    /// When the last report arrived, since the start of the drill.
    pub(super) heard_at_ms: u64,
    /// When the last report that followed a silence arrived.
    pub(super) returned_at_ms: u64,
    pub(super) traffic: CalleeCounts,
    pub(super) waiting: CalleeCounts,
    pub(super) inbound: ZoneCounts,
    pub(super) baseline: Vec<CalleeCounts>,
    pub(super) untagged: BTreeSet<String>,
    pub(super) is_truncated: bool,
    /// The counters come from a checkpoint, so they may lack services.
    pub(super) is_restored: bool,
}

/// What a report added.
#[derive(Default)]
pub(super) struct NewCounts {
    pub(super) traffic: CalleeCounts,
    pub(super) inbound: ZoneCounts,
}

impl SourceCounters {
    pub(super) fn apply_report(&mut self, report: &DrillTrafficReport, now_ms: u64) -> NewCounts {
        let (mut traffic, mut inbound) = (decode_counts(&report.traffic), ZoneCounts::new());
        traffic.values_mut().for_each(|it| it.waiting = Default::default());
        let rows = report.inbound.iter().take(ROWS_MAX);
        for row in rows.filter(|row| row.cluster.len().max(row.zone.len()) <= NAME_BYTES_MAX) {
            let key = (row.service.clone(), row.cluster.clone(), row.zone.clone());
            inbound.insert(key, (row.requests, row.faults_injected));
        }
        let new = match report.is_full {
            true => self.replace_counts(traffic, inbound),
            false => self.add_counts(NewCounts { traffic, inbound }),
        };
        if !report.baseline.is_empty() && now_ms.saturating_sub(report.age_ms) <= BASELINE_DELAY_MAX_MS {
            let windows = report.baseline.iter().take(BASELINE_WINDOWS.len());
            self.baseline = windows.map(|window| decode_counts(&window.traffic)).collect();
        }
        self.waiting = decode_counts(&report.waiting);
        for counts in self.waiting.values_mut() {
            let waiting = std::mem::take(counts).waiting;
            counts.waiting = waiting;
        }
        self.untagged = report.untagged.iter().take(ROWS_MAX).cloned().collect();
        self.is_truncated |= report.is_truncated;
        (self.cursor, self.heard_at_ms, self.is_restored) = (report.cursor, now_ms, false);
        new
    }

    fn add_counts(&mut self, new: NewCounts) -> NewCounts {
        for (callee, counts) in &new.traffic {
            match find_or_add_row(&mut self.traffic, callee.clone()) {
                Some(total) => total.merge(counts),
                None => self.is_truncated = true,
            }
        }
        for (key, (requests, faults)) in &new.inbound {
            match find_or_add_row(&mut self.inbound, key.clone()) {
                Some(total) => *total = (total.0.saturating_add(*requests), total.1.saturating_add(*faults)),
                None => self.is_truncated = true,
            }
        }
        new
    }

    fn replace_counts(&mut self, traffic: CalleeCounts, inbound: ZoneCounts) -> NewCounts {
        let mut new = NewCounts {
            traffic: traffic.clone(),
            inbound: inbound.clone(),
        };
        if self.is_restored {
            let listed = self.traffic.keys().map(|callee| callee.service.to_string());
            new.traffic = fold_unlisted(&traffic, &listed.collect());
        }
        for (callee, counts) in &mut new.traffic {
            if let Some(known) = self.traffic.get(callee) {
                *counts = subtract_stats(counts, known);
            }
        }
        for (key, counts) in &mut new.inbound {
            let known = self.inbound.get(key).copied().unwrap_or_default();
            *counts = (counts.0.saturating_sub(known.0), counts.1.saturating_sub(known.1));
        }
        (self.traffic, self.inbound) = (traffic, inbound);
        new
    }

    /// The counters as a full report, with details for the `listed` services only.
    pub(super) fn to_report(&self, source: u64, listed: &BTreeSet<String>) -> DrillTrafficReport {
        let encode_listed = |counts: &CalleeCounts| {
            let rows = counts.iter().filter(|(it, _)| listed.contains(&it.service.to_string()));
            encode_callee_counts(&rows.map(|(callee, it)| (callee.clone(), it.clone())).collect())
        };
        let mut inbound = encode_zone_counts(&self.inbound);
        inbound.retain(|row| listed.contains(&row.service));
        let baseline = self.baseline.iter().map(encode_listed);
        DrillTrafficReport {
            source,
            is_full: true,
            age_ms: self.heard_at_ms,
            traffic: encode_callee_counts(&fold_unlisted(&self.traffic, listed)),
            waiting: encode_listed(&self.waiting),
            inbound,
            baseline: baseline.map(|traffic| TrafficWindow { traffic }).collect(),
            untagged: self.untagged.intersection(listed).cloned().collect(),
            is_truncated: self.is_truncated,
            ..DrillTrafficReport::default()
        }
    }

    /// The inverse of [`Self::to_report`].
    pub(super) fn restore(report: &DrillTrafficReport) -> Self {
        let mut source = Self::default();
        source.apply_report(report, report.age_ms);
        source.is_restored = true;
        source
    }
}

/// Skips invalid rows.
fn decode_counts(rows: &[Traffic]) -> CalleeCounts {
    let mut table = CalleeCounts::new();
    for (callee, counts) in rows.iter().take(ROWS_MAX).filter_map(|row| decode_report(row).ok()) {
        let callee = TrafficCallee::new(callee.service, "", &callee.region);
        table.entry(callee).or_default().merge(&counts);
    }
    table
}

fn fold_unlisted(counts: &CalleeCounts, listed: &BTreeSet<String>) -> CalleeCounts {
    let unlisted = ServiceName::parse(UNLISTED).expect("the constant is a valid name");
    let mut folded = CalleeCounts::new();
    for (callee, stats) in counts {
        let mut callee = callee.clone();
        if !listed.contains(&callee.service.to_string()) {
            callee.service = unlisted.clone();
        }
        folded.entry(callee).or_default().merge(stats);
    }
    folded
}

fn subtract_stats(total: &RequestStats, known: &RequestStats) -> RequestStats {
    let (mut new, buckets) = (RequestStats::default(), BTreeMap::from_iter(known.times.buckets()));
    for (bucket, count) in total.times.buckets() {
        let known = buckets.get(&bucket).copied().unwrap_or(0);
        new.times.add_to_bucket(bucket, count.saturating_sub(known));
    }
    for (reason, count) in &total.failed {
        let known = known.failed.get(reason).copied().unwrap_or(0);
        if *count > known {
            new.failed.insert(reason.clone(), count - known);
        }
    }
    new
}
