//! When a subscriber gets its next update.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use mesh::runtime::clock;
use tokio::time::{Instant, Sleep};

/// Minimum interval between updates, so bursts are coalesced. Imperceptible to callers, but saves most of the work with
/// a thousand subscribers.
pub(super) const COALESCE_INTERVAL: Duration = Duration::from_millis(3);
/// How long to wait for this node to reach the subscriber's cursor before sending an older snapshot.
pub(super) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// A timer allocated on demand, since it is rarely needed.
#[derive(Debug, Default)]
pub(super) struct LazyTimer(Option<Pin<Box<Sleep>>>);

impl LazyTimer {
    pub(super) fn poll(&mut self, at: Instant, cx: &mut Context<'_>) -> Poll<()> {
        if clock::now() >= at {
            // Keep any armed timer; it is likely to be needed again.
            return Poll::Ready(());
        }
        let sleep = self.0.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(at)));
        if sleep.deadline() != at {
            sleep.as_mut().reset(at);
        }
        ready!(sleep.as_mut().poll(cx));
        self.0 = None;
        Poll::Ready(())
    }
}
