//! Stands in for the missing proxy of an HTTP endpoint. The pool gets an in-memory multiplexed connection, whose other
//! end delivers each request in the port's protocol. Retries, timeouts and ejection then work as for any endpoint, and
//! the request path needs no special case.

use std::{
    convert::Infallible,
    future::pending,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use http::{HeaderMap, Method, StatusCode, Uri, response, uri::Scheme};
use mesh::{
    model::Protocol,
    net::{dial::DialError, silence::SilenceLimit},
    ops::format_error_chain,
    runtime::{ExitPolicy, clock},
};
use parking_lot::Mutex;
use tokio::{
    io::{ReadHalf, WriteHalf},
    time::Instant,
};

use super::DirectUpstream;
use crate::{
    http::{
        body::{BodyError, BodyTransfer, EmptyBody, ReadBody, ResponseWriter},
        call::ProxyRequest,
        connection_auth::may_be_authenticated,
        exchange,
        headers::{GUEST, HOPS, REASON, RETRY, SPILLOVER, is_grpc, reason_value},
        http1::{Http1Reader, Http1ResponseFuture, Http1Writer},
        http2::{self, Http2Connection, Http2ConnectionPool, Http2SendError},
        memory::FlowControlWindows,
        multiplexed::{ConnectionDriver, MultiplexedConnection, NegotiatedProtocol},
        mux::{self, MuxRecvBody, MuxSendBody, MuxVersion},
        relay::{RelayStream, begin_relay, end_relay},
        tunnel::TunnelTransport,
    },
    inbound::DeliveryError,
    outbound::upstream::{
        dial::{UpstreamDialError, UpstreamDialer, UpstreamEndpoint},
        pool_context::ConnectionPoolContext,
    },
};

/// Buffer size of the in-memory connection, per direction.
const PIPE_BYTES: usize = 64 * 1024;
const IDLE_CONNECTIONS_MAX: usize = 256;
/// Maximum idle time of a connection that is used for a request that cannot be repeated. Some servers close a
/// connection after two idle seconds, which can race with the request.
const FRESH_IDLE_MAX: Duration = Duration::from_secs(1);
/// In effect no limit: the pool's side enforces the idle timeout of tunnels.
const TUNNEL_IDLE_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

type Http1Connection = (
    Http1Reader<ReadHalf<TunnelTransport>>,
    Http1Writer<WriteHalf<TunnelTransport>>,
);

/// The connections to the application behind one pooled connection. They close with it. The locks are leaves, and only
/// tasks of one thread take them.
struct DirectBridge {
    pool: Arc<ConnectionPoolContext>,
    upstream: DirectUpstream,
    connect_timeout: Duration,
    /// The connection that showed the application to be up, until a request takes it.
    first: Mutex<Option<(TunnelTransport, Instant)>>,
    /// Oldest first.
    idle: Mutex<Vec<(Http1Connection, Instant)>>,
    http2: Http2ConnectionPool,
}

/// Connects to the application, and returns a connection for the pool with its driver.
pub(crate) async fn open_bridge(
    pool: &Arc<ConnectionPoolContext>,
    dialer: &UpstreamDialer,
    direct: &DirectUpstream,
    upstream: &UpstreamEndpoint,
) -> Result<(MultiplexedConnection, ConnectionDriver), UpstreamDialError> {
    let bridge = Arc::new(DirectBridge {
        pool: Arc::clone(pool),
        upstream: direct.clone(),
        connect_timeout: dialer.timeout(upstream),
        first: Mutex::new(Some((dialer.open_direct(upstream, direct).await?, clock::now()))),
        idle: Mutex::default(),
        http2: Http2ConnectionPool::default(),
    });
    let (near, far) = tokio::io::duplex(PIPE_BYTES);
    let (version, windows) = (MuxVersion::V2, FlowControlWindows::default());
    let protocol = NegotiatedProtocol::Mux(version);
    let opened = MultiplexedConnection::open(near, protocol, windows, pool.keepalive, &pool.memory, || {}).await;
    let (connection, drive) = opened.map_err(|error| UpstreamDialError::Endpoint(format_error_chain(&error)))?;
    let serve = async move {
        let pool = &bridge.pool;
        let on_request = |head, upgrade, body, reply| {
            let task = Arc::clone(&bridge).handle(ProxyRequest::new(head, upgrade), body, reply);
            pool.tasks.spawn("direct-request", ExitPolicy::Ignore, task);
        };
        let streams_max = u32::try_from(pool.requests_max()).unwrap_or(u32::MAX);
        // An error also ends the pool's side of the connection, which fails its requests.
        let _ =
            mux::serve_mux_connection(far, version, windows, streams_max, &pool.memory, pending(), on_request).await;
    };
    let both: ConnectionDriver = Box::pin(async move {
        tokio::join!(drive, serve);
    });
    Ok((connection, both))
}

/// Timeouts are enforced on the pool's side.
fn poll_no_timeout<B>(_: &mut Context<'_>, _: &B, _: bool) -> Poll<Infallible> {
    Poll::Pending
}

/// Sends the response headers. Only proxies may give a reason, since some reasons make a request be repeated.
fn send_response_head(
    respond: &mut impl ResponseWriter,
    mut head: response::Parts,
    end_of_stream: bool,
) -> Result<(), DeliveryError> {
    head.headers.remove(REASON);
    head.headers.remove(SPILLOVER);
    let sent = respond.send_head(head, end_of_stream);
    sent.map_err(DeliveryError::from_unsent_response)
}

impl DirectBridge {
    fn protocol(&self, headers: &HeaderMap) -> Protocol {
        match self.upstream.protocol {
            // An HTTPS port counts as TCP. That offers no ALPN, so the server expects HTTP/1.1.
            Protocol::Tcp if self.upstream.tls.is_some() && !is_grpc(headers) => Protocol::Http,
            declared => declared,
        }
    }

    async fn handle(self: Arc<Self>, mut call: ProxyRequest, mut body: MuxRecvBody, mut respond: MuxSendBody) {
        if call.receive_upgrade_body(&mut body).await.is_err() {
            return respond.abort();
        }
        self.prepare_request(&mut call);
        let delivered = match (call.upgrade.is_some(), self.protocol(&call.head.headers)) {
            (true, Protocol::Http) => Box::pin(self.deliver_upgrade(&call, &mut body, &mut respond)).await,
            (true, _) => {
                let text = "this application speaks HTTP/2, which has no protocol upgrades";
                Err(DeliveryError::NoUpgrade(StatusCode::NOT_IMPLEMENTED, text))
            }
            (false, Protocol::Http) => self.deliver_http1(&call, &mut body, &mut respond).await,
            (false, _) => self.deliver_http2(&call, &mut body, &mut respond).await,
        };
        let reply = match delivered {
            Ok(()) => return,
            Err(DeliveryError::Unprocessed(error)) if call.is_rejected_as_too_large(&error) => {
                DeliveryError::HeadersTooLarge.local_reply()
            }
            Err(error) => error.local_reply(),
        };
        let Some((status, reason, text)) = reply else {
            return respond.abort();
        };
        let mut head = exchange::new_response_head(status);
        head.headers.insert(REASON, reason_value(reason));
        let has_body = !call.is_grpc && call.head.method != Method::HEAD;
        let text = if has_body {
            format!("isthmus: {text}\n")
        } else {
            String::new()
        };
        if exchange::send_local_reply(&mut respond, head, text).await.is_err() {
            respond.abort();
        }
    }

    /// Removes what only a proxy understands.
    fn prepare_request(&self, call: &mut ProxyRequest) {
        let head = &mut call.head;
        head.headers.remove(HOPS);
        head.headers.remove(GUEST);
        head.headers.remove(RETRY);
        head.headers.remove(SPILLOVER);
        // HTTP/2 asks for an upgrade with CONNECT, and no client upgrades with HEAD.
        if call.upgrade.is_some() && matches!(head.method, Method::CONNECT | Method::HEAD) {
            head.method = Method::GET;
        }
        if self.upstream.tls.is_some() && self.protocol(&head.headers) != Protocol::Http {
            let mut parts = head.uri.clone().into_parts();
            parts.scheme = Some(Scheme::HTTPS);
            if let Ok(uri) = Uri::from_parts(parts) {
                head.uri = uri;
            }
        }
    }

    async fn connect(&self) -> Result<TunnelTransport, DialError> {
        let first = self.first.lock().take();
        let stream = match first.filter(|(_, since)| since.elapsed() < FRESH_IDLE_MAX) {
            Some((stream, _)) => stream,
            None => {
                Box::pin(
                    self.upstream
                        .connect(&self.pool.dialer.direct_tls, self.connect_timeout),
                )
                .await?
            }
        };
        // No proxy answers pings at the other end.
        SilenceLimit::DEFAULT.enable_keepalive(stream.tcp());
        Ok(stream)
    }

    /// Takes the most recently used connection, and closes those that are too old for the request.
    fn take_idle(&self, can_repeat: bool) -> Option<Http1Connection> {
        let age_max = if can_repeat { self.pool.idle } else { FRESH_IDLE_MAX };
        let mut idle = self.idle.lock();
        let expired = idle.partition_point(|(_, since)| since.elapsed() >= age_max);
        idle.drain(..expired);
        while let Some((mut connection, _)) = idle.pop() {
            if !connection.0.is_stale() {
                return Some(connection);
            }
        }
        None
    }

    async fn deliver_http1(
        &self,
        call: &ProxyRequest,
        body: &mut impl ReadBody,
        respond: &mut impl ResponseWriter,
    ) -> Result<(), DeliveryError> {
        let can_repeat = body.is_end_stream() && call.head.method.is_idempotent();
        let mut pooled = self.take_idle(can_repeat);
        loop {
            let was_pooled = pooled.is_some();
            let (mut reader, mut to) = match pooled.take() {
                Some(connection) => connection,
                None => {
                    let (read, write) = tokio::io::split(self.connect().await?);
                    (Http1Reader::new(read), Http1Writer::new(write))
                }
            };
            let may_keep = to.write_request_head(&call.head, body.is_end_stream(), None);
            let mut upload = BodyTransfer::for_body(&*body);
            let mut response = Http1ResponseFuture::new(&mut reader, call.head.method == Method::HEAD);
            let result =
                exchange::await_response(&mut upload, body, &mut to, &mut response, respond, poll_no_timeout).await;
            let (head, mut response_body) = match result {
                // The application closed the idle connection just as it was reused; retry on a new one.
                Err(exchange::ExchangeError::Upstream(BodyError::Closed | BodyError::Io(_)))
                    if was_pooled && can_repeat =>
                {
                    continue;
                }
                result => result?,
            };
            if head.status.is_informational() {
                let text = "the application switched protocols without an upgrade request";
                return Err(DeliveryError::NoUpgrade(StatusCode::BAD_GATEWAY, text));
            }
            let keep_alive = response.keep_alive && may_keep && !may_be_authenticated(&call.head.headers, &head);
            send_response_head(respond, head, response_body.is_end_stream())?;
            exchange::forward_response(&mut upload, body, &mut to, &mut response_body, respond).await?;
            let is_reusable = keep_alive && response_body.is_end_stream() && upload.is_done();
            let mut idle = self.idle.lock();
            if is_reusable && idle.len() < IDLE_CONNECTIONS_MAX {
                idle.push(((reader, to), clock::now()));
            }
            return Ok(());
        }
    }

    async fn connect_http2(&self) -> Result<(Http2Connection, ()), DeliveryError> {
        let (stream, windows) = (self.connect().await?, FlowControlWindows::default());
        // No keepalive pings: gRPC servers disconnect clients that ping often.
        let opened = http2::open_http2_connection(stream, windows, None, &self.pool.memory, || {}).await;
        let (connection, drive) = opened.map_err(|error| DeliveryError::Unprocessed(error.into()))?;
        self.pool.tasks.spawn("direct-connection", ExitPolicy::Ignore, drive);
        Ok((connection, ()))
    }

    async fn deliver_http2(
        &self,
        call: &ProxyRequest,
        body: &mut impl ReadBody,
        respond: &mut impl ResponseWriter,
    ) -> Result<(), DeliveryError> {
        let sent = self
            .http2
            .send(call, body.is_end_stream(), || self.connect_http2(), || {});
        let (_lease, mut response, mut to) = sent.await.map_err(|unsent| match unsent {
            Http2SendError::Connect(error) => error,
            Http2SendError::Send(error) => DeliveryError::NoResponse(error.into()),
        })?;
        let mut upload = BodyTransfer::for_body(&*body);
        let (head, mut response_body) =
            exchange::await_response(&mut upload, body, &mut to, &mut response, respond, poll_no_timeout).await?;
        send_response_head(respond, head, response_body.is_end_stream())?;
        Ok(exchange::forward_response(&mut upload, body, &mut to, &mut response_body, respond).await?)
    }

    /// Forwards an upgrade request on a connection of its own, and relays the tunnel.
    async fn deliver_upgrade(
        &self,
        call: &ProxyRequest,
        body: &mut impl ReadBody,
        respond: &mut impl ResponseWriter,
    ) -> Result<(), DeliveryError> {
        let mut stream = self.connect().await?;
        begin_relay(stream.socket());
        let exchanged = async {
            let (read, write) = tokio::io::split(&mut stream);
            let (mut reader, to) = (Http1Reader::new(read), &mut Http1Writer::new(write));
            to.write_request_head(&call.head, true, call.upgrade.as_ref());
            // Hold back the client's further bytes until the application accepts the upgrade.
            let (empty, upload) = (&mut EmptyBody, &mut BodyTransfer::Flushing);
            let response = &mut Http1ResponseFuture::new(&mut reader, false);
            let (head, mut rest) =
                exchange::await_response(upload, empty, to, response, respond, poll_no_timeout).await?;
            let switches = head.status == StatusCode::SWITCHING_PROTOCOLS;
            send_response_head(respond, head, !switches && rest.is_end_stream())?;
            let ended = if switches {
                to.start_tunnel();
                exchange::relay_tunnel(body, to, &mut rest, respond, TUNNEL_IDLE_MAX).await
            } else {
                exchange::forward_response(upload, empty, to, &mut rest, respond).await
            };
            ended.map_err(DeliveryError::from)
        };
        let ended = exchanged.await;
        end_relay(stream.socket(), ended.is_ok()).await;
        ended
    }
}
