//! Learns the capacity of an application that sheds load by itself, with 503 or `RESOURCE_EXHAUSTED`. Deterministic,
//! no I/O.
//!
//! Such an application never shows a queue. If it rejects a request beyond the most that it has served at once, it limits
//! its concurrency. Otherwise it limits its rate, to what it accepts between two rejections. As in TCP's CUBIC, both limits
//! stay below that point for a while and then rise ever faster. Rejections that go on regardless are errors.

use std::time::Duration;

use super::adaptive::AdmittedCall;

/// A rate is measured over at least this many seconds and accepted requests.
const MEASURE_TIME_MIN: f64 = 0.3;
const ACCEPTED_MIN: f64 = 4.0;
/// Over more seconds, the application may have been idle, so the result is only a lower bound.
const MEASURE_TIME_EXACT: f64 = 1.5;
const MEASURE_TIME_MAX: f64 = 3.5;
/// A rate limit starts after this many further rejections, if they are this share of the requests.
const REJECTED_MIN: f64 = 2.0;
const REJECTED_SHARE_MIN: f64 = 0.04;
/// With this share, a limit has clearly not helped.
const FUTILE_SHARE: f64 = 0.1;
/// The rate limit starts this far below the measured rate.
const RATE_MARGIN: f64 = 0.06;
/// It allows bursts of a tenth of a second, or of this many requests unless the rate is low. Guests leave half of that.
const BURST_MIN: f64 = 6.0;
/// Each response lowers the highest concurrency served by this much, because the application can lose workers.
const CONCURRENCY_DECAY: f64 = 0.05;
/// How many requests a limit passes before it tries a higher value. That grows with each confirmation.
const PATIENCE_MIN: f64 = 15.0;
const PATIENCE_MAX: f64 = 300.0;
const PATIENCE_GROWTH: f64 = 3.0;
/// Time counts as requests too, or a limit that is far too low would rise the slowest.
const PATIENCE_PER_SECOND: f64 = 5.0;
/// After this many rejections below the measured rate, there is no limit for a while.
const STRIKES_MAX: u32 = 4;
const WRONG_LIMIT_PAUSE: Duration = Duration::from_secs(20);
/// Limits that have not been reached for this long are forgotten, and sooner if few requests have confirmed them.
const LIMIT_RETENTION: Duration = Duration::from_secs(60);
/// They are lifted if nothing is served for this many seconds and latencies. Long polls or a hang would block all requests.
const STALL_TIME_MIN: f64 = 1.0;
const STALL_LATENCIES: f64 = 5.0;

/// A limit that the application has shown by a rejection.
#[derive(Clone, Copy, Debug)]
struct Ceiling {
    value: f64,
    patience: f64,
    /// The requests that it has passed since, while it held others back.
    passed: f64,
    set_at: Duration,
    reached_at: Duration,
}

impl Ceiling {
    /// `support` is the number of requests that agree with `value`.
    fn new(value: f64, support: f64, now: Duration) -> Self {
        let patience = (support * PATIENCE_GROWTH).clamp(PATIENCE_MIN, PATIENCE_MAX);
        Self {
            value,
            patience,
            passed: 0.0,
            set_at: now,
            reached_at: now,
        }
    }

    /// Reaches 1 when its patience ends.
    fn growth(&self) -> f64 {
        (self.passed / self.patience).powi(3)
    }

    fn rate(&self) -> f64 {
        self.value * (1.0 + RATE_MARGIN * (self.growth() - 1.0))
    }

    fn check(&mut self, has_room: bool, now: Duration) -> bool {
        if !has_room {
            self.passed += now.saturating_sub(self.reached_at).as_secs_f64().min(1.0) * PATIENCE_PER_SECOND;
            self.reached_at = now;
        }
        has_room
    }
}

/// The limits of one application port. All times are relative to one origin.
#[derive(Clone, Debug, Default)]
pub(super) struct RejectionLimit {
    concurrency: Option<Ceiling>,
    /// Its value and patience, which outlast it, so that rare rejections confirm each other.
    last_concurrency: (f64, f64),
    rate: Option<Ceiling>,
    tokens: f64,
    refilled_at: Duration,
    /// The most requests that the application has lately served at once, and their mean latency in seconds.
    served_concurrency: f64,
    latency: f64,
    served_at: Duration,
    idle_at: Duration,
    /// The rejection from which the rate is measured, and the requests since.
    measured_from: Option<Duration>,
    accepted: f64,
    rejected: f64,
    strikes: u32,
    /// The requests per second at which the rejections were errors.
    paused_rate: Option<f64>,
    paused_until: Duration,
}

impl RejectionLimit {
    /// Whether the application would serve one more request. A guest leaves some room for the others.
    pub(super) fn has_room(&mut self, in_flight: u32, is_guest: bool, now: Duration) -> bool {
        if in_flight == 0 {
            self.idle_at = now;
        }
        if self.concurrency.is_none() && self.rate.is_none() {
            return true;
        }
        let is_stalled = self.is_stalled_since(self.served_at.max(self.idle_at), now);
        for ceiling in [&mut self.concurrency, &mut self.rate] {
            ceiling
                .take_if(|it| is_stalled || now > it.reached_at + LIMIT_RETENTION.mul_f64(it.patience / PATIENCE_MAX));
        }
        let mut has_room = true;
        if let Some(ceiling) = &mut self.concurrency {
            // Random arrivals vary by about the square root of their mean. Two workers cannot spare one.
            let reserved = f64::from(is_guest) * (ceiling.value - 2.0).max(0.0).sqrt() * 0.75;
            has_room &= ceiling.check(
                f64::from(in_flight) < ceiling.value + ceiling.growth().floor() - reserved,
                now,
            );
        }
        if let Some(ceiling) = &mut self.rate {
            let burst = (ceiling.value / 10.0).max((ceiling.value * 0.3).clamp(2.0, BURST_MIN));
            let refill = now.saturating_sub(self.refilled_at).as_secs_f64() * ceiling.rate();
            (self.tokens, self.refilled_at) = (burst.min(self.tokens + refill), now);
            has_room &= ceiling.check(self.tokens >= 1.0 + f64::from(is_guest) * burst / 2.0, now);
        }
        has_room
    }

    /// Counts a request that is passed to the application.
    pub(super) fn charge(&mut self, now: Duration) {
        (self.tokens, self.accepted) = ((self.tokens - 1.0).max(0.0), self.accepted + 1.0);
        for ceiling in [&mut self.concurrency, &mut self.rate].into_iter().flatten() {
            ceiling.passed += f64::from(now < ceiling.reached_at + Duration::from_secs(1));
        }
    }

    /// The requests per second that the limits allow.
    pub(super) fn capacity(&self) -> Option<f64> {
        self.capacity_of(|_| true)
    }

    /// The same, once a limit has proved right.
    pub(super) fn learned_capacity(&self) -> Option<f64> {
        self.capacity_of(|it| it.patience >= PATIENCE_MAX / 2.0 && it.passed < it.patience * 2.0)
    }

    fn capacity_of(&self, counts: fn(&Ceiling) -> bool) -> Option<f64> {
        let by_concurrency = self.concurrency.filter(counts).map(|it| it.value / self.latency);
        by_concurrency
            .into_iter()
            .chain(self.rate.filter(counts).map(|it| it.value))
            .reduce(f64::min)
    }

    pub(super) fn record_served(&mut self, call: AdmittedCall, now: Duration) {
        let weight = if self.latency > 0.0 { 0.1 } else { 1.0 };
        self.latency += (now.saturating_sub(call.started).as_secs_f64() - self.latency) * weight;
        self.served_concurrency = (self.served_concurrency - CONCURRENCY_DECAY).max(call.concurrency.into());
        self.served_at = now;
    }

    /// A rejection that `is_expected` says nothing new.
    pub(super) fn record_rejected(&mut self, call: AdmittedCall, is_expected: bool, now: Duration) {
        // A pause counts all arrivals, because overload does not raise the accepted ones.
        if self.is_paused(now) {
            return;
        }
        self.accepted -= 1.0;
        if is_expected || self.latency <= 0.0 || self.is_stalled_since(self.served_at, now) {
            return;
        }
        let others = f64::from(call.concurrency) - 1.0;
        // A response on its way counts as in flight, so the application can seem to have served one more than it can.
        let tolerance = f64::from(others > 0.0 && others == self.last_concurrency.0);
        if let Some(ceiling) = self.concurrency.as_mut().filter(|it| call.started <= it.set_at) {
            // It is from the same burst, whose rejected requests have counted each other.
            ceiling.value = ceiling.value.min(others.max(1.0));
            self.served_concurrency = ceiling.value;
        } else if others + tolerance >= self.served_concurrency {
            let support = if (self.last_concurrency.0 - others).abs() <= others / 5.0 {
                self.last_concurrency.1
            } else {
                0.0
            };
            let ceiling = self.concurrency.insert(Ceiling::new(others, support, now));
            (self.last_concurrency, self.served_concurrency) = ((others, ceiling.patience), others);
        } else {
            (self.tokens, self.refilled_at) = (0.0, now);
            self.rejected += 1.0;
            self.measure_rate(now);
        }
    }

    /// Renews a pause that has just ended, unless the load has risen since the one before.
    fn is_paused(&mut self, now: Duration) -> bool {
        if now >= self.paused_until
            && let Some(before) = self.paused_rate.take()
        {
            let elapsed = now - self.paused_until + WRONG_LIMIT_PAUSE;
            let rate = std::mem::take(&mut self.accepted) / elapsed.as_secs_f64();
            if elapsed < WRONG_LIMIT_PAUSE * 2 && rate < before * 1.25 {
                (self.paused_until, self.paused_rate) = (now + WRONG_LIMIT_PAUSE, Some(rate.min(before)));
            }
        }
        now < self.paused_until
    }

    fn measure_rate(&mut self, now: Duration) {
        let elapsed = self.measured_from.map(|from| now.saturating_sub(from).as_secs_f64());
        match (elapsed, self.rate) {
            (Some(elapsed), _) if elapsed < MEASURE_TIME_MIN || self.accepted < ACCEPTED_MIN => return,
            (Some(elapsed), Some(limit)) => {
                let least = limit.value * (1.0 - RATE_MARGIN) * f64::from(elapsed > MEASURE_TIME_EXACT);
                let is_below_limit = limit.growth() < 1.0 || self.accepted / elapsed < limit.value * 0.8;
                self.strikes = match is_below_limit {
                    _ if self.rejected > REJECTED_MIN.max(self.accepted * FUTILE_SHARE) => self.strikes + 2,
                    true => self.strikes + 1,
                    false => self.strikes.saturating_sub(1),
                };
                self.rate = Some(Ceiling::new(least.max(self.accepted / elapsed), self.accepted, now));
            }
            (Some(elapsed), None) if elapsed < MEASURE_TIME_MAX => {
                if self.rejected < REJECTED_MIN.max(self.accepted * REJECTED_SHARE_MIN) {
                    return;
                }
                (self.rate, self.strikes) = (Some(Ceiling::new(self.accepted / elapsed, self.accepted, now)), 0);
            }
            _ => {}
        }
        if self.rate.take_if(|_| self.strikes >= STRIKES_MAX).is_some() {
            (self.concurrency, self.paused_until) = (None, now + WRONG_LIMIT_PAUSE);
            self.paused_rate = Some(f64::INFINITY);
        }
        (self.measured_from, self.accepted, self.rejected) = (Some(now), 0.0, 0.0);
    }

    fn is_stalled_since(&self, progress: Duration, now: Duration) -> bool {
        now.saturating_sub(progress).as_secs_f64() > STALL_TIME_MIN.max(self.latency * STALL_LATENCIES)
    }
}
