//! Serves an HTTP/1 connection, one request at a time, until either side closes it. An upgrade or CONNECT request is
//! always the last one.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::atomic::{AtomicBool, Ordering},
    task::{Context, Poll},
};

use http::{HeaderValue, Method, StatusCode, Version, header::EXPECT, request, response};
use mesh::runtime::handover::wait_for_last_request;
use tokio::io::{AsyncRead, AsyncWrite};

use super::{
    BodyFraming, Http1Reader, Http1Writer,
    writer::{BodyEncoding, Http1RequestInfo, ResponseFraming},
};
use crate::http::{
    body::{BodyError, BodyFrame, BodyObserver, ObservedBody, ReadBody, ResponseWriter, WriteBody},
    call::{ProxyRequest, RequestHandler, ResponseOutcome},
    exchange, headers,
    original::OriginalHead,
    rarely_ready::RarelyReady,
    upgrade::{UPGRADE_BODY_BYTES_MAX, UpgradeBody},
};

/// Serves requests until the connection ends. Once `retire` completes, it closes after the current response.
///
/// If the result is `Aborted`, the caller must reset the connection so that a truncated response does not look
/// complete.
pub(crate) async fn serve_http1_connection<R, W>(
    reader: &mut Http1Reader<R>,
    writer: &mut Http1Writer<W>,
    retire: impl Future<Output = ()>,
    handler: &impl RequestHandler,
) -> ResponseOutcome
where
    R: AsyncRead + Unpin + Send,
    W: AsyncWrite + Unpin + Send,
{
    let (retire, is_retired) = (std::pin::pin!(retire), AtomicBool::new(false));
    let expiry = std::pin::pin!(async {
        retire.await;
        is_retired.store(true, Ordering::Relaxed);
        wait_for_last_request().await;
    });
    let (mut expiry, mut is_expired) = (RarelyReady::new(expiry), false);
    loop {
        let next = poll_fn(|cx| {
            if let Poll::Ready(request) = reader.poll_request(cx) {
                return Poll::Ready(request);
            }
            is_expired = is_expired || Pin::new(&mut expiry).poll(cx).is_ready();
            // When draining, close only between requests: a partially received request is still read and served.
            if is_expired && reader.peek().is_empty() {
                Poll::Ready(Ok(None))
            } else {
                Poll::Pending
            }
        });
        let request = match next.await {
            Ok(Some(request)) => request,
            Ok(None) => return ResponseOutcome::Complete,
            Err(BodyError::Http1(error)) => {
                let head = exchange::new_response_head(error.status());
                let text = format!("isthmus: {error}\n");
                let mut respond = Http1Responder::for_malformed_request(writer);
                // Ignore a write error: the client may already have disconnected.
                let _ = Box::pin(exchange::send_local_reply(&mut respond, head, text)).await;
                Box::pin(lingering_close(reader, writer)).await;
                return ResponseOutcome::Complete;
            }
            Err(_) => return ResponseOutcome::Aborted,
        };
        let (mut parts, framing, keep_alive) = (request.parts, request.framing, request.keep_alive);
        // A declined upgrade is served as a normal request.
        let upgrade = request.upgrade.filter(|_| can_upgrade(&parts, &framing));
        let upgrade = upgrade.as_ref().and_then(headers::select_upgrade_protocol);
        if upgrade.is_some()
            && !framing.is_complete()
            && Box::pin(UpgradeBody::attach(&mut parts, &mut reader.body(framing.clone())))
                .await
                .is_err()
        {
            return ResponseOutcome::Aborted;
        }
        let is_last = upgrade.is_some() || parts.method == Method::CONNECT;
        let expects_continue = AtomicBool::new(!framing.is_complete() && parts.headers.contains_key(EXPECT));
        let mut respond = Http1Responder {
            request: Http1RequestInfo {
                version: parts.version,
                method_is_head: parts.method == Method::HEAD,
                keep_alive: keep_alive && !is_last && !is_retired.load(Ordering::Relaxed),
            },
            is_tunnel: parts.method == Method::CONNECT,
            expects_continue: Some(ContinueExpectation(&expects_continue)),
            upgrade: upgrade.clone(),
            writer: &mut *writer,
            keep_connection: false,
        };
        let mut body = reader.body(if is_last { BodyFraming::Close } else { framing });
        let call = ProxyRequest::new(parts, upgrade);
        let observed = ObservedBody {
            body: &mut body,
            observer: ContinueExpectation(&expects_continue),
        };
        if handler.handle(call, observed, &mut respond).await == ResponseOutcome::Aborted {
            return ResponseOutcome::Aborted;
        }
        let keep_connection = respond.keep_connection;
        if is_last {
            return ResponseOutcome::Complete;
        }
        let is_reusable = keep_connection && (body.is_end_stream() || Box::pin(body.discard()).await);
        if !body.is_end_stream() || !reader.can_read_next() {
            Box::pin(lingering_close(reader, writer)).await;
            return ResponseOutcome::Complete;
        }
        if !is_reusable {
            return ResponseOutcome::Complete;
        }
    }
}

/// An upgrade request's body is read ahead. With a method that usually has none, a server could take it for a request.
fn can_upgrade(head: &request::Parts, framing: &BodyFraming) -> bool {
    match framing {
        BodyFraming::Length(1..=UPGRADE_BODY_BYTES_MAX) => {
            matches!(head.method, Method::POST | Method::PUT | Method::PATCH) && !head.headers.contains_key(EXPECT)
        }
        _ => framing.is_complete() && !matches!(head.method, Method::CONNECT | Method::HEAD),
    }
}

/// Closes the write half and drains a client that is still sending.
async fn lingering_close<R, W>(reader: &mut Http1Reader<R>, writer: &mut Http1Writer<W>)
where
    R: AsyncRead + Unpin + Send,
    W: AsyncWrite + Unpin + Send,
{
    writer.close().await;
    reader.discard_until_closed().await;
}

/// Whether the client may be holding back its body until `100 Continue`. If so, the next bytes could be either the body
/// or another request, and the connection cannot be reused.
struct ContinueExpectation<'a>(&'a AtomicBool);

impl ContinueExpectation<'_> {
    fn is_pending(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

impl BodyObserver for ContinueExpectation<'_> {
    fn on_frame(&mut self, _: Option<&BodyFrame>, _: &impl ReadBody) {
        self.0.store(false, Ordering::Relaxed);
    }
}

/// Writes one response to an HTTP/1 client.
struct Http1Responder<'a, W> {
    writer: &'a mut Http1Writer<W>,
    request: Http1RequestInfo,
    /// A CONNECT request: a 2xx response turns the connection into a byte tunnel.
    is_tunnel: bool,
    expects_continue: Option<ContinueExpectation<'a>>,
    /// The protocol that a 101 response switches to.
    upgrade: Option<HeaderValue>,
    /// Whether the connection can be reused after this response.
    keep_connection: bool,
}

impl<'a, W> Http1Responder<'a, W> {
    /// A responder for a malformed request, which closes the connection.
    fn for_malformed_request(writer: &'a mut Http1Writer<W>) -> Self {
        Self {
            writer,
            request: Http1RequestInfo {
                version: Version::HTTP_11,
                method_is_head: false,
                keep_alive: false,
            },
            is_tunnel: false,
            expects_continue: None,
            upgrade: None,
            keep_connection: false,
        }
    }
}

impl<W: AsyncWrite + Unpin + Send> Http1Responder<'_, W> {
    fn write_head(&mut self, mut head: response::Parts, framing: ResponseFraming) {
        self.writer.write_response_head(&head, framing);
        OriginalHead::recycle(&mut head.extensions);
    }
}

impl<W: AsyncWrite + Unpin + Send> ResponseWriter for Http1Responder<'_, W> {
    fn send_informational(&mut self, head: response::Parts) -> Result<(), BodyError> {
        // HTTP/1.0 has no 1xx responses.
        if self.request.version == Version::HTTP_11 {
            self.expects_continue.take_if(|_| head.status == StatusCode::CONTINUE);
            self.write_head(head, ResponseFraming::INTERIM);
        }
        Ok(())
    }

    fn send_head(&mut self, head: response::Parts, end_of_stream: bool) -> Result<(), BodyError> {
        self.request.keep_alive &= !self
            .expects_continue
            .as_ref()
            .is_some_and(ContinueExpectation::is_pending);
        let switches = head.status == StatusCode::SWITCHING_PROTOCOLS;
        if switches || self.is_tunnel && head.status.is_success() {
            let upgrade = self.upgrade.take();
            let framing = ResponseFraming {
                connection: switches.then_some("Upgrade"),
                upgrade: upgrade.as_ref(),
                ending: BodyEncoding::Close,
                length: None,
            };
            self.write_head(head, framing);
            return Ok(());
        }
        let framing = ResponseFraming::for_response(&head, end_of_stream, &self.request);
        self.write_head(head, framing);
        self.keep_connection = framing.connection != Some("close");
        Ok(())
    }

    fn close_after_response(&mut self) {
        self.request.keep_alive = false;
    }

    /// Disconnects are detected by the read half.
    fn poll_disconnected(&mut self, _cx: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }
}

impl<W: AsyncWrite + Unpin + Send> WriteBody for Http1Responder<'_, W> {
    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        self.writer.poll_ready(cx)
    }

    fn write_frame(&mut self, frame: BodyFrame, last: bool) -> Result<(), BodyError> {
        // A local reply to HEAD keeps its `Content-Length` but sends no body.
        if self.request.method_is_head {
            return Ok(());
        }
        self.writer.write_frame(frame, last)
    }

    fn finish(&mut self) -> Result<(), BodyError> {
        self.writer.finish()
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        self.writer.poll_flush(cx)
    }
}
