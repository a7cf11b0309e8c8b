//! Tells a client that opens a TCP connection for each call from one that keeps sessions. Only the first follows outcomes:
//! a trial or spillover would leave a pooled connection in another region for hours.

use std::{
    pin::pin,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use futures_util::future::maybe_done;
use mesh::traffic::AttemptOutcome;

/// A connection that is open this long after its first response is a session.
const SESSION_TIME_MIN: Duration = Duration::from_secs(10);

/// How long the answered connections of one route have lasted.
#[derive(Debug, Default)]
pub(crate) struct ConnectionLifetimes {
    has_short: AtomicBool,
    has_session: AtomicBool,
}

impl ConnectionLifetimes {
    pub(crate) fn are_short(&self) -> bool {
        self.has_short.load(Ordering::Relaxed) && !self.has_session.load(Ordering::Relaxed)
    }

    /// Runs a connection's relay, and the wait for its first response.
    pub(crate) async fn observe<T>(
        &self,
        relay: impl Future<Output = T>,
        response: impl Future<Output = AttemptOutcome>,
    ) -> T {
        let (mut relay, mut response) = (pin!(maybe_done(relay)), pin!(response));
        let outcome = tokio::select! {
            () = &mut relay => response.await,
            outcome = &mut response => outcome,
        };
        if outcome == AttemptOutcome::Succeeded {
            match tokio::time::timeout(SESSION_TIME_MIN, &mut relay).await {
                Ok(()) => self.has_short.store(true, Ordering::Relaxed),
                Err(_) => self.has_session.store(true, Ordering::Relaxed),
            }
        }
        relay.as_mut().await;
        relay.take_output().expect("the relay has ended")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_session_outweighs_all_short_connections() {
        use AttemptOutcome::{Abandoned, Ignored, Succeeded};
        let lifetimes = ConnectionLifetimes::default();
        for (seconds, outcome, are_short) in [
            (1, Ignored, false),
            (1, Succeeded, true),
            (60, Abandoned, true),
            (60, Succeeded, false),
            (1, Succeeded, false),
        ] {
            lifetimes
                .observe(tokio::time::sleep(Duration::from_secs(seconds)), async { outcome })
                .await;
            assert_eq!(lifetimes.are_short(), are_short, "{seconds} s, {outcome:?}");
        }
    }
}
