//! Makes room in a full table of rate limit counters. Deterministic, no I/O.

use std::collections::HashMap;

/// Removes the quarter of the counters with the lowest `usage`, so that many insertions share the cost of one scan.
pub(super) fn evict_least_used<V>(counters: &mut HashMap<u64, V>, usage: impl Fn(&V) -> f64) {
    let mut ranked: Vec<(f64, u64)> = counters.iter().map(|(key, it)| (usage(it), *key)).collect();
    let count = ranked.len().div_ceil(4);
    if count > 0 {
        ranked.select_nth_unstable_by(count - 1, |a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));
    }
    for (_, key) in &ranked[..count] {
        counters.remove(key);
    }
}
