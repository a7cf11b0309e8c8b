//! Foreign trust domains and the state of their bundle endpoints. Deterministic, no I/O.

use std::time::Duration;

use mesh::{
    identity::{SpiffeId, TrustBundle},
    model::{ForeignTrustDomain, Revision, Timestamp},
};
use serde::{Deserialize, Serialize};

/// Several polls per refresh hint, so that a failed one does not miss a new key.
const POLLS_PER_HINT: u32 = 4;
/// Bounds how long a withdrawn key stays trusted, whatever the hint.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(300);
/// Error texts can quote the remote server.
const ERROR_CHARS_MAX: usize = 512;

/// Where a trust domain publishes its bundle, and how that server is verified.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BundleEndpoint {
    pub url: String,
    /// The server's ID for the profile `https_spiffe`; `None` for `https_web`.
    pub spiffe_id: Option<SpiffeId>,
    /// DER roots for `https_web`. Empty for those of the system.
    pub web_roots: Vec<Vec<u8>>,
}

/// A foreign trust domain as stored in the catalog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrustDomainRecord {
    pub domain: ForeignTrustDomain,
    pub endpoint: BundleEndpoint,
    /// The last successful fetch.
    pub fetched_at: Timestamp,
    pub attempted_at: Timestamp,
    /// Why the last attempt failed. Empty if it succeeded.
    pub error: String,
    /// When the record was written. In a command, that of the record which it replaces, or 0 for a new one.
    pub revision: Revision,
}

impl TrustDomainRecord {
    fn poll_interval(&self) -> Duration {
        (self.domain.bundle.refresh_hint() / POLLS_PER_HINT).min(POLL_INTERVAL_MAX)
    }

    /// Whether to poll now. An attempt far in the future, from a wrong clock, does not hold up polling.
    pub(crate) fn is_due(&self, now: Timestamp) -> bool {
        Duration::from_millis(now.0.abs_diff(self.attempted_at.0)) >= self.poll_interval()
    }

    pub(crate) fn is_stale(&self, now: Timestamp) -> bool {
        now.since(self.fetched_at) > self.poll_interval() * POLLS_PER_HINT
    }

    /// The record after a poll. An error or an older bundle keeps the stored one.
    pub(crate) fn after_poll(&self, fetched: Result<TrustBundle, String>, now: Timestamp) -> Self {
        let (mut next, stored) = (self.clone(), self.domain.bundle.sequence());
        next.attempted_at = now;
        match fetched {
            // A bundle without a sequence number has 0, and then the latest fetch wins.
            Ok(bundle) if (1..stored).contains(&bundle.sequence()) => {
                next.error = format!(
                    "spiffe_sequence went back from {stored} to {}; to accept that, remove the trust domain and add it again",
                    bundle.sequence()
                );
            }
            Ok(bundle) => (next.domain.bundle, next.fetched_at, next.error) = (bundle, now, String::new()),
            Err(error) => next.error = error.chars().take(ERROR_CHARS_MAX).collect(),
        }
        next
    }
}
