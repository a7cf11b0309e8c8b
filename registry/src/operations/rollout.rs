//! Progressive rollouts: the leader shifts a service's traffic to a new version while proxy metrics meet its
//! objectives. `decide` computes the next state; `run` gathers the inputs and commits it. All state lives in the
//! catalog.

mod decide;
mod run;

pub(crate) use run::run_rollouts;
