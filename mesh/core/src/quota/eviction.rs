//! Makes room in a full table of rate limit counters, at the expense of those who have created the most.
//! Deterministic, no I/O.

use std::collections::HashMap;

/// Combines the hashes of a group, such as a namespace, and of its member who creates a counter.
#[must_use]
pub fn build_creator(group: u64, member: u64) -> u64 {
    (group << 32) | (member & 0xffff_ffff)
}

struct RankedCounter {
    key: u64,
    creator: u64,
    usage: f64,
    /// The number of counters that its creator, and later its group, would rather keep.
    rank: usize,
}

/// Removes a quarter of the counters, so that many insertions share the cost of ranking. Groups keep equal numbers of
/// their most used counters, and so do the members of a group. `describe` returns a counter's creator and usage.
pub(super) fn evict_fairly<V>(counters: &mut HashMap<u64, V>, describe: impl Fn(&V) -> (u64, f64)) {
    let mut ranked = Vec::with_capacity(counters.len());
    for (key, counter) in &*counters {
        let (creator, usage) = describe(counter);
        ranked.push(RankedCounter {
            key: *key,
            creator,
            usage,
            rank: 0,
        });
    }
    let compare = |a: &RankedCounter, b: &RankedCounter| {
        a.rank
            .cmp(&b.rank)
            .then(b.usage.total_cmp(&a.usage))
            .then(a.key.cmp(&b.key))
    };
    for shift in [0_u32, 32] {
        let holder = |it: &RankedCounter| it.creator >> shift;
        ranked.sort_unstable_by(|a, b| holder(a).cmp(&holder(b)).then_with(|| compare(a, b)));
        for held in ranked.chunk_by_mut(|a, b| holder(a) == holder(b)) {
            for (rank, counter) in held.iter_mut().enumerate() {
                counter.rank = rank;
            }
        }
    }
    let kept = ranked.len() * 3 / 4;
    if kept > 0 {
        ranked.select_nth_unstable_by(kept, compare);
    }
    for counter in &ranked[kept..] {
        counters.remove(&counter.key);
    }
}
