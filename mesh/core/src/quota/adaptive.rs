//! Learns how many concurrent requests an application can process before they queue. Deterministic, no I/O.
//!
//! High latency alone is not overload: a slow database or long polls raise it too, and a limit would not lower it. So
//! there is no limit until requests show the pattern of a growing queue: even the fastest ones wait for those ahead of
//! them, and latency and concurrency rise while throughput does not. The limit then halves the concurrency step by step,
//! down to what Little's law requires. It is lifted as soon as a step does not bring the latency down.
//!
//! A queue can outgrow the clients' timeout before that pattern is complete. Responses then stop, while the application
//! still works off the abandoned requests. These count against the limit until the application can have finished them.

mod guests;

use std::time::Duration;

use self::guests::{GuestLimit, GuestQueue};

/// A measurement window lasts at least this long, and until it has enough responses.
const WINDOW_MIN: Duration = Duration::from_millis(200);
const RESPONSES_MIN: usize = 8;
const SAMPLES_MAX: usize = 64;
/// A shorter queueing delay is not worth a limit.
const QUEUE_DELAY_MIN: f64 = 0.05;
/// The limit allows this multiple of the concurrency that keeps the application busy, so that it never runs idle.
const HEADROOM: f64 = 1.5;
/// Halving the limit must cut the latency to this fraction. A pure queue would halve it.
const STEP_LATENCY: f64 = 0.85;
/// If this many responses in a row are slower than before the first step, there was no queue.
const FUTILE_RESPONSES: usize = 3;
/// Below this fraction of the unloaded latency, the application has recovered from a slowdown.
const RECOVERED_LATENCY: f64 = 0.7;
/// A limit that assumes too low a latency lowers the throughput, which lowers the limit again. It is wrong once the
/// throughput has fallen to this fraction of its peak.
const SPIRAL_THROUGHPUT: f64 = 0.5;
/// Weights of one window in the unloaded latency, which follows improvements quickly and degradations slowly.
const BASELINE_FALL: f64 = 0.2;
const BASELINE_RISE: f64 = 0.02;
/// The weight of a window for which the queue was drained.
const DRAINED_WEIGHT: f64 = 0.7;
/// Queue growth is measured against a window of at most this age.
const ANCHOR_AGE_MAX: Duration = Duration::from_secs(10);
/// A limit is lifted after this many windows in which it was reached but the application was mostly idle.
const NEEDLESS_WINDOWS_MAX: u32 = 3;
/// After a limit that did not help, there is none for this long.
const WRONG_LIMIT_PAUSE: Duration = Duration::from_secs(5);
/// A limit that has not been reached for this long is forgotten.
const LIMIT_RETENTION: Duration = Duration::from_secs(60);
/// A limit is lifted if nothing completes for this long, or for ten times the unloaded latency. The requests in flight
/// may be waiting for one that the limit holds back.
const STALL_TIME_MIN: Duration = Duration::from_secs(1);
/// However many requests clients have abandoned, they count against the limit for at most this long.
const BACKLOG_TIME_MAX: Duration = Duration::from_secs(10);
/// Throughput raises the learned capacity only if it lasts this long, because single windows vary too much.
const SUSTAINED_TIME: Duration = Duration::from_secs(5);

/// A request that was passed to the application.
#[derive(Clone, Copy, Debug)]
pub struct AdmittedCall {
    pub started: Duration,
    /// The requests in flight when it started, itself included.
    pub concurrency: u32,
}

/// The statistics of one measurement window. Times are in seconds.
#[derive(Clone, Copy, Debug)]
struct WindowStats {
    ended: Duration,
    /// The lower quartile: a queue delays all requests, unlike a slow kind of request.
    latency: f64,
    mean_latency: f64,
    /// Mean concurrency at the start of the requests.
    concurrency: f64,
    throughput: f64,
    /// All responses up to the end of the window.
    responses: f64,
}

impl WindowStats {
    /// Whether latency and concurrency have both risen clearly since this window.
    fn is_exceeded_by(&self, latency: f64, concurrency: f64) -> bool {
        latency >= self.latency * 1.3 + QUEUE_DELAY_MIN
            && concurrency >= self.concurrency + 4.0 + self.concurrency.sqrt()
    }
}

#[derive(Clone, Copy, Debug)]
struct ActiveLimit {
    /// When the limit was last halved.
    since: Duration,
    requests: u32,
    /// Smoothed responses per second at the limit, and their highest value.
    throughput: f64,
    peak_throughput: f64,
    /// Mean latency above this shows that the limit does not help.
    latency_max: f64,
    /// Whether the limit is still being halved.
    is_falling: bool,
    /// Whether the previous window exceeded `latency_max`.
    was_slow: bool,
    /// Consecutive windows that reached the limit although the application was mostly idle.
    needless_windows: u32,
    reached_at: Duration,
    /// The throughput at which a halving step first lowered the latency, which proves that there was a queue. A later
    /// step that fails has then only gone too far, and the limit is corrected once instead of being lifted.
    proven_capacity: Option<f64>,
    /// When the application can have finished the abandoned requests in its queue.
    backlog_until: Duration,
}

impl ActiveLimit {
    fn new(requests: u32, throughput: f64, latency_max: f64, now: Duration) -> Self {
        Self {
            since: now,
            requests,
            throughput,
            peak_throughput: throughput,
            latency_max,
            is_falling: true,
            was_slow: false,
            needless_windows: 0,
            reached_at: now,
            proven_capacity: None,
            backlog_until: now,
        }
    }

    /// A limit by Little's law, without halving steps.
    fn for_capacity(capacity: f64, unloaded_latency: f64, now: Duration) -> Self {
        let requests = limit_for(capacity, unloaded_latency);
        Self {
            is_falling: false,
            ..Self::new(requests, capacity, 2.0 * f64::from(requests) / capacity, now)
        }
    }

    fn add_backlog(&mut self, requests: u32, now: Duration) {
        let work = Duration::try_from_secs_f64(f64::from(requests) / self.throughput).unwrap_or_default();
        self.backlog_until = (self.backlog_until.max(now) + work).min(self.since + BACKLOG_TIME_MAX);
    }

    /// The abandoned requests that may still be in the application's queue.
    fn backlog(&self, now: Duration) -> u32 {
        match self.backlog_until.checked_sub(now) {
            Some(left) if !left.is_zero() => round_up(left.as_secs_f64() * self.throughput),
            _ => 0,
        }
    }
}

/// An adaptive concurrency limit for one application port. All times are relative to one origin.
#[derive(Clone, Debug, Default)]
pub struct AdaptiveLimit {
    window_start: Duration,
    responses: u32,
    /// The responses of all earlier windows.
    earlier_responses: f64,
    /// Latency in seconds and concurrency of the window's first requests.
    samples: Vec<(f64, u32)>,
    last_response: Duration,
    /// The requests that were abandoned since a later one got a response, and when the newest of them started.
    abandoned: u32,
    abandoned_start: Duration,
    /// The window of the unloaded application, smoothed.
    baseline: Option<WindowStats>,
    /// The window with the lowest concurrency since latency rose above the baseline.
    anchor: Option<WindowStats>,
    /// The latency of the latest window without a limit.
    latest_latency: f64,
    /// Whether the previous window showed a growing queue.
    was_queue: bool,
    pub(super) guests: GuestLimit,
    active: Option<ActiveLimit>,
    paused_until: Duration,
    learned_capacity: Option<f64>,
    /// The window from whose end the sustained throughput is measured.
    sustained_since: Option<WindowStats>,
}

impl AdaptiveLimit {
    /// Returns how many requests may be in flight, or `None` for any number.
    pub fn current(&mut self, in_flight: u32, now: Duration) -> Option<u32> {
        let stall_time = self.active.map(|_| self.stall_time())?;
        let active = self.active.as_mut()?;
        if in_flight == 0 {
            self.last_response = now;
        }
        let backlog = active.backlog(now);
        if in_flight + backlog >= active.requests * 3 / 4 {
            active.reached_at = now;
        }
        let is_stalled = now > self.last_response.max(active.backlog_until) + stall_time;
        if is_stalled || now > active.reached_at + LIMIT_RETENTION {
            self.active = None;
        }
        // One request always passes. Its response ends the backlog if the application cancels abandoned requests.
        self.active.map(|active| active.requests.saturating_sub(backlog).max(1))
    }

    /// Whether a request from another region may join `in_flight` others, while there is no limit for all.
    pub(super) fn has_room_for_guest(&mut self, in_flight: u32, now: Duration) -> bool {
        // An application that hangs must not look full.
        let baseline = self.baseline.filter(|_| now <= self.last_response + self.stall_time());
        baseline.is_none_or(|baseline| self.guests.has_room(in_flight, baseline.mean_latency, now))
    }

    /// How long a working application may go without a response.
    fn stall_time(&self) -> Duration {
        let usual = self.baseline.map_or(0.0, |baseline| baseline.mean_latency);
        STALL_TIME_MIN.max(Duration::from_secs_f64(usual * 10.0))
    }

    /// The mean time between two responses at the limit, or `None` without a limit.
    #[must_use]
    pub fn response_interval(&self) -> Option<Duration> {
        Duration::try_from_secs_f64(1.0 / self.active?.throughput).ok()
    }

    /// The responses per second when the application was last confirmed to be saturated, or the highest rate that it
    /// has sustained since. Outlasts the limit.
    #[must_use]
    pub fn learned_capacity(&self) -> Option<f64> {
        self.learned_capacity
    }

    fn raise_learned_capacity(&mut self, window: WindowStats) {
        let since = *self.sustained_since.get_or_insert(window);
        if window.ended >= since.ended + SUSTAINED_TIME {
            let throughput = (window.responses - since.responses) / (window.ended - since.ended).as_secs_f64();
            self.learned_capacity = self.learned_capacity.map(|capacity| capacity.max(throughput));
            self.sustained_since = Some(window);
        }
    }

    fn set_proven_capacity(&mut self, active: &mut ActiveLimit, capacity: f64) {
        active.proven_capacity = Some(capacity);
        (self.learned_capacity, self.sustained_since) = (Some(capacity), None);
    }

    /// Records a request that ended without a response, usually because its client left.
    pub fn record_abandoned(&mut self, call: AdmittedCall, now: Duration) {
        // This one was rejected or cancelled at once, and has not waited in a queue.
        if now.saturating_sub(call.started).as_secs_f64() < QUEUE_DELAY_MIN {
            return;
        }
        self.abandoned = self.abandoned.saturating_add(1);
        self.abandoned_start = self.abandoned_start.max(call.started);
        match &mut self.active {
            Some(active) => active.add_backlog(1, now),
            None => self.detect_queue_beyond_timeout(call, now),
        }
    }

    /// Sets a limit if latency was rising until clients began to give up. A hang has no such rise.
    fn detect_queue_beyond_timeout(&mut self, call: AdmittedCall, now: Duration) {
        let Some((baseline, anchor)) = self.baseline.zip(self.anchor) else {
            return;
        };
        let latency = now.saturating_sub(call.started).as_secs_f64();
        if self.abandoned as usize >= RESPONSES_MIN
            && self.latest_latency >= baseline.latency * 2.0 + QUEUE_DELAY_MIN
            && anchor.is_exceeded_by(latency, f64::from(call.concurrency))
            && (self.paused_until..anchor.ended + ANCHOR_AGE_MAX).contains(&now)
        {
            // The baseline has the throughput of the latest window.
            let capacity = baseline.throughput.max(anchor.throughput);
            let mut active = ActiveLimit::for_capacity(capacity, baseline.mean_latency, now);
            self.set_proven_capacity(&mut active, capacity);
            active.add_backlog(self.abandoned, now);
            (self.active, self.anchor, self.was_queue) = (Some(active), None, false);
        }
    }

    pub fn record_response(&mut self, call: AdmittedCall, now: Duration) {
        self.responses += 1;
        self.last_response = now;
        // A queue is served in order, so the abandoned requests ahead of this one are gone.
        if self.abandoned > 0 && call.started > self.abandoned_start {
            self.abandoned = 0;
            self.active.iter_mut().for_each(|active| active.backlog_until = now);
        }
        // Requests that were queued before the limit took effect say nothing about it.
        if self.samples.len() < SAMPLES_MAX && self.active.is_none_or(|active| call.started >= active.since) {
            let latency = now.saturating_sub(call.started).as_secs_f64();
            self.samples.push((latency, call.concurrency));
        }
        if self.has_futile_limit() || now >= self.window_start + WINDOW_MIN && self.samples.len() >= RESPONSES_MIN {
            let (window_start, window) = (self.window_start, self.close_window(now));
            self.raise_learned_capacity(window);
            let unloaded = self.baseline.unwrap_or(window).mean_latency;
            let guests =
                self.guests
                    .record_window(window.concurrency, window.mean_latency, unloaded, (window_start, now));
            match (self.baseline, self.active) {
                // The application may be overloaded from its first request, so the mean cannot be trusted yet.
                (None, _) => {
                    self.baseline = Some(WindowStats {
                        mean_latency: window.latency,
                        ..window
                    })
                }
                (Some(baseline), None) => self.detect_queue(baseline, window, guests),
                (Some(baseline), Some(active)) => self.adjust_limit(baseline, active, window_start, window),
            }
        }
    }

    /// Whether the first responses under a new limit are all slower than before it. Requests are being held back in
    /// vain then, so it does not wait for two full windows.
    fn has_futile_limit(&mut self) -> bool {
        let is_new = |active: &&mut ActiveLimit| active.is_falling && active.proven_capacity.is_none();
        let Some(active) = self.active.as_mut().filter(is_new) else {
            return false;
        };
        let is_slower = |(latency, _): &(f64, u32)| *latency * STEP_LATENCY > active.latency_max;
        let is_futile = self.samples.len() == FUTILE_RESPONSES && self.samples.iter().all(is_slower);
        active.was_slow |= is_futile;
        is_futile
    }

    fn close_window(&mut self, now: Duration) -> WindowStats {
        self.samples.sort_unstable_by(|a, b| a.0.total_cmp(&b.0));
        let count = f64::from(u32::try_from(self.samples.len()).unwrap_or(u32::MAX));
        self.earlier_responses += f64::from(self.responses);
        let window = WindowStats {
            responses: self.earlier_responses,
            ended: now,
            latency: self.samples[self.samples.len() / 4].0,
            mean_latency: self.samples.iter().map(|sample| sample.0).sum::<f64>() / count,
            concurrency: self.samples.iter().map(|sample| f64::from(sample.1)).sum::<f64>() / count,
            throughput: f64::from(self.responses) / (now - self.window_start).as_secs_f64(),
        };
        self.samples.clear();
        (self.window_start, self.responses) = (now, 0);
        window
    }

    fn detect_queue(&mut self, baseline: WindowStats, window: WindowStats, guests: GuestQueue) {
        let rise = match guests {
            GuestQueue::Empty => BASELINE_RISE,
            GuestQueue::Filled => 0.0,
            GuestQueue::Drained => DRAINED_WEIGHT,
        };
        let blend = |old: f64, new: f64, fall: f64| old + (new - old) * if new < old { fall.max(rise) } else { rise };
        self.baseline = Some(WindowStats {
            latency: blend(baseline.latency, window.latency, BASELINE_FALL),
            mean_latency: blend(baseline.mean_latency, window.mean_latency, BASELINE_RISE * 2.0),
            ..window
        });
        self.latest_latency = window.latency;
        if window.latency < baseline.latency * 1.5 {
            (self.anchor, self.was_queue, self.abandoned) = (None, false, 0);
            return;
        }
        let anchor = self.anchor.filter(|anchor| {
            anchor.concurrency <= window.concurrency
                && window.ended < anchor.ended + ANCHOR_AGE_MAX
                // An application that completes more than before was not saturated then.
                && window.throughput <= anchor.throughput * 2.0
        });
        let anchor = *self.anchor.insert(anchor.unwrap_or(window));
        let is_queue = anchor.is_exceeded_by(window.latency, window.concurrency)
            && window.latency >= 0.7 * window.mean_latency.max(window.concurrency / window.throughput);
        // One window can look like this by chance.
        if std::mem::replace(&mut self.was_queue, is_queue) && is_queue && window.ended >= self.paused_until {
            let throughput = (window.responses - anchor.responses) / (window.ended - anchor.ended).as_secs_f64();
            let requests = round_up(window.concurrency / 2.0);
            (self.baseline, self.anchor, self.was_queue) = (Some(baseline), None, false);
            self.active = Some(ActiveLimit::new(
                requests,
                throughput,
                window.mean_latency * STEP_LATENCY,
                window.ended,
            ));
        }
    }

    fn adjust_limit(&mut self, baseline: WindowStats, mut active: ActiveLimit, started: Duration, window: WindowStats) {
        if window.mean_latency < baseline.latency * RECOVERED_LATENCY {
            self.baseline = Some(window);
        }
        // Below the limit, throughput shows the demand and not the capacity.
        let is_saturated = window.throughput * window.mean_latency >= f64::from(active.requests) / 2.0;
        let is_starved =
            |capacity: f64| is_saturated && active.reached_at >= started && window.throughput < capacity * 0.8;
        let is_slow = active.throughput < active.peak_throughput * SPIRAL_THROUGHPUT
            || window.mean_latency > active.latency_max
            || active.proven_capacity.is_some_and(is_starved);
        if is_slow && active.was_slow {
            // Requests are slow even without a queue, so this is the application's new unloaded latency.
            self.baseline = Some(window);
            // One step has at most halved the throughput. Any further loss is the application's own.
            let capacity = active.proven_capacity.map(|it| it.min(window.throughput * 2.0));
            self.active = capacity.map(|it| ActiveLimit::for_capacity(it, window.mean_latency, window.ended));
            self.paused_until = window.ended + WRONG_LIMIT_PAUSE;
            return;
        }
        // Short bursts reach the limit without saturating it, and so do requests that never complete.
        let is_needless = active.reached_at >= started && !is_saturated;
        active.needless_windows = if is_needless { active.needless_windows + 1 } else { 0 };
        if active.needless_windows >= NEEDLESS_WINDOWS_MAX {
            self.active = None;
            return;
        }
        active.was_slow = is_slow;
        if active.reached_at >= started && is_saturated && !is_slow {
            active.throughput += (window.throughput - active.throughput) * 0.2;
            active.peak_throughput = active.peak_throughput.max(active.throughput);
            let target = limit_for(active.throughput, baseline.mean_latency);
            if active.is_falling && active.proven_capacity.is_none() {
                let capacity = active.throughput;
                self.set_proven_capacity(&mut active, capacity);
            }
            if !active.is_falling {
                active.requests = target;
            } else if target <= active.requests / 2 {
                active.requests /= 2;
                (active.since, active.latency_max) = (window.ended, window.mean_latency * STEP_LATENCY);
            } else {
                (active.requests, active.is_falling) = (target, false);
                active.latency_max = 2.0 * f64::from(target) / active.throughput;
            }
        }
        self.active = Some(active);
    }
}

/// Applies Little's law. A limit below the capacity leaves no queue, so the headroom raises it in the next window.
fn limit_for(throughput: f64, unloaded_latency: f64) -> u32 {
    round_up(throughput * unloaded_latency * HEADROOM) + 1
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "clamped")]
fn round_up(requests: f64) -> u32 {
    requests.ceil().clamp(1.0, 1e6) as u32
}

#[cfg(test)]
mod tests;
