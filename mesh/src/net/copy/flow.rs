//! One direction of a relay.

use std::{
    cell::RefCell,
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes};
use metrics::Counter;
#[cfg(target_os = "linux")]
use tokio::io::Interest;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::tcp::{ReadHalf, WriteHalf},
};

use super::RelayPool;
#[cfg(target_os = "linux")]
use super::pipes::PooledPipe;

/// Size of one read. Smaller reads cost more in system calls than they save in memory.
const SCRATCH_BYTES: usize = 64 * 1024;
/// Consecutive full reads after which a transfer switches to `splice`.
#[cfg(target_os = "linux")]
const BULK_AFTER: u8 = 2;
/// A transfer stays with `splice` while each wake-up moves this much at once. Less is cheaper to copy.
#[cfg(target_os = "linux")]
const SPLICE_BYTES_MIN: usize = 16 * 1024;

thread_local! {
    /// Per-thread read buffer. Bytes that the target does not accept are copied out before the call returns.
    static SCRATCH: RefCell<Box<[u8]>> = RefCell::new(vec![0; SCRATCH_BYTES].into());
}

#[derive(Debug, Default)]
pub(super) struct RelayDirection {
    /// Data read from the source but not yet written. Boxed, because it is usually `None`.
    pending: Option<Box<UnwrittenRelayData>>,
    pub(super) bytes_transferred: u64,
    /// The relay clock's tick at the last progress, or at the start of a stall.
    pub(super) since: u32,
    /// The source has data, but the target is not writable.
    pub(super) is_stalled: bool,
    pub(super) is_finished: bool,
    /// The target has closed its socket, so the source's data is dropped.
    pub(super) is_discarding: bool,
    /// Counts full reads. At `BULK_AFTER`, which a large splice also sets, the next data goes through a pipe.
    full_in_a_row: u8,
}

#[derive(Debug)]
enum UnwrittenRelayData {
    Bytes(Bytes),
    /// A borrowed pipe. Kept while empty if the source is still readable.
    #[cfg(target_os = "linux")]
    Pipe(PooledPipe),
}

impl RelayDirection {
    pub(super) fn new(relays: &RelayPool) -> Self {
        Self {
            since: relays.current_tick(),
            ..Self::default()
        }
    }

    /// Ready when the source has reached EOF and all data has been written or discarded.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut ReadHalf<'_>,
        to: &mut WriteHalf<'_>,
        relays: &RelayPool,
        counter: &Counter,
    ) -> Poll<io::Result<()>> {
        if !self.is_discarding {
            match ready!(self.poll_forward(cx, from, to, relays, counter)) {
                // The target sent a FIN before its reset. What it sent is complete, and must still be delivered.
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                    (self.is_discarding, self.is_stalled, self.pending) = (true, false, None);
                }
                ended => return Poll::Ready(ended),
            }
        }
        while !self.is_finished {
            self.is_finished = ready!(SCRATCH.with_borrow_mut(|scratch| {
                let mut buffer = ReadBuf::new(scratch);
                let read = Pin::new(&mut *from).poll_read(cx, &mut buffer);
                read.map_ok(|()| buffer.filled().is_empty())
            }))?;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_forward(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut ReadHalf<'_>,
        to: &mut WriteHalf<'_>,
        relays: &RelayPool,
        counter: &Counter,
    ) -> Poll<io::Result<()>> {
        while !self.is_finished {
            let moved = match self.pending.as_deref_mut() {
                #[cfg(target_os = "linux")]
                None if self.full_in_a_row >= BULK_AFTER => {
                    // An idle relay holds no pipe.
                    ready!(from.as_ref().poll_read_ready(cx))?;
                    self.full_in_a_row = 0;
                    self.pending = relays
                        .checkout_pipe()
                        .map(|pipe| Box::new(UnwrittenRelayData::Pipe(pipe)));
                    0
                }
                None => {
                    ready!(from.as_ref().poll_read_ready(cx))?;
                    // Wait until the target is writable, so that unread data stays in the kernel's buffer.
                    if to.as_ref().poll_write_ready(cx)?.is_pending() {
                        return self.mark_stalled(relays);
                    }
                    ready!(SCRATCH.with_borrow_mut(|scratch| self.copy(cx, from, to, scratch)))?
                }
                Some(UnwrittenRelayData::Bytes(rest)) => {
                    let Poll::Ready(count) = Pin::new(&mut *to).poll_write(cx, rest)? else {
                        return self.mark_stalled(relays);
                    };
                    rest.advance(count);
                    if rest.is_empty() {
                        self.pending = None;
                    }
                    count
                }
                #[cfg(target_os = "linux")]
                Some(UnwrittenRelayData::Pipe(pipe)) if pipe.is_empty() => {
                    if from.as_ref().poll_read_ready(cx)?.is_pending() {
                        // Return the pipe to the pool.
                        self.pending = None;
                        return Poll::Pending;
                    }
                    let socket = from.as_ref();
                    let filled = socket.try_io(Interest::READABLE, || pipe.fill_from(socket));
                    match ignore_would_block(filled)? {
                        Some(0) => (self.is_finished, self.pending) = (true, None),
                        Some(SPLICE_BYTES_MIN..) => self.full_in_a_row = BULK_AFTER,
                        _ => {}
                    }
                    0
                }
                #[cfg(target_os = "linux")]
                Some(UnwrittenRelayData::Pipe(pipe)) => {
                    if to.as_ref().poll_write_ready(cx)?.is_pending() {
                        return self.mark_stalled(relays);
                    }
                    let emptied = to.as_ref().try_io(Interest::WRITABLE, || pipe.drain_into(to.as_ref()));
                    ignore_would_block(emptied)?.unwrap_or(0)
                }
            };
            if moved > 0 {
                self.bytes_transferred += moved as u64;
                self.since = relays.current_tick();
                self.is_stalled = false;
                counter.increment(moved as u64);
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Reads once and writes once. Returns the number of bytes written.
    fn copy(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut ReadHalf<'_>,
        to: &mut WriteHalf<'_>,
        scratch: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let mut buffer = ReadBuf::new(scratch);
        // A short read clears tokio's readiness, which saves a read that would return `WouldBlock`.
        ready!(Pin::new(from).poll_read(cx, &mut buffer))?;
        let bytes = buffer.filled();
        if bytes.is_empty() {
            self.is_finished = true;
            return Poll::Ready(Ok(0));
        }
        self.full_in_a_row = if bytes.len() == SCRATCH_BYTES {
            self.full_in_a_row.saturating_add(1)
        } else {
            0
        };
        let taken = match Pin::new(to).poll_write(cx, bytes)? {
            Poll::Ready(count) => count,
            Poll::Pending => 0,
        };
        if taken < bytes.len() {
            self.pending = Some(Box::new(UnwrittenRelayData::Bytes(Bytes::copy_from_slice(
                &bytes[taken..],
            ))));
        }
        Poll::Ready(Ok(taken))
    }

    /// Marks the direction as stalled. The stall timeout starts now, not at the last byte.
    fn mark_stalled(&mut self, relays: &RelayPool) -> Poll<io::Result<()>> {
        if !self.is_stalled {
            self.is_stalled = true;
            self.since = relays.current_tick();
        }
        Poll::Pending
    }
}

/// Maps `WouldBlock` to `None`.
#[cfg(target_os = "linux")]
fn ignore_would_block(done: io::Result<usize>) -> io::Result<Option<usize>> {
    match done {
        Ok(count) => Ok(Some(count)),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
        Err(error) => Err(error),
    }
}
