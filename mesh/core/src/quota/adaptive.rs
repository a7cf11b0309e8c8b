//! Limits the queue of an application to a little more than its workers need. Deterministic, no I/O.
//!
//! High latency alone is not overload: a slow database or long polls raise it too, and a limit would not lower it. Nor
//! is a burst. So the limit applies to everyone only while a long queue fails to shrink, as in CoDel.

use std::time::Duration;

use super::parallelism::{KindRole, ParallelismEstimate};
use crate::route::outcome::RequestKind;

/// The estimate takes 250 responses per second, in bursts of up to 50.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(4);
const SAMPLE_BURST: Duration = Duration::from_millis(200);
/// The weight of one response in the mean latency and concurrency.
const SAMPLE_WEIGHT: f64 = 0.1;
/// A shorter queueing delay, in seconds, is not worth another region. That one is not worth another zone.
const QUEUE_DELAY_MIN: f64 = 0.05;
const NEARBY_DELAY_MIN: f64 = 0.01;
/// The queue that keeps the workers busy, for each of them. It is shorter for a while after it has caused a timeout.
const QUEUE_PER_WORKER: f64 = 0.5;
const SHORT_QUEUE_PER_WORKER: f64 = 0.15;
const SHORT_QUEUE_TIME: Duration = Duration::from_secs(10);
/// Random arrivals exceed the limit by this many requests without any overload.
const CHANCE_REQUESTS: f64 = 3.0;
/// A constant concurrency says nothing about the workers. So, as in BBR, the limit is raised in one round of responses out
/// of a few, less often after a timeout. It is lowered rarely.
const RAISE_ROUNDS: [u32; 2] = [6, 12];
const LOWER_ROUNDS: u32 = 48;
const PROBE_FACTOR: f64 = 1.4;
/// A limit is lifted if it is not reached for this long, or if nothing completes: the requests in flight may be waiting
/// for one that it holds back. Both take longer with a long queue, up to the maximum.
const STALL_TIME_MIN: Duration = Duration::from_secs(1);
const STALL_TIME_MAX: Duration = Duration::from_secs(10);
/// Throughput raises the learned capacity only if it lasts this long.
const SUSTAINED_TIME: Duration = Duration::from_secs(5);

/// A request that was passed to the application.
#[derive(Clone, Copy, Debug)]
pub struct AdmittedCall {
    pub started: Duration,
    /// The requests in flight when it started, itself included.
    pub concurrency: u32,
}

/// An adaptive concurrency limit for one application port. All times are relative to one origin.
#[derive(Clone, Debug, Default)]
pub struct AdaptiveLimit {
    pub(super) estimate: ParallelismEstimate,
    sample_due: Duration,
    /// The means of the latest responses. The latency is in seconds.
    latency: f64,
    concurrency: f64,
    /// The concurrency of the latest response if it has waited in a long queue.
    long_queue: Option<u32>,
    /// When the limit was last reached, while it applies to everyone.
    reached_at: Option<Duration>,
    /// When the application was last idle or responded, and when it will seem to hang.
    progress_at: Duration,
    stalls_at: Duration,
    in_flight: u32,
    /// When the application can have finished the abandoned requests, and when the newest of them started.
    backlog_until: Duration,
    abandoned_start: Duration,
    short_queue_until: Duration,
    /// A round ends with the response to a request that started in it.
    round: u32,
    round_start: Duration,
    learned_capacity: Option<f64>,
    /// The responses since a time.
    sustained: (u32, Duration),
}

impl AdaptiveLimit {
    /// Returns how many requests may be in flight, or `None` for any number.
    pub fn current(&mut self, in_flight: u32, now: Duration) -> Option<u32> {
        self.limit_beside(0, in_flight, now)
    }

    /// The same if some of those in flight are `guests`. They have their own limit, and must not displace anyone.
    pub(super) fn limit_beside(&mut self, guests: u32, in_flight: u32, now: Duration) -> Option<u32> {
        self.in_flight = in_flight.saturating_add(self.backlog(now));
        if self.in_flight == 0 && now >= self.progress_at + SAMPLE_INTERVAL {
            self.record_progress(1, now);
        }
        if self.long_queue.is_none() && self.reached_at.is_none() {
            return None;
        }
        let limit = self.local_limit(now);
        let own = f64::from(self.in_flight - guests);
        let is_standing = |queue: u32| self.in_flight >= queue && own >= limit + CHANCE_REQUESTS;
        let is_reached = self.reached_at.is_some() && own + 1.0 >= self.short_queue(now);
        let has_lapsed = self
            .reached_at
            .is_some_and(|at| now > at + self.stall_time(limit as u32));
        if has_lapsed || now > self.stalls_at || !self.has_queue(now) {
            (self.reached_at, self.long_queue) = (None, None);
        } else if (is_reached || self.long_queue.is_some_and(is_standing)) && self.reached_at.replace(now).is_none() {
            self.estimate.begin_experiment();
        }
        self.reached_at
            .map(|_| self.available(limit, now).saturating_add(guests))
    }

    /// Whether the limit applies to everyone.
    pub(super) fn is_in_force(&self) -> bool {
        self.reached_at.is_some()
    }

    /// The limit for requests from other regions, which applies before there is any overload.
    pub(super) fn guest_limit(&self, now: Duration) -> Option<u32> {
        // An application that hangs must not look full.
        (now <= self.stalls_at).then(|| self.available(self.short_queue(now), now))
    }

    /// The limit for requests that another zone could serve without waiting.
    pub(super) fn nearby_limit(&self, now: Duration) -> Option<u32> {
        let applies = self.has_queue(now) && now <= self.stalls_at;
        applies.then(|| self.with_queue(0.0, NEARBY_DELAY_MIN) as u32)
    }

    /// The mean time between two responses at the limit, or `None` without a limit.
    #[must_use]
    pub fn response_interval(&self) -> Option<Duration> {
        self.reached_at
            .and_then(|_| Duration::try_from_secs_f64(1.0 / self.capacity()).ok())
    }

    /// The responses per second when the application was last saturated, or the highest rate that it has sustained
    /// since. Outlasts the limit.
    #[must_use]
    pub fn learned_capacity(&self) -> Option<f64> {
        self.learned_capacity
    }

    /// The mean seconds that a request takes without a queue.
    pub(super) fn service_time(&self) -> f64 {
        self.latency / (self.concurrency / self.estimate.workers()).max(1.0)
    }

    /// Records a request that ended without a response, usually because its client left.
    pub fn record_abandoned(&mut self, call: AdmittedCall, now: Duration) {
        let waited = now.saturating_sub(call.started).as_secs_f64();
        // One that was rejected or canceled at once has not waited in a queue.
        if waited < QUEUE_DELAY_MIN || now > self.stalls_at {
            return;
        }
        let work = Duration::try_from_secs_f64(1.0 / self.capacity()).unwrap_or_default();
        self.backlog_until = (self.backlog_until.max(now) + work).min(now + STALL_TIME_MAX);
        self.abandoned_start = self.abandoned_start.max(call.started);
        // Its client was about to leave anyway, so it does not show a hang.
        if waited < self.latency {
            self.record_progress(self.in_flight, now);
        }
        // A hang has no responses that take nearly as long.
        if (self.service_time()..self.latency * 2.5).contains(&waited)
            && f64::from(call.concurrency) > self.tight_queue()
            && (self.estimate.has_queued() || f64::from(self.backlog(now)) > CHANCE_REQUESTS)
        {
            (self.short_queue_until, self.reached_at) = (now + SHORT_QUEUE_TIME, Some(now));
        }
    }

    pub fn record_response(&mut self, call: AdmittedCall, now: Duration) {
        self.record_kind(RequestKind::default(), call, true, now);
    }

    /// A request `is_queued` unless it has bypassed the queue, or later ones have overtaken it.
    pub(super) fn record_kind(&mut self, kind: RequestKind, call: AdmittedCall, is_queued: bool, now: Duration) {
        self.sustained.0 = self.sustained.0.saturating_add(1);

        if now < self.sample_due {
            return;
        }
        self.sample_due = self.sample_due.max(now.saturating_sub(SAMPLE_BURST)) + SAMPLE_INTERVAL;
        let latency = now.saturating_sub(call.started).as_secs_f64();
        if is_queued && self.estimate.filter_instant(kind, call.concurrency, latency) {
            return;
        }
        // A queue is served in order, so the abandoned requests ahead of this one are gone. How many it has waited for
        // is unknown.
        if is_queued && call.started > self.abandoned_start && call.started < self.backlog_until {
            let backlog = self.backlog(call.started);
            self.backlog_until = self.backlog_until.min(now);
            if backlog * 2 > call.concurrency.max(2) {
                return self.record_progress(call.concurrency, now);
            }
        }

        self.estimate.record(kind, call.concurrency, latency);
        if is_queued {
            self.record_queue_sample(call, latency, now);
        }
        if self.estimate.role(kind) != KindRole::Bypassing {
            self.record_progress(self.in_flight, now);
        }
    }

    fn record_queue_sample(&mut self, call: AdmittedCall, latency: f64, now: Duration) {
        let concurrency = f64::from(call.concurrency);
        let weight = if self.concurrency > 0.0 { SAMPLE_WEIGHT } else { 1.0 };
        self.latency += (latency - self.latency) * weight;
        self.concurrency += (concurrency - self.concurrency) * weight;
        let has_waited = latency > self.service_time() + QUEUE_DELAY_MIN
            && concurrency.min(self.concurrency) > self.short_queue(now);
        self.long_queue = (has_waited && self.estimate.has_queued()).then_some(call.concurrency);
        if call.started >= self.round_start {
            (self.round, self.round_start) = (self.round.wrapping_add(1), now);
        }
        self.update_learned_capacity(now);
    }

    fn record_progress(&mut self, requests: u32, now: Duration) {
        (self.progress_at, self.stalls_at) = (now, now + self.stall_time(requests));
    }

    fn update_learned_capacity(&mut self, now: Duration) {
        let (responses, elapsed) = (self.sustained.0, now.saturating_sub(self.sustained.1));
        if self.reached_at.is_some() && self.long_queue.is_some() {
            let learned = self.learned_capacity.unwrap_or(self.capacity());
            self.learned_capacity = Some(learned + (self.capacity() - learned) * SAMPLE_WEIGHT);
        }
        if elapsed >= SUSTAINED_TIME {
            let throughput = f64::from(responses) / elapsed.as_secs_f64();
            self.learned_capacity = self.learned_capacity.map(|capacity| capacity.max(throughput));
            self.sustained = (0, now);
        }
    }

    /// The abandoned requests that may still be in the application's queue.
    fn backlog(&self, now: Duration) -> u32 {
        match now < self.backlog_until {
            true => ((self.backlog_until - now).as_secs_f64() * self.capacity()).ceil() as u32,
            false => 0,
        }
    }

    /// Responses per second, by Little's law.
    pub(super) fn capacity(&self) -> f64 {
        self.estimate.workers() / self.service_time()
    }

    /// The workers, and a queue of this many requests for each or of this many seconds, whichever is longer.
    fn with_queue(&self, per_worker: f64, delay: f64) -> f64 {
        self.estimate.workers() * (1.0 + per_worker.max(delay / self.service_time()))
    }

    /// The fewest requests in flight that keep the workers busy.
    fn short_queue(&self, now: Duration) -> f64 {
        if now < self.short_queue_until {
            self.tight_queue()
        } else if self.estimate.has_queued() {
            self.with_queue(QUEUE_PER_WORKER, QUEUE_DELAY_MIN) + 1.0
        } else {
            // It doubles with each round of prompt responses, as in TCP's slow start.
            self.with_queue(1.0, 2.0 * QUEUE_DELAY_MIN) + 2.0
        }
    }

    /// The same after a timeout. If every request that waits times out, no response shows a queue, and the concurrency that
    /// is still served stands in for the workers.
    fn tight_queue(&self) -> f64 {
        let served = match self.estimate.has_queued() {
            true => 1.0,
            false => (self.concurrency / self.estimate.workers()).max(1.0),
        };
        self.with_queue(SHORT_QUEUE_PER_WORKER, QUEUE_DELAY_MIN) * served + 1.0
    }

    /// Whether responses or timeouts have shown a queue.
    fn has_queue(&self, now: Duration) -> bool {
        self.estimate.has_queued() || now < self.short_queue_until
    }

    /// Leaves room above the guests' limit for random arrivals.
    fn local_limit(&self, now: Duration) -> f64 {
        let limit = self.short_queue(now);
        limit
            + if now < self.short_queue_until {
                1.0
            } else {
                limit.sqrt()
            }
    }

    /// What is left of `limit` in this round. One request always passes, and its response shows that the abandoned
    /// ones are gone.
    fn available(&self, limit: f64, now: Duration) -> u32 {
        let raise_rounds = RAISE_ROUNDS[usize::from(now < self.short_queue_until)];
        let limit = if !self.has_queue(now) {
            // Until a queue shows, every other round looks for it.
            limit.max(self.concurrency * 2.0 * f64::from(self.round % 2))
        } else if self.round % LOWER_ROUNDS == 3 {
            (self.estimate.workers() / PROBE_FACTOR)
                .max(self.capacity() * QUEUE_DELAY_MIN)
                .ceil()
        } else if self.round.is_multiple_of(raise_rounds) {
            limit * PROBE_FACTOR
        } else {
            limit
        };
        // A wrong estimate is refuted before it has cut the throughput further.
        let limit = limit.max(self.concurrency / 3.0);
        // Long polls may hold all slots. From half of the stall time on, further requests find that out.
        let silence = now
            .saturating_sub(self.progress_at.max(self.backlog_until))
            .div_duration_f64(self.stalls_at - self.progress_at);
        ((limit * (silence * 6.0 - 2.0).max(1.0)) as u32)
            .saturating_sub(self.backlog(now))
            .max(1)
    }

    /// How long a working application may go without a response, if all but the last of these requests are abandoned.
    fn stall_time(&self, requests: u32) -> Duration {
        let seconds = self.service_time() * 8.0 + 1.5 * f64::from(requests) / self.capacity();
        Duration::try_from_secs_f64(seconds).map_or(STALL_TIME_MAX, |it| it.clamp(STALL_TIME_MIN, STALL_TIME_MAX))
    }
}

#[cfg(test)]
mod tests;
