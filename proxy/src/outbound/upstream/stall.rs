//! Tells the requests that wait for an endpoint that its application hangs. Failover by itself moves only new requests.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use tokio::{sync::Notify, time::Instant};

/// Whether an endpoint of a route is ejected or diverted because it does not respond.
#[derive(Debug, Default)]
pub(crate) struct StallSignal {
    /// How long a request waits for the stalled endpoint, in milliseconds. 0 if it is not stalled.
    timeout_ms: AtomicU64,
    stalled: Notify,
}

impl StallSignal {
    /// `None` ends the stall.
    pub(crate) fn set_timeout(&self, timeout: Option<Duration>) {
        let timeout_ms = timeout.map_or(0, |timeout| u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX));
        if self.timeout_ms.swap(timeout_ms, Ordering::SeqCst) == 0 && timeout_ms > 0 {
            self.stalled.notify_waiters();
        }
    }

    pub(crate) fn timeout(&self) -> Option<Duration> {
        Some(Duration::from_millis(self.timeout_ms.load(Ordering::SeqCst))).filter(|timeout| !timeout.is_zero())
    }

    /// Returns once the endpoint is stalled and its timeout has passed since `began`. Starts no timer before the stall.
    pub(crate) async fn timed_out(&self, began: Instant) {
        loop {
            let stalled = self.stalled.notified();
            match self.timeout() {
                None => stalled.await,
                Some(timeout) if began.elapsed() >= timeout => return,
                // Boxed, because this future is part of every request.
                Some(timeout) => Box::pin(tokio::time::sleep_until(began + timeout)).await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use mesh::runtime::clock;
    use tokio::time::timeout;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn request_times_out_only_while_its_endpoint_is_stalled() {
        let signal = StallSignal::default();
        let mut old = pin!(signal.timed_out(clock::now()));
        assert!(timeout(SECOND * 3600, &mut old).await.is_err());
        signal.set_timeout(Some(SECOND * 2));
        assert!(timeout(SECOND, old).await.is_ok());

        let mut probe = pin!(signal.timed_out(clock::now()));
        assert!(timeout(SECOND, &mut probe).await.is_err());
        signal.set_timeout(None);
        assert!(timeout(SECOND * 3600, probe).await.is_err());
    }
}
