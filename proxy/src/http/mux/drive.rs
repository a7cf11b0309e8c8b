//! The mux connection task: reads frames for all streams and sends their output in one batch per poll.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use http::{HeaderValue, request};
use mesh::runtime::clock;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::Sleep,
};

use super::{
    MuxError, MuxVersion,
    bulk::BULK_CHECK_INTERVAL,
    state::AcceptedRequest,
    stream::{MuxRecvBody, MuxResponseFuture, MuxSendBody, MuxStreamHandle, SharedMuxConnection},
};
use crate::http::{
    buffers::{self, READS_MAX},
    call::ProxyRequest,
    error::is_certificate_rejection,
    keepalive::{ConnectionStatus, KeepAliveConfig, KeepAliveMonitor},
    memory::{FlowControlWindows, MemoryBudget},
    rarely_ready::RarelyReady,
};

/// How long a draining server without open streams waits for the client to close. A request may still be in flight and
/// must be refused explicitly so that it can be retried.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// With this many unsent bytes, stop reading from the peer until it catches up. Body data alone never reaches this,
/// because its own limit is far lower.
const UNSENT_BYTES_MAX: usize = 4 << 20;

/// Performs the I/O of one mux connection.
struct MuxDriver<T> {
    io: T,
    shared: Arc<SharedMuxConnection>,
    /// Total completed reads, used as the liveness signal.
    activity: u64,
    /// Whether there is output that has not been flushed.
    needs_flush: bool,
}

impl<T: AsyncRead + AsyncWrite + Unpin> MuxDriver<T> {
    fn new(io: T, shared: Arc<SharedMuxConnection>) -> Self {
        Self {
            io,
            shared,
            activity: 0,
            needs_flush: false,
        }
    }

    /// Reads up to `READS_MAX` times. Reads nothing while the peer is not consuming output.
    fn read(&mut self, cx: &mut Context<'_>, accepted: &mut Vec<AcceptedRequest>) -> Result<(), MuxError> {
        let mut state = self.shared.lock_state();
        state.register_task(cx);
        if state.out.len() > UNSENT_BYTES_MAX {
            return Ok(());
        }
        for _ in 0..READS_MAX {
            let read = buffers::poll_read_buffered(&mut self.io, cx, |bytes| match bytes {
                [] => Err(MuxError::Closed),
                bytes => state.feed(bytes, accepted),
            });
            match read {
                Poll::Pending => return Ok(()),
                Poll::Ready(Ok(fed)) => fed?,
                Poll::Ready(Err(error)) if self.activity == 0 && is_certificate_rejection(&error) => {
                    return Err(MuxError::CertificateRejected);
                }
                Poll::Ready(Err(_)) => return Err(MuxError::Closed),
            }
            self.activity += 1;
        }
        cx.waker().wake_by_ref();
        Ok(())
    }

    /// Flushes all buffered output.
    fn write(&mut self, cx: &mut Context<'_>) -> Result<(), MuxError> {
        let mut state = self.shared.lock_state();
        state.is_awake = false;
        self.needs_flush |= state.out.len() > 0;
        if !self.needs_flush {
            return Ok(());
        }
        let was_stuck = state.out.len() > UNSENT_BYTES_MAX;
        let sent = match state.out.poll_drain(&mut self.io, cx) {
            Poll::Ready(Ok(())) => Pin::new(&mut self.io).poll_flush(cx),
            sent => sent,
        };
        drop(state);
        match sent {
            Poll::Pending => Ok(()),
            Poll::Ready(Ok(())) => {
                self.needs_flush = false;
                if was_stuck {
                    // Resume reading from the peer.
                    cx.waker().wake_by_ref();
                }
                self.shared.account.release_all();
                Ok(())
            }
            Poll::Ready(Err(_)) => Err(MuxError::Closed),
        }
    }

    /// Periodically checks whether large transfers are still moving. The timer runs only while there are any.
    fn check_bulk_streams(&self, cx: &mut Context<'_>, link: &ConnectionStatus, timer: &mut Option<Pin<Box<Sleep>>>) {
        while link.carries_bulk() {
            let sleep = timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(BULK_CHECK_INTERVAL)));
            if sleep.as_mut().poll(cx).is_pending() {
                return;
            }
            *timer = None;
            self.shared.lock_state().expire_bulk_streams();
        }
    }

    /// Fails all streams with `error` and shuts down the socket.
    async fn shut_down(&mut self, error: MuxError) {
        self.shared.lock_state().close(error);
        self.shared.account.release_all();
        // Ignore the error: the peer may already have disconnected.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, poll_fn(|cx| Pin::new(&mut self.io).poll_shutdown(cx))).await;
    }
}

/// Streams run in their own tasks. If the driver is canceled, as for a revoked client, nothing else would end them.
impl<T> Drop for MuxDriver<T> {
    fn drop(&mut self) {
        self.shared.lock_state().close(MuxError::Closed);
    }
}

/// Handle to a mux client connection.
pub(crate) struct MuxClientConnection {
    shared: Arc<SharedMuxConnection>,
    pub(crate) link: Arc<ConnectionStatus>,
}

impl Drop for MuxClientConnection {
    fn drop(&mut self) {
        let mut state = self.shared.lock_state();
        state.is_orphan = true;
        state.wake_task();
    }
}

impl MuxClientConnection {
    pub(crate) fn version(&self) -> MuxVersion {
        self.shared.lock_state().version
    }

    /// Sends the request headers. `end_of_stream` means that there is no body.
    ///
    /// Fails if the connection accepts no more requests; the request was then not sent.
    pub(crate) fn send(
        &self,
        call: &ProxyRequest,
        end_of_stream: bool,
    ) -> Result<(MuxResponseFuture, MuxSendBody), MuxError> {
        let upgrade = call.upgrade.as_ref();
        let opened = self.shared.lock_state().open_stream(&call.head, upgrade, end_of_stream);
        let stream_id = opened.inspect_err(|error| {
            // Oversized headers fail only this request, not the connection.
            if !matches!(error, MuxError::HeadTooLarge) {
                self.link.retire();
            }
        })?;
        let handle = || MuxStreamHandle::new(&self.shared, stream_id);
        Ok((MuxResponseFuture(Some(handle())), MuxSendBody::new(handle())))
    }
}

/// Starts a client connection on `io`. Returns it with its driver future, which must be polled to completion.
/// `on_unresponsive` runs before waiting requests are notified of a ping timeout.
pub(crate) fn open_mux_connection<T, S>(
    io: T,
    version: MuxVersion,
    windows: FlowControlWindows,
    keepalive: KeepAliveConfig,
    memory: &MemoryBudget,
    mut on_unresponsive: S,
) -> (MuxClientConnection, impl Future<Output = ()> + Send + use<T, S>)
where
    T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    S: FnMut() + Send + 'static,
{
    let shared = SharedMuxConnection::new(version, None, windows, memory);
    let link = Arc::clone(&shared.lock_state().status);
    let connection = MuxClientConnection {
        shared: Arc::clone(&shared),
        link: Arc::clone(&link),
    };
    // Made outside the future, which would otherwise keep room for the stream twice.
    let mut driver = MuxDriver::new(io, shared);
    let drive = async move {
        let mut monitor = KeepAliveMonitor::new(keepalive);
        let mut bulk_check = None;
        let ended = poll_fn(|cx| {
            if link.register_task(cx) {
                return Poll::Ready(MuxError::Closed);
            }
            if let Err(error) = driver.read(cx, &mut Vec::new()) {
                return Poll::Ready(error);
            }
            let shared = &driver.shared;
            let send_ping = || shared.lock_state().ping();
            let was_unresponsive = link.is_unresponsive();
            if monitor.poll_liveness(cx, driver.activity, &link, send_ping, &mut on_unresponsive) {
                return Poll::Ready(MuxError::Closed);
            }
            if link.is_unresponsive() && !was_unresponsive {
                driver.shared.lock_state().wake_readers();
            }
            driver.check_bulk_streams(cx, &link, &mut bulk_check);
            if let Err(error) = driver.write(cx) {
                return Poll::Ready(error);
            }
            let state = driver.shared.lock_state();
            if state.is_retired {
                link.retire();
            }
            if let Some(error) = state.closed {
                // A stream's reader found its response malformed.
                Poll::Ready(error)
            } else if state.is_idle() && (state.is_orphan || state.is_retired) {
                Poll::Ready(MuxError::Closed)
            } else {
                Poll::Pending
            }
        })
        .await;
        link.abort();
        driver.shut_down(ended).await;
    };
    (connection, drive)
}

/// Serves one connection until it ends, passing each request and its responder to `on_request`. Once `retire`
/// completes, new requests are refused and existing ones finish. Fails if the peer violates the protocol.
pub(crate) async fn serve_mux_connection<T>(
    io: T,
    version: MuxVersion,
    windows: FlowControlWindows,
    streams_max: u32,
    memory: &MemoryBudget,
    retire: impl Future<Output = ()>,
    mut on_request: impl FnMut(request::Parts, Option<HeaderValue>, MuxRecvBody, MuxSendBody),
) -> Result<(), MuxError>
where
    T: AsyncRead + AsyncWrite + Unpin,
{
    let shared = SharedMuxConnection::new(version, Some(streams_max), windows, memory);
    let mut driver = MuxDriver::new(io, shared);
    let retire = std::pin::pin!(retire);
    let mut retire = RarelyReady::new(retire);
    let mut close_timer = std::pin::pin!(tokio::time::sleep(CLOSE_TIMEOUT));
    let (mut accepted, mut was_retired) = (Vec::new(), false);
    let ended = poll_fn(|cx| {
        if let Err(error) = driver.read(cx, &mut accepted) {
            return Poll::Ready(error);
        }
        for request in accepted.drain(..) {
            let handle = || MuxStreamHandle::new(&driver.shared, request.stream);
            let body = MuxRecvBody {
                handle: handle(),
                has_ended: request.is_bodiless,
            };
            on_request(request.head, request.upgrade, body, MuxSendBody::new(handle()));
        }
        let (is_retired, is_idle) = {
            let state = driver.shared.lock_state();
            (state.is_retired, state.is_idle())
        };
        if !is_retired && Pin::new(&mut retire).poll(cx).is_ready() {
            driver.shared.lock_state().retire();
            close_timer.as_mut().reset(clock::now() + CLOSE_TIMEOUT);
        }
        if is_retired {
            if !std::mem::replace(&mut was_retired, true) || !is_idle {
                close_timer.as_mut().reset(clock::now() + CLOSE_TIMEOUT);
            }
            if close_timer.as_mut().poll(cx).is_ready() {
                return Poll::Ready(MuxError::Closed);
            }
        }
        match driver.write(cx) {
            Ok(()) => Poll::Pending,
            Err(error) => Poll::Ready(error),
        }
    })
    .await;
    driver.shut_down(ended).await;
    match ended {
        MuxError::Closed => Ok(()),
        error => Err(error),
    }
}
