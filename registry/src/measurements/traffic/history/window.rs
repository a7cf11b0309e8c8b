//! A copy of the counts within a time span, which is summed outside the lock. Deterministic, no I/O.

use std::time::Duration;

use mesh::traffic::{RequestStats, TrafficEdge};

use super::slots::PackedBuckets;

/// Packed counts for a time span. Summing them is slow, so it happens after the lock is released.
pub(crate) struct PackedTrafficWindow {
    pub(super) over: Duration,
    pub(super) edges: Vec<(TrafficEdge, PackedBuckets)>,
}

impl PackedTrafficWindow {
    /// Returns the covered duration and the total for each edge.
    pub(crate) fn sum(self) -> (Duration, Vec<(TrafficEdge, RequestStats)>) {
        self.sum_by(|_, _| false)
    }

    /// Like [`Self::sum`], but gives one total per callee, keyed by its first caller.
    pub(crate) fn sum_by_callee(self) -> (Duration, Vec<(TrafficEdge, RequestStats)>) {
        self.sum_by(|one, next| one.callee == next.callee)
    }

    fn sum_by(self, are_one: fn(&TrafficEdge, &TrafficEdge) -> bool) -> (Duration, Vec<(TrafficEdge, RequestStats)>) {
        let groups = self.edges.chunk_by(|(one, _), (next, _)| are_one(one, next));
        let sum = |group: &[(_, PackedBuckets)]| PackedBuckets::sum(group.iter().map(|(_, buckets)| buckets));
        let sums = groups.map(|group| (group[0].0.clone(), sum(group)));
        (self.over, sums.filter(|(_, sum)| sum.requests() > 0).collect())
    }
}
