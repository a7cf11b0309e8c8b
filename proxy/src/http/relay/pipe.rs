//! An in-memory connection that tells a clean close from a reset.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf},
    net::TcpStream,
};

use super::RelayStream;

/// One end of an in-memory connection. If it is dropped before a shutdown, the other end reads a reset after the data.
pub(crate) struct RelayPipe {
    stream: DuplexStream,
    /// Whether each end has shut down. The stream's own lock orders these flags.
    is_shut_down: Arc<[AtomicBool; 2]>,
    end: usize,
}

impl RelayPipe {
    /// Creates both ends, with a buffer of `buffer_bytes` in each direction.
    pub(crate) fn pair(buffer_bytes: usize) -> (Self, Self) {
        let (first, second) = tokio::io::duplex(buffer_bytes);
        let is_shut_down = Arc::<[AtomicBool; 2]>::default();
        let new_end = |stream, end| Self {
            stream,
            is_shut_down: Arc::clone(&is_shut_down),
            end,
        };
        (new_end(first, 0), new_end(second, 1))
    }
}

impl RelayStream for RelayPipe {
    fn socket(&self) -> Option<&TcpStream> {
        None
    }
}

impl AsyncRead for RelayPipe {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let room = into.remaining();
        ready!(Pin::new(&mut self.stream).poll_read(cx, into))?;
        let is_eof = room > 0 && into.remaining() == room;
        if is_eof && !self.is_shut_down[1 - self.end].load(Ordering::Relaxed) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for RelayPipe {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.is_shut_down[self.end].store(true, Ordering::Relaxed);
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
