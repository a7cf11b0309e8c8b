//! Destinations that the application chose itself: one pod, or a host outside the mesh. Their bytes are relayed unchanged unless a rule
//! needs to see requests.

use std::sync::Arc;

use mesh::input::format_host_port;
use tokio::io::AsyncRead;

use super::{
    connect::EgressState,
    connection::HttpOrRelayMode,
    external,
    pods::{self, PodPort},
};
use crate::{
    http::http1::Http1Reader,
    outbound::{local_reply::OutboundError, routing::state::OutboundWorker},
};

/// A destination that is not load balanced as a service.
#[derive(Clone, Debug)]
pub(crate) enum DirectDestination {
    /// A name or address outside the mesh, and its port.
    Host(Arc<str>, u16),
    Pod(Arc<PodPort>),
}

impl DirectDestination {
    pub(crate) fn host(host: &str, port: u16) -> Self {
        Self::Host(host.trim_start_matches('[').trim_end_matches(']').into(), port)
    }

    /// The destination's name and port, for requests that have no Host header.
    pub(crate) fn authority(&self) -> Arc<str> {
        match self {
            Self::Host(host, port) => format_host_port(host, *port).into(),
            Self::Pod(pod) => pod.authority().into(),
        }
    }

    /// Decides how to serve a connection, from its first bytes where a rule depends on them.
    pub(crate) async fn select_http_or_relay(
        &self,
        local: &OutboundWorker,
        egress: &EgressState,
        reader: &mut Http1Reader<impl AsyncRead + Unpin + Send>,
    ) -> Result<HttpOrRelayMode, OutboundError> {
        match self {
            Self::Host(host, port) => external::select_external_proxy_mode(egress, (host, *port), reader).await,
            Self::Pod(pod) => pods::select_pod_proxy_mode(local, &egress.pods, pod, reader).await,
        }
    }
}
