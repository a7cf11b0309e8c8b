//! Thread-local I/O buffers, borrowed only during a read or write so that idle connections hold no memory.

use std::{
    cell::RefCell,
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// One read takes at most this much: two full TLS records.
pub(crate) const READ_BYTES: usize = 32 * 1024;
/// Maximum reads per poll of a multiplexed connection, so that it cannot starve other tasks on its thread.
pub(crate) const READS_MAX: u32 = 8;
/// How many buffers a thread keeps for reuse. A multiplexed connection holds one while its streams use another.
const KEPT_BUFFERS_MAX: usize = 2;
/// Larger buffers are freed instead of reused.
const KEPT_BYTES_MAX: usize = 128 * 1024;
/// The initial size of a buffer, which fits most messages.
const NEW_BUFFER_BYTES: usize = 2 * 1024;
/// Maximum unused capacity that a blocked write buffer may keep.
const SPARE_BYTES_MAX: usize = 16 * 1024;

thread_local! {
    static READ: RefCell<Box<[u8]>> = RefCell::new(vec![0; READ_BYTES].into_boxed_slice());
    static KEPT: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

/// Takes the empty buffer that this thread used last.
fn take_buffer() -> Vec<u8> {
    KEPT.with_borrow_mut(Vec::pop)
        .unwrap_or_else(|| Vec::with_capacity(NEW_BUFFER_BYTES))
}

/// Keeps a buffer for [`take_buffer`], or frees it.
fn return_buffer(mut bytes: Vec<u8>) {
    KEPT.with_borrow_mut(|kept| {
        if kept.len() < KEPT_BUFFERS_MAX && (1..=KEPT_BYTES_MAX).contains(&bytes.capacity()) {
            bytes.clear();
            kept.push(bytes);
        }
    });
}

/// Reads once into the thread-local buffer and passes the bytes to `on_data`. An empty slice means end of stream.
pub(crate) fn poll_read_buffered<T>(
    io: &mut (impl AsyncRead + Unpin),
    cx: &mut Context<'_>,
    on_data: impl FnOnce(&[u8]) -> T,
) -> Poll<io::Result<T>> {
    READ.with_borrow_mut(|bytes| {
        let mut buffer = ReadBuf::new(bytes);
        ready!(Pin::new(io).poll_read(cx, &mut buffer))?;
        Poll::Ready(Ok(on_data(buffer.filled())))
    })
}

/// Pending output of one connection. Holds memory only while non-empty.
#[derive(Debug, Default)]
pub(crate) struct WriteBuffer {
    bytes: Vec<u8>,
    sent: usize,
}

impl WriteBuffer {
    /// The buffer to append to. Takes one of the thread's buffers on first use.
    pub(crate) fn bytes(&mut self) -> &mut Vec<u8> {
        if self.bytes.capacity() == 0 {
            self.bytes = take_buffer();
        }
        &mut self.bytes
    }

    /// Number of unsent bytes.
    pub(crate) fn len(&self) -> usize {
        self.bytes.len() - self.sent
    }

    /// Writes all pending bytes to `io`.
    pub(crate) fn poll_drain(
        &mut self,
        io: &mut (impl AsyncWrite + Unpin + ?Sized),
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while self.sent < self.bytes.len() {
            match Pin::new(&mut *io).poll_write(cx, &self.bytes[self.sent..])? {
                Poll::Pending => {
                    self.shrink();
                    return Poll::Pending;
                }
                Poll::Ready(0) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Poll::Ready(written) => self.sent += written,
            }
        }
        self.sent = 0;
        return_buffer(std::mem::take(&mut self.bytes));
        Poll::Ready(Ok(()))
    }

    /// Releases spare capacity, since a peer that is not reading may block the write for a long time.
    fn shrink(&mut self) {
        if self.bytes.capacity() - self.len() > SPARE_BYTES_MAX {
            self.bytes.drain(..self.sent);
            self.sent = 0;
            self.bytes.shrink_to_fit();
        }
    }
}
