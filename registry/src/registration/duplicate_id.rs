//! Detects two proxies or gateways that share an ID and keep taking over each other's lease. Restarts and reconnects do
//! not count, because their old stream sends no heartbeats. Deterministic, no I/O.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use crate::store::catalog::LeaseHolderId;

/// This many takeovers from live streams within `DETECTION_WINDOW` indicate a duplicate ID.
const TAKEOVERS_MIN: usize = 3;
const DETECTION_WINDOW: Duration = Duration::from_secs(60);

/// An ID that several processes are using, with their addresses as seen by this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DuplicateAgentId {
    pub(crate) lessee: LeaseHolderId,
    pub(crate) addresses: BTreeSet<String>,
}

/// Tracks lease takeovers on one node to detect duplicate IDs. Clones share state.
#[derive(Clone, Debug, Default)]
pub(crate) struct DuplicateIdDetector {
    takeovers: Arc<Mutex<LeaseTakeoverHistory>>,
}

/// Recent takeovers of each lease: the time and the address of the displaced holder.
type LeaseTakeoverHistory = BTreeMap<LeaseHolderId, VecDeque<(Instant, String)>>;

impl DuplicateIdDetector {
    /// Records that a live stream lost its lease to another stream. Returns the duplicate ID when the takeover count
    /// first reaches the threshold.
    pub(crate) fn record_takeover(&self, lessee: &LeaseHolderId, from: &str, now: Instant) -> Option<DuplicateAgentId> {
        let mut taken = self.takeovers.lock();
        prune_old_takeovers(&mut taken, now);
        let times = taken.entry(lessee.clone()).or_default();
        times.push_back((now, from.to_owned()));
        if times.len() > TAKEOVERS_MIN {
            times.pop_front();
            return None;
        }
        detect_duplicate_id(lessee, times)
    }

    /// The IDs that several processes are currently using.
    pub(crate) fn list(&self, now: Instant) -> Vec<DuplicateAgentId> {
        let mut taken = self.takeovers.lock();
        prune_old_takeovers(&mut taken, now);
        let contests = taken
            .iter()
            .filter_map(|(lessee, times)| detect_duplicate_id(lessee, times));
        contests.collect()
    }
}

fn prune_old_takeovers(taken: &mut LeaseTakeoverHistory, now: Instant) {
    taken.retain(|_, times| {
        times.retain(|(at, _)| now.saturating_duration_since(*at) < DETECTION_WINDOW);
        !times.is_empty()
    });
}

fn detect_duplicate_id(lessee: &LeaseHolderId, times: &VecDeque<(Instant, String)>) -> Option<DuplicateAgentId> {
    (times.len() >= TAKEOVERS_MIN).then(|| DuplicateAgentId {
        lessee: lessee.clone(),
        addresses: times.iter().map(|(_, address)| address.clone()).collect(),
    })
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "any instant will do as the beginning")]
mod tests {
    use mesh::model::WorkloadId;

    use super::*;

    #[test]
    fn repeated_takeovers_are_reported_until_they_stop() {
        let lessee = |name| LeaseHolderId::Workload(WorkloadId::parse(name).expect("valid"));
        let (contests, start) = (DuplicateIdDetector::default(), Instant::now());
        let after = |seconds| start + Duration::from_secs(seconds);
        let (pay, cart) = (lessee("pay-1"), lessee("cart-1"));
        assert_eq!(
            contests.record_takeover(&pay, "10.0.0.1:15006", after(0)),
            None,
            "it came back"
        );
        assert_eq!(
            contests.record_takeover(&cart, "10.0.0.9:15006", after(1)),
            None,
            "another one did"
        );
        assert_eq!(contests.record_takeover(&pay, "10.0.0.2:15006", after(3)), None);
        let found = contests
            .record_takeover(&pay, "10.0.0.1:15006", after(6))
            .expect("a contest");
        assert_eq!(
            found.addresses.iter().collect::<Vec<_>>(),
            ["10.0.0.1:15006", "10.0.0.2:15006"]
        );
        assert_eq!(
            contests.record_takeover(&pay, "10.0.0.2:15006", after(9)),
            None,
            "already reported"
        );
        assert_eq!(contests.list(after(10)).len(), 1);
        assert!(contests.list(after(70)).is_empty(), "one of them has another id now");
    }
}
