//! Counts retries by their cause.

use mesh::ops::MetricsRegistry;
use metrics::Counter;

use crate::outbound::upstream::outcome::AttemptError;

/// Retry counters, by why the previous attempt failed.
pub(crate) struct RetryCounters([Counter; 6]);

impl RetryCounters {
    pub(crate) fn new(metrics: &MetricsRegistry) -> Self {
        let help = "retries, by why the previous attempt failed";
        let reasons = [
            "status",
            "unreachable",
            "broken-off",
            "silent",
            "timed-out",
            "fault-injected",
        ];
        Self(reasons.map(|reason| metrics.counter("isthmus_outbound_retries_total", help, &[("reason", reason)])))
    }

    /// Returns the retry counter for the previous attempt's error. `None` means that the attempt got a response with a
    /// retriable status.
    pub(crate) fn for_error(&self, failed: Option<&AttemptError>) -> &Counter {
        let [status, unreachable, broken_off, silent, timed_out, injected] = &self.0;
        let Some(failed) = failed else { return status };
        match failed {
            AttemptError::Unprocessed(_) | AttemptError::Refused(_) => unreachable,
            AttemptError::Reset(_) | AttemptError::ConnectionLost(_) => broken_off,
            AttemptError::ClientDisconnected | AttemptError::Malformed(_) => broken_off,
            AttemptError::HeadersTooLarge | AttemptError::BadResponse(_) => broken_off,
            AttemptError::Unresponsive(_) => silent,
            AttemptError::PerTryTimeout(_) | AttemptError::TimedOut(_) => timed_out,
            AttemptError::Injected(_) => injected,
        }
    }
}
