//! Counts of local calls to other regions' services, held until the leader sends them there. Delivery is at most once:
//! counts may be lost but are never duplicated. Deterministic, no I/O.

use std::collections::BTreeMap;

use mesh::{
    model::RegionId,
    traffic::{RequestStats, TrafficCallee, TrafficCaller, TrafficEdge, WaitingRequests},
};

/// Maximum callees per caller, since a caller can invent any number of service versions.
const CALLEES_PER_CALLER: usize = 200;
/// Maximum caller-callee pairs queued per region, chosen so that all fit into one response to the leader.
const EDGES_MAX: usize = 5_000;

/// Unsent counts by destination region.
#[derive(Default)]
pub(super) struct PeerTrafficOutbox(BTreeMap<RegionId, UnsentCounts>);

#[derive(Default)]
struct UnsentCounts {
    callers: BTreeMap<TrafficCaller, BTreeMap<TrafficCallee, RequestStats>>,
    edges: usize,
}

impl PeerTrafficOutbox {
    /// Queues counts for `region`. New edges over the limits are dropped. Waiting requests are left out, because
    /// they must not be summed over time.
    pub(super) fn add(&mut self, region: RegionId, edge: &TrafficEdge, counts: &RequestStats) {
        let TrafficEdge { callee, caller } = edge;
        let counts = RequestStats {
            waiting: WaitingRequests::default(),
            ..counts.clone()
        };
        let sums = self.0.entry(region).or_default();
        let callees = sums.callers.entry(caller.clone()).or_default();
        if let Some(sum) = callees.get_mut(callee) {
            sum.merge(&counts);
        } else if callees.len() < CALLEES_PER_CALLER && sums.edges < EDGES_MAX {
            callees.insert(callee.clone(), counts);
            sums.edges += 1;
        }
    }

    /// Drains the counts queued for a region.
    pub(super) fn take(&mut self, region: &RegionId) -> Vec<(TrafficEdge, RequestStats)> {
        let callers = self.0.remove(region).unwrap_or_default().callers;
        let edges = callers.into_iter().flat_map(|(caller, callees)| {
            callees.into_iter().map(move |(callee, counts)| {
                let caller = caller.clone();
                (TrafficEdge { callee, caller }, counts)
            })
        });
        edges.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_test_edge(caller: &str, version: &str) -> TrafficEdge {
        TrafficEdge {
            callee: TrafficCallee::new("pay.shop".parse().unwrap(), version, "us"),
            caller: TrafficCaller::Account("shop".parse().unwrap(), caller.parse().unwrap()),
        }
    }

    #[test]
    fn counts_are_drained_once_per_region() {
        let (us, ap): (RegionId, RegionId) = ("us".parse().unwrap(), "ap".parse().unwrap());
        let (mut outbox, mut counts) = (PeerTrafficOutbox::default(), RequestStats::default());
        counts.times.add_to_bucket(100, 3);
        outbox.add(us.clone(), &build_test_edge("web", "v1"), &counts);
        outbox.add(us.clone(), &build_test_edge("web", "v1"), &counts);
        assert!(outbox.take(&ap).is_empty());
        let drained = outbox.take(&us);
        assert_eq!((drained.len(), drained[0].1.requests()), (1, 6));
        assert!(outbox.take(&us).is_empty());
    }

    #[test]
    fn caller_with_many_versions_does_not_crowd_out_others() {
        let (us, mut outbox): (RegionId, _) = ("us".parse().unwrap(), PeerTrafficOutbox::default());
        for at in 0..EDGES_MAX {
            outbox.add(
                us.clone(),
                &build_test_edge("thief", &at.to_string()),
                &RequestStats::default(),
            );
        }
        outbox.add(us.clone(), &build_test_edge("web", "v1"), &RequestStats::default());
        let drained = outbox.take(&us);
        assert_eq!(drained.len(), CALLEES_PER_CALLER + 1);
        assert!(drained.iter().any(|(edge, _)| edge.caller.to_string() == "shop/web"));
    }
}
