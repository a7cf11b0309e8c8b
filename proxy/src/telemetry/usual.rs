//! What is usual for the responses of one service: which kinds of requests complete promptly, and how long a client has to
//! wait before its cancellation is a failure. Requests use only atomics.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use mesh::{
    route::outcome::RequestKind,
    traffic::{ABANDONED_MIN, LatencyHistory, RequestStats},
};
use parking_lot::Mutex;

const KIND_SLOTS: usize = 64;
/// A kind may be in this many slots. If all are taken, it replaces the one that expires first.
const KIND_PROBES: usize = 8;
/// A call that takes longer may be a stream.
const PROMPT_MAX: Duration = Duration::from_millis(1_500);
const KIND_RETENTION: Duration = Duration::from_secs(600);
const EXPIRY_MASK: u64 = u32::MAX as u64;
/// A port only receives if one in four of its latest clients expects no response.
const IDLE_CLIENTS_PER_SENDER: u8 = 3;
const IDLE_CLIENTS_MAX: u8 = 30;

/// Whether a TCP port responds or only receives. A client that idles before it closes looks like one that gives up, so
/// the other clients decide which it was.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PortHistory {
    pub(super) has_responded: bool,
    /// How many more clients may leave late, and count as idle.
    idle_clients_left: u8,
}

impl PortHistory {
    pub(super) fn only_receives(self) -> bool {
        !self.has_responded && self.idle_clients_left > 0
    }

    /// Records a connection that got no response, and did not count as failed.
    pub(super) fn record_unanswered(&mut self, has_left_late: bool) {
        self.idle_clients_left = match has_left_late {
            true => self.idle_clients_left.saturating_sub(1),
            false => (self.idle_clients_left + IDLE_CLIENTS_PER_SENDER).min(IDLE_CLIENTS_MAX),
        };
    }
}

/// Shared by all outbound edges of a service, or by all inbound ones.
#[derive(Debug)]
pub(super) struct UsualResponses {
    /// Each slot holds the hash of a kind in its upper half, and the second at which it expires in its lower half.
    prompt_kinds: [AtomicU64; KIND_SLOTS],
    /// Locked only by reports.
    latencies: Mutex<LatencyHistory>,
    abandoned_after_ms: AtomicU64,
    overdue_after_ms: AtomicU64,
    pub(super) ports: Mutex<BTreeMap<u16, PortHistory>>,
}

impl Default for UsualResponses {
    fn default() -> Self {
        Self {
            prompt_kinds: std::array::from_fn(|_| AtomicU64::new(0)),
            latencies: Mutex::default(),
            abandoned_after_ms: AtomicU64::new(ABANDONED_MIN.as_millis() as u64),
            overdue_after_ms: AtomicU64::new(u64::MAX),
            ports: Mutex::default(),
        }
    }
}

impl UsualResponses {
    /// The slots in which a kind may be, with their values.
    fn probe(&self, hash: u64) -> impl Iterator<Item = (&AtomicU64, u64)> {
        let first = (hash >> 48) as usize;
        let slots = (first..first + KIND_PROBES).map(|at| &self.prompt_kinds[at % KIND_SLOTS]);
        slots.map(|slot| (slot, slot.load(Ordering::Relaxed)))
    }

    /// Records a complete response of unknown length. If two threads take the same slot, a later call repairs the loss.
    pub(super) fn record_success(&self, kind: RequestKind, began: Duration, duration: Duration) {
        if duration > PROMPT_MAX {
            return;
        }
        let hash = kind.to_bits() & !EXPIRY_MASK;
        let entry = hash | ((began + KIND_RETENTION).as_secs() & EXPIRY_MASK);
        let known = self.probe(hash).find(|(_, value)| value & !EXPIRY_MASK == hash);
        let chosen = known.or_else(|| self.probe(hash).min_by_key(|(_, value)| value & EXPIRY_MASK));
        if let Some((slot, _)) = chosen.filter(|(_, value)| *value != entry) {
            slot.store(entry, Ordering::Relaxed);
        }
    }

    /// Whether a request of this kind has recently completed promptly.
    pub(super) fn is_prompt(&self, kind: RequestKind, now: Duration) -> bool {
        let hash = kind.to_bits() & !EXPIRY_MASK;
        self.probe(hash)
            .any(|(_, value)| value & !EXPIRY_MASK == hash && value & EXPIRY_MASK > now.as_secs())
    }

    /// Learns from the requests of one report.
    pub(super) fn record_report(&self, counts: &RequestStats) {
        let mut latencies = self.latencies.lock();
        latencies.record(counts);
        self.abandoned_after_ms
            .store(latencies.abandoned_after().as_millis() as u64, Ordering::Relaxed);
    }

    pub(super) fn set_overdue_limit(&self, limit: Duration) {
        self.overdue_after_ms.store(limit.as_millis() as u64, Ordering::Relaxed);
    }

    /// Whether a client that left after `waited` had waited clearly longer than usual. The overdue limit matters for
    /// streams, which last much longer than they take to start.
    pub(super) fn is_abandoned(&self, waited: Duration) -> bool {
        let limits = [&self.abandoned_after_ms, &self.overdue_after_ms];
        limits
            .iter()
            .any(|ms| waited >= Duration::from_millis(ms.load(Ordering::Relaxed)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_only_receives_while_clients_keep_showing_it() {
        for (senders, idle_clients) in [(0, 0), (1, 3), (1_000, 30)] {
            let mut port = PortHistory::default();
            (0..senders).for_each(|_| port.record_unanswered(false));
            for _ in 0..idle_clients {
                assert!(port.only_receives(), "{senders}");
                port.record_unanswered(true);
            }
            assert!(!port.only_receives(), "{senders}");
        }
    }

    #[test]
    fn kind_is_prompt_for_a_while_after_a_fast_success() {
        let (usual, now) = (UsualResponses::default(), Duration::ZERO);
        let kind = |path: &str| RequestKind::new("POST", path);
        usual.record_success(kind("/pay.Pay/Watch"), now, PROMPT_MAX * 2);
        assert!(!usual.is_prompt(kind("/pay.Pay/Watch"), now));
        for path in (1..=300).map(|at| format!("/pay.Pay/{}", "x".repeat(at))) {
            usual.record_success(kind(&path), now, PROMPT_MAX);
            assert!(usual.is_prompt(kind(&path), now), "{path}");
        }
        assert!(!usual.is_prompt(kind(&format!("/pay.Pay/{}", "x".repeat(300))), KIND_RETENTION));
    }
}
