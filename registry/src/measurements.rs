//! What a node records outside the catalog: events, request counts and SLO counters. None of it is replicated. The
//! tasks that update it are in `operations::monitor`.

pub(crate) mod counts;
pub(crate) mod drill_traffic;
pub(crate) mod events;
pub(crate) mod health_cache;
pub(crate) mod load;
pub(crate) mod lockouts;
pub(crate) mod objectives;
mod record_file;
pub(crate) mod traffic;
