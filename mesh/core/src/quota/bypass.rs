//! Finds the kinds of requests that do not wait in an application's queue, such as those that need no database
//! connection. Their responses would hide the queue from the limit. Deterministic, no I/O.

use std::time::Duration;

use crate::route::outcome::RequestKind;

/// A kind takes one of a few slots. If all are taken, it shares the first.
const SLOTS: usize = 32;
const PROBES: usize = 4;
/// A response is delayed if it takes this multiple of its kind's usual latency, plus the margin in seconds.
const DELAY_FACTOR: f32 = 1.6;
const DELAY_MARGIN: f32 = 0.02;
/// A kind waits in a queue once this many of its responses in a row are delayed, and for this long afterwards.
const DELAYED_MIN: u8 = 3;
const QUEUE_MEMORY: Duration = Duration::from_secs(10);
/// The usual latency is the mean of at least and at most this many responses.
const RESPONSES_MIN: u8 = 10;
const RESPONSES_MAX: u8 = 250;
/// Each response from the queue raises it by this factor, so that a lasting slowdown becomes usual.
const USUAL_RISE: f32 = 1.001;

/// The latencies of one kind, in seconds.
#[derive(Clone, Copy, Debug, Default)]
struct KindLatency {
    kind: Option<RequestKind>,
    usual: f32,
    /// The lowest that `usual` has been, which no queue raises.
    unloaded: f32,
    latest: f32,
    responses: u8,
    /// Its latest responses in a row that were delayed.
    delayed: u8,
    /// Whether it has responded as usual during the current queue; `None` until it has shown either.
    bypasses: Option<bool>,
}

/// Which kinds of requests an application delays.
#[derive(Debug, Default)]
pub(super) struct BypassDetector {
    kinds: [KindLatency; SLOTS],
    queue_until: Duration,
    /// The latest latency of a kind that waits in the queue.
    queue_latency: f32,
}

impl BypassDetector {
    fn slot_of(&self, kind: RequestKind) -> usize {
        let first = kind.to_bits() as usize % SLOTS;
        let mut slots = (first..first + PROBES).map(|at| at % SLOTS);
        let own = slots.find(|at| self.kinds[*at].kind.is_none_or(|known| known == kind));
        own.unwrap_or(first)
    }

    /// Whether a kind takes its usual time while another is delayed. One that takes as long as the queue may be in it.
    pub(super) fn bypasses(&self, kind: RequestKind, now: Duration) -> bool {
        let known = &self.kinds[self.slot_of(kind)];
        let like_queue = self.queue_latency / DELAY_FACTOR..self.queue_latency * DELAY_FACTOR;
        now < self.queue_until
            && known.bypasses == Some(true)
            && known.delayed == 0
            && !like_queue.contains(&known.latest)
    }

    /// How many seconds a kind takes at least, on average.
    pub(super) fn unloaded_latency(&self, kind: RequestKind) -> f64 {
        self.kinds[self.slot_of(kind)].unloaded.into()
    }

    /// Whether a response took about as long as the application needs to process its kind.
    pub(super) fn was_processed(&self, kind: RequestKind, latency: Duration) -> bool {
        latency.as_secs_f32() >= (self.kinds[self.slot_of(kind)].usual / 2.0).max(DELAY_MARGIN)
    }

    pub(super) fn record_success(&mut self, kind: RequestKind, latency: Duration, now: Duration) {
        let (known, latency) = (&mut self.kinds[self.slot_of(kind)], latency.as_secs_f32());
        known.kind.get_or_insert(kind);
        let limit = match known.responses {
            0 => f32::MAX,
            _ => known.usual * DELAY_FACTOR + DELAY_MARGIN,
        };
        known.delayed = known.delayed.saturating_add(1) * u8::from(latency > limit);
        known.latest = latency;
        known.responses = RESPONSES_MAX.min(known.responses + 1);
        if known.delayed >= DELAYED_MIN && known.responses >= RESPONSES_MIN {
            (self.queue_latency, self.queue_until) = (latency, now + QUEUE_MEMORY);
            (known.bypasses, known.usual) = (Some(false), known.usual * USUAL_RISE);
            return;
        }
        known.usual += (latency.min(limit) - known.usual) / f32::from(known.responses);
        if known.responses <= RESPONSES_MIN || known.usual < known.unloaded {
            known.unloaded = known.usual;
        }
        let bypasses = known.bypasses.or((known.delayed == 0).then_some(true));
        known.bypasses = bypasses.filter(|_| now < self.queue_until);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kind_that_keeps_its_latency_bypasses_the_queue_while_there_is_one() {
        let (order, report) = (RequestKind::new("GET", "/order"), RequestKind::new("GET", "/report"));
        let (mut detector, now) = (BypassDetector::default(), Duration::from_secs(1));
        let mut serve = |order_ms| {
            for _ in 0..RESPONSES_MIN {
                detector.record_success(order, Duration::from_millis(order_ms), now);
                detector.record_success(report, Duration::from_secs(2), now);
            }
            [(order, now), (report, now), (report, now + QUEUE_MEMORY)].map(|(kind, at)| detector.bypasses(kind, at))
        };
        assert_eq!(serve(50), [false; 3]);
        assert_eq!(serve(500), [false, true, false]);
        assert_eq!(serve(2_000), [false; 3]);
    }
}
