//! Operational support: configuration, logging, metrics and admin endpoints.

mod chain;
mod config;
mod file;
mod log;
mod retry_save;

pub use chain::format_error_chain;
pub use config::{ConfigErrors, ConfigSection, ConfigValue, diff_config_keys};
pub use file::write_atomically;
pub use log::{LogFormat, LogThrottle, flush_log, init_log};
#[doc(hidden)]
pub use retry_save::retry_save;

#[doc(hidden)]
pub use crate::runtime::metric_header::write_metric_header;
pub use crate::runtime::metrics::MetricsRegistry;

#[doc(hidden)]
pub use crate::compat::ops::*;
