//! Limits the queue that requests from other regions cause, before the application has shown its capacity.
//! Deterministic, no I/O.
//!
//! While guests fill that queue, the unloaded latency cannot be observed, and assuming that it rises would let the queue
//! grow without bound. So the queue is drained now and then to measure it, as in BBR and LEDBAT++.

use std::time::Duration;

/// Guests may cause a queue of this many seconds, or of one unloaded latency, plus a few requests.
const QUEUE_DELAY_MIN: f64 = 0.1;
const SPARE_REQUESTS: f64 = 2.0;
/// Up to this multiple of the unloaded latency, a response is prompt. From that one, there may be a queue.
const PROMPT_LATENCY: f64 = 1.1;
const QUEUE_LATENCY: f64 = 1.3;
/// From this multiple on, the limit would starve an application that has only become slower, as with a cold cache.
const SLOWDOWN_FACTOR: f64 = 4.0;
/// In a queue, latency is proportional to concurrency. There is none if concurrency changes by this factor, and latency
/// by less than that power of it.
const PROBE_FACTOR: f64 = 1.4;
const QUEUE_EXPONENT_MIN: f64 = 0.3;
/// The queue is drained once guests have filled it for this long, to this fraction of what keeps the application busy.
const DRAIN_INTERVAL: Duration = Duration::from_secs(3);
const DRAIN_LOAD: f64 = 0.9;
/// An application that still serves this fraction of its earlier rate has not been drained.
const UNDRAINED_RATE: f64 = 0.75;
/// In the mix of kinds, earlier windows count as this many responses.
const EARLIER_MIX_RESPONSES: f64 = 2.0;

/// What a measurement window says about the unloaded latency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GuestQueue {
    /// Guests have no part in the latency.
    Empty,
    /// They may have caused it.
    Filled,
    /// It does not depend on them, so it is the unloaded one.
    Drained,
}

/// The concurrency limit for guests at one application port. Latencies are in seconds.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::quota) struct GuestLimit {
    /// Requests per second by Little's law, smoothed. With a queue, that is the capacity.
    rate: f64,
    /// The unloaded latency of the latest responses' kinds. Guests may ask for slower ones than local clients do.
    mix_latency: f64,
    mix_responses: f64,
    /// The most requests that were served at once without a queue, since there last was one.
    served: f64,
    /// The concurrency and latency of the fullest window since the queue began.
    fullest: Option<(f64, f64)>,
    last_guest: Option<Duration>,
    drain_at: Option<Duration>,
}

impl GuestLimit {
    pub(super) fn has_room(&mut self, in_flight: u32, unloaded: f64, now: Duration) -> bool {
        self.last_guest = Some(now);
        let unloaded = unloaded.max(self.mix_latency);
        let limit = match self.drain_at.is_some_and(|at| now >= at) {
            true => self.rate * unloaded * DRAIN_LOAD,
            // As in TCP's slow start, it doubles with each round of prompt responses.
            false => (self.rate * (unloaded + unloaded.max(QUEUE_DELAY_MIN))).max(self.served * 2.0) + SPARE_REQUESTS,
        };
        f64::from(in_flight) < limit
    }

    /// Records a response, with the requests in flight at its start and the unloaded latency of its kind.
    pub(in crate::quota) fn record_response(&mut self, concurrency: u32, latency: f64, unloaded: f64) {
        self.mix_responses += 1.0;
        self.mix_latency += (unloaded - self.mix_latency) / (self.mix_responses + EARLIER_MIX_RESPONSES);
        if self.drain_at.is_none() && latency <= unloaded * PROMPT_LATENCY {
            self.served = self.served.max(concurrency.into());
        }
    }

    /// Records the mean concurrency and latency of the responses between two times.
    pub(super) fn record_window(
        &mut self,
        concurrency: f64,
        latency: f64,
        unloaded: f64,
        (began, now): (Duration, Duration),
    ) -> GuestQueue {
        let (rate, unloaded) = (concurrency / latency.max(1e-6), unloaded.max(self.mix_latency));
        let has_queue = latency >= unloaded * QUEUE_LATENCY && concurrency > SPARE_REQUESTS;
        let has_guests = self.last_guest.is_some_and(|at| at + DRAIN_INTERVAL >= began);
        self.mix_responses = 0.0;
        if !has_queue || !has_guests {
            self.fullest = None;
        } else if let Some(fullest) = self.find_flat_latency(concurrency, latency)
            && latency >= unloaded * SLOWDOWN_FACTOR
        {
            (self.rate, self.served, self.drain_at) = (rate, fullest, None);
            return GuestQueue::Drained;
        }
        if has_queue {
            self.served = 0.0;
        }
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
        if !has_queue || !has_guests {
            self.drain_at = None;
            return GuestQueue::Empty;
        }
        self.drain_at.get_or_insert(now + DRAIN_INTERVAL);
        GuestQueue::Filled
    }

    /// Returns the highest concurrency that has had this latency, if the latency does not depend on it.
    fn find_flat_latency(&mut self, concurrency: f64, latency: f64) -> Option<f64> {
        let fullest = self.fullest.get_or_insert((concurrency, latency));
        let change = (concurrency / fullest.0).ln();
        let is_flat =
            change.abs() >= PROBE_FACTOR.ln() && ((latency / fullest.1).ln() / change).abs() < QUEUE_EXPONENT_MIN;
        if change > 0.0 {
            *fullest = (concurrency, latency);
        }
        self.fullest.take_if(|_| is_flat).map(|(concurrency, _)| concurrency)
    }
}
