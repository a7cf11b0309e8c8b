//! Serves HTTP/2 connections from proxies and prior-knowledge applications. One task per connection accepts requests
//! and batches the response frames of each poll.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use h2::{Reason, ext::Protocol, server::SendResponse};
use http::{Request, Response, StatusCode, response};
use tokio::io::{AsyncRead, AsyncWrite};

use super::{
    BatchedIo, HEAD_BYTES_MAX,
    stream::{Http2RecvBody, Http2SendBody},
    window::WindowGrowth,
};
use crate::http::{
    body::{BodyError, BodyFrame, ResponseWriter, WriteBody},
    error::ResetCode,
    headers::HEADER_OVERHEAD_BYTES,
    memory::{BudgetedBytes, FlowControlWindows, HeaderBudget, HeaderReservation, MemoryBudget, SendBudget},
    original::OriginalHead,
    rarely_ready::RarelyReady,
};

/// By how many the streams that a client resets before they are accepted may outnumber its others. Beyond that, the
/// connection is closed (rapid reset defense). Calls whose deadlines expire together stay below it.
const EARLY_RESETS_MAX: usize = 1_000;

/// Serves one connection until it ends, passing each request and its responder to `on_request`. Once `retire`
/// completes, new requests are refused and existing ones finish.
pub(crate) async fn serve_http2_connection<T>(
    io: T,
    windows: FlowControlWindows,
    streams_max: u32,
    memory: &MemoryBudget,
    retire: impl Future<Output = ()>,
    mut on_request: impl FnMut(Request<Http2RecvBody>, Http2Responder),
) -> Result<(), h2::Error>
where
    T: AsyncRead + AsyncWrite + Unpin + Send,
{
    let wire = BatchedIo::new(io);
    let (account, heads) = (memory.send_budget(), memory.header_budget());
    let mut handshake = h2::server::Builder::new()
        .initial_window_size(windows.stream)
        .initial_connection_window_size(windows.connection)
        .max_concurrent_streams(streams_max)
        .max_header_list_size(HEAD_BYTES_MAX)
        .max_pending_accept_reset_streams(EARLY_RESETS_MAX.min(4 * streams_max as usize))
        .max_concurrent_reset_streams(streams_max as usize)
        .enable_connect_protocol()
        .handshake::<_, BudgetedBytes>(wire.clone());
    let mut connection = poll_fn(|cx| {
        let done = Pin::new(&mut handshake).poll(cx);
        wire.flush_batch(cx);
        done
    })
    .await?;
    let retire = std::pin::pin!(retire);
    let mut retire = RarelyReady::new(retire);
    let (mut retired, mut early_resets) = (false, 0_usize);
    let mut growth = windows.can_grow.then(|| WindowGrowth::new(windows, memory));
    poll_fn(|cx| {
        if !retired && Pin::new(&mut retire).poll(cx).is_ready() {
            retired = true;
            connection.graceful_shutdown();
        }
        if let Some(growth) = &mut growth {
            growth.adjust(cx, &mut connection);
        }
        let done = loop {
            let (request, mut respond) = match connection.poll_accept(cx) {
                Poll::Ready(Some(Ok(accepted))) => accepted,
                Poll::Ready(Some(Err(error))) => break Poll::Ready(Err(error)),
                Poll::Ready(None) => break Poll::Ready(Ok(())),
                Poll::Pending => break Poll::Pending,
            };
            if respond.poll_reset(&mut Context::from_waker(Waker::noop())).is_ready() {
                early_resets += 1;
                if early_resets > EARLY_RESETS_MAX {
                    connection.abrupt_shutdown(Reason::ENHANCE_YOUR_CALM);
                }
                continue;
            }
            early_resets = early_resets.saturating_sub(1);
            let Some(reservation) = reserve_header_memory(&heads, &request) else {
                respond.send_reset(Reason::REFUSED_STREAM);
                continue;
            };
            let reply = Http2Responder {
                is_upgrade: request.extensions().get::<Protocol>().is_some(),
                respond,
                account: Arc::clone(&account),
                body: None,
                reset_code: ResetCode::INTERNAL_ERROR,
                _header_reservation: reservation,
            };
            let mut request = request.map(Http2RecvBody::new);
            request.body_mut().progress = growth.as_ref().map(WindowGrowth::track_body);
            on_request(request, reply);
        };
        wire.flush_batch(cx);
        done
    })
    .await
}

/// Reserves memory for a request's headers. Returns `None` if the budget is exhausted.
fn reserve_header_memory<B>(heads: &Arc<HeaderBudget>, request: &Request<B>) -> Option<HeaderReservation> {
    let (headers, uri) = (request.headers(), request.uri());
    let lengths = headers.iter().map(|(name, value)| name.as_str().len() + value.len());
    let target = uri.authority().map_or(0, |authority| authority.as_str().len())
        + uri.path_and_query().map_or(0, |path| path.as_str().len());
    heads.try_reserve(lengths.sum::<usize>() + headers.len() * HEADER_OVERHEAD_BYTES + target)
}

/// Writes the response to one HTTP/2 stream.
pub(crate) struct Http2Responder {
    /// This is an extended CONNECT request, where any 2xx response accepts the upgrade.
    is_upgrade: bool,
    respond: SendResponse<BudgetedBytes>,
    account: Arc<SendBudget>,
    body: Option<Http2SendBody>,
    reset_code: ResetCode,
    _header_reservation: HeaderReservation,
}

impl Http2Responder {
    fn body(&mut self) -> Result<&mut Http2SendBody, BodyError> {
        self.body.as_mut().ok_or(BodyError::Closed)
    }
}

impl ResponseWriter for Http2Responder {
    fn send_informational(&mut self, head: response::Parts) -> Result<(), BodyError> {
        Ok(self.respond.send_informational(Response::from_parts(head, ()))?)
    }

    fn send_head(&mut self, mut head: response::Parts, end_of_stream: bool) -> Result<(), BodyError> {
        if head.status == StatusCode::SWITCHING_PROTOCOLS {
            head.status = StatusCode::OK;
        } else if self.is_upgrade && head.status.is_success() {
            // HTTP/2 cannot express a 2xx response that declines the upgrade.
            head.status = StatusCode::BAD_GATEWAY;
        }
        OriginalHead::recycle(&mut head.extensions);
        let response = Response::from_parts(head, ());
        let stream = self.respond.send_response(response, end_of_stream)?;
        self.body = Some(Http2SendBody::new(stream, Arc::clone(&self.account)));
        Ok(())
    }

    fn poll_disconnected(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match &mut self.body {
            None => self.respond.poll_reset(cx).map(drop),
            Some(body) => body.stream.poll_reset(cx).map(drop),
        }
    }

    fn set_reset_code(&mut self, code: ResetCode) {
        self.reset_code = code;
    }

    fn abort(&mut self) {
        match &mut self.body {
            None => self.respond.send_reset(self.reset_code.reason()),
            Some(body) => body.stream.send_reset(self.reset_code.reason()),
        }
    }
}

impl WriteBody for Http2Responder {
    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        self.body()?.poll_ready(cx)
    }

    fn write_frame(&mut self, frame: BodyFrame, last: bool) -> Result<(), BodyError> {
        self.body()?.write_frame(frame, last)
    }

    fn finish(&mut self) -> Result<(), BodyError> {
        self.body()?.finish()
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        match &mut self.body {
            Some(body) => body.poll_flush(cx),
            // Only 1xx responses can have been sent so far, and the connection task flushes those.
            None => Poll::Ready(Ok(())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends batches of 100 requests that are reset at once, and then one that is not. Returns whether that is served.
    async fn is_served_after_resets(batches: u32) -> bool {
        use tokio::io::AsyncWriteExt;

        let frame = |kind, flags, id: u32, payload: &[u8]| {
            [
                &[0, 0, payload.len() as u8, kind, flags][..],
                &id.to_be_bytes(),
                payload,
            ]
            .concat()
        };
        let (get, reset) = (
            |id| frame(1, 5, id, &[0x82, 0x86, 0x84]),
            |id| frame(3, 0, id, &[0, 0, 0, 8]),
        );
        let (mut client, io) = tokio::io::duplex(1 << 20);
        let sending = async move {
            client
                .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")
                .await?;
            let batch = |number| {
                (0..100)
                    .map(|at| 200 * number + 2 * at + 1)
                    .flat_map(|id| [get(id), reset(id)].concat())
                    .collect()
            };
            for bytes in (0..batches).map(batch).chain([get(200 * batches + 1)]) {
                client.write_all(&bytes).await?;
                tokio::time::sleep(std::time::Duration::from_millis(1)).await;
            }
            std::io::Result::Ok(())
        };
        let (windows, memory, mut served) = (FlowControlWindows::default(), MemoryBudget::default(), 0);
        let serving = serve_http2_connection(io, windows, 100, &memory, std::future::pending(), |_, _| served += 1);
        let _ = tokio::join!(sending, serving);
        served == 1
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_flood_of_resets_ends_the_connection() {
        assert!(is_served_after_resets(3).await);
        assert!(!is_served_after_resets(12).await);
    }
}
