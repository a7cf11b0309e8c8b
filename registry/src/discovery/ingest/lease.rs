//! Decides when leases expire, both those with a stream on this node and orphaned ones. Never reports a lease early,
//! and proposes nothing. Deterministic, no I/O.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use mesh::model::NodeId;
use parking_lot::{Mutex, MutexGuard};

use crate::{registration::LostClients, store::catalog::LeaseHolderId};

/// How long to wait before proposing the same expiry again.
const REPROPOSE_AFTER: Duration = Duration::from_secs(5);

/// How many times longer a lease lasts while the node is overloaded.
const OVERLOAD_FACTOR: u32 = 12;
/// Fewer streams can all be those of one machine that has lost power.
const SILENT_STREAMS_MIN: usize = 3;

/// Identifies one attachment of a lease: its holder and epoch.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaseEpoch {
    pub lessee: LeaseHolderId,
    /// The lease's fencing token, assigned when its holder attached.
    pub epoch: u64,
}

/// Last heartbeat times of the leases on this node, shared by the streams and the expiry task. Clones share state.
#[derive(Clone, Debug, Default)]
pub struct LocalLeases {
    /// This lock is never held across an await.
    held: Arc<Mutex<LeaseHeartbeats>>,
    pub(super) lost_clients: Arc<LostClients>,
}

impl LocalLeases {
    pub(crate) fn reporting_to(lost_clients: Arc<LostClients>) -> Self {
        let held = Arc::default();
        Self { held, lost_clients }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, LeaseHeartbeats> {
        self.held.lock()
    }

    /// Records an attach or heartbeat. Ignored if the epoch is stale.
    pub fn renew(&self, term: &LeaseEpoch, now: Instant) {
        self.lock().renew(term, now);
    }

    /// Records that this node is too slow to admit or hear all agents, so that their silence says little.
    pub(crate) fn mark_overloaded(&self, now: Instant) {
        self.lock().overloaded_at = Some(now);
    }

    /// Makes each lease an orphan until its next heartbeat.
    pub(super) fn forget_all(&self) {
        self.lock().leases.clear();
    }

    /// Stops tracking a lease that ended or moved, unless a newer epoch is tracked.
    pub fn forget(&self, term: &LeaseEpoch) {
        self.lock().forget(term);
    }
}

/// The leases with streams on this node, and their last heartbeats.
#[derive(Debug, Default)]
pub(crate) struct LeaseHeartbeats {
    leases: BTreeMap<LeaseHolderId, TrackedLease>,
    overloaded_at: Option<Instant>,
    /// When all streams were last seen silent at once.
    unreachable_at: Option<Instant>,
}

#[derive(Debug)]
struct TrackedLease {
    epoch: u64,
    /// The expiry timer, which restarts at each heartbeat.
    timer: ExpiryTimer,
    /// The agent closed its stream, so its silence says nothing about the network.
    is_closed: bool,
}

/// Decides when to propose the expiry of a lease, and when to propose it again.
#[derive(Debug)]
struct ExpiryTimer {
    started: Instant,
    proposed: Option<Instant>,
}

impl ExpiryTimer {
    fn new(started: Instant) -> Self {
        Self {
            started,
            proposed: None,
        }
    }

    fn is_half_over(&self, timeout: Duration, now: Instant) -> bool {
        now.saturating_duration_since(self.started) >= timeout / 2
    }

    /// Whether `timeout` has passed. Returns true at most once per `REPROPOSE_AFTER`.
    fn take_due(&mut self, timeout: Duration, now: Instant) -> bool {
        let has_passed = |since, wait| now.saturating_duration_since(since) >= wait;
        let is_due =
            has_passed(self.started, timeout) && self.proposed.is_none_or(|at| has_passed(at, REPROPOSE_AFTER));
        if is_due {
            self.proposed = Some(now);
        }
        is_due
    }
}

impl LeaseHeartbeats {
    pub(crate) fn renew(&mut self, term: &LeaseEpoch, now: Instant) {
        let (epoch, timer) = (term.epoch, ExpiryTimer::new(now));
        let renewed = TrackedLease {
            epoch,
            timer,
            is_closed: false,
        };
        match self.leases.get_mut(&term.lessee) {
            Some(lease) if lease.epoch > epoch => {}
            Some(lease) => *lease = renewed,
            None => _ = self.leases.insert(term.lessee.clone(), renewed),
        }
    }

    pub(crate) fn forget(&mut self, term: &LeaseEpoch) {
        if self.leases.get(&term.lessee).is_some_and(|it| it.epoch <= term.epoch) {
            self.leases.remove(&term.lessee);
        }
    }

    /// Records the end of a stream. After a long silence, that is only a timeout.
    pub(super) fn record_close(&mut self, term: &LeaseEpoch, ttl: Duration, now: Instant) {
        if let Some(lease) = self.leases.get_mut(&term.lessee).filter(|it| it.epoch == term.epoch) {
            lease.is_closed = !lease.timer.is_half_over(ttl, now);
        }
    }

    /// Whether all streams fell silent together within the last `ttl`. The fault is then more likely this node's.
    pub(super) fn check_unreachable(&mut self, ttl: Duration, now: Instant) -> bool {
        let open = || self.leases.values().filter(|it| !it.is_closed);
        if open().all(|it| it.timer.is_half_over(ttl, now)) && open().count() >= SILENT_STREAMS_MIN {
            self.unreachable_at = Some(now);
        }
        self.unreachable_at
            .is_some_and(|at| now.saturating_duration_since(at) < ttl)
    }

    pub(crate) fn contains(&self, lessee: &LeaseHolderId) -> bool {
        self.leases.contains_key(lessee)
    }

    pub(crate) fn len(&self) -> usize {
        self.leases.len()
    }

    pub(crate) fn was_overloaded_within(&self, time: Duration, now: Instant) -> bool {
        self.overloaded_at
            .is_some_and(|at| now.saturating_duration_since(at) < time)
    }

    /// Lengthens `timeout` unless the node has been able to hear its agents for that long.
    pub(crate) fn allow_for_overload(&self, timeout: Duration, now: Instant) -> Duration {
        match self.was_overloaded_within(timeout, now) {
            true => timeout * OVERLOAD_FACTOR,
            false => timeout,
        }
    }

    /// Leases with no heartbeat for `ttl`. Each is returned again only after `REPROPOSE_AFTER`.
    pub(crate) fn take_expired(&mut self, ttl: Duration, now: Instant) -> Vec<LeaseEpoch> {
        let ttl = self.allow_for_overload(ttl, now);
        let due = self.leases.iter_mut().filter_map(|(lessee, lease)| {
            lease.timer.take_due(ttl, now).then(|| LeaseEpoch {
                lessee: lessee.clone(),
                epoch: lease.epoch,
            })
        });
        due.collect()
    }
}

/// A lease in the catalog and the node that it attached through.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LeaseWithNode {
    pub lease: LeaseEpoch,
    /// The node that held its stream when it attached.
    pub holder: NodeId,
}

/// Tracks how long leases have been without a live node.
#[derive(Debug, Default)]
pub(crate) struct OrphanedLeases {
    since: BTreeMap<LeaseEpoch, ExpiryTimer>,
    /// When an orphan last attached again.
    last_return: Option<Instant>,
}

impl OrphanedLeases {
    /// Returns the leases for which `orphan` has held for `timeout`. An agent that reattached in that time would have a
    /// new epoch. Returns none while orphans keep coming back: the others may be waiting for a busy node to admit them.
    pub(crate) fn take_expired(
        &mut self,
        leases: impl IntoIterator<Item = LeaseWithNode>,
        orphan: impl Fn(&LeaseWithNode) -> bool,
        timeout: Duration,
        now: Instant,
    ) -> Vec<LeaseEpoch> {
        let mut before = std::mem::take(&mut self.since);
        for known in leases {
            if orphan(&known) {
                let timer = before.remove(&known.lease).unwrap_or(ExpiryTimer::new(now));
                self.since.insert(known.lease, timer);
            } else if let Some((earlier, _)) = before.range(..&known.lease).next_back()
                && earlier.lessee == known.lease.lessee
            {
                self.last_return = Some(now);
            }
        }
        if self
            .last_return
            .is_some_and(|at| now.saturating_duration_since(at) < timeout / 2)
        {
            return Vec::new();
        }
        let due = self
            .since
            .iter_mut()
            .filter_map(|(lease, timer)| timer.take_due(timeout, now).then(|| lease.clone()));
        due.collect()
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "any instant will do as the beginning")]
mod tests {
    use mesh::model::WorkloadId;

    use super::*;

    const TTL: Duration = Duration::from_secs(10);

    fn build_lease_epoch(name: &str, epoch: u64) -> LeaseEpoch {
        LeaseEpoch {
            lessee: LeaseHolderId::Workload(WorkloadId::parse(name).expect("valid")),
            epoch,
        }
    }

    #[test]
    fn expired_lease_is_reported_once_per_retry_interval() {
        let (mut held, start) = (LeaseHeartbeats::default(), Instant::now());
        held.renew(&build_lease_epoch("pay-1", 1), start);
        assert!(
            held.take_expired(TTL, start + TTL - Duration::from_millis(1))
                .is_empty()
        );
        assert_eq!(held.take_expired(TTL, start + TTL), [build_lease_epoch("pay-1", 1)]);
        assert!(
            held.take_expired(TTL, start + TTL).is_empty(),
            "its expiry is on the way"
        );
        assert_eq!(
            held.take_expired(TTL, start + TTL + REPROPOSE_AFTER).len(),
            1,
            "it got lost"
        );
        held.forget(&build_lease_epoch("pay-1", 1));
        assert!(!held.contains(&build_lease_epoch("pay-1", 1).lessee));
    }

    #[test]
    fn node_is_unreachable_only_if_all_its_streams_are_silent() {
        let terms = ["a", "b", "c"].map(|name| build_lease_epoch(name, 1));
        for (heard_after, closed_after, expected) in [(0, 10, true), (0, 1, false), (8, 20, false)] {
            let (mut held, start) = (LeaseHeartbeats::default(), Instant::now());
            terms.iter().for_each(|term| held.renew(term, start));
            held.renew(&terms[0], start + Duration::from_secs(heard_after));
            held.record_close(&terms[0], TTL, start + Duration::from_secs(closed_after));
            assert_eq!(held.check_unreachable(TTL, start + TTL), expected);
        }
    }

    #[test]
    fn only_current_epoch_renews_a_lease() {
        let (mut held, start) = (LeaseHeartbeats::default(), Instant::now());
        held.renew(&build_lease_epoch("pay-1", 2), start);
        held.renew(&build_lease_epoch("pay-1", 1), start + TTL);
        assert_eq!(held.take_expired(TTL, start + TTL), [build_lease_epoch("pay-1", 2)]);
        held.renew(&build_lease_epoch("pay-1", 2), start + TTL);
        assert!(held.take_expired(TTL, start + TTL + REPROPOSE_AFTER).is_empty());
        held.forget(&build_lease_epoch("pay-1", 1));
        assert!(
            held.contains(&build_lease_epoch("pay-1", 2).lessee),
            "a stale epoch does not remove the lease"
        );
    }

    #[test]
    fn orphan_expires_after_timeout_and_reattach_resets_it() {
        let (mut orphans, start) = (OrphanedLeases::default(), Instant::now());
        let lease = |epoch| LeaseWithNode {
            lease: build_lease_epoch("pay-1", epoch),
            holder: NodeId(2),
        };
        let gone = |known: &LeaseWithNode| known.holder == NodeId(2);
        let mut ask = |epoch, after| orphans.take_expired([lease(epoch)], gone, TTL, start + after);
        assert!(ask(1, Duration::ZERO).is_empty());
        assert_eq!(ask(1, TTL), [build_lease_epoch("pay-1", 1)]);
        assert!(ask(1, TTL).is_empty(), "proposed already");
        assert!(ask(2, TTL).is_empty(), "it attached again: a new term");
        assert_eq!(ask(2, TTL * 2), [build_lease_epoch("pay-1", 2)]);
    }

    #[test]
    fn recovered_node_resets_orphan_timer() {
        let (mut orphans, start) = (OrphanedLeases::default(), Instant::now());
        let lease = || LeaseWithNode {
            lease: build_lease_epoch("pay-1", 1),
            holder: NodeId(2),
        };
        assert!(orphans.take_expired([lease()], |_| true, TTL, start).is_empty());
        assert!(orphans.take_expired([lease()], |_| false, TTL, start + TTL).is_empty());
        assert!(
            orphans.take_expired([lease()], |_| true, TTL, start + TTL).is_empty(),
            "the timer restarted"
        );
    }

    #[test]
    fn orphans_do_not_expire_while_others_return() {
        let (mut orphans, start) = (OrphanedLeases::default(), Instant::now());
        // One of 100 agents gets through each second, and the last never does.
        for second in 0..=104 {
            let lease = |at: u64| {
                let epoch = 1 + u64::from(at < second.min(99));
                LeaseWithNode {
                    lease: build_lease_epoch(&format!("pay-{at}"), epoch),
                    holder: NodeId(epoch),
                }
            };
            let due = orphans.take_expired(
                (0..100).map(lease),
                |it| it.holder == NodeId(1),
                TTL,
                start + Duration::from_secs(second),
            );
            assert_eq!(
                due,
                Vec::from_iter((second == 104).then(|| build_lease_epoch("pay-99", 1)))
            );
        }
    }

    #[test]
    fn overload_delays_expiry_but_not_forever() {
        for (overloaded_until, expected) in [(30, 40), (1_000, 120)] {
            let (leases, start) = (LocalLeases::default(), Instant::now());
            leases.renew(&build_lease_epoch("pay-1", 1), start);
            let expired_at = (0..200).find(|second| {
                leases.mark_overloaded(start + Duration::from_secs(overloaded_until.min(*second)));
                !leases
                    .lock()
                    .take_expired(TTL, start + Duration::from_secs(*second))
                    .is_empty()
            });
            assert_eq!(expired_at, Some(expected));
        }
    }
}
