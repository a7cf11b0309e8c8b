//! Repeats a write to the data directory, so that a disk that was briefly full does not keep outdated state.

use std::{io, time::Duration};

use tracing::{info, warn};

use super::format_error_chain;
use crate::runtime::ExponentialBackoff;

/// Initial and maximum backoff. A restart before the next attempt loads the outdated state.
const RETRY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(1));

/// Calls `save` until it succeeds, and logs only the first failure. Each call should write the latest state.
pub async fn retry_save<F: Future<Output = io::Result<()>>>(what: &str, mut save: impl FnMut() -> F) {
    let Err(error) = save().await else { return };
    warn!(error = %format_error_chain(&error), "{what} could not be saved; retrying");

    let mut backoff = ExponentialBackoff::new(RETRY.0, RETRY.1);
    loop {
        tokio::time::sleep(backoff.next_wait()).await;
        if save().await.is_ok() {
            return info!("saved {what}");
        }
    }
}
