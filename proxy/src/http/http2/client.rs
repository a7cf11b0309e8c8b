//! HTTP/2 client connections to proxies and applications. One task drives each connection, which many requests share.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use h2::{
    Ping,
    client::{ResponseFuture, SendRequest},
    ext::Protocol,
};
use http::{HeaderMap, HeaderName, Method, Request, StatusCode, header::CONTENT_LENGTH};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::watch,
};

use super::{
    BatchedIo, HEAD_BYTES_MAX,
    stream::{Http2RecvBody, Http2SendBody},
};
use crate::http::{
    body::BodyError,
    call::ProxyRequest,
    exchange::{PendingResponse, UpstreamResponseHead},
    headers::{REQUEST_ID, TRACEPARENT},
    keepalive::{ConnectionStatus, KeepAliveConfig, KeepAliveMonitor},
    memory::{BudgetedBytes, FlowControlWindows, MemoryBudget, SendBudget},
    original,
};

/// The stream limit until the server's SETTINGS arrive. They replace it with a 32-bit number, or with `usize::MAX`.
const STREAM_LIMIT_UNKNOWN: usize = usize::MAX - 1;

/// Handle to an HTTP/2 client connection. The connection closes gracefully once the handle is dropped and its last
/// request ends.
pub(crate) struct Http2Connection {
    sender: SendRequest<BudgetedBytes>,
    account: Arc<SendBudget>,
    pub(crate) link: Arc<ConnectionStatus>,
    /// Closed when the server's SETTINGS have arrived, or the connection has ended.
    settings_pending: watch::Receiver<()>,
}

/// Performs the HTTP/2 handshake. Returns the connection and its driver future, which must be polled to completion.
/// `on_unresponsive` runs before waiting requests are woken, so that they see the recorded failure. No pings are sent
/// if `keepalive` is `None`.
pub(crate) async fn open_http2_connection<T, S>(
    io: T,
    windows: FlowControlWindows,
    keepalive: Option<KeepAliveConfig>,
    memory: &MemoryBudget,
    mut on_unresponsive: S,
) -> Result<(Http2Connection, impl Future<Output = ()> + Send + use<T, S>), h2::Error>
where
    T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    S: FnMut() + Send + 'static,
{
    let wire = BatchedIo::new(io);
    let mut builder = h2::client::Builder::new();
    builder
        .initial_window_size(windows.stream)
        .initial_connection_window_size(windows.connection)
        .max_header_list_size(HEAD_BYTES_MAX)
        .initial_max_send_streams(STREAM_LIMIT_UNKNOWN)
        .enable_push(false);
    let (sender, mut connection) = builder.handshake::<_, BudgetedBytes>(wire.clone()).await?;
    let link = Arc::<ConnectionStatus>::default();
    let mut monitor =
        keepalive.and_then(|keepalive| Some((KeepAliveMonitor::with_ping_limit(keepalive), connection.ping_pong()?)));
    let (awaits_settings, settings_pending) = watch::channel(());
    let opened = Http2Connection {
        sender,
        settings_pending,
        account: memory.send_budget(),
        link: Arc::clone(&link),
    };
    let drive = async move {
        let mut awaits_settings = Some(awaits_settings);
        poll_fn(|cx| {
            if link.register_task(cx) {
                return Poll::Ready(());
            }
            // Connection errors reach the requests through their streams.
            let ended = Pin::new(&mut connection).poll(cx).map(drop);
            awaits_settings.take_if(|_| connection.max_concurrent_send_streams() != STREAM_LIMIT_UNKNOWN);
            if let Some((monitor, pings)) = &mut monitor {
                // An unconsumed pong would block the next ping.
                let _ = pings.poll_pong(cx).is_ready();
                // This fails if a ping is already in flight, which is fine.
                let send_ping = || drop(pings.send_ping(Ping::opaque()));
                if monitor.poll_liveness(cx, wire.completed_reads(), &link, send_ping, &mut on_unresponsive) {
                    return Poll::Ready(());
                }
            }
            wire.flush_batch(cx);
            ended
        })
        .await;
        link.abort();
    };
    Ok((opened, drive))
}

/// Keeps the request ID and the W3C trace context out of HPACK's dynamic table. They would evict headers that repeat, and
/// the encoder would compare each with every earlier value. The price is sending their names each time.
fn mark_ids_never_indexed(headers: &mut HeaderMap) {
    static IDS: [HeaderName; 2] = [REQUEST_ID, TRACEPARENT];
    for (_, value) in headers.iter_mut().filter(|(name, _)| IDS.contains(name)) {
        value.set_sensitive(true);
    }
}

impl Http2Connection {
    /// Sends the request headers. `end_of_stream` means that there is no body.
    ///
    /// Fails if the connection accepts no more requests; the request was then not sent.
    pub(crate) fn send(
        &self,
        call: &ProxyRequest,
        end_of_stream: bool,
    ) -> Result<(Http2ResponseFuture, Http2SendBody), h2::Error> {
        let mut head = original::clone_for_http2(&call.head);
        mark_ids_never_indexed(&mut head.headers);
        if let Some(protocol) = call.upgrade.as_ref().and_then(|protocol| protocol.to_str().ok()) {
            head.method = Method::CONNECT;
            // Drop `Content-Length`: the bytes after an upgrade request are tunnel data, not a body.
            head.headers.remove(CONTENT_LENGTH);
            head.extensions.insert(Protocol::from(protocol));
        }
        let request = Request::from_parts(head, ());
        // Clone the sender so that no request waits for another's stream to open.
        let sent = self.sender.clone().send_request(request, end_of_stream);
        let (response, stream) = sent.inspect_err(|_| self.link.retire())?;
        let sent = Http2SendBody::new(stream, Arc::clone(&self.account));
        let response = Http2ResponseFuture {
            response,
            is_final: false,
            is_upgrade: call.upgrade.is_some(),
        };
        Ok((response, sent))
    }

    /// How many concurrent streams the server allows, or `None` until it has said. At least 1: while a server allows
    /// none, a request waits on the connection.
    pub(crate) fn stream_limit(&self) -> Option<u32> {
        let limit = self.sender.current_max_send_streams();
        (limit != STREAM_LIMIT_UNKNOWN).then(|| u32::try_from(limit).unwrap_or(u32::MAX).max(1))
    }

    /// Waits until the server's SETTINGS have arrived, or the connection has ended. Cancel safe.
    pub(crate) async fn wait_for_settings(&self) {
        // Nothing is ever sent, so this returns when the channel closes.
        let _ = self.settings_pending.clone().changed().await;
    }

    /// Whether the peer has enabled extended CONNECT (RFC 8441).
    pub(crate) fn supports_upgrades(&self) -> bool {
        self.sender.is_extended_connect_protocol_enabled()
    }
}

pub(crate) struct Http2ResponseFuture {
    response: ResponseFuture,
    /// No more 1xx responses will arrive.
    is_final: bool,
    /// This is an upgrade request, so a 2xx response is reported as 101.
    is_upgrade: bool,
}

impl PendingResponse for Http2ResponseFuture {
    type Body = Http2RecvBody;

    fn poll_head(&mut self, cx: &mut Context<'_>) -> Poll<Result<UpstreamResponseHead<Http2RecvBody>, BodyError>> {
        if !self.is_final {
            match ready!(self.response.poll_informational(cx)) {
                Some(interim) => return Poll::Ready(Ok(UpstreamResponseHead::Informational(interim?.into_parts().0))),
                None => self.is_final = true,
            }
        }
        let (mut head, body) = ready!(Pin::new(&mut self.response).poll(cx))?.into_parts();
        if self.is_upgrade && head.status.is_success() {
            head.status = StatusCode::SWITCHING_PROTOCOLS;
        }
        Poll::Ready(Ok(UpstreamResponseHead::Final(head, Http2RecvBody::new(body))))
    }
}

#[cfg(test)]
mod tests {
    use mesh::runtime::{ExitPolicy, TaskSupervisor};
    use tokio::io::{AsyncReadExt, DuplexStream};

    use super::*;

    /// Returns the length of the next HEADERS frame.
    async fn read_header_block_length(server: &mut DuplexStream) -> usize {
        loop {
            let mut frame = [0; 9];
            server.read_exact(&mut frame).await.unwrap();
            let length = usize::from(u16::from_be_bytes([frame[1], frame[2]]));
            server.read_exact(&mut vec![0; length]).await.unwrap();
            if frame[3] == 1 {
                return length;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn ids_do_not_evict_headers_that_repeat() {
        let (client, mut server) = tokio::io::duplex(64 * 1024);
        let (windows, memory) = (FlowControlWindows::default(), MemoryBudget::default());
        let (connection, drive) = open_http2_connection(client, windows, None, &memory, || {})
            .await
            .unwrap();
        let tasks = TaskSupervisor::default();
        tasks.spawn("connection", ExitPolicy::Ignore, drive);
        server.read_exact(&mut [0; 24]).await.unwrap();
        let mut lengths = Vec::new();
        for id in 0..200 {
            let request = Request::get("http://pay/")
                .header("user-agent", "x".repeat(500))
                .header(REQUEST_ID, format!("{id:036}"))
                .header(TRACEPARENT, format!("{id:055}"));
            let call = ProxyRequest::new(request.body(()).unwrap().into_parts().0, None);
            let _stream = connection.send(&call, true).unwrap();
            let length = tokio::time::timeout(test_support::TEST_TIMEOUT, read_header_block_length(&mut server));
            lengths.push(length.await.unwrap());
        }
        assert!(
            lengths[0] > 400 && lengths[1..].iter().all(|it| *it < 100),
            "{lengths:?}"
        );
    }
}
