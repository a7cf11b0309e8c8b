//! Buffered I/O beneath HTTP/2. Reads ahead, and batches writes until the connection task flushes at the end of a poll,
//! so that the frames of many requests share few TLS records and one system call.

use std::{
    cell::Cell,
    io,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
};

use mesh::net::service_dialer::ByteStream;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf},
    net::TcpStream,
};

use crate::http::{
    buffers::{READ_BYTES, READS_MAX, WriteBuffer},
    trust_watch::ServerTrustWatch,
};

/// A batch of this size is sent without waiting for the end of the poll.
const BATCH_BYTES_MAX: usize = 64 * 1024;

thread_local! {
    /// An empty read buffer. A socket holds it until its reader has taken all bytes.
    static SPARE: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// A read-ahead wrapper for the socket beneath TLS. TLS reads 4 KiB at a time; this reads all available data and
/// buffers the rest.
#[derive(Debug)]
pub(crate) struct ReadAheadSocket {
    pub(crate) socket: TcpStream,
    buffered: Vec<u8>,
    consumed: usize,
    /// Set on connections to another proxy, after the handshake.
    pub(crate) server_trust: Option<Box<ServerTrustWatch>>,
}

impl ReadAheadSocket {
    pub(crate) fn new(socket: TcpStream) -> Self {
        Self::with_buffered(socket, Vec::new())
    }

    /// Reads begin with `buffered`, which was already taken from the socket.
    pub(crate) fn with_buffered(socket: TcpStream, buffered: Vec<u8>) -> Self {
        Self {
            socket,
            buffered,
            consumed: 0,
            server_trust: None,
        }
    }

    fn check_server_trust(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        self.server_trust.as_mut().map_or(Ok(()), |trust| trust.check(cx))
    }

    fn poll_read_ahead(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut bytes = SPARE.take();
        bytes.reserve_exact(READ_BYTES);
        let read = pin!(self.socket.read_buf(&mut bytes)).poll(cx);
        if bytes.is_empty() {
            SPARE.set(bytes);
        } else {
            self.buffered = bytes;
        }
        read.map_ok(drop)
    }
}

impl AsyncRead for ReadAheadSocket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_server_trust(cx)?;
        if this.buffered.is_empty() {
            if into.remaining() >= READ_BYTES {
                return Pin::new(&mut this.socket).poll_read(cx, into);
            }
            ready!(this.poll_read_ahead(cx))?;
        }
        let rest = &this.buffered[this.consumed..];
        let now = rest.len().min(into.remaining());
        into.put_slice(&rest[..now]);
        this.consumed += now;
        if now > 0 && this.consumed == this.buffered.len() {
            this.consumed = 0;
            this.buffered.clear();
            SPARE.set(std::mem::take(&mut this.buffered));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ReadAheadSocket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.check_server_trust(cx)?;
        Pin::new(&mut this.socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.check_server_trust(cx)?;
        Pin::new(&mut this.socket).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().socket).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().socket).poll_shutdown(cx)
    }
}

/// A write-batching stream, shared between `h2`, which reads and writes, and the connection task, which flushes. The lock
/// is never contended: only the connection task takes it.
///
/// The stream's type is erased, so that `h2` is compiled once and not for each transport. That costs one indirect call for a batch.
#[derive(Clone)]
pub(crate) struct BatchedIo<'a>(Arc<Mutex<BatchedIoState<dyn ByteStream + 'a>>>);

struct BatchedIoState<T: ?Sized> {
    out: WriteBuffer,
    /// Whether anything was written since the last complete flush.
    unsent: bool,
    /// Total completed reads, used as the liveness signal.
    activity: u64,
    /// Reads since the last `flush_batch`.
    reads: u32,
    io: T,
}

impl<'a> BatchedIo<'a> {
    pub(crate) fn new(io: impl ByteStream + 'a) -> Self {
        Self(Arc::new(Mutex::new(BatchedIoState {
            io,
            out: WriteBuffer::default(),
            unsent: false,
            activity: 0,
            reads: 0,
        })))
    }

    /// Sends the batched writes. If the socket is full, the task is woken to send the rest.
    pub(crate) fn flush_batch(&self, cx: &mut Context<'_>) {
        let mut wire = self.0.lock();
        wire.reads = 0;
        if wire.unsent {
            // Ignore a write error here: the next read reports it.
            let _ = wire.poll_send(cx);
        }
    }

    /// A counter that increases whenever the peer sends data.
    pub(crate) fn completed_reads(&self) -> u64 {
        self.0.lock().activity
    }
}

impl BatchedIoState<dyn ByteStream + '_> {
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.out.poll_drain(&mut self.io, cx))?;
        ready!(Pin::new(&mut self.io).poll_flush(cx))?;
        self.unsent = false;
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for BatchedIo<'_> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut wire = self.0.lock();
        if wire.reads >= READS_MAX {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        ready!(Pin::new(&mut wire.io).poll_read(cx, into))?;
        wire.activity += 1;
        wire.reads += 1;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for BatchedIo<'_> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut wire = self.0.lock();
        if wire.out.len() >= BATCH_BYTES_MAX {
            ready!(wire.poll_send(cx))?;
        }
        wire.out.bytes().extend_from_slice(bytes);
        wire.unsent = true;
        Poll::Ready(Ok(bytes.len()))
    }

    /// Does nothing, so that writes accumulate until the connection task calls [`BatchedIo::flush_batch`].
    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut wire = self.0.lock();
        ready!(wire.poll_send(cx))?;
        Pin::new(&mut wire.io).poll_shutdown(cx)
    }
}
