//! Matchers that routes and access policies share: hosts, addresses, strings and request attributes.
//! Deterministic, no I/O.

pub(super) mod escape;
pub(super) mod host;
pub(super) mod ip_net;
pub(super) mod matches;
mod narrow;
pub(super) mod path_prefix;
pub(super) mod pattern;
