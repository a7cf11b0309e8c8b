//! Allows one stream per peer, resolving simultaneous dials, and tracks that stream's status.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mesh::{
    identity::RevocationId,
    model::{RegionId, Revision, Timestamp},
    ops::MetricsRegistry,
    runtime::Shutdown,
};
use parking_lot::Mutex;
use proto::federation::v1::{Digest, PeerMessage};
use tokio::sync::{mpsc, watch};

use super::{
    freshness::ObservedPeerStatus, meters::PeerStreamMetrics, revocations::LOST_MAX, round_trip::RoundTripWindow,
};

/// A stream with a message within this time counts as alive. Pings are sent every second.
const ALIVE_WINDOW: Duration = Duration::from_secs(3);

/// Status of the federation stream to a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerStatus {
    pub connected: bool,
    /// The shortest round trip of about the last 30 s.
    pub round_trip: Option<Duration>,
    /// When the peer's last message arrived.
    pub heard_at: Option<Timestamp>,
    /// The revision of this region's exports that the peer has committed.
    pub acknowledged: Revision,
    /// Why the last attempt or stream ended; empty while connected.
    pub last_error: String,
    /// The peer's software version; empty if unknown.
    pub version: String,
    /// How far the peer's clock is ahead of this node's, measured by the last ping.
    pub clock_ahead_ms: Option<i64>,
    /// False if any node of the peer runs an earlier release; `None` before its first digest.
    pub enforces_revocations: Option<bool>,
    /// Revocations that the peer keeps from before this region was restored.
    pub lost_revocations: Vec<RevocationId>,
}

/// The [`PeerStreamSlot`] of each peer.
pub(crate) struct PeerStreamSlots {
    table: Mutex<BTreeMap<RegionId, Arc<PeerStreamSlot>>>,
    metrics: MetricsRegistry,
}

impl PeerStreamSlots {
    pub(crate) fn new(metrics: &MetricsRegistry) -> Self {
        Self {
            table: Mutex::default(),
            metrics: metrics.clone(),
        }
    }

    /// Returns a peer's slot, creating it on first use.
    pub(crate) fn for_peer(&self, peer: &RegionId) -> Arc<PeerStreamSlot> {
        let new = || Arc::new(PeerStreamSlot::new(peer, &self.metrics));
        Arc::clone(self.table.lock().entry(peer.clone()).or_insert_with(new))
    }

    /// Drops the slots of regions that are no longer peers.
    pub(crate) fn retain(&self, is_peer: impl Fn(&RegionId) -> bool) {
        self.table.lock().retain(|peer, _| is_peer(peer));
    }
}

/// Holds the single active stream to a peer, with its status.
pub(crate) struct PeerStreamSlot {
    inner: Mutex<PeerStreamSlotState>,
    occupied: watch::Sender<bool>,
    pub(super) metrics: PeerStreamMetrics,
}

#[derive(Default)]
struct PeerStreamSlotState {
    status: PeerStatus,
    /// Outlives streams, so that reconnecting after a stall does not start from a slow sample.
    round_trips: RoundTripWindow,
    /// The stream that occupies the slot.
    active: Option<ActivePeerStream>,
    next: u64,
}

struct ActivePeerStream {
    number: u64,
    dialled_by: RegionId,
    stop: Shutdown,
    /// The stream's send queue, set after the handshake.
    out: Option<mpsc::Sender<PeerMessage>>,
}

/// A stream's claim on its peer's slot, released on drop.
pub(crate) struct PeerSlotGuard {
    slot: Arc<PeerStreamSlot>,
    number: u64,
    /// Triggered when another stream takes over the slot.
    pub(crate) stop: Shutdown,
}

impl PeerStreamSlot {
    fn new(peer: &RegionId, metrics: &MetricsRegistry) -> Self {
        Self {
            inner: Mutex::default(),
            occupied: watch::Sender::new(false),
            metrics: PeerStreamMetrics::new(metrics, &[("peer", peer.as_str())]),
        }
    }

    /// Claims the slot for a stream opened by `dialled_by`. The new stream replaces the old one, which is probably
    /// dead. Returns `None` only if the old one is alive and was dialed by the region with the smaller name while the
    /// new one was not.
    pub(crate) fn claim(
        self: &Arc<Self>,
        dialled_by: &RegionId,
        other_end: &RegionId,
        stop: &Shutdown,
        now: Timestamp,
    ) -> Option<PeerSlotGuard> {
        let mut inner = self.inner.lock();
        let is_alive = inner.status.heard_at.is_some_and(|at| now.since(at) < ALIVE_WINDOW);
        if let Some(active) = &inner.active {
            let smaller = dialled_by.min(other_end);
            if is_alive && active.dialled_by == *smaller && dialled_by != smaller {
                return None;
            }
            active.stop.trigger();
        }
        let (number, stop) = (inner.next, stop.child());
        inner.next += 1;
        inner.active = Some(ActivePeerStream {
            number,
            dialled_by: dialled_by.clone(),
            stop: stop.clone(),
            out: None,
        });
        drop(inner);
        self.occupied.send_replace(true);
        self.metrics.sessions.increment(1);
        let slot = Arc::clone(self);
        Some(PeerSlotGuard { slot, number, stop })
    }

    /// Watches whether a stream occupies the slot.
    pub(crate) fn watch_occupied(&self) -> watch::Receiver<bool> {
        self.occupied.subscribe()
    }

    /// The active stream's send queue, if its handshake is complete.
    pub(super) fn sender(&self) -> Option<mpsc::Sender<PeerMessage>> {
        self.inner.lock().active.as_ref()?.out.clone()
    }

    pub(crate) fn status(&self) -> PeerStatus {
        self.inner.lock().status.clone()
    }

    pub(crate) fn observed_status(&self) -> ObservedPeerStatus {
        let inner = self.inner.lock();
        ObservedPeerStatus {
            connected: inner.status.connected,
            round_trip: inner.status.round_trip,
            is_round_trip_settled: inner.round_trips.is_full(),
            heard_at: inner.status.heard_at,
        }
    }

    /// Records a dial error, unless a stream is active.
    pub(crate) fn record_dial_error(&self, error: &str) {
        let mut inner = self.inner.lock();
        if inner.active.is_none() {
            error.clone_into(&mut inner.status.last_error);
        }
    }
}

impl PeerSlotGuard {
    fn update_status(&self, change: impl FnOnce(&mut PeerStatus)) {
        let mut inner = self.slot.inner.lock();
        if inner.active.as_ref().is_some_and(|active| active.number == self.number) {
            change(&mut inner.status);
        }
    }

    pub(super) fn metrics(&self) -> &PeerStreamMetrics {
        &self.slot.metrics
    }

    /// Records a completed handshake.
    pub(crate) fn record_connected(&self, now: Timestamp, version: &str) {
        self.update_status(|status| {
            status.connected = true;
            status.version = version.chars().take(32).collect();
            status.heard_at = Some(now);
            status.last_error.clear();
        });
        self.slot.metrics.connected.set(1.0);
    }

    /// Publishes the send queue so that other tasks can use the stream.
    pub(super) fn publish_sender(&self, out: &mpsc::Sender<PeerMessage>) {
        let mut inner = self.slot.inner.lock();
        if let Some(active) = inner.active.as_mut().filter(|active| active.number == self.number) {
            active.out = Some(out.clone());
        }
    }

    pub(crate) fn record_message(&self, now: Timestamp) {
        self.update_status(|status| status.heard_at = Some(now));
    }

    pub(crate) fn record_round_trip(&self, sample: Duration) {
        let mut inner = self.slot.inner.lock();
        if inner.active.as_ref().is_some_and(|active| active.number == self.number) {
            inner.round_trips.record(sample);
            inner.status.round_trip = inner.round_trips.minimum();
            self.slot
                .metrics
                .round_trip
                .set(inner.round_trips.smoothed().as_secs_f64());
        }
    }

    /// Records how far the peer's clock is ahead of this node's.
    pub(crate) fn record_clock_skew(&self, ahead_ms: i64) {
        self.update_status(|status| status.clock_ahead_ms = Some(ahead_ms));
        #[expect(clippy::cast_precision_loss, reason = "a gauge")]
        self.slot.metrics.clock_ahead.set(ahead_ms as f64 / 1e3);
    }

    /// Records that the peer has committed our exports up to `revision`.
    pub(crate) fn record_ack(&self, revision: Revision) {
        self.update_status(|status| status.acknowledged = revision);
    }

    pub(super) fn record_revocation_status(&self, digest: &Digest) {
        let lost = digest.lost_revocations.iter().take(LOST_MAX);
        self.update_status(|status| {
            status.enforces_revocations = Some(digest.enforces_revocations);
            status.lost_revocations = lost.filter_map(|id| id.parse().ok()).collect();
        });
    }

    /// Marks the stream as closed, with the reason.
    pub(crate) fn record_closed(&self, error: &str) {
        self.update_status(|status| {
            status.connected = false;
            error.clone_into(&mut status.last_error);
        });
    }
}

impl Drop for PeerSlotGuard {
    fn drop(&mut self) {
        let mut inner = self.slot.inner.lock();
        if inner.active.as_ref().is_some_and(|active| active.number == self.number) {
            inner.active = None;
            inner.status.connected = false;
            drop(inner);
            self.slot.metrics.connected.set(0.0);
            self.slot.occupied.send_replace(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::catalog::testing::parse_region;

    #[test]
    fn stream_dialed_by_smaller_region_name_wins() {
        let (eu, us) = (parse_region("eu"), parse_region("us"));
        let now = Timestamp(10_000);
        // Each case: the first dialer, milliseconds since its last message, the second dialer, and whether the second
        // takes over.
        for (first, age, second, takes) in [
            (&eu, 0, &us, false),
            (&us, 0, &eu, true),
            (&eu, 0, &eu, true),
            (&us, 0, &us, true),
            (&eu, 3_000, &us, true),
        ] {
            let slots = PeerStreamSlots::new(&MetricsRegistry::default());
            let slot = slots.for_peer(&us);
            let other = |dialler: &RegionId| if *dialler == eu { us.clone() } else { eu.clone() };
            let stop = Shutdown::default();
            let old = slot.claim(first, &other(first), &stop, now).unwrap();
            old.record_connected(Timestamp(now.0 - age), "");
            let new = slot.claim(second, &other(second), &stop, now);
            assert_eq!(new.is_some(), takes, "{first} {age} {second}");
            assert_eq!(old.stop.is_triggered(), takes);
            drop(old);
            assert_eq!(
                *slot.watch_occupied().borrow(),
                takes,
                "dropping the old guard does not release the new stream's slot"
            );
            drop(new);
            assert!(!*slot.watch_occupied().borrow());
        }
    }

    #[test]
    fn replaced_stream_cannot_update_status() {
        let slots = PeerStreamSlots::new(&MetricsRegistry::default());
        let (slot, stop) = (slots.for_peer(&parse_region("us")), Shutdown::default());
        let old = slot
            .claim(&parse_region("us"), &parse_region("eu"), &stop, Timestamp(0))
            .unwrap();
        let new = slot
            .claim(&parse_region("us"), &parse_region("eu"), &stop, Timestamp(0))
            .unwrap();
        new.record_connected(Timestamp(5), "");
        old.record_closed("replaced");
        assert!(slot.status().connected && slot.status().last_error.is_empty());
    }
}
