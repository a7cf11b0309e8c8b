//! Polling assertions: that a condition eventually becomes true, or stays true. They replace fixed sleeps.

use std::{fmt::Display, time::Duration};

use mesh::runtime::clock;

/// A generous timeout for a busy machine. Passing tests never wait this long.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(20);
/// Short enough to see a state that lasts for one of the daemons' one-second reports.
const POLL_MAX: Duration = Duration::from_millis(400);

/// The result of a polled condition: a `bool`, or a `Result` whose error describes what was observed.
pub trait ConditionResult {
    /// Returns what was observed if the condition is not met.
    fn failure_reason(self) -> Option<String>;
}

impl ConditionResult for bool {
    fn failure_reason(self) -> Option<String> {
        (!self).then(String::new)
    }
}

impl<E: Display> ConditionResult for Result<(), E> {
    fn failure_reason(self) -> Option<String> {
        self.err().map(|seen| format!(": {seen}"))
    }
}

/// Polls until `condition` is met. After [`TEST_TIMEOUT`], panics with `what` and the last observation.
pub async fn eventually<M: ConditionResult>(what: &str, condition: impl AsyncFnMut() -> M) {
    eventually_within(TEST_TIMEOUT, what, condition).await;
}

/// Like [`eventually`], with a custom timeout. Returns how long the wait took.
pub async fn eventually_within<M: ConditionResult>(
    test_timeout: Duration,
    what: &str,
    mut condition: impl AsyncFnMut() -> M,
) -> Duration {
    let begun = clock::now();
    loop {
        let polled = clock::now();
        let Some(seen) = condition().await.failure_reason() else {
            return begun.elapsed();
        };
        assert!(
            begun.elapsed() < test_timeout,
            "not within {test_timeout:?}: {what}{seen}"
        );
        // A condition that runs a command would otherwise take a whole core from the daemons that it waits for.
        tokio::time::sleep((polled.elapsed() * 2).clamp(POLL, POLL_MAX)).await;
    }
}

/// Polls `condition` for `span`, and panics with `what` if it is ever not met.
pub async fn assert_stays_true<M: ConditionResult>(span: Duration, what: &str, mut condition: impl AsyncFnMut() -> M) {
    let begun = clock::now();
    while begun.elapsed() < span {
        if let Some(seen) = condition().await.failure_reason() {
            panic!("did not hold for {span:?}: {what}{seen}");
        }
        tokio::time::sleep(POLL).await;
    }
}
