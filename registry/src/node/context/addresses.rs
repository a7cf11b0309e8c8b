//! The addresses that a running node listens on.

use std::net::SocketAddr;

/// A node's bound addresses, including ports assigned by the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Addresses {
    /// The gRPC API listener: registration, watch, certificates and admin.
    pub api: SocketAddr,
    /// The listener for Raft traffic between nodes.
    pub raft: SocketAddr,
    /// The HTTP listener: health checks, metrics and the JSON API.
    pub http: SocketAddr,
    /// The listener for peer regions.
    pub federation: SocketAddr,
    /// The DNS listener, for UDP and TCP.
    pub dns: SocketAddr,
}
