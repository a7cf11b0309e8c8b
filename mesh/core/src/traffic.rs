//! Request statistics that can be summed across time, proxies, registry nodes and regions, and the records of tapped
//! requests. Deterministic, no I/O.

pub mod budget;
pub(crate) mod client_errors;
pub mod guard;
mod judge;
mod outcomes;
mod overdue;
#[doc(hidden)]
pub mod promotion;
mod result;
pub mod sight;
mod times;
pub mod verdict;
mod wire;

use std::{collections::BTreeMap, fmt, str::FromStr, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{
    model::{IdError, Namespace, ServiceAccount, ServiceName},
    spiffe::{SpiffeId, TrustDomain},
};

pub use outcomes::{FailureClass, TcpLoad, WaitingRequests, count_failed, count_total, success_percent};
pub use overdue::{ABANDONED_MIN, LatencyHistory, ResponseStartHistory};
pub use result::{AttemptOutcome, Reason, RequestResult};
pub use times::{BUCKET_COUNT, LatencyHistogram, bucket_index};
pub use wire::{decode_report, encode_report};

#[doc(hidden)]
pub use crate::compat::traffic::*;

/// The client of a request, as identified by its certificate.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum TrafficCaller {
    /// A service account in the local region.
    Account(Namespace, ServiceAccount),
    /// A workload in another region or, without a path, any clients of a trust domain. Reported only by the destination's proxy.
    Foreign(SpiffeId),
    /// A client without mutual TLS. Reported only by the destination's proxy.
    Plain,
}

impl TrafficCaller {
    /// The trust domain, if this stands for clients of it whose IDs are not recorded.
    #[must_use]
    pub fn aggregated_domain(&self) -> Option<TrustDomain> {
        match self {
            Self::Foreign(id) if id.path().is_empty() => Some(id.trust_domain()),
            _ => None,
        }
    }

    /// The caller's SPIFFE ID, if any. `own` is the local trust domain.
    #[must_use]
    pub fn id(&self, own: &TrustDomain) -> Option<SpiffeId> {
        match self {
            Self::Account(namespace, account) => Some(own.workload_id(namespace, account)),
            Self::Foreign(id) => Some(id.clone()),
            Self::Plain => None,
        }
    }
}

/// Formats as `shop/web` for a local account, a SPIFFE ID for a remote workload, or `none` without mutual TLS.
impl fmt::Display for TrafficCaller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Account(namespace, account) => write!(f, "{namespace}/{account}"),
            Self::Foreign(id) => id.fmt(f),
            Self::Plain => f.write_str("none"),
        }
    }
}

/// Parses the `Display` form, which both the CLI and the wire format use.
impl FromStr for TrafficCaller {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "none" {
            return Ok(Self::Plain);
        }
        if text.starts_with("spiffe://") {
            let id = SpiffeId::parse(text).map_err(|error| error.to_string())?;
            return Ok(Self::Foreign(id));
        }
        let Some((namespace, account)) = text.split_once('/') else {
            return Err(format!(
                "{text} is neither <namespace>/<service account> nor a SPIFFE ID; write none for a caller without mutual TLS"
            ));
        };
        let namespace = namespace.parse().map_err(|error: IdError| error.to_string())?;
        let account = account.parse().map_err(|error: IdError| error.to_string())?;
        Ok(Self::Account(namespace, account))
    }
}

/// The destination of a request: a service's endpoints with the same version and region.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TrafficCallee {
    pub service: ServiceName,
    /// The endpoints' `version` label; empty if unset.
    pub version: Box<str>,
    /// The endpoints' region; empty if no endpoint was found.
    pub region: Box<str>,
}

/// An edge of the service graph: one caller and one callee.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TrafficEdge {
    /// The destination. Declared first so that the derived ordering sorts by service.
    pub callee: TrafficCallee,
    pub caller: TrafficCaller,
}

/// Maximum distinct failure reasons. Proxies can report arbitrary ones; the excess is counted as `other`.
pub const REASONS_MAX: usize = 32;
const OTHER: &str = "other";

/// Latency, failure and retry counts for a set of requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestStats {
    /// Latency of all requests, including failed ones.
    pub times: LatencyHistogram,
    /// Failed requests by reason; see [`FailureClass`].
    pub failed: BTreeMap<Box<str>, u32>,
    /// Retries: attempts after the first. Not serialized with this struct; the storage format of service graph edges
    /// records them separately.
    #[serde(skip)]
    pub retries: u32,
    /// The requests that have no response yet. Sum it over proxies, but never over time. Not stored.
    #[serde(skip)]
    pub waiting: WaitingRequests,
    /// Requests that went elsewhere because these endpoints had no capacity for them. Not stored.
    #[serde(skip)]
    pub spilled: u32,
    /// The requests that did not fail, but got a [client error](RequestResult::is_client_error).
    #[serde(skip)]
    pub client_errors: u32,
    /// The requests that got a [redirect](RequestResult::is_redirect).
    #[doc(hidden)]
    #[serde(skip)]
    pub redirects: u32,
}

impl RequestStats {
    /// Number of finished requests.
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.times.count()
    }

    /// Number of failed requests.
    #[must_use]
    pub fn failures(&self) -> u64 {
        self.failed.values().map(|count| u64::from(*count)).sum()
    }

    /// Number of requests that violate an SLO: those slower than `limit`, or the failed ones if there is no limit.
    /// Includes those that are still waiting.
    #[must_use]
    pub fn slo_misses(&self, limit: Option<Duration>) -> u64 {
        let finished = match limit {
            // Clamp to the request count, because summed counters may have saturated.
            None => self.failures().min(self.requests()),
            Some(limit) => self.times.longer_than(limit),
        };
        finished + self.waiting.misses(limit)
    }

    /// Number of requests that are known to meet or violate an SLO: the denominator for [`Self::slo_misses`].
    #[must_use]
    pub fn slo_total(&self, limit: Option<Duration>) -> u64 {
        self.requests() + self.waiting.misses(limit)
    }

    /// Success rate from 0 to 1; 1 if there were no requests. To show a rate, use [`Self::success_percent`].
    #[must_use]
    pub fn success_rate(&self) -> f64 {
        self.success_percent().map_or(1.0, |percent| percent / 100.0)
    }

    /// The share of requests that succeeded, or `None` without requests.
    #[must_use]
    pub fn success_percent(&self) -> Option<f64> {
        success_percent(&self.outcomes())
    }

    pub fn merge(&mut self, other: &Self) {
        self.times.merge(&other.times);
        self.retries = self.retries.saturating_add(other.retries);
        self.spilled = self.spilled.saturating_add(other.spilled);
        self.client_errors = self.client_errors.saturating_add(other.client_errors);
        self.redirects = self.redirects.saturating_add(other.redirects);
        self.waiting.merge(&other.waiting);
        for (reason, count) in &other.failed {
            // Reserve one entry for `other`.
            let is_known = self.failed.len() < REASONS_MAX - 1 || self.failed.contains_key(reason);
            let reason = if is_known { reason.clone() } else { OTHER.into() };
            let sum = self.failed.entry(reason).or_default();
            *sum = sum.saturating_add(*count);
        }
    }
}

/// Statistics for all requests in one time bucket of a few seconds or a minute.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficBucket {
    /// How long ago this time bucket started.
    pub age: Duration,
    pub counts: RequestStats,
    /// Requests by destination region; the empty key means that no endpoint was found.
    pub regions: BTreeMap<Box<str>, u64>,
    /// Requests that failed, by service.
    pub failing: BTreeMap<Box<str>, u64>,
}

impl TrafficBucket {
    /// Adds the counts of `other`, keeping `age`.
    pub fn merge(&mut self, other: &Self) {
        self.counts.merge(&other.counts);
        for (own, others) in [(&mut self.regions, &other.regions), (&mut self.failing, &other.failing)] {
            for (name, requests) in others {
                *own.entry(name.clone()).or_default() += requests;
            }
        }
    }
}

#[cfg(test)]
mod tests;
