//! Forwards one request to a single pod or an external host, in the HTTP version that the application speaks. An HTTP/1
//! request has its own connection; the HTTP/2 requests of one client share one.

use std::{task::Context, time::Duration};

use http::{
    Method, StatusCode, Version,
    header::HOST,
    uri::{Authority, Scheme},
};
use mesh::{ops::format_error_chain, route::ExternalRoute, runtime::ExitPolicy};
use tokio::sync::Mutex;

use super::{
    connect::{self, EgressAlpn, EgressState},
    connection::DirectConnection,
    pods::{self, PodPort},
};
use crate::{
    http::{
        body::{BodyTransfer, ReadBody, ResponseWriter, WriteBody},
        call::ProxyRequest,
        exchange::{self, ExchangeError, PendingResponse},
        headers::REASON,
        http1::{self, Http1Reader, Http1Writer},
        http2,
        memory::FlowControlWindows,
    },
    outbound::{
        local_reply::{OutboundError, OutboundRequestError},
        routing::request_target,
        upstream::timeout::RequestDeadline,
    },
};

/// The round-trip time assumed for sizing HTTP/2 flow control windows, since the real one is not known.
const ROUND_TRIP_ASSUMED: Duration = Duration::from_millis(50);

/// The external host or single pod to which a request is forwarded.
pub(crate) enum PassthroughPeer<'a> {
    External {
        /// `host:port`, for errors.
        target: String,
        route: ExternalRoute,
        /// The timeout for the response headers; zero means no limit.
        timeout: Duration,
    },
    Pod(&'a PodPort),
}

impl PassthroughPeer<'_> {
    fn route(&self) -> Option<&ExternalRoute> {
        match self {
            Self::External { route, .. } => Some(route),
            Self::Pod(_) => None,
        }
    }

    async fn connect(&self, egress: &EgressState, alpn: EgressAlpn) -> Result<DirectConnection, OutboundError> {
        match self {
            Self::External { target, route, .. } => connect::connect_external_host(egress, target, route, alpn).await,
            Self::Pod(pod) => pods::connect_to_pod(&egress.shared, &egress.members, pod).await,
        }
    }

    fn failure_error(&self, reason: String) -> OutboundError {
        match self {
            Self::External { target, .. } => OutboundError::external_failed(target, reason),
            Self::Pod(pod) => OutboundError::UpstreamReset {
                target: pod.authority(),
                reason,
            },
        }
    }

    fn timeout_error(&self, waited: Duration) -> OutboundError {
        match self {
            Self::External { target, .. } => OutboundError::ExternalTimedOut {
                target: target.clone(),
                waited,
            },
            Self::Pod(pod) => OutboundError::timed_out(&pod.authority(), waited),
        }
    }
}

/// The HTTP/2 connection of one client, with the route that it was opened for. Locked while it is opened, so that a burst opens one.
#[derive(Default)]
pub(crate) struct CachedHttp2Connection(Mutex<Option<Box<Http2ConnectionWithRoute>>>);

type Http2ConnectionWithRoute = (Option<ExternalRoute>, http2::Http2Connection);

impl CachedHttp2Connection {
    async fn get_or_connect(
        &self,
        egress: &EgressState,
        peer: &PassthroughPeer<'_>,
    ) -> Result<http2::Http2Connection, OutboundError> {
        let mut slot = self.0.lock().await;
        if let Some((route, connection)) = slot.as_deref()
            && route.as_ref() == peer.route()
            && connection.link.is_open()
        {
            return Ok(connection.clone());
        }
        let DirectConnection { io, guard, .. } = peer.connect(egress, EgressAlpn::Http2).await?;
        let windows = FlowControlWindows::for_round_trip(ROUND_TRIP_ASSUMED);
        let opened = http2::open_http2_connection(io, windows, None, &egress.shared.pool.memory, || {}).await;
        let (connection, drive) = opened.map_err(|error| peer.failure_error(format_error_chain(&error)))?;
        let tasks = &egress.shared.tasks;
        tasks.spawn("direct-connection", ExitPolicy::Ignore, async move {
            drive.await;
            drop(guard);
        });
        *slot = Some(Box::new((peer.route().cloned(), connection.clone())));
        Ok(connection)
    }
}

/// Sends a request and passes its response back.
pub(crate) async fn forward_direct_request(
    (egress, http2): (&EgressState, &CachedHttp2Connection),
    peer: &PassthroughPeer<'_>,
    authority: Authority,
    call: &mut ProxyRequest,
    body: impl ReadBody,
    respond: &mut impl ResponseWriter,
) -> Result<(), OutboundRequestError> {
    let has_tls = peer.route().is_some_and(|route| route.tls.is_some());
    let scheme = if has_tls { Scheme::HTTPS } else { Scheme::HTTP };
    request_target::make_uri_absolute(&mut call.head, scheme, authority).map_err(OutboundError::bad_request)?;
    // `Host` is regenerated from the URI.
    call.head.headers.remove(HOST);
    let call = &*call;
    if call.head.version == Version::HTTP_2 {
        let sent = match http2
            .get_or_connect(egress, peer)
            .await?
            .send(call, body.is_end_stream())
        {
            // The server is closing the cached connection, so retry once on a new one.
            Err(_) => http2
                .get_or_connect(egress, peer)
                .await?
                .send(call, body.is_end_stream()),
            sent => sent,
        };
        let (response, to) = sent.map_err(|error| peer.failure_error(format_error_chain(&error)))?;
        return finish_exchange(egress, peer, call, (to, |_: &mut _| {}, response), body, respond).await;
    }
    let DirectConnection { io, guard: _guard, .. } = peer.connect(egress, EgressAlpn::Http1).await?;
    let (read, write) = tokio::io::split(io);
    let (mut reader, mut to) = (Http1Reader::new(read), Http1Writer::new(write));
    let upgrade = call.upgrade.as_ref();
    to.write_request_head(&call.head, body.is_end_stream() || upgrade.is_some(), upgrade);
    let response = http1::Http1ResponseFuture::new(&mut reader, call.head.method == Method::HEAD);
    let upstream = (to, Http1Writer::start_tunnel, response);
    finish_exchange(egress, peer, call, upstream, body, respond).await
}

/// Sends the request body to `to`, where the headers were already written, and forwards the response. `switch` prepares
/// `to` for the new protocol after an upgrade.
async fn finish_exchange<W: WriteBody>(
    egress: &EgressState,
    peer: &PassthroughPeer<'_>,
    call: &ProxyRequest,
    (mut to, switch, mut response): (W, impl FnOnce(&mut W) + Send, impl PendingResponse),
    mut body: impl ReadBody,
    respond: &mut impl ResponseWriter,
) -> Result<(), OutboundRequestError> {
    // What follows an upgrade request belongs to the new protocol, and waits until the server agrees.
    let mut upload = match call.upgrade {
        Some(_) => BodyTransfer::Flushing,
        None => BodyTransfer::for_body(&body),
    };
    let timeout = match peer {
        PassthroughPeer::External { timeout, .. } => *timeout,
        PassthroughPeer::Pod(_) => Duration::ZERO,
    };
    let mut deadline = RequestDeadline::new(timeout, &call.head.headers);
    let stop = |cx: &mut Context<'_>, _: &_, is_uploaded| deadline.poll(cx, is_uploaded);
    let responded = exchange::await_response(&mut upload, &mut body, &mut to, &mut response, respond, stop);
    let (mut head, mut response) = responded.await.map_err(|failed| match failed {
        ExchangeError::Client(_) => OutboundRequestError::ClientDisconnected,
        ExchangeError::Upstream(error) => peer.failure_error(format_error_chain(&error)).into(),
        ExchangeError::Stopped(waited) => peer.timeout_error(waited).into(),
    })?;
    if matches!(peer, PassthroughPeer::External { .. }) {
        // Only the mesh's own proxies may give a reason.
        head.headers.remove(REASON);
    }
    if head.status != StatusCode::SWITCHING_PROTOCOLS {
        exchange::start_response(respond, &body, head, response.is_end_stream())
            .map_err(|_| OutboundRequestError::ClientDisconnected)?;
        return Ok(exchange::forward_response(&mut upload, &mut body, &mut to, &mut response, respond).await?);
    }
    if call.upgrade.is_none() {
        let reason = "the server switched protocols without an upgrade request";
        return Err(peer.failure_error(reason.to_owned()).into());
    }
    respond
        .send_head(head, false)
        .map_err(|_| OutboundRequestError::ClientDisconnected)?;
    switch(&mut to);
    let idle = egress.shared.settings.load().tunnel_idle;
    Ok(exchange::relay_tunnel(&mut body, &mut to, &mut response, respond, idle).await?)
}
