//! Identifies a global rate limit and its parameters. Deterministic, no I/O.

use std::ops::RangeInclusive;

use mesh::{model::TenantId, rules::access::RequestRate};
use proto::registry::v1 as pb;
use serde::{Deserialize, Serialize};

use crate::store::catalog::{CatalogState, WorkloadAccount as Owner, WorkloadLease};

#[doc(hidden)]
pub use crate::compat::quota_limited::*;

/// The longest rate limit period in seconds, which also bounds how long an idle account is kept.
const UNIT_MAX: u32 = 86_400;

/// Identifies a global rate limit. Serialized as a string, so that a tenant is just its ID, as in earlier releases.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum RateLimitKey {
    /// A tenant's outbound requests, across all regions.
    Tenant(TenantId),
    /// Inbound requests to one account's workloads, in one bucket of a `RequestLimit`. A proxy can report only for its
    /// own account.
    Callers(Owner, u64, RequestRate),
}

/// The rate and burst of a global rate limit.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RateLimitParams {
    /// Requests per second.
    pub rate: f64,
    /// Burst allowance above the rate, shared by all sources.
    pub spare: f64,
    /// Whether reports count immediately. Otherwise they are spread over their period, so that a late report does not
    /// look like a burst.
    pub is_prompt: bool,
    /// Whether an overload must also pay back the requests that are still being spread, because `spare` leaves no room
    /// for them.
    pub repays_pending: bool,
}

impl RateLimitKey {
    /// The key for a workload's report on an inbound limit; `None` if its rate is invalid.
    #[must_use]
    pub fn from_report(lease: &WorkloadLease, report: &pb::Limited) -> Option<Self> {
        Self::for_account(Owner::from_lease(lease), report)
    }

    pub(crate) fn for_account(owner: Owner, report: &pb::Limited) -> Option<Self> {
        let rate = RequestRate {
            requests: report.requests,
            seconds: report.seconds,
        };
        let is_valid = rate.requests > 0 && (1..=UNIT_MAX).contains(&rate.seconds);
        is_valid.then_some(Self::Callers(owner, report.name, rate))
    }

    /// The limit's current parameters; `None` if it no longer applies.
    #[must_use]
    pub fn params(&self, state: &CatalogState) -> Option<RateLimitParams> {
        match self {
            Self::Tenant(id) => {
                let quota = state.tenant(id)?.quota;
                // Allow only half the burst globally, because each proxy also allows the full burst locally.
                let spare = quota.burst / 2.0;
                (quota.requests_per_second > 0.0).then_some(RateLimitParams {
                    rate: quota.requests_per_second,
                    spare,
                    is_prompt: false,
                    repays_pending: false,
                })
            }
            // The burst is a whole period's requests, since they may all arrive at once, spread over any replicas.
            Self::Callers(_, _, rate) => Some(RateLimitParams {
                rate: rate.per_second(),
                spare: rate.requests.into(),
                // Count reports immediately unless the period is one second; for a minute or more, their delay is
                // negligible.
                is_prompt: rate.seconds > 1,
                repays_pending: rate.seconds <= 1,
            }),
        }
    }

    /// The range of all keys with the same owner; `None` for tenants.
    pub(super) fn owner_range(&self) -> Option<RangeInclusive<Self>> {
        let Self::Callers(owner, ..) = self else { return None };
        let at = |name, requests, seconds| Self::Callers(owner.clone(), name, RequestRate { requests, seconds });
        Some(at(0, 0, 0)..=at(u64::MAX, u32::MAX, u32::MAX))
    }
}

impl From<TenantId> for RateLimitKey {
    fn from(id: TenantId) -> Self {
        Self::Tenant(id)
    }
}

impl From<RateLimitKey> for String {
    fn from(limited: RateLimitKey) -> Self {
        match limited {
            RateLimitKey::Tenant(id) => id.into(),
            RateLimitKey::Callers(owner, name, rate) => format!("{owner}/{name:x}/{}/{}", rate.requests, rate.seconds),
        }
    }
}

impl TryFrom<String> for RateLimitKey {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let parts: Vec<&str> = text.rsplitn(4, '/').collect();
        let [seconds, requests, name, owner] = parts[..] else {
            let tenant = TenantId::parse(&text);
            return tenant.map(Self::Tenant).map_err(|error| error.to_string());
        };
        let error = |error: std::num::ParseIntError| format!("{text} is not a valid counter name: {error}");
        let rate = RequestRate {
            requests: requests.parse().map_err(error)?,
            seconds: seconds.parse().map_err(error)?,
        };
        let name = u64::from_str_radix(name, 16).map_err(error)?;
        Ok(Self::Callers(owner.parse()?, name, rate))
    }
}
