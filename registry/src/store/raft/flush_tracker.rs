//! Lets the leader flush an entry in parallel with replicating it. No entry is applied, acknowledged or advertised as
//! committed before it is durable on the leader.
//!
//! The leader reports its appends to openraft as written immediately. On its own that is unsafe: openraft would commit
//! after one follower's flush, and a power loss on the leader would leave the entry on a minority. So the state machine
//! and the commit index sent to followers both wait for the local flush, and a premature commit is never observable.
//!
//! Followers still acknowledge an append only after flushing it.

use tokio::sync::watch;

use crate::store::raft::type_config::LogId;

#[derive(Clone, Copy, Debug, Default)]
struct FlushProgress {
    /// The last entry reported to openraft as written before its flush.
    reported: Option<LogId>,
    /// The last reported entry that has been flushed.
    durable: Option<LogId>,
    /// A flush failed after its entries were reported as written.
    failed: bool,
}

impl FlushProgress {
    fn is_durable(&self, entry: LogId) -> bool {
        Some(entry) > self.reported || Some(entry) <= self.durable
    }
}

/// Tracks the leader's pending flushes. The log store updates it; replication and the state machine wait on it.
#[derive(Debug, Default)]
pub(crate) struct FlushTracker(watch::Sender<FlushProgress>);

/// A disk write failed, so the entry will never be durable on this node.
#[derive(Debug, thiserror::Error)]
#[error("writing to the log failed; restart this node")]
pub(crate) struct FlushError;

impl FlushTracker {
    /// Records that entries through `upto` were reported as written but are not yet flushed.
    pub(super) fn mark_reported(&self, upto: LogId) {
        self.0.send_modify(|marks| marks.reported = Some(upto));
    }

    pub(super) fn mark_durable(&self, upto: LogId) {
        self.0.send_modify(|marks| marks.durable = Some(upto));
    }

    pub(super) fn mark_failed(&self) {
        self.0.send_modify(|marks| marks.failed = true);
    }

    pub(super) fn has_failed(&self) -> bool {
        self.0.borrow().failed
    }

    pub(crate) async fn wait_durable(&self, entry: LogId) -> Result<(), FlushError> {
        let mut marks = self.0.subscribe();
        let reached = marks.wait_for(|marks| marks.failed || marks.is_durable(entry)).await;
        // The channel cannot close, because `self` owns the sender.
        let is_durable = reached.is_ok_and(|marks| marks.is_durable(entry));
        if is_durable { Ok(()) } else { Err(FlushError) }
    }

    /// Caps `committed` at the last entry known to be durable on this node.
    pub(crate) fn clamp_to_durable(&self, committed: Option<LogId>) -> Option<LogId> {
        let marks = *self.0.borrow();
        match committed {
            Some(entry) if !marks.is_durable(entry) => marks.durable,
            committed => committed,
        }
    }
}

#[cfg(test)]
mod tests {
    use openraft::CommittedLeaderId;
    use std::time::Duration;

    use super::*;

    fn build_log_id(term: u64, index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(term, 1), index)
    }

    #[tokio::test(start_paused = true)]
    async fn waits_only_for_entries_reported_before_flush() {
        let ahead = FlushTracker::default();
        ahead
            .wait_durable(build_log_id(1, 4))
            .await
            .expect("a follower's entry is durable when it counts");
        ahead.mark_reported(build_log_id(2, 7));
        let waiting = tokio::time::timeout(Duration::from_secs(1), ahead.wait_durable(build_log_id(2, 6)));
        assert!(waiting.await.is_err(), "flush is pending");
        assert_eq!(ahead.clamp_to_durable(Some(build_log_id(2, 6))), None);
        ahead.mark_durable(build_log_id(2, 6));
        ahead.wait_durable(build_log_id(2, 6)).await.expect("durable");
        assert_eq!(
            ahead.clamp_to_durable(Some(build_log_id(2, 7))),
            Some(build_log_id(2, 6))
        );
        assert_eq!(
            ahead.clamp_to_durable(Some(build_log_id(2, 5))),
            Some(build_log_id(2, 5))
        );
        ahead.wait_durable(build_log_id(3, 8)).await.expect("another leader's");
        ahead.mark_failed();
        assert!(ahead.has_failed());
        assert!(ahead.wait_durable(build_log_id(2, 7)).await.is_err());
        ahead
            .wait_durable(build_log_id(2, 6))
            .await
            .expect("that one is durable");
    }
}
