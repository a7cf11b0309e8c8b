//! Memory limits for multiplexed connections: unsent data, receive windows and request headers. When a peer stops
//! reading and its connection reaches the limit, the proxy stops reading from the application. Every connection keeps a
//! small guaranteed share, so that a stalled peer cannot starve the others.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::{Buf, Bytes};
use parking_lot::Mutex;

/// Unsent bytes allowed per connection while the process is under its limit.
const CONNECTION_BYTES_MAX: usize = 1 << 20;
/// The same for a mux connection. All its unsent bytes can be written at once, so the socket's buffer is enough to keep
/// the link busy, and a longer queue would only delay the next response.
const MUX_CONNECTION_BYTES_MAX: usize = 256 * 1024;
/// Unsent bytes that a connection may hold even when the process is over its limit.
const CONNECTION_BYTES_GUARANTEED: usize = 64 * 1024;
/// Process-wide limit on unsent bytes, and separately on the growth of receive windows. Above it, each connection and
/// stream may hold only its guaranteed minimum.
const PROCESS_BYTES_MAX: usize = 16 << 20;

/// Header bytes of in-flight requests allowed per connection while the process is under its limit.
const CONNECTION_HEADER_BYTES_MAX: usize = 4 << 20;
/// Process-wide limit on header bytes of in-flight requests.
const PROCESS_HEADER_BYTES_MAX: usize = 64 << 20;

/// Below this round-trip time, waiting for credit costs little, so a connection gets no burst window.
const BURST_ROUND_TRIP_MIN: Duration = Duration::from_millis(5);
/// Process-wide limit on burst windows. Most are unused at any time, and none is refilled above `PROCESS_BYTES_MAX`.
const PROCESS_BURST_BYTES_MAX: usize = 128 << 20;

/// The burst window of a new connection, if those of the other connections add up to `reserved`.
fn burst_window_bytes(round_trip: Duration, reserved: usize) -> u32 {
    match reserved {
        _ if round_trip < BURST_ROUND_TRIP_MIN => 0,
        ..PROCESS_BYTES_MAX => 2 << 20,
        PROCESS_BYTES_MAX..PROCESS_BURST_BYTES_MAX => 1 << 20,
        _ => 0,
    }
}

/// Process-wide buffer memory accounting for one traffic direction.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemoryBudget {
    held: Arc<AtomicUsize>,
    /// Bytes that all streams together may receive or have received beyond their initial windows.
    widened: Arc<AtomicUsize>,
    /// The sum of all connections' burst windows.
    burst_windows: Arc<AtomicUsize>,
    heads: Arc<AtomicUsize>,
}

impl MemoryBudget {
    /// The part of the budget for receive windows that is open to a stream that has reserved `own` bytes of it.
    pub(crate) fn window_budget(&self, own: u32) -> u32 {
        let others = self.widened.load(Ordering::Relaxed).saturating_sub(own as usize);
        u32::try_from(PROCESS_BYTES_MAX.saturating_sub(others)).unwrap_or(u32::MAX)
    }

    /// Records that a stream's reservation changed from `before` to `after` bytes.
    pub(crate) fn resize_window(&self, before: u32, after: u32) {
        if after > before {
            self.widened.fetch_add((after - before) as usize, Ordering::Relaxed);
        } else if after < before {
            self.widened.fetch_sub((before - after) as usize, Ordering::Relaxed);
        }
    }

    /// Returns the size of a new connection's burst window. Release it with [`MemoryBudget::release_burst_window`].
    pub(crate) fn reserve_burst_window(&self, round_trip: Duration) -> u32 {
        let bytes = burst_window_bytes(round_trip, self.burst_windows.load(Ordering::Relaxed));
        self.burst_windows.fetch_add(bytes as usize, Ordering::Relaxed);
        bytes
    }

    /// Like a burst window, for an HTTP/2 connection that uploads: an eighth of what the others leave.
    pub(crate) fn reserve_upload_window(&self) -> u32 {
        let bytes = PROCESS_BURST_BYTES_MAX.saturating_sub(self.burst_windows.load(Ordering::Relaxed)) / 8;
        self.burst_windows.fetch_add(bytes, Ordering::Relaxed);
        bytes as u32
    }

    pub(crate) fn is_short_of_burst_windows(&self) -> bool {
        self.burst_windows.load(Ordering::Relaxed) > PROCESS_BURST_BYTES_MAX / 4 * 3
    }

    pub(crate) fn release_burst_window(&self, bytes: u32) {
        self.burst_windows.fetch_sub(bytes as usize, Ordering::Relaxed);
    }

    /// Creates the request header budget for one connection.
    pub(crate) fn header_budget(&self) -> Arc<HeaderBudget> {
        Arc::new(HeaderBudget {
            process: self.clone(),
            bytes: AtomicUsize::new(0),
        })
    }

    /// Creates the send budget for one HTTP/2 connection.
    pub(crate) fn send_budget(&self) -> Arc<SendBudget> {
        self.send_budget_of(CONNECTION_BYTES_MAX)
    }

    /// Creates the send budget for one mux connection.
    pub(crate) fn mux_send_budget(&self) -> Arc<SendBudget> {
        self.send_budget_of(MUX_CONNECTION_BYTES_MAX)
    }

    fn send_budget_of(&self, bytes_max: usize) -> Arc<SendBudget> {
        Arc::new(SendBudget {
            bytes_max,
            process: self.clone(),
            held: AtomicUsize::new(0),
            is_awaited: AtomicBool::new(false),
            waiting: Mutex::default(),
        })
    }
}

/// Tracks the memory used by request headers on one connection.
#[derive(Debug)]
pub(crate) struct HeaderBudget {
    process: MemoryBudget,
    bytes: AtomicUsize,
}

impl HeaderBudget {
    /// Reserves memory for one request's headers. Returns `None` if that would exceed the limit.
    pub(crate) fn try_reserve(self: &Arc<Self>, bytes: usize) -> Option<HeaderReservation> {
        let limit = match self.process.heads.load(Ordering::Relaxed) + bytes {
            ..=PROCESS_HEADER_BYTES_MAX => CONNECTION_HEADER_BYTES_MAX,
            _ => CONNECTION_BYTES_GUARANTEED,
        };
        (self.bytes.load(Ordering::Relaxed) + bytes <= limit).then(|| {
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
            self.process.heads.fetch_add(bytes, Ordering::Relaxed);
            HeaderReservation {
                heads: Arc::clone(self),
                bytes,
            }
        })
    }
}

/// Memory reserved for one request's headers. Released on drop.
#[derive(Debug)]
pub(crate) struct HeaderReservation {
    heads: Arc<HeaderBudget>,
    bytes: usize,
}

impl Drop for HeaderReservation {
    fn drop(&mut self) {
        self.heads.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.heads.process.heads.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Tracks the unsent bytes of one connection and applies backpressure at the limit.
#[derive(Debug)]
pub(crate) struct SendBudget {
    bytes_max: usize,
    process: MemoryBudget,
    held: AtomicUsize,
    is_awaited: AtomicBool,
    /// Tasks waiting for capacity. Only locked at the limit.
    waiting: Mutex<Vec<Waker>>,
}

impl SendBudget {
    fn limit(&self) -> usize {
        if self.process.held.load(Ordering::Relaxed) < PROCESS_BYTES_MAX {
            self.bytes_max
        } else {
            CONNECTION_BYTES_GUARANTEED
        }
    }

    /// Ready when the connection can buffer another frame.
    pub(crate) fn poll_capacity(&self, cx: &mut Context<'_>) -> Poll<()> {
        if self.held.load(Ordering::Relaxed) < self.limit() {
            return Poll::Ready(());
        }
        let mut waiting = self.waiting.lock();
        if !waiting.iter().any(|other| other.will_wake(cx.waker())) {
            waiting.push(cx.waker().clone());
        }
        self.is_awaited.store(true, Ordering::SeqCst);
        // Recheck: bytes released before the waker was registered trigger no wakeup.
        if self.held.load(Ordering::SeqCst) < self.limit() {
            return Poll::Ready(());
        }
        Poll::Pending
    }

    /// Counts `bytes` as unsent.
    pub(crate) fn charge(&self, bytes: usize) {
        self.held.fetch_add(bytes, Ordering::Relaxed);
        self.process.held.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn release_all(&self) {
        self.release(self.held.load(Ordering::Relaxed));
    }

    fn release(&self, bytes: usize) {
        self.process.held.fetch_sub(bytes, Ordering::Relaxed);
        let left = self.held.fetch_sub(bytes, Ordering::SeqCst) - bytes;
        // Wake all waiters at once, but only after half of the budget is free.
        if left <= self.limit() / 2 && self.is_awaited.swap(false, Ordering::SeqCst) {
            let mut waiting = std::mem::take(&mut *self.waiting.lock());
            // The first to run may take all the room and is then the first to wait again, so it goes last.
            let first = waiting.len().min(1);
            waiting.rotate_left(first);
            waiting.into_iter().for_each(Waker::wake);
        }
    }
}

/// Unsent bytes that count against a `SendBudget` until dropped.
#[derive(Debug, Default)]
pub(crate) struct BudgetedBytes {
    bytes: Bytes,
    counted: usize,
    account: Option<Arc<SendBudget>>,
}

impl BudgetedBytes {
    pub(crate) fn new(bytes: Bytes, account: &Arc<SendBudget>) -> Self {
        let counted = bytes.len();
        account.charge(counted);
        Self {
            bytes,
            counted,
            account: Some(Arc::clone(account)),
        }
    }
}

impl Drop for BudgetedBytes {
    fn drop(&mut self) {
        if let Some(account) = &self.account {
            account.release(self.counted);
        }
    }
}

impl Buf for BudgetedBytes {
    fn remaining(&self) -> usize {
        self.bytes.remaining()
    }

    fn chunk(&self) -> &[u8] {
        self.bytes.chunk()
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
    }
}

/// Target throughput of one stream: 200 Mbit/s.
const STREAM_BYTES_PER_SECOND: f64 = 25e6;
/// Minimum and maximum stream window.
const STREAM_WINDOW_BYTES: (u32, u32) = (64 * 1024, 2 << 20);
/// The connection window is sized so that this many stalled streams do not block the others.
const STALLED_STREAMS: u32 = 100;
/// Maximum connection window, which bounds the received data that one connection can buffer.
const CONNECTION_WINDOW_BYTES_MAX: u32 = 8 << 20;

/// Receive window sizes in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FlowControlWindows {
    pub(crate) stream: u32,
    pub(crate) connection: u32,
    /// The round-trip time that they are sized for.
    pub(crate) round_trip: Duration,
    /// Whether an HTTP/2 server widens them for uploads, because it does not know the round-trip time.
    pub(crate) can_grow: bool,
}

/// Default flow control windows, sized for peers on the same network.
impl Default for FlowControlWindows {
    fn default() -> Self {
        Self::for_round_trip(Duration::ZERO)
    }
}

impl FlowControlWindows {
    /// Sizes the windows for the bandwidth-delay product at this round-trip time.
    pub(crate) fn for_round_trip(round_trip: Duration) -> Self {
        let (least, limit) = STREAM_WINDOW_BYTES;
        let wanted = round_trip.as_secs_f64() * STREAM_BYTES_PER_SECOND;
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "clamped")]
        let stream = wanted.clamp(f64::from(least), f64::from(limit)) as u32;
        Self {
            stream,
            connection: (stream * STALLED_STREAMS).min(CONNECTION_WINDOW_BYTES_MAX),
            round_trip,
            can_grow: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_scale_with_round_trip_time() {
        let of = |millis| FlowControlWindows::for_round_trip(Duration::from_millis(millis));
        assert_eq!((of(0).stream, of(0).connection), (64 * 1024, 6_553_600));
        assert_eq!((of(40).stream, of(40).connection), (1_000_000, 8 << 20));
        assert_eq!(of(500).stream, 2 << 20);
    }

    #[test]
    fn burst_windows_are_limited_per_process() {
        let (memory, far) = (MemoryBudget::default(), Duration::from_millis(150));
        assert_eq!(memory.reserve_burst_window(Duration::from_millis(1)), 0);
        let total: u32 = (0..1000).map(|_| memory.reserve_burst_window(far)).sum();
        assert_eq!(total as usize, PROCESS_BURST_BYTES_MAX);
        memory.release_burst_window(1 << 20);
        assert_eq!(memory.reserve_burst_window(far), 1 << 20);
    }

    #[test]
    fn stalled_connection_blocks_only_its_own_senders() {
        let memory = MemoryBudget::default();
        let (stuck, other) = (memory.send_budget(), memory.send_budget());
        let mut cx = Context::from_waker(Waker::noop());
        let piece = Bytes::from(vec![0; 64 * 1024]);
        let mut held = Vec::new();
        while stuck.poll_capacity(&mut cx).is_ready() {
            held.push(BudgetedBytes::new(piece.clone(), &stuck));
        }
        assert_eq!(held.len() * piece.len(), CONNECTION_BYTES_MAX);
        assert!(other.poll_capacity(&mut cx).is_ready());
        let more: Vec<_> = (0..PROCESS_BYTES_MAX / CONNECTION_BYTES_MAX)
            .flat_map(|_| {
                let account = memory.send_budget();
                (0..16)
                    .map(move |_| BudgetedBytes::new(Bytes::from(vec![0; 64 * 1024]), &account))
                    .collect::<Vec<_>>()
            })
            .collect();
        assert!(other.poll_capacity(&mut cx).is_ready(), "a little is always allowed");
        let small = BudgetedBytes::new(piece, &other);
        assert!(other.poll_capacity(&mut cx).is_pending());
        drop((small, more, held));
        assert!(stuck.poll_capacity(&mut cx).is_ready());
        assert_eq!(memory.held.load(Ordering::Relaxed), 0);
    }
}
