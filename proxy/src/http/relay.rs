//! Relays bytes between two streams, and passes on how they end: a half-close as a half-close, and anything else as a
//! reset.

mod pipe;
mod stream;

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    sync::atomic::{AtomicU64, Ordering},
    task::{Context, Poll, ready},
    time::Duration,
};

use mesh::{
    net::close::{DELIVERY_TIMEOUT, deliver_on_close},
    runtime::clock,
    telemetry::{ConnectionEnd, ConnectionLog},
};
use tokio::{io::ReadBuf, time::Sleep};

pub(crate) use self::{
    pipe::RelayPipe,
    stream::{RelayStream, begin_relay, end_relay},
};
use super::body::TransferError;

/// Large enough to amortize system calls on bulk transfers, small enough for many tunnels.
const BUFFER_BYTES: usize = 32 * 1024;
/// How many times per idle timeout a connection is checked for activity. An idle connection is detected at most one
/// check interval late.
pub(super) const IDLE_CHECKS: u32 = 4;
const IDLE_TIMEOUT: &str = "idle timeout";

/// Connection and byte counters for opaque TCP traffic.
#[derive(Debug, Default)]
pub(crate) struct TcpTrafficCounters {
    pub(crate) opened: AtomicU64,
    pub(crate) closed: AtomicU64,
    /// Bytes received from clients.
    pub(crate) received: AtomicU64,
    /// Bytes sent to clients.
    pub(crate) sent: AtomicU64,
}

impl TcpTrafficCounters {
    /// Records a connection that has already closed.
    pub(crate) fn record_connection(&self, received: u64, sent: u64) {
        self.opened.fetch_add(1, Ordering::Relaxed);
        self.received.fetch_add(received, Ordering::Relaxed);
        self.sent.fetch_add(sent, Ordering::Relaxed);
        self.closed.fetch_add(1, Ordering::Relaxed);
    }
}

/// Counts a connection as closed when dropped.
struct OpenConnectionGuard<'a>(&'a TcpTrafficCounters);

impl Drop for OpenConnectionGuard<'_> {
    fn drop(&mut self) {
        self.0.closed.fetch_add(1, Ordering::Relaxed);
    }
}

/// Relays until both directions end, updating `flow` and `log` as data moves. `first` is the client.
/// Fails on an I/O error, or if no data moves for `idle`. Unless it succeeds, both streams are reset.
pub(crate) async fn relay_streams(
    mut first: impl RelayStream,
    mut second: impl RelayStream,
    idle: Duration,
    flow: &TcpTrafficCounters,
    log: &ConnectionLog,
) -> io::Result<(u64, u64)> {
    flow.opened.fetch_add(1, Ordering::Relaxed);
    let _open = OpenConnectionGuard(flow);
    begin_relay(first.socket());
    begin_relay(second.socket());
    log.update(|record| record.upstream = second.socket().and_then(|socket| socket.peer_addr().ok()));
    // This remains if the relay is canceled.
    log.set_end(ConnectionEnd::Cut);
    let copied = copy_both_directions(&mut first, &mut second, idle, flow, log).await;
    log.set_end(match &copied {
        Ok(_) => ConnectionEnd::Finished,
        Err(error) if log.is_enabled() && error.to_string() == IDLE_TIMEOUT => ConnectionEnd::Idle,
        Err(_) => ConnectionEnd::Broken,
    });
    if let Err(error) = &copied {
        log.update(|record| record.error = Some(error.to_string()));
        // Each stream closes as soon as it can, even if the other one still has data to deliver.
        tokio::join!(reset_stream(first), reset_stream(second));
    }
    copied
}

async fn reset_stream(stream: impl RelayStream) {
    end_relay(stream.socket(), false).await;
}

async fn copy_both_directions(
    first: &mut impl RelayStream,
    second: &mut impl RelayStream,
    idle: Duration,
    flow: &TcpTrafficCounters,
    log: &ConnectionLog,
) -> io::Result<(u64, u64)> {
    let (mut upload, mut download) = (ByteTransfer::new(&flow.received), ByteTransfer::new(&flow.sent));
    let mut failure = DeferredWriteError::new();
    let mut timer = std::pin::pin!(tokio::time::sleep(idle / IDLE_CHECKS));
    let (mut idle_checks, mut checked_at_bytes) = (0, 0);
    poll_fn(|cx| {
        let (received, sent) = (upload.total_bytes, download.total_bytes);
        let uploaded = upload.advance(cx, first, second);
        log.add_bytes(upload.total_bytes - received, 0);
        if let Some(error) = uploaded? {
            download.is_source_reset = is_reset_before_fin(&error);
            failure.defer(error);
        }
        let downloaded = download.advance(cx, second, first);
        log.add_bytes(0, download.total_bytes - sent);
        if let Some(error) = downloaded? {
            upload.is_source_reset = is_reset_before_fin(&error);
            failure.defer(error);
        }
        if let Poll::Ready(ended) = failure.poll_result(cx, upload.is_done && download.is_done) {
            return Poll::Ready(ended.map(|()| (upload.total_bytes, download.total_bytes)));
        }
        while timer.as_mut().poll(cx).is_ready() {
            let bytes = upload.total_bytes + download.total_bytes;
            let has_moved = std::mem::replace(&mut checked_at_bytes, bytes) != bytes;
            idle_checks = if has_moved { 0 } else { idle_checks + 1 };
            if idle_checks >= IDLE_CHECKS {
                return Poll::Ready(Err(idle_timeout_error()));
            }
            timer.as_mut().reset(clock::now() + idle / IDLE_CHECKS);
        }
        Poll::Pending
    })
    .await
}

pub(super) fn idle_timeout_error() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, IDLE_TIMEOUT)
}

/// Whether a failed write shows that the connection broke before its sender had finished. The kernel reports an error
/// once, so reading then returns an EOF that the sender never sent. After a real FIN, the error is `BrokenPipe`.
pub(super) fn is_reset_before_fin(write_error: &io::Error) -> bool {
    write_error.kind() != io::ErrorKind::BrokenPipe
}

/// Holds back a relay's first write error, so that the other direction can deliver what the failed side had sent.
pub(super) struct DeferredWriteError<E>(Option<(E, Pin<Box<Sleep>>)>);

impl<E> DeferredWriteError<E> {
    pub(super) fn new() -> Self {
        Self(None)
    }

    pub(super) fn defer(&mut self, error: E) {
        self.0
            .get_or_insert_with(|| (error, Box::pin(tokio::time::sleep(DELIVERY_TIMEOUT))));
    }

    /// Ready when both directions are done, or an error has been held back for too long.
    pub(super) fn poll_result(&mut self, cx: &mut Context<'_>, is_done: bool) -> Poll<Result<(), E>> {
        if !is_done {
            match &mut self.0 {
                Some((_, deadline)) => ready!(deadline.as_mut().poll(cx)),
                None => return Poll::Pending,
            }
        }
        Poll::Ready(self.0.take().map_or(Ok(()), |(error, _)| Err(error)))
    }
}

/// One direction of a relay.
struct ByteTransfer<'a> {
    buffer: Box<[u8]>,
    unwritten: std::ops::Range<usize>,
    needs_flush: bool,
    is_at_eof: bool,
    /// A write to the source has taken its reset, so its EOF is not a clean one.
    is_source_reset: bool,
    /// The target is shut down or has failed.
    is_done: bool,
    total_bytes: u64,
    counter: &'a AtomicU64,
}

impl<'a> ByteTransfer<'a> {
    fn new(counter: &'a AtomicU64) -> Self {
        Self {
            buffer: vec![0; BUFFER_BYTES].into(),
            unwritten: 0..0,
            needs_flush: false,
            is_at_eof: false,
            is_source_reset: false,
            is_done: false,
            total_bytes: 0,
            counter,
        }
    }

    /// Copies until either side would block. Fails if the source fails. Returns the target's error, once.
    fn advance(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut impl RelayStream,
        to: &mut impl RelayStream,
    ) -> io::Result<Option<io::Error>> {
        if self.is_done {
            return Ok(None);
        }
        let ended = self.poll_copy(cx, from, to);
        self.is_done = ended.is_ready();
        match ended {
            Poll::Ready(Err(TransferError::Read(error))) => Err(error),
            Poll::Ready(Err(TransferError::Write(error))) => Ok(Some(error)),
            Poll::Ready(Ok(())) | Poll::Pending => Ok(None),
        }
    }

    fn poll_copy(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut impl RelayStream,
        to: &mut impl RelayStream,
    ) -> Poll<Result<(), TransferError<io::Error>>> {
        while !self.is_at_eof {
            ready!(self.poll_write_buffer(cx, to)).map_err(TransferError::Write)?;
            let mut buffer = ReadBuf::new(&mut self.buffer);
            match Pin::new(&mut *from).poll_read(cx, &mut buffer) {
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(error)) if from.is_clean_close(&error) => {}
                Poll::Ready(Err(error)) => return Poll::Ready(Err(TransferError::Read(error))),
                Poll::Pending => {
                    if self.needs_flush {
                        ready!(Pin::new(&mut *to).poll_flush(cx)).map_err(TransferError::Write)?;
                        self.needs_flush = false;
                    }
                    return Poll::Pending;
                }
            }
            self.unwritten = 0..buffer.filled().len();
            self.is_at_eof = self.unwritten.is_empty();
            if self.is_at_eof && self.is_source_reset {
                return Poll::Ready(Err(TransferError::Read(io::ErrorKind::ConnectionReset.into())));
            }
        }
        ready!(Pin::new(&mut *to).poll_shutdown(cx)).map_err(TransferError::Write)?;
        // The data is complete, so the kernel must deliver the rest even if this process exits.
        to.socket().into_iter().for_each(deliver_on_close);
        Poll::Ready(Ok(()))
    }

    fn poll_write_buffer(&mut self, cx: &mut Context<'_>, to: &mut impl RelayStream) -> Poll<io::Result<()>> {
        while !self.unwritten.is_empty() {
            let written = ready!(Pin::new(&mut *to).poll_write(cx, &self.buffer[self.unwritten.clone()]))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.unwritten.start += written;
            self.needs_flush = true;
            self.total_bytes += written as u64;
            self.counter.fetch_add(written as u64, Ordering::Relaxed);
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mesh::telemetry::UNLOGGED;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::{TcpListener, TcpStream},
    };

    use super::*;

    async fn socket_pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (client, listener.accept().await.unwrap().0)
    }

    /// The server sends its last words and closes while the client still writes, so the relay's first write fails.
    /// Returns what the client reads, and how that ends.
    async fn close_server_under_a_writing_client(is_reset: bool) -> (Vec<u8>, Result<(), io::ErrorKind>) {
        let ((mut client, near), (mut far, mut server)) = (socket_pair().await, socket_pair().await);
        server.write_all(b"goodbye").await.unwrap();
        if is_reset {
            begin_relay(Some(&server));
        }
        drop(server);
        if is_reset {
            while !far.ready(tokio::io::Interest::READABLE).await.unwrap().is_read_closed() {
                tokio::task::yield_now().await;
            }
        } else {
            while far.write_all(b"x").await.is_ok() {
                tokio::task::yield_now().await;
            }
        }
        client.write_all(b"heartbeat").await.unwrap();
        near.readable().await.unwrap();
        let flow = TcpTrafficCounters::default();
        let relayed = relay_streams(near, far, Duration::from_secs(60), &flow, &UNLOGGED).await;
        relayed.expect_err("the heartbeat was not delivered");
        let mut received = Vec::new();
        let ended = client.read_to_end(&mut received).await;
        (received, ended.map(drop).map_err(|error| error.kind()))
    }

    #[tokio::test]
    async fn failed_write_does_not_lose_data_before_a_clean_close() {
        let received = close_server_under_a_writing_client(false).await;
        assert_eq!(received, (b"goodbye".to_vec(), Ok(())));
    }

    #[tokio::test]
    async fn reset_that_a_write_reports_does_not_become_a_clean_close() {
        let received = close_server_under_a_writing_client(true).await;
        assert_eq!(received, (b"goodbye".to_vec(), Err(io::ErrorKind::ConnectionReset)));
    }

    #[tokio::test]
    async fn relay_supports_half_close() {
        let (mut client, near) = RelayPipe::pair(64);
        let (far, mut server) = RelayPipe::pair(64);
        let flow = Arc::default();
        let relayed = relay_streams(near, far, Duration::from_secs(60), &flow, &UNLOGGED);
        let client = async {
            client.write_all(b"question").await.unwrap();
            client.shutdown().await.unwrap();
            let mut answer = String::new();
            client.read_to_string(&mut answer).await.unwrap();
            answer
        };
        let server = async {
            let mut question = String::new();
            server.read_to_string(&mut question).await.unwrap();
            server
                .write_all(format!("answer to {question}").as_bytes())
                .await
                .unwrap();
            server.shutdown().await.unwrap();
        };
        let (relayed, answer, ()) = tokio::join!(relayed, client, server);
        assert_eq!(answer, "answer to question");
        assert_eq!(relayed.unwrap(), (8, 18));
        let counts =
            [&flow.opened, &flow.closed, &flow.received, &flow.sent].map(|count| count.load(Ordering::Relaxed));
        assert_eq!(counts, [1, 1, 8, 18]);
    }

    /// The kernel closes the sockets of a killed process in the same way.
    #[tokio::test]
    async fn dropped_relay_resets_both_sides() {
        let ((client, near), (far, server)) = (socket_pair().await, socket_pair().await);
        let flow = TcpTrafficCounters::default();
        let relayed = relay_streams(near, far, Duration::from_secs(60), &flow, &UNLOGGED);
        assert!(futures_util::FutureExt::now_or_never(relayed).is_none());
        for mut end in [client, server] {
            assert_eq!(end.read_u8().await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
        }
    }

    #[tokio::test]
    async fn dropped_relay_does_not_discard_data_before_a_half_close() {
        let ((mut client, mut near), (mut far, mut server)) = (socket_pair().await, socket_pair().await);
        client.write_all(b"upload").await.unwrap();
        client.shutdown().await.unwrap();
        let (flow, mut received) = (TcpTrafficCounters::default(), Vec::new());
        tokio::select! {
            ended = relay_streams(&mut near, &mut far, Duration::from_secs(60), &flow, &UNLOGGED) => panic!("ended: {ended:?}"),
            read = server.read_to_end(&mut received) => assert_eq!(read.unwrap(), 6),
        }
        // With a linger time of zero, closing discards what is still queued.
        let lingers = [near.linger().unwrap(), far.linger().unwrap()];
        assert_eq!(lingers, [Some(Duration::ZERO), None]);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_relay_times_out_with_a_reset() {
        let (mut client, near) = RelayPipe::pair(64);
        let (far, _server) = RelayPipe::pair(64);
        let error = relay_streams(near, far, Duration::from_secs(60), &Arc::default(), &UNLOGGED)
            .await
            .expect_err("idle");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(
            client.read_u8().await.unwrap_err().kind(),
            io::ErrorKind::ConnectionReset
        );
    }
}
