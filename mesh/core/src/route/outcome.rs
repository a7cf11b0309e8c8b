//! Outcome-based failover: sends each request where it is most likely to succeed in time. Deterministic, no I/O.
//!
//! An [`OutcomeWindow`] samples the attempts to one endpoint. A few times per second, the [`OutcomeController`] of a
//! route judges the samples, adds those of the region's other clients from the [`OutcomePool`], and estimates how many
//! requests each tier loses. [`super::build_plan`] turns the resulting [`super::TierSteering`] into shares.

mod controller;
mod estimate;
mod history;
mod judge;
mod kind;
mod outlier;
mod pool;
mod tier;
mod window;

pub use controller::{DiversionReport, OutcomeController, OutcomeEvent};
pub use history::EndpointHistories;
pub use judge::StallTimeouts;
pub use kind::RequestKind;
pub use pool::OutcomePool;
pub(crate) use tier::PlannedTier;
pub use window::{AttemptPhase, OutcomeWindow, SampleId};

#[doc(hidden)]
pub use crate::compat::route_outcome::*;
pub use crate::traffic::AttemptOutcome;

#[cfg(test)]
mod tests;
