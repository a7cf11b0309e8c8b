//! Graceful shutdown in four steps: become unready, stop accepting, drain until a deadline, and close the rest.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio_util::{
    sync::CancellationToken,
    task::{TaskTracker, task_tracker::TaskTrackerToken},
};

#[doc(hidden)]
pub use crate::compat::runtime_shutdown::*;

/// A shutdown signal, shared by all clones.
#[derive(Clone, Debug, Default)]
pub struct Shutdown {
    token: CancellationToken,
}

impl Shutdown {
    /// Starts shutdown. Idempotent.
    pub fn trigger(&self) {
        self.token.cancel();
    }

    /// Waits until shutdown is triggered. Cancel-safe.
    pub async fn triggered(&self) {
        self.token.cancelled().await;
    }

    /// Runs `work` until it completes or shutdown is triggered. Returns `None` on shutdown, which drops `work`.
    pub fn run_until_triggered<F: Future>(&self, work: F) -> impl Future<Output = Option<F::Output>> {
        self.token.run_until_cancelled(work)
    }

    /// Whether shutdown has been triggered.
    #[must_use]
    pub fn is_triggered(&self) -> bool {
        self.token.is_cancelled()
    }

    /// Creates a signal that is triggered with this one, and can also be triggered independently.
    #[must_use]
    pub fn child(&self) -> Self {
        Self {
            token: self.token.child_token(),
        }
    }
}

/// Tracks in-flight work, so that shutdown can wait for it.
#[derive(Clone, Debug, Default)]
pub struct DrainTracker {
    /// A leaf lock.
    tracker: Arc<Mutex<TaskTracker>>,
}

impl DrainTracker {
    /// Registers one unit of work. Drop the guard when it is done.
    #[must_use]
    pub fn guard(&self) -> DrainGuard {
        DrainGuard {
            _token: self.tracker.lock().token(),
        }
    }

    /// Returns the number of live guards.
    #[must_use]
    pub fn count(&self) -> usize {
        self.tracker.lock().len()
    }

    /// Waits up to `deadline` for all guards to be dropped. Returns how many remain.
    pub async fn finish(&self, deadline: Duration) -> usize {
        let tracker = self.tracker.lock().clone();
        tracker.close();
        // The timeout error is ignored: the caller sees that guards remain from the returned count.
        let _ = tokio::time::timeout(deadline, tracker.wait()).await;
        tracker.len()
    }

    /// Stops counting the guards that exist now.
    pub(super) fn abandon_current(&self) {
        *self.tracker.lock() = TaskTracker::new();
    }
}

/// Delays the end of a drain until dropped.
#[derive(Debug)]
pub struct DrainGuard {
    _token: TaskTrackerToken,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn drain_waits_for_guards_until_deadline() {
        let drain = DrainTracker::default();
        let guard = drain.guard();
        assert_eq!(drain.finish(Duration::from_secs(5)).await, 1);
        drop(guard);
        assert_eq!(drain.finish(Duration::from_secs(5)).await, 0);
    }
}
