//! What a node does for operators: health, predictions, drills, rollouts, the public zone and background checks.

pub(crate) mod drill;
pub(crate) mod drill_monitor;
pub(crate) mod health;
pub(crate) mod lookup;
pub(crate) mod monitor;
pub(crate) mod public_dns;
pub(crate) mod rollout;
pub(crate) mod what_if;
