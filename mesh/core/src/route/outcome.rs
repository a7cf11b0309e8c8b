//! Outcome-based failover: moves traffic away from a tier whose requests fail, hang or slow down, but only after trial
//! requests have shown that another tier does better. Deterministic, no I/O.
//!
//! An [`OutcomeWindow`] samples the attempts to one endpoint. [`OutcomeController::update`] reads the windows of a
//! service port a few times per second, and [`super::build_plan`] turns the resulting [`super::TierSteering`] into shares.

mod compare;
mod controller;
mod diversion;
mod symptom;
mod trial;
mod window;

pub use controller::{DiversionReport, OutcomeConfig, OutcomeController, OutcomeEvent, TierEvidence};
pub use window::{AttemptOutcome, AttemptSample, OutcomeWindow, SampleId};

#[cfg(test)]
mod tests;
