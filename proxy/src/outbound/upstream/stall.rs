//! Tells the requests that wait for an endpoint that its application hangs. Failover by itself moves only new requests.

use std::sync::atomic::{AtomicBool, Ordering};

use mesh::route::outcome::{RequestKind, StallTimeouts};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

/// Whether an endpoint of a route is ejected or diverted, and which kinds of requests it does not respond to.
#[derive(Debug, Default)]
pub(crate) struct StallSignal {
    /// Whether `timeouts` has any, so that requests to a healthy endpoint take no lock.
    is_stalled: AtomicBool,
    /// It has served no request since it was ejected or its tier had a problem. Its application may be frozen.
    is_suspect: AtomicBool,
    /// A leaf lock.
    timeouts: Mutex<StallTimeouts>,
    changed: Notify,
}

impl StallSignal {
    /// `None` ends the stall.
    pub(crate) fn set_timeouts(&self, timeouts: Option<&StallTimeouts>) {
        self.is_stalled.store(timeouts.is_some(), Ordering::SeqCst);
        if let Some(timeouts) = timeouts {
            self.timeouts.lock().clone_from(timeouts);
            self.changed.notify_waiters();
        }
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.is_stalled.load(Ordering::SeqCst)
    }

    pub(crate) fn set_suspect(&self, is_suspect: bool) {
        self.is_suspect.store(is_suspect, Ordering::Relaxed);
    }

    pub(crate) fn is_suspect(&self) -> bool {
        self.is_suspect.load(Ordering::Relaxed)
    }

    /// Returns once the timeout for a kind of request has passed since `began`. That is checked whenever the timeouts are
    /// set, which happens several times per second during a stall.
    pub(crate) async fn timed_out(&self, kind: impl Fn() -> RequestKind, began: Instant) {
        loop {
            self.changed.notified().await;
            let timeout = self.timeouts.lock().get(kind());
            if self.is_stalled() && timeout.is_some_and(|timeout| began.elapsed() >= timeout) {
                return;
            }
        }
    }
}
