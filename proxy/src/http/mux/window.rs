//! Receive flow control: how much a peer may send before this side has read it. Does no I/O and reads no clock.
//!
//! A stream always has a small window of its own, so unread streams cannot block it. That window grows as
//! the stream is read, which takes a round trip. To bridge it, a stream may borrow from its connection's burst window.

use tokio::time::Instant;

use super::{BURST_BYTES_MAX, MuxError, WINDOW_BYTES};
use crate::http::memory::FlowControlWindows;

/// Credit is sent at least this often, so that nearly all of a large window can be in flight.
const CREDIT_BYTES_MAX: u32 = 64 * 1024;
/// The window is this multiple of the bytes read per round trip, enough to keep up with TCP's slow start.
const GAIN: u128 = 3;
/// Measurements raise a window to at most this multiple of the path's default.
const DEFAULT_WINDOWS_MAX: u32 = 8;
/// A window grows into at most one part in this many of the budget that other streams leave, so some is always left.
const BUDGET_PARTS: u32 = 3;
/// The burst window is refilled in steps of this size while a burst continues.
const REFILL_BYTES: u32 = 128 * 1024;

/// Estimates the window that a stream needs from its bandwidth-delay product.
#[derive(Debug, Default)]
struct WindowEstimator {
    sample_began: Option<Instant>,
    sample_bytes: u32,
    window: u32,
}

impl WindowEstimator {
    /// Records that `bytes` were read since the last call. A sample lasts at least one round trip, because data
    /// arrives in bursts.
    fn record(&mut self, bytes: u32, path: FlowControlWindows, now: Instant) {
        let Some(began) = self.sample_began else {
            self.sample_began = Some(now);
            return;
        };
        self.sample_bytes = self.sample_bytes.saturating_add(bytes);
        let elapsed = now.saturating_duration_since(began);
        if elapsed <= path.round_trip {
            return;
        }
        let needed = GAIN * u128::from(self.sample_bytes) * path.round_trip.as_nanos() / elapsed.as_nanos();
        // Shrink slowly: one slow sample may be a lost packet or a pause of the reader.
        let window = u32::try_from(needed).unwrap_or(u32::MAX).max(self.window / 4 * 3);
        *self = Self {
            sample_began: Some(now),
            sample_bytes: 0,
            window: window.min(path.stream.saturating_mul(DEFAULT_WINDOWS_MAX)),
        };
    }
}

/// The receive window of one stream.
#[derive(Debug)]
pub(super) struct ReceiveWindow {
    size: u32,
    /// Bytes that the peer may still send.
    remaining: u32,
    /// Bytes read since the last credit, and the part of them that was not borrowed.
    consumed: u32,
    owed: u32,
    /// Borrowed bytes that are not read yet.
    borrowed: u32,
    /// Bytes that the stream may still borrow.
    burst_left: u32,
    estimator: WindowEstimator,
}

impl Default for ReceiveWindow {
    fn default() -> Self {
        Self {
            size: WINDOW_BYTES,
            remaining: WINDOW_BYTES,
            consumed: 0,
            owed: 0,
            borrowed: 0,
            burst_left: BURST_BYTES_MAX,
            estimator: WindowEstimator::default(),
        }
    }
}

impl ReceiveWindow {
    /// Bytes beyond the initial window, which count against the process's budget.
    pub(super) fn reserved(&self) -> u32 {
        self.size - WINDOW_BYTES + self.borrowed
    }

    /// Admits `bytes` that the peer took from the connection's burst window.
    pub(super) fn borrow(&mut self, bytes: u32) -> Result<(), MuxError> {
        let left = self.burst_left.checked_sub(bytes);
        self.burst_left = left.ok_or(MuxError::Protocol("burst limit of the stream exceeded"))?;
        self.borrowed += bytes;
        self.remaining += bytes;
        Ok(())
    }

    pub(super) fn receive(&mut self, bytes: u32) -> Result<(), MuxError> {
        let remaining = self.remaining.checked_sub(bytes);
        self.remaining = remaining.ok_or(MuxError::Protocol("flow control window exceeded"))?;
        Ok(())
    }

    /// Records that `bytes` were read. Returns whether it is time for [`Self::grant_credit`].
    pub(super) fn consume(&mut self, bytes: u32) -> bool {
        let repaid = bytes.min(self.borrowed);
        self.borrowed -= repaid;
        self.owed += bytes - repaid;
        self.consumed += bytes;
        self.consumed >= (self.size / 2).min(CREDIT_BYTES_MAX)
    }

    /// Resizes the window and returns the credit to send, which may be 0. `budget` is the part of the process's budget
    /// that other streams do not use. A window shrinks by withholding credit.
    pub(super) fn grant_credit(&mut self, path: FlowControlWindows, budget: u32, now: impl FnOnce() -> Instant) -> u32 {
        let (consumed, owed) = (std::mem::take(&mut self.consumed), std::mem::take(&mut self.owed));
        if self.size >= path.stream {
            self.estimator.record(consumed, path, now());
        }
        // Never aim below the default: a queue on the path lengthens the round trip, and so lowers the measured rate.
        let wanted = self.estimator.window.max(path.stream);
        let allowed = (WINDOW_BYTES + budget / BUDGET_PARTS).min(self.size + 2 * consumed);
        let unread_or_unsent = self.size - owed;
        self.size = wanted.min(allowed).max(unread_or_unsent).max(WINDOW_BYTES);
        let credit = self.size - unread_or_unsent;
        self.remaining += credit;
        credit
    }
}

/// The window that the streams of one connection borrow from. It is refilled when data arrives, not when it is read, so
/// an unread stream does not use it up.
#[derive(Debug)]
pub(super) struct BurstWindow {
    size: u32,
    /// Bytes that the peer may still send.
    remaining: u32,
}

impl BurstWindow {
    /// Creates a window that the peer does not know of until the first [`Self::refill`].
    pub(super) fn new(size: u32) -> Self {
        Self { size, remaining: 0 }
    }

    pub(super) fn size(&self) -> u32 {
        self.size
    }

    pub(super) fn is_full(&self) -> bool {
        self.remaining == self.size
    }

    /// Records that the peer sends `bytes`. Returns whether it is time for [`Self::refill`].
    pub(super) fn spend(&mut self, bytes: u32) -> Result<bool, MuxError> {
        let remaining = self.remaining.checked_sub(bytes);
        self.remaining = remaining.ok_or(MuxError::Protocol("burst window exceeded"))?;
        Ok(self.size - self.remaining >= REFILL_BYTES)
    }

    /// Returns the credit to send.
    pub(super) fn refill(&mut self) -> u32 {
        self.size - std::mem::replace(&mut self.remaining, self.size)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mesh::runtime::clock;

    use super::*;

    const MIB: u32 = 1 << 20;
    const ROUND_TRIP: Duration = Duration::from_millis(100);

    /// Reads a stream for `round_trips`, in each as much as its window and `link_bytes` allow. Returns the window size.
    fn read(window: &mut ReceiveWindow, now: &mut Instant, link_bytes: u32, budget: u32, round_trips: u32) -> u32 {
        let path = FlowControlWindows::for_round_trip(ROUND_TRIP);
        for _ in 0..round_trips {
            let frames = window.remaining.min(link_bytes) / 4096;
            for _ in 0..frames {
                *now += ROUND_TRIP / frames;
                window.receive(4096).unwrap();
                if window.consume(4096) {
                    window.grant_credit(path, budget, || *now);
                }
            }
        }
        window.size
    }

    #[test]
    fn window_follows_bandwidth_delay_product() {
        let (mut window, mut now) = (ReceiveWindow::default(), clock::now());
        let mut settle = |link_bytes| read(&mut window, &mut now, link_bytes, 256 * MIB, 200);
        assert_eq!(settle(MIB / 4), 2 * MIB, "the default for this round trip");
        assert!(settle(2 * MIB).abs_diff(6 * MIB) < MIB / 8);
        assert_eq!(settle(64 * MIB), DEFAULT_WINDOWS_MAX * 2 * MIB);
        assert_eq!(settle(MIB / 4), 2 * MIB);
    }

    #[test]
    fn window_shrinks_to_its_share_of_the_budget_and_stays_open() {
        let (mut window, mut now) = (ReceiveWindow::default(), clock::now());
        let mut settle = |budget| read(&mut window, &mut now, 64 * MIB, budget, 20);
        assert_eq!(settle(12 * MIB), WINDOW_BYTES + 4 * MIB);
        assert_eq!(settle(3 * MIB), WINDOW_BYTES + MIB);
        assert_eq!(settle(0), WINDOW_BYTES);
        assert!(window.remaining >= WINDOW_BYTES / 2);
    }

    #[test]
    fn borrowed_bytes_are_limited_and_reserved_until_read() {
        let mut window = ReceiveWindow::default();
        window.borrow(BURST_BYTES_MAX).unwrap();
        window.receive(WINDOW_BYTES + BURST_BYTES_MAX).unwrap();
        assert!(window.receive(1).is_err());
        assert_eq!(window.reserved(), BURST_BYTES_MAX);
        window.consume(WINDOW_BYTES + BURST_BYTES_MAX);
        assert_eq!(window.reserved(), 0);
        assert!(window.borrow(1).is_err());
        let credit = window.grant_credit(FlowControlWindows::default(), 0, clock::now);
        assert_eq!(credit, WINDOW_BYTES, "borrowed bytes earn no credit");
    }
}
