//! A region's only node has no member to tell it that its disk went back, and then reuses revisions. A subscriber that
//! first arrives with a revision from after the node's start may have it from the lost history, so it gets a snapshot.

use std::collections::HashMap;

use mesh::model::Revision;
use parking_lot::Mutex;

/// The subscribers of an earlier process are among the first to arrive.
const SUBSCRIBERS_MAX: usize = 20_000;
/// Longer than a kind and a workload ID.
const NAME_BYTES_MAX: usize = 128;

pub(super) struct RollbackDetector {
    started_at: Revision,
    /// The revision that each subscriber first arrived with. A leaf lock.
    arrivals: Mutex<HashMap<String, Revision>>,
}

impl RollbackDetector {
    pub(super) fn new(started_at: Revision) -> Self {
        let arrivals = Mutex::default();
        Self { started_at, arrivals }
    }

    pub(super) fn may_resume(&self, subscriber: &str, held: Revision) -> bool {
        let mut arrivals = self.arrivals.lock();
        if arrivals.len() < SUBSCRIBERS_MAX && subscriber.len() <= NAME_BYTES_MAX {
            arrivals.entry(subscriber.to_owned()).or_insert(held);
        }
        held <= self.started_at || arrivals.get(subscriber) != Some(&held)
    }
}
