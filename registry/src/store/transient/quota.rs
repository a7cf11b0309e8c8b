//! Global rate limits for tenants and for a service's callers. Proxies report usage in their heartbeats. The region's
//! leader sums it and, while the total exceeds the limit, gives each proxy a rate cap. A proxy that gets no cap
//! enforces the whole limit locally, so a failure may admit too much but never rejects traffic below the limit. See
//! docs/reference/quotas.md.
//!
//! Nothing is persisted. The leader keeps only the last few seconds of usage in memory.

pub mod account;
pub mod coordinator;
pub(crate) mod exact;
pub mod limited;
pub mod tally;
#[cfg(test)]
mod tests;

pub use coordinator::QuotaCoordinator;
pub use limited::RateLimitKey;
pub use tally::UsageSample;

#[doc(hidden)]
pub use crate::compat::quota::*;
