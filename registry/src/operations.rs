//! What a node does for operators: predictions, drills, rollouts and background checks.

pub(crate) mod drill;
pub(crate) mod drill_monitor;
pub(crate) mod lookup;
pub(crate) mod monitor;
pub(crate) mod rollout;
pub(crate) mod what_if;
