//! Commands that predict, rehearse or force a failover.

pub(crate) mod drill;
pub(crate) mod evacuate;
pub(crate) mod what_if;
