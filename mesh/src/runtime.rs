//! Runtime support: supervised tasks, data path threads, shutdown and drain, readiness, bounded queues, backoff and the
//! clock.

pub mod backoff;
pub mod clock;
pub mod executor;
#[doc(hidden)]
pub mod handover;
pub(crate) mod metric_header;
pub(crate) mod metrics;
mod process_metrics;
pub mod queue;
pub mod ready;
pub mod shutdown;
pub mod task_scope;
pub mod tasks;
pub mod workers;

pub use backoff::ExponentialBackoff;
pub use clock::WallClock;
pub use executor::HyperExecutor;
pub use ready::{Readiness, ReadinessGuard};
pub use shutdown::{DrainGuard, DrainTracker, Shutdown};
pub use task_scope::TaskScope;
pub use tasks::{ExitPolicy, TaskError, TaskSupervisor};
pub use workers::{WorkerConfig, WorkerPool};

#[doc(hidden)]
pub use crate::compat::runtime::*;
