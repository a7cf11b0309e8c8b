//! Listeners and downstream connections of the local application. Resolves the destination of each connection and request, then
//! hands it to `routing` or `egress`.

pub(crate) mod connection_manager;
pub(crate) mod destination;
pub(crate) mod downstream;
pub(crate) mod listener;
pub(crate) mod original_dst;
pub(crate) mod own_clients;
