//! Decides whether requests that have not clearly failed count against a drill. Deterministic, no I/O.

use mesh::traffic::{RequestStats, guard::StatsByService};

use crate::measurements::counts::CalleeCounts;

/// Compares each service as a whole with its baseline, because a drill changes which region gets whose requests.
pub(super) fn fail_unusual_statuses(counts: &mut CalleeCounts, baseline: &[StatsByService]) {
    let mut rows = Vec::from_iter(counts);
    for rows in rows.chunk_by_mut(|one, other| one.0.service == other.0.service) {
        let (service, mut sum) = (rows[0].0.service.to_string(), RequestStats::default());
        rows.iter().for_each(|(_, stats)| sum.merge(stats));
        if let Some(part) = sum.excess_client_errors(baseline.iter().filter_map(|it| it.get(&service))) {
            rows.iter_mut().for_each(|(_, stats)| stats.fail_client_errors(part));
        }
        if let Some(part) = sum.excess_redirects(baseline.iter().filter_map(|it| it.get(&service))) {
            rows.iter_mut().for_each(|(_, stats)| stats.fail_redirects(part));
        }
    }
}
