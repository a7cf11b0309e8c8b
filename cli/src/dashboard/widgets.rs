//! The parts that several pages show.

pub(super) mod chart;
pub(super) mod health;
pub(super) mod ingress;
pub(super) mod map;
