//! The leader's copy of one node's counters for a drill. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use mesh::{
    model::ServiceName,
    traffic::{RequestStats, guard::BASELINE_WINDOWS},
};
use proto::federation::v1::{DrillTrafficReport, TrafficWindow};

use crate::measurements::counts::{CalleeCounts, ROWS_MAX, RequestTables, decode_callee_counts, encode_callee_counts};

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
    pub(super) total: RequestTables,
    pub(super) waiting: CalleeCounts,
    pub(super) baseline: Vec<CalleeCounts>,
    pub(super) untagged: BTreeSet<String>,
    pub(super) is_truncated: bool,
    /// The counters come from a checkpoint, so they may lack services.
    pub(super) is_restored: bool,
}

impl SourceCounters {
    /// Returns what the report added.
    pub(super) fn apply_report(&mut self, report: &DrillTrafficReport, now_ms: u64) -> RequestTables {
        let decode_counts = |rows| decode_callee_counts(rows, ROWS_MAX);
        let mut new = RequestTables {
            traffic: decode_counts(&report.traffic),
            inbound: BTreeMap::new(),
        };
        new.traffic.values_mut().for_each(|it| it.waiting = Default::default());
        let rows = report.inbound.iter().take(ROWS_MAX);
        for row in rows.filter(|row| row.cluster.len().max(row.zone.len()) <= NAME_BYTES_MAX) {
            let key = (row.service.clone(), row.cluster.clone(), row.zone.clone());
            new.inbound.insert(key, (row.requests, row.faults_injected));
        }
        match report.is_full {
            true => self.replace_counts(&mut new),
            false => self.add_counts(&new),
        }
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

    fn add_counts(&mut self, new: &RequestTables) {
        for (callee, counts) in &new.traffic {
            self.is_truncated |= !self.total.add_traffic(callee, counts);
        }
        for (key, (requests, faults)) in &new.inbound {
            self.is_truncated |= !self.total.add_inbound(key.clone(), *requests, *faults);
        }
    }

    /// Stores the totals of a full report, and reduces `new` to what they add.
    fn replace_counts(&mut self, new: &mut RequestTables) {
        let before = std::mem::replace(&mut self.total, new.clone());
        if self.is_restored {
            let listed = before.traffic.keys().map(|callee| callee.service.to_string());
            new.traffic = fold_unlisted(&new.traffic, &listed.collect());
        }
        for (callee, counts) in &mut new.traffic {
            if let Some(known) = before.traffic.get(callee) {
                *counts = subtract_stats(counts, known);
            }
        }
        for (key, counts) in &mut new.inbound {
            let known = before.inbound.get(key).copied().unwrap_or_default();
            *counts = (counts.0.saturating_sub(known.0), counts.1.saturating_sub(known.1));
        }
    }

    /// The counters as a full report, with details for the `listed` services only.
    pub(super) fn to_report(&self, source: u64, listed: &BTreeSet<String>) -> DrillTrafficReport {
        let encode_listed = |counts: &CalleeCounts| {
            let rows = counts.iter().filter(|(it, _)| listed.contains(&it.service.to_string()));
            encode_callee_counts(&rows.map(|(callee, it)| (callee.clone(), it.clone())).collect())
        };
        let mut inbound = self.total.encode_inbound();
        inbound.retain(|row| listed.contains(&row.service));
        let baseline = self.baseline.iter().map(encode_listed);
        DrillTrafficReport {
            source,
            is_full: true,
            age_ms: self.heard_at_ms,
            traffic: encode_callee_counts(&fold_unlisted(&self.total.traffic, listed)),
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
    new.client_errors = total.client_errors.saturating_sub(known.client_errors);
    new.redirects = total.redirects.saturating_sub(known.redirects);
    for (reason, count) in &total.failed {
        let known = known.failed.get(reason).copied().unwrap_or(0);
        if *count > known {
            new.failed.insert(reason.clone(), count - known);
        }
    }
    new
}
