//! The one definition of a failed request, as a client experiences it. Deterministic, no I/O.

use std::time::Duration;

use proto::admin::v1::RequestOutcomes;

use super::{LatencyHistogram, RequestStats, client_errors::ClientErrorRate};

/// The kind of a failure reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FailureClass {
    /// The application responded with an error or reset the request.
    Error,
    /// The mesh responded with 401 or 403.
    Denied,
    /// The mesh responded with 429.
    RateLimited,
    /// The mesh responded with a 5xx status, because it got no response from an application.
    Unavailable,
    /// The client disconnected before the response, after it had waited clearly longer than usual.
    Abandoned,
}

impl FailureClass {
    /// Classifies a key of [`RequestStats::failed`].
    #[must_use]
    pub fn from_reason(reason: &str) -> Self {
        match reason {
            "denied" => Self::Denied,
            "over-quota" | "over-limit" => Self::RateLimited,
            "unreachable" | "over-capacity" | "application-down" | "timed-out" | "unknown-service" | "no-backend"
            | "bad-request" => Self::Unavailable,
            "caller-left" => Self::Abandoned,
            _ => Self::Error,
        }
    }
}

/// The requests that have no response at one moment, and the streams that an evacuation affects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WaitingRequests {
    /// How long they have waited. The youngest are left out.
    pub ages: LatencyHistogram,
    /// How many have waited much longer than the service usually takes. They count as failed.
    pub overdue: u32,
    /// Only during a full evacuation: the TCP connections and long streams that are open to evacuated endpoints.
    pub open_streams: u32,
    /// Those that a drain has closed, and their clients have reopened elsewhere.
    pub reopened_streams: u32,
    pub tcp: TcpLoad,
}

/// The open TCP connections, which a pool may use for hours without opening another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
pub struct TcpLoad {
    pub connections: u32,
    /// In both directions, since the previous report.
    pub bytes_per_second: u32,
}

impl WaitingRequests {
    pub fn merge(&mut self, other: &Self) {
        self.ages.merge(&other.ages);
        self.overdue = self.overdue.saturating_add(other.overdue);
        self.open_streams = self.open_streams.saturating_add(other.open_streams);
        self.reopened_streams = self.reopened_streams.saturating_add(other.reopened_streams);
        self.tcp.connections = self.tcp.connections.saturating_add(other.tcp.connections);
        self.tcp.bytes_per_second = self.tcp.bytes_per_second.saturating_add(other.tcp.bytes_per_second);
    }

    /// How many are older than `limit`, or overdue if there is no limit.
    pub(super) fn misses(&self, limit: Option<Duration>) -> u64 {
        limit.map_or(self.overdue.into(), |limit| self.ages.longer_than(limit))
    }
}

impl RequestStats {
    /// Takes out the requests that failed for some reasons, which must be those of immediate responses.
    pub fn take_failures(&mut self, is_taken: impl Fn(&str) -> bool) -> Self {
        let mut taken = Self::default();
        (taken.failed, self.failed) = std::mem::take(&mut self.failed)
            .into_iter()
            .partition(|(reason, _)| is_taken(reason));
        taken.times = self.times.take_shortest(taken.failures());
        taken
    }

    /// Takes out what a policy, a rate limit or a quota refused. Any client can cause that, and the application never saw it.
    pub fn take_refusals(&mut self) -> Self {
        self.take_failures(|reason| {
            matches!(
                FailureClass::from_reason(reason),
                FailureClass::Denied | FailureClass::RateLimited
            )
        })
    }

    /// The requests that got a response which is no error of any kind.
    #[doc(hidden)]
    #[must_use]
    pub fn served(&self) -> u64 {
        self.requests()
            .saturating_sub(self.failures() + u64::from(self.client_errors))
    }

    /// The part of the client errors that exceeds the highest of the `usual` rates, if there clearly is one.
    #[doc(hidden)]
    pub fn excess_client_errors<'a>(&self, usual: impl Iterator<Item = &'a Self>) -> Option<f64> {
        self.client_error_rate()
            .excess_over(usual.map(Self::client_error_rate).reduce(ClientErrorRate::max)?)
    }

    pub(super) fn client_error_rate(&self) -> ClientErrorRate {
        ClientErrorRate {
            errors: self.client_errors.into(),
            responses: self.served() as f64 + f64::from(self.client_errors),
        }
    }

    /// Counts this part of the client errors as failures.
    #[doc(hidden)]
    pub fn fail_client_errors(&mut self, part: f64) {
        let failed = (f64::from(self.client_errors) * part).round() as u32;
        self.client_errors -= failed;
        self.failed.extend((failed > 0).then(|| ("unusual-4xx".into(), failed)));
    }

    /// Like [`Self::excess_client_errors`], for redirects.
    #[doc(hidden)]
    pub fn excess_redirects<'a>(&self, usual: impl Iterator<Item = &'a Self>) -> Option<f64> {
        self.redirect_rate()
            .excess_over(usual.map(Self::redirect_rate).reduce(ClientErrorRate::max)?)
    }

    pub(super) fn redirect_rate(&self) -> ClientErrorRate {
        ClientErrorRate {
            errors: self.redirects.into(),
            ..self.client_error_rate()
        }
    }

    /// Counts this part of the redirects as failures.
    #[doc(hidden)]
    pub fn fail_redirects(&mut self, part: f64) {
        let failed = (f64::from(self.redirects) * part).round() as u32;
        self.redirects -= failed;
        self.failed.extend((failed > 0).then(|| ("unusual-3xx".into(), failed)));
    }

    /// Counts the finished and the overdue requests by result.
    #[must_use]
    pub fn outcomes(&self) -> RequestOutcomes {
        let mut outcomes = RequestOutcomes {
            succeeded: self.requests().saturating_sub(self.failures()),
            waiting: self.waiting.overdue.into(),
            ..RequestOutcomes::default()
        };
        for (reason, count) in &self.failed {
            *match FailureClass::from_reason(reason) {
                FailureClass::Error => &mut outcomes.errors,
                FailureClass::Denied => &mut outcomes.denied,
                FailureClass::RateLimited => &mut outcomes.rate_limited,
                FailureClass::Unavailable => &mut outcomes.unavailable,
                FailureClass::Abandoned => &mut outcomes.abandoned,
            } += u64::from(*count);
        }
        outcomes
    }
}

/// The number of requests that did not succeed.
#[must_use]
pub fn count_failed(outcomes: &RequestOutcomes) -> u64 {
    let RequestOutcomes {
        succeeded: _,
        errors,
        denied,
        rate_limited,
        unavailable,
        abandoned,
        waiting,
    } = *outcomes;
    let counts = [errors, denied, rate_limited, unavailable, abandoned, waiting];
    counts.into_iter().fold(0, u64::saturating_add)
}

#[must_use]
pub fn count_total(outcomes: &RequestOutcomes) -> u64 {
    outcomes.succeeded.saturating_add(count_failed(outcomes))
}

/// The share of requests that succeeded, or `None` without requests.
#[must_use]
pub fn success_percent(outcomes: &RequestOutcomes) -> Option<f64> {
    let total = count_total(outcomes);
    (total > 0).then(|| 100.0 * outcomes.succeeded as f64 / total as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_abandoned_and_overdue_requests_are_failures() {
        let mut stats = RequestStats::default();
        assert_eq!(stats.success_percent(), None);
        (0..8).for_each(|_| stats.times.record(Duration::from_millis(5)));
        let reasons = ["500", "denied", "over-limit", "unreachable", "caller-left"];
        stats.failed = reasons.map(|reason| (reason.into(), 1)).into();
        for seconds in [1, 1, 9, 9] {
            stats.waiting.ages.record(Duration::from_secs(seconds));
        }
        stats.waiting.overdue = 2;
        let expected = RequestOutcomes {
            succeeded: 3,
            errors: 1,
            denied: 1,
            rate_limited: 1,
            unavailable: 1,
            abandoned: 1,
            waiting: 2,
        };
        assert_eq!((stats.outcomes(), stats.success_percent()), (expected, Some(30.0)));
        let limit = Some(Duration::from_millis(300));
        assert_eq!((stats.slo_misses(limit), stats.slo_total(limit)), (4, 12));
    }
}
