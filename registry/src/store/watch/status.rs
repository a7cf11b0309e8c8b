//! Tracks each subscriber's acknowledgments, lag and commit-to-apply latency.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use mesh::{
    model::{Cursor, Revision, Timestamp},
    ops::MetricsRegistry,
};
use parking_lot::Mutex;

use super::sidecars::{Mailbox, SidecarSubscriber};

use crate::metrics::metric_handles;

/// Maximum subscribers per node, unless it allows more connections. Each holds a stream and a few kilobytes.
const SUBSCRIBERS_MAX: usize = 10_000;
/// Maximum unacknowledged updates tracked per subscriber.
const UNACKED_MAX: usize = 256;

/// A subscriber's progress, as shown to operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubscriberStatus {
    /// The subscriber's self-reported name.
    pub name: String,
    /// The subscriber's software version; empty if not reported.
    pub version: String,
    /// The last revision that the subscriber has applied.
    pub acknowledged: Revision,
    /// Age of the oldest unacknowledged update; zero if there is none.
    pub lag: Duration,
}

/// Table of the subscribers of one node.
#[derive(Debug)]
pub struct SubscriberTable {
    /// The subscribers, by registration number. The lock guards nothing else.
    table: Mutex<BTreeMap<u64, Arc<SubscriberEntry>>>,
    next: AtomicU64,
    subscribers_max: AtomicUsize,
    /// The hub's newest revision.
    pub(super) revision: AtomicU64,
    pub(super) metrics: WatchMetrics,
}

metric_handles! {
    pub(super) struct WatchMetrics {
        revision: gauge("isthmus_registry_revision", "revision of the catalog on this node"),
        subscribers: gauge("isthmus_watch_subscribers", "open subscriptions on this node"),
        published: histogram("isthmus_watch_commit_to_published_seconds",
            "time from the proposal of a change to its publication on this node; compares the clocks of two nodes"),
        sent: histogram("isthmus_watch_commit_to_sent_seconds",
            "time from the proposal of a change until it is sent to a subscriber; compares the clocks of two nodes"),
        applied: histogram("isthmus_watch_commit_to_applied_seconds",
            "time from the proposal of a change until a subscriber applied it; compares the clocks of two machines"),
        cut: counter("isthmus_watch_cut_total",
            "subscriptions closed because the subscriber did not read an update in time"),
    }
}

#[derive(Debug, Default)]
struct SubscriberEntry {
    name: String,
    version: String,
    ignores_guardrails: AtomicBool,
    ignores_revocations: AtomicBool,
    /// Set for a sidecar, which does not hear of the revisions that do not concern it.
    mailbox: OnceLock<Arc<Mailbox>>,
    /// Each subscriber's progress has its own lock, because a thousand may be served concurrently.
    progress: Mutex<AckProgress>,
}

#[derive(Debug, Default)]
struct AckProgress {
    acknowledged: Revision,
    /// Updates sent but not yet acknowledged, oldest first.
    unacked: VecDeque<UnackedUpdate>,
}

#[derive(Debug)]
struct UnackedUpdate {
    revision: Revision,
    sent_at: Timestamp,
    /// Commit time of the update's oldest change.
    committed_at: Option<Timestamp>,
}

impl SubscriberTable {
    pub(super) fn new(metrics: &MetricsRegistry) -> Arc<Self> {
        Arc::new(Self {
            table: Mutex::default(),
            next: AtomicU64::new(1),
            subscribers_max: SUBSCRIBERS_MAX.into(),
            revision: AtomicU64::default(),
            metrics: WatchMetrics::new(metrics, &[]),
        })
    }

    pub(crate) fn make_room_for(&self, subscribers: usize) {
        self.subscribers_max.fetch_max(subscribers, Ordering::Relaxed);
    }

    /// The revision up to which a subscriber has applied all that concerns it.
    fn applied_revision(&self, row: &SubscriberEntry) -> Revision {
        let (newest, acknowledged) = (self.revision.load(Ordering::Acquire), row.progress.lock().acknowledged);
        match row.mailbox.get() {
            Some(mailbox) if mailbox.is_quiet_after(acknowledged) => acknowledged.max(Revision(newest)),
            _ => acknowledged,
        }
    }

    /// Counts a subscription that was closed because the subscriber stopped reading.
    pub fn count_slow_disconnect(&self) {
        self.metrics.cut.increment(1);
    }

    /// Registers a subscriber until the returned handle is dropped. Returns `None` at the subscriber limit.
    #[must_use]
    pub fn register(self: &Arc<Self>, name: &str, version: &str) -> Option<SubscriberRegistration> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let mut table = self.table.lock();
        if table.len() >= self.subscribers_max.load(Ordering::Relaxed) {
            return None;
        }
        let row = Arc::new(SubscriberEntry {
            // The name and version are only displayed, so they can be truncated.
            name: name.chars().take(128).collect(),
            version: version.chars().take(32).collect(),
            ..SubscriberEntry::default()
        });
        table.insert(id, Arc::clone(&row));
        self.metrics.subscribers.set(table.len() as f64);
        let subscribers = Arc::clone(self);
        Some(SubscriberRegistration { subscribers, id, row })
    }

    /// All subscribers, in registration order.
    #[must_use]
    pub fn list(&self, now: Timestamp) -> Vec<SubscriberStatus> {
        let table = self.table.lock();
        let rows = table.values().map(|row| SubscriberStatus {
            name: row.name.clone(),
            version: row.version.clone(),
            acknowledged: self.applied_revision(row),
            lag: row.progress.lock().lag(now),
        });
        rows.collect()
    }

    /// The names of the proxies whose release does not know guardrails.
    pub(crate) fn list_ignoring_guardrails(&self) -> Vec<String> {
        let table = self.table.lock();
        let rows = table
            .values()
            .filter(|row| row.ignores_guardrails.load(Ordering::Relaxed));
        rows.map(|row| row.name.clone()).collect()
    }

    /// Each proxy, with the revision up to which it enforces revocations. `None` if its release does not know them.
    pub(crate) fn list_revocation_progress(&self) -> Vec<(String, Option<Revision>)> {
        let table = self.table.lock();
        let proxies = table.values().filter(|row| row.name.starts_with("proxy/"));
        let progress = proxies.map(|row| {
            let enforces = !row.ignores_revocations.load(Ordering::Relaxed);
            (row.name.clone(), enforces.then(|| self.applied_revision(row)))
        });
        progress.collect()
    }

    /// The lag of the slowest subscriber.
    #[must_use]
    pub fn lag_max(&self, now: Timestamp) -> Duration {
        let table = self.table.lock();
        let lags = table.values().map(|row| row.progress.lock().lag(now));
        lags.max().unwrap_or_default()
    }
}

impl AckProgress {
    fn lag(&self, now: Timestamp) -> Duration {
        let oldest = self.unacked.iter().map(|awaited| now.since(awaited.sent_at)).max();
        oldest.unwrap_or_default()
    }
}

/// A subscriber's entry in the table.
#[derive(Debug)]
pub struct SubscriberRegistration {
    subscribers: Arc<SubscriberTable>,
    id: u64,
    row: Arc<SubscriberEntry>,
}

impl SubscriberRegistration {
    pub(crate) fn mark_as_sidecar(&self, subscriber: &SidecarSubscriber) {
        self.row.mailbox.get_or_init(|| subscriber.mailbox());
    }

    pub(crate) fn mark_ignoring_guardrails(&self) {
        self.row.ignores_guardrails.store(true, Ordering::Relaxed);
    }

    pub(crate) fn mark_ignoring_revocations(&self) {
        self.row.ignores_revocations.store(true, Ordering::Relaxed);
    }

    pub fn record_sent(&self, held: Cursor, sent_at: Timestamp, committed_at: Option<Timestamp>) {
        if let Some(committed_at) = committed_at {
            let latency = sent_at.since(committed_at);
            self.subscribers.metrics.sent.record(latency.as_secs_f64());
        }
        let mut progress = self.row.progress.lock();
        // A lower revision means that the catalog was restored, so earlier updates will never be acknowledged.
        let is_back = |last: &UnackedUpdate| last.revision > held.revision;
        if progress.unacked.back().is_some_and(is_back) {
            progress.unacked.clear();
        }
        if progress.unacked.len() < UNACKED_MAX {
            progress.unacked.push_back(UnackedUpdate {
                revision: held.revision,
                sent_at,
                committed_at,
            });
        }
    }

    /// Records that the subscriber applied everything up to revision `held`, at `applied_at` by its own clock.
    pub fn record_ack(&self, held: Cursor, applied_at: Timestamp) {
        let mut progress = self.row.progress.lock();
        let is_applied = |awaited: &UnackedUpdate| awaited.revision <= held.revision;
        let count = progress.unacked.partition_point(is_applied);
        // Record latency only for the newest update; earlier ones were applied at unknown times.
        let newest = progress.unacked.drain(..count).next_back();
        progress.acknowledged = held.revision;
        drop(progress);
        if let Some(committed_at) = newest.and_then(|newest| newest.committed_at) {
            let latency = applied_at.since(committed_at);
            self.subscribers.metrics.applied.record(latency.as_secs_f64());
        }
    }
}

impl Drop for SubscriberRegistration {
    fn drop(&mut self) {
        let mut table = self.subscribers.table.lock();
        table.remove(&self.id);
        self.subscribers.metrics.subscribers.set(table.len() as f64);
    }
}
