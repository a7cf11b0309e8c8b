//! Rate and concurrency limits that proxies enforce for tenants and clients. See docs/reference/quotas.md.

pub mod adaptive;
mod concurrency;
mod eviction;
pub mod gate;
mod gcra;
mod limiter;
mod occupancy;
mod parallelism;
mod rejection;
mod request_limits;

pub use concurrency::ConcurrencyLimiter;
pub use gcra::GcraLimiter;
pub use limiter::{CappedRateLimiter, relaxed_cap};
pub use request_limits::{HitsOutcome, REPORTED_MAX, ReportUrgency, RequestLimitCounters};

#[doc(hidden)]
pub use crate::compat::quota::*;
