//! A log of recent changes in the region, for `isthmus events`. Each node derives it from the catalog and the health
//! assessment and saves it locally, so all nodes agree except for gaps around restarts. Never blocks other tasks.

mod describe;
mod log;
mod saved;

use std::{sync::Arc, time::Duration};

use mesh::{
    model::{ServiceName, Timestamp},
    runtime::clock,
};
use parking_lot::Mutex;
use proto::admin::v1 as pb;

use self::log::{EventDetail, EventLog};
use crate::store::watch::{CatalogVersion, WatchHub};

/// Minimum interval between catalog comparisons. Changes that are undone within it produce no event.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Records catalog changes as events and answers queries about them.
pub(crate) struct EventRecorder {
    /// This lock is never held across an await.
    log: Mutex<EventLog>,
}

impl EventRecorder {
    /// Start of the period that the log covers.
    pub(crate) fn coverage_start(&self) -> Timestamp {
        self.log.lock().since
    }

    /// Events since `from`, oldest first. With `service`, only those that affect it or all services.
    pub(crate) fn list(&self, from: Timestamp, service: Option<&ServiceName>) -> Vec<pb::Event> {
        self.log.lock().list(from, service)
    }

    /// Records a change of a service's health.
    pub(crate) fn record_health_event(&self, kind: &'static str, service: &str, text: String, at: Timestamp) {
        let mut event = describe::new_event(kind, &service, EventDetail::Text(text), at);
        event.services.extend(ServiceName::parse(service));
        self.log.lock().put(event);
    }

    /// Records the changes that the hub publishes. Never returns.
    pub(crate) async fn watch_catalog(&self, hub: &WatchHub) {
        let mut moments = hub.watch_versions();
        let mut seen = Arc::clone(&moments.borrow_and_update());
        // Cannot fail while the hub is borrowed.
        while moments.changed().await.is_ok() {
            let next = Arc::clone(&moments.borrow_and_update());
            self.record_changes(&seen, &next);
            seen = next;
            tokio::time::sleep_until(clock::now() + POLL_INTERVAL).await;
        }
    }

    /// Records the events between two catalog versions.
    fn record_changes(&self, before: &CatalogVersion, after: &CatalogVersion) {
        let is_same_incarnation = before.state.incarnation() == after.state.incarnation();
        // Installing a snapshot produces no events.
        let Some(changes) = after.history.since(before.revision).filter(|_| is_same_incarnation) else {
            return;
        };
        // Skip entries that a restarted node applies again.
        let (incarnation, (seen_in, seen)) = (after.state.incarnation(), self.log.lock().cursor);
        let cursor = if seen_in == incarnation { seen } else { before.revision };
        let entries = changes.filter(|entry| entry.revision > cursor);
        let keys = entries.flat_map(|entry| entry.changes.iter().map(|change| (&change.key, entry.at)));
        let keys = keys.collect();
        let mut log = self.log.lock();
        log.cursor = (incarnation, cursor.max(after.revision));
        let mut events = describe::diff_events(&before.state, &after.state, keys);
        events.extend(describe::verdict_events(&before.state, &after.state, cursor));
        for event in events {
            log.put(event);
        }
    }
}

#[cfg(test)]
mod tests;
