//! A client's local observations of endpoint and gateway health. Use [`NoObservations`] if there are none.
//! Deterministic, no I/O.

use std::{fmt, time::Duration};

use serde::Serialize;

use super::TierKey;
use crate::model::{EndpointId, GatewayId};

/// The health of an endpoint or gateway, as observed by the client.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum HealthState {
    /// No known problems.
    #[default]
    Up,
    /// In slow start: gets this fraction (0 to 1) of its weight, without reducing the health of its locality tier.
    Fresh(f64),
    /// Ejected because of data path failures.
    Out {
        /// Time until the next probe, or zero if one is due.
        left: Duration,
        /// The kind of failure that caused the ejection.
        fault: FailureKind,
    },
    /// Responding again, but kept in reserve for a hold period to damp flapping.
    Held {
        /// Time until the ramp-up starts.
        left: Duration,
    },
    /// Recovering: gets this fraction (0 to 1) of its weight.
    Ramp(f64),
}

impl HealthState {
    /// The one of two states that takes more traffic.
    pub(super) fn better(self, other: Self) -> Self {
        let weight = |state| match state {
            Self::Out { .. } => -1.0,
            Self::Held { .. } => 0.0,
            Self::Ramp(part) => part,
            Self::Fresh(_) | Self::Up => 1.0,
        };
        if weight(other) > weight(self) { other } else { self }
    }
}

/// A client's local health observations. By default, everything is up.
pub trait HealthObservations {
    /// Returns an endpoint's observed health.
    fn endpoint(&self, id: &EndpointId) -> HealthState {
        let _ = id;
        HealthState::Up
    }

    /// Returns a gateway's observed health.
    fn gateway(&self, id: &GatewayId) -> HealthState {
        let _ = id;
        HealthState::Up
    }

    /// Returns a recovering locality tier's total weight before it failed, so that the first endpoint to return does
    /// not get the whole tier's traffic. Zero if the tier is not recovering.
    fn steady_weight(&self, tier: &TierKey) -> f64 {
        let _ = tier;
        0.0
    }

    /// Returns how the outcomes of requests change a tier's share.
    fn steering(&self, tier: &TierKey) -> TierSteering {
        let _ = tier;
        TierSteering::default()
    }

    /// Whether the client needs a gateway to reach another cluster. Users outside the mesh do not.
    #[doc(hidden)]
    fn uses_gateways(&self) -> bool {
        true
    }
}

/// Reports every endpoint and gateway as up.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoObservations;

impl HealthObservations for NoObservations {}

impl<E: HealthObservations + ?Sized> HealthObservations for &E {
    fn endpoint(&self, id: &EndpointId) -> HealthState {
        (**self).endpoint(id)
    }

    fn gateway(&self, id: &GatewayId) -> HealthState {
        (**self).gateway(id)
    }

    fn steady_weight(&self, tier: &TierKey) -> f64 {
        (**self).steady_weight(tier)
    }

    fn steering(&self, tier: &TierKey) -> TierSteering {
        (**self).steering(tier)
    }

    fn uses_gateways(&self) -> bool {
        (**self).uses_gateways()
    }
}

/// Time since a fixed origin that the caller chooses.
pub type MonotonicTime = Duration;

/// A kind of failure that counts toward ejection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum FailureKind {
    /// Connecting failed: refused, timed out or wrong identity. One such failure ejects if there are alternatives.
    Connect,
    /// An open connection stopped responding or broke during a request.
    Lost,
    /// A 5xx response. Ejects after several in a row.
    Errors,
    /// A 502, 503 or 504 response, which can have its own threshold.
    Unavailable,
    /// Significantly more errors than the rest of its tier.
    ErrorRate,
    /// The application stopped responding while the rest of its tier did not.
    Stalled,
}

impl FailureKind {
    /// Returns a human-readable description.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Connect => "connecting failed",
            Self::Lost => "connections were lost",
            Self::Errors => "only error responses",
            Self::Unavailable => "only 502, 503 or 504 responses",
            Self::ErrorRate => "more errors than the other endpoints",
            Self::Stalled => "the application stopped responding",
        }
    }
}

/// How a tier or endpoint is degraded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DegradedCause {
    /// Server errors or resets.
    Errors,
    /// Responses arrive, but late.
    Slow,
    /// No responses arrive.
    Stalled,
}

impl DegradedCause {
    /// The value of the `cause` metric label.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Errors => "errors",
            Self::Slow => "slow",
            Self::Stalled => "stalled",
        }
    }
}

impl fmt::Display for DegradedCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Errors => "fails more requests than the alternatives",
            Self::Slow => "is slower than the alternatives",
            Self::Stalled => "has stopped responding",
        })
    }
}

/// How outcomes change a tier's share of the traffic.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct TierSteering {
    /// The fraction of all requests that the tier may take. Below 1 while it is diverted or ramping back.
    pub keep: f64,
    /// The fraction of all requests that it gets at least, as trial requests.
    pub trial_share: f64,
    /// Why it is diverted, if it is.
    pub diverted: Option<DegradedCause>,
}

impl Default for TierSteering {
    fn default() -> Self {
        Self {
            keep: 1.0,
            trial_share: 0.0,
            diverted: None,
        }
    }
}

/// The kinds of evidence that may move a service's traffic. Connection failures always do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EvidenceKinds {
    /// Server errors and resets.
    pub errors: bool,
    /// Late, unanswered and abandoned requests.
    pub latency: bool,
    /// The concurrency limit that a server's proxy has learned.
    pub capacity: bool,
    /// Errors and latency are judged and reported, but move nothing.
    #[doc(hidden)]
    pub is_report_only: bool,
}

impl Default for EvidenceKinds {
    fn default() -> Self {
        Self {
            errors: true,
            latency: true,
            capacity: true,
            is_report_only: false,
        }
    }
}
