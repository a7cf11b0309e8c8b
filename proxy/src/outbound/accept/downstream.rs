//! A downstream connection of the application, and the worker thread that serves it.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use crate::{
    http::{
        http2::{Http2RecvBody, Http2Responder},
        task_pool::TaskPool,
    },
    outbound::{
        dispatch::Dispatcher,
        egress::{connect::EgressState, direct::DirectDestination, http2_connections::ClientHttp2Connections},
        routing::state::OutboundWorker,
    },
};

/// The state of one worker thread for the application's connections.
pub(crate) struct OutboundListenerWorker {
    pub(crate) local: Arc<OutboundWorker>,
    pub(crate) egress: Arc<EgressState>,
    /// The task pool that runs HTTP/2 requests.
    pub(crate) task_pool: Arc<TaskPool<OutboundRequestJob>>,
}

impl OutboundListenerWorker {
    pub(crate) fn dispatcher(&self) -> Dispatcher<'_> {
        Dispatcher {
            local: &self.local,
            egress: &self.egress,
            dialed: None,
        }
    }
}

/// The request handler of one connection from the application.
pub(crate) struct OutboundHandler {
    pub(crate) worker: Arc<OutboundListenerWorker>,
    /// A fixed destination for all requests, whatever their authority. Set for upstream listeners, captured connections
    /// and tunnels.
    pub(crate) upstream: Option<Arc<str>>,
    /// The pod or external host that the application connected to, if it is not a service.
    pub(crate) direct: Option<DirectDestination>,
    /// The HTTP/2 connections to the pod or external host that the application connected to.
    pub(crate) http2: ClientHttp2Connections,
    /// Whether the client runs on this host.
    pub(crate) is_local: bool,
    /// The client's address, if it is on another host.
    pub(crate) caller: Option<IpAddr>,
    /// The address of the client's socket.
    pub(crate) peer: Option<SocketAddr>,
}

impl OutboundHandler {
    /// Creates the handler for the connection inside one of this client's CONNECT tunnels.
    pub(crate) fn for_tunnel(&self, upstream: Arc<str>, direct: Option<DirectDestination>) -> Self {
        Self {
            worker: Arc::clone(&self.worker),
            upstream: Some(upstream),
            direct,
            http2: ClientHttp2Connections::default(),
            ..*self
        }
    }
}

/// An HTTP/2 request queued for the task pool.
pub(crate) struct OutboundRequestJob {
    pub(crate) client: Arc<OutboundHandler>,
    pub(crate) request: http::Request<Http2RecvBody>,
    pub(crate) reply: Http2Responder,
}
