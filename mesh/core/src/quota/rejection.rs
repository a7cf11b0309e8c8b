//! Learns the capacity of an application that sheds load by itself, with 503 or `RESOURCE_EXHAUSTED`. Deterministic,
//! no I/O.
//!
//! Such an application never shows a queue. When it rejects requests, the limit passes only as many as it has just
//! served, both at once and per second. If the rejections go on regardless, they are errors, and the limit is lifted.

use std::time::Duration;

use super::adaptive::AdmittedCall;

/// Rejections are counted for at least this long, and at most for that.
const MEASURE_TIME_MIN: Duration = Duration::from_millis(300);
const MEASURE_TIME_MAX: Duration = Duration::from_secs(5);
/// A limit needs this many rejected and this many served requests, and this share of rejections.
const RESPONSES_MIN: f64 = 4.0;
const REJECTED_SHARE_MIN: f64 = 0.015;
/// A limit has helped once it has avoided this many rejections.
const AVOIDED_MIN: f64 = 6.0;
/// While it holds requests back, it is taken to avoid at least this share. A small excess would take too long to prove it.
const LIMITED_SHARE_MIN: f64 = 0.15;
/// Guests fill the application only to this fraction of its rate, and stay away for this many seconds after a rejection.
const GUEST_RATE: f64 = 0.9;
const GUEST_PAUSE: f64 = 0.3;
/// It is lifted after this many rejections in quick succession, before and after it has helped.
const STRIKES_MAX: [f64; 2] = [1.5, 6.0];
/// After a limit that did not help, there is none for this long.
const WRONG_LIMIT_PAUSE: Duration = Duration::from_secs(20);
/// The factor by which the rate changes in one step.
const RATE_STEP: f64 = 1.04;
/// A limit that is reached is raised after this many served requests: soon at first, and rarely once that has caused a
/// rejection.
const RAISE_AFTER: [u32; 2] = [10, 300];
/// A limit that has not been reached for this long is forgotten.
const LIMIT_RETENTION: Duration = Duration::from_secs(60);
/// It is lifted if nothing completes for this many seconds and latencies. Long polls or a hang would block all requests.
const STALL_TIME_MIN: f64 = 1.0;
const STALL_LATENCIES: f64 = 4.0;

/// The responses since a first rejection.
#[derive(Clone, Copy, Debug)]
struct Measurement {
    began: Duration,
    served: f64,
    rejected: f64,
}

/// One of the two limits, which is raised until the application rejects a request.
#[derive(Clone, Copy, Debug, Default)]
struct Ceiling {
    value: f64,
    is_reached: bool,
    has_overshot: bool,
    served: u32,
}

impl Ceiling {
    fn record_served(&mut self, raised: f64) {
        self.served += 1;
        if self.served >= RAISE_AFTER[usize::from(self.has_overshot)] && std::mem::take(&mut self.is_reached) {
            (self.value, self.served) = (self.value.max(raised), 0);
        }
    }

    fn lower(&mut self, value: f64) {
        (self.value, self.served, self.has_overshot) = (value, 0, true);
    }
}

#[derive(Clone, Copy, Debug)]
struct ActiveLimit {
    concurrency: Ceiling,
    rate: Ceiling,
    tokens: f64,
    /// All requests use these up, so guests get only what the others leave.
    guest_tokens: f64,
    refilled_at: Duration,
    reached_at: Duration,
    lowered_at: Duration,
    /// The share of requests that were rejected without the limit.
    rejected_share: f64,
    avoided: f64,
    strikes: f64,
}

/// The limit of one application port. All times are relative to one origin.
#[derive(Clone, Debug, Default)]
pub(super) struct RejectionLimit {
    /// The most requests that the application has lately served at once.
    served_concurrency: f64,
    last_response: Duration,
    measurement: Option<Measurement>,
    active: Option<ActiveLimit>,
    paused_until: Duration,
}

impl RejectionLimit {
    /// Whether the application would serve one more request. One that `yields` leaves some room for the others.
    pub(super) fn has_room(&mut self, in_flight: u32, yields: bool, now: Duration) -> bool {
        if in_flight == 0 {
            self.last_response = now;
        }
        let silence = now.saturating_sub(self.last_response).as_secs_f64();
        self.active.take_if(|active| {
            let latency = active.concurrency.value / active.rate.value;
            now > active.reached_at + LIMIT_RETENTION || silence > STALL_TIME_MIN.max(latency * STALL_LATENCIES)
        });
        let Some(active) = &mut self.active else { return true };
        let burst = (active.rate.value / 10.0).max(3.0);
        let refill = now.saturating_sub(active.refilled_at).as_secs_f64() * active.rate.value;
        (active.tokens, active.refilled_at) = (burst.min(active.tokens + refill), now);
        active.guest_tokens = burst.min(active.guest_tokens + refill * GUEST_RATE);
        let (reserved, tokens) = match yields {
            // Random arrivals vary by about the square root of their mean. Two workers cannot spare one.
            true => (
                (active.concurrency.value - 2.0).max(0.0).sqrt() * 0.75,
                active.guest_tokens,
            ),
            false => (0.0, active.tokens),
        };
        let is_busy = f64::from(in_flight) >= active.concurrency.value - reserved;
        active.concurrency.is_reached |= is_busy;
        active.rate.is_reached |= tokens < 1.0;
        let has_room = !is_busy && tokens >= 1.0;
        if !has_room {
            active.reached_at = now;
        }
        has_room
    }

    /// Whether the application is known to serve no more requests at once.
    pub(super) fn is_busy(&self, in_flight: u32) -> bool {
        self.active
            .is_some_and(|active| f64::from(in_flight) >= active.concurrency.value)
    }

    /// Counts a request that is passed to the application.
    pub(super) fn charge(&mut self, is_guest: bool) {
        if let Some(active) = &mut self.active {
            active.tokens = (active.tokens - f64::from(!is_guest)).max(0.0);
            active.guest_tokens = (active.guest_tokens - 1.0).max(-active.rate.value);
        }
    }

    /// The requests per second that the application serves, once the limit has helped.
    pub(super) fn learned_capacity(&self) -> Option<f64> {
        let active = self.active.filter(|active| active.avoided >= AVOIDED_MIN)?;
        Some(active.rate.value).filter(|_| active.rate.has_overshot)
    }

    /// Records the response to a request that was within the limit.
    pub(super) fn record(&mut self, call: AdmittedCall, is_rejected: bool, now: Duration) {
        self.last_response = now;
        if !is_rejected {
            self.served_concurrency = (self.served_concurrency * 0.999).max(call.concurrency.into());
        }
        let Some(active) = &mut self.active else {
            return self.measure(call.started, is_rejected, now);
        };
        if call.started <= active.lowered_at {
            return;
        }
        if !is_rejected {
            let share_min = if active.rate.is_reached { LIMITED_SHARE_MIN } else { 0.0 };
            active.avoided += active.rejected_share.max(share_min);
            active.strikes = (active.strikes - active.rejected_share / 3.0).max(0.0);
            if active.avoided >= AVOIDED_MIN {
                active
                    .concurrency
                    .record_served(active.concurrency.value.min(self.served_concurrency.ceil()) + 1.0);
                active.rate.record_served(active.rate.value * RATE_STEP);
            }
            return;
        }
        let has_helped = active.avoided >= AVOIDED_MIN;
        (active.strikes, active.lowered_at) = (active.strikes + 1.0, now);
        if active.strikes >= STRIKES_MAX[usize::from(has_helped)] {
            // If it has helped before, the capacity has changed, and is measured again at once.
            self.paused_until = if has_helped { now } else { now + WRONG_LIMIT_PAUSE };
            self.active = None;
        } else if f64::from(call.concurrency) >= active.concurrency.value.max(2.0) {
            active.concurrency.lower(active.concurrency.value.max(2.0) - 1.0);
        } else {
            active.rate.lower(active.rate.value / RATE_STEP.powi(2));
            (active.tokens, active.guest_tokens) = (0.0, -active.rate.value * GUEST_PAUSE);
        }
    }

    fn measure(&mut self, started: Duration, is_rejected: bool, now: Duration) {
        self.measurement.take_if(|it| now > it.began + MEASURE_TIME_MAX);
        if is_rejected && self.measurement.is_none() && now >= self.paused_until {
            let (began, served, rejected) = (started, 0.0, 0.0);
            self.measurement = Some(Measurement {
                began,
                served,
                rejected,
            });
        }
        // Earlier requests may have used up a burst allowance of the application.
        let Some(counts) = self.measurement.as_mut().filter(|it| started >= it.began) else {
            return;
        };
        *(if is_rejected {
            &mut counts.rejected
        } else {
            &mut counts.served
        }) += 1.0;
        let rejected_share = counts.rejected / (counts.rejected + counts.served);
        let elapsed = started - counts.began;
        if is_rejected
            || elapsed < MEASURE_TIME_MIN
            || counts.rejected.min(counts.served) < RESPONSES_MIN
            || rejected_share < REJECTED_SHARE_MIN
        {
            return;
        }
        let ceiling = |value| Ceiling {
            value,
            ..Ceiling::default()
        };
        self.active = Some(ActiveLimit {
            concurrency: ceiling(self.served_concurrency.ceil()),
            rate: ceiling(counts.served / elapsed.as_secs_f64() / RATE_STEP.powi(3)),
            tokens: 0.0,
            guest_tokens: -counts.served / elapsed.as_secs_f64() * GUEST_PAUSE,
            refilled_at: now,
            reached_at: now,
            lowered_at: now,
            rejected_share,
            avoided: 0.0,
            strikes: 0.0,
        });
        self.measurement = None;
    }
}
