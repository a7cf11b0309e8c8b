//! Sends traffic to the destination that its rule picks: a service or a host outside the mesh. Shared by sidecars and
//! ingresses.

mod external;
pub(crate) mod forward;
pub(crate) mod host;
pub(crate) mod ingress;
pub(crate) mod mirror;
pub(crate) mod tcp_proxy;

use std::sync::Arc;

use super::{
    egress::{connect::EgressState, http2_connections::ClientHttp2Connections},
    routing::state::OutboundWorker,
};

/// What a worker thread needs to reach any destination.
#[derive(Clone, Copy)]
pub(crate) struct Dispatcher<'a> {
    pub(crate) local: &'a Arc<OutboundWorker>,
    pub(crate) egress: &'a Arc<EgressState>,
    /// Set if the client called a host that is no service.
    pub(crate) dialed: Option<&'a Dialed<'a>>,
}

/// The name or address that a client connected to, and the client's own connections to it.
pub(crate) struct Dialed<'a> {
    pub(crate) host: &'a str,
    pub(crate) http2: &'a ClientHttp2Connections,
}
