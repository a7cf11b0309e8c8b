//! Rate and concurrency limits that proxies enforce for tenants and clients. See docs/reference/quotas.md.

pub mod adaptive;
mod concurrency;
mod eviction;
#[doc(hidden)]
pub mod exact;
pub mod gate;
mod gcra;
mod limiter;
mod occupancy;
mod parallelism;
mod rejection;
mod request_limits;
mod retry_budget;

pub use concurrency::ConcurrencyLimiter;
#[doc(hidden)]
pub use eviction::build_creator;
pub use gcra::GcraLimiter;
pub use limiter::{CappedRateLimiter, relaxed_cap};
#[doc(hidden)]
pub use request_limits::hash_text;
pub use request_limits::{HitsOutcome, REPORTED_MAX, ReportUrgency, RequestLimitCounters};
#[doc(hidden)]
pub use retry_budget::RetryBudget;

#[doc(hidden)]
pub use crate::compat::quota::*;
