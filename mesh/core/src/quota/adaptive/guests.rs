//! Limits the queue that requests from other regions cause, before the application has shown its capacity.
//! Deterministic, no I/O.
//!
//! While guests fill that queue, the unloaded latency cannot be observed, and assuming that it rises would let the queue
//! grow without bound. So the queue is drained now and then to measure it, as in BBR and LEDBAT++.

use std::time::Duration;

/// Guests may cause a queue of this many seconds, or of one unloaded latency, plus a few requests.
const QUEUE_DELAY_MIN: f64 = 0.1;
const SPARE_REQUESTS: f64 = 2.0;
/// This multiple of the unloaded latency shows a queue.
const QUEUE_LATENCY: f64 = 1.3;
/// The queue is drained once guests have filled it for this long, to this fraction of what keeps the application busy.
const DRAIN_INTERVAL: Duration = Duration::from_secs(3);
const DRAIN_LOAD: f64 = 0.9;
/// An application that still serves this fraction of its earlier rate has not been drained.
const UNDRAINED_RATE: f64 = 0.75;

/// What a measurement window says about the unloaded latency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GuestQueue {
    /// Guests have no part in the latency.
    Empty,
    /// They may have caused it.
    Filled,
    /// They were held back, so it is the unloaded one.
    Drained,
}

/// The concurrency limit for guests at one application port. Latencies are in seconds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct GuestLimit {
    /// Requests per second by Little's law, smoothed. With a queue, that is the capacity.
    rate: f64,
    last_guest: Option<Duration>,
    drain_at: Option<Duration>,
}

impl GuestLimit {
    pub(super) fn has_room(&mut self, in_flight: u32, unloaded: f64, now: Duration) -> bool {
        self.last_guest = Some(now);
        let limit = match self.drain_at.is_some_and(|at| now >= at) {
            true => self.rate * unloaded * DRAIN_LOAD,
            false => self.rate * (unloaded + unloaded.max(QUEUE_DELAY_MIN)) + SPARE_REQUESTS,
        };
        f64::from(in_flight) < limit
    }

    /// Records the mean concurrency and latency of the responses since `began`.
    pub(super) fn record_window(
        &mut self,
        concurrency: f64,
        latency: f64,
        unloaded: f64,
        began: Duration,
    ) -> GuestQueue {
        let (rate, has_queue) = (concurrency / latency.max(1e-6), latency >= unloaded * QUEUE_LATENCY);
        if let Some(at) = self.drain_at.filter(|at| began >= *at) {
            if has_queue && concurrency > (self.rate * unloaded).ceil() + 1.0 {
                // What does not drain is caused by the region's own clients.
                return match began < at + DRAIN_INTERVAL {
                    true => GuestQueue::Filled,
                    false => GuestQueue::Empty,
                };
            }
            self.drain_at = None;
            return match latency < unloaded || rate < self.rate * UNDRAINED_RATE {
                true => GuestQueue::Drained,
                false => GuestQueue::Filled,
            };
        }
        // A lower rate behind a long queue is no chance: the application has lost capacity.
        let is_certain = self.rate <= 0.0 || rate < self.rate && latency > unloaded * 2.0;
        self.rate = if is_certain { rate } else { self.rate.midpoint(rate) };
        if !has_queue || self.last_guest.is_none_or(|at| at + DRAIN_INTERVAL < began) {
            self.drain_at = None;
            return GuestQueue::Empty;
        }
        self.drain_at.get_or_insert(began + DRAIN_INTERVAL);
        GuestQueue::Filled
    }
}
