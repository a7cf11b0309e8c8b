//! The mesh's types and decisions, without I/O: no async runtime, clock or socket. Live traffic, `isthmus why` and `isthmus lint` run
//! the same code. Other crates use it through the re-exports of `mesh`.
//!
//! Layers, lowest first: `codes`, `input`, `names` < `yaml`, `spiffe` < `model` < `limits`, `rules` < `view`, `traffic`,
//! `quota` < `access` < `route` < `edge`, `health`.

pub mod access;
#[doc(hidden)]
pub mod codes;
mod compat;
pub mod edge;
pub mod health;
pub mod input;
pub mod limits;
pub mod model;
mod names;
#[doc(hidden)]
pub mod phrases;
pub mod quota;
pub mod route;
pub mod rules;
pub mod spiffe;
pub mod traffic;
pub mod view;
pub mod yaml;
