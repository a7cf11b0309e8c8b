//! The egress gateway. A client's proxy opens a TCP tunnel to the gateway's service and sends CONNECT through it. The
//! gateway is a proxy whose inbound side serves that tunnel itself, so it shares admission, limits and drain.

pub(crate) mod client;
pub(crate) mod protocol;
mod routes;
pub(crate) mod server;
