//! One node of a region: its lifecycle, its environment, the state that its tasks share, and calls to the other nodes.

pub(crate) mod cluster_rpc;
pub(crate) mod context;
pub(crate) mod environment;
pub(crate) mod gateway_probe;
pub(crate) mod history;
pub(crate) mod lifecycle;
