//! How an application treats requests, for the lab's applications and for the simulated ones. Deterministic, no I/O.

use std::{collections::VecDeque, time::Duration};

use mesh::route::rendezvous::{hash_to_fraction, stable_hash};

/// Ordinary requests, reports, and requests that fail in every replica.
pub(super) const MAIN_PATH: &str = "/pay.Pay/Charge";
pub(super) const REPORT_PATH: &str = "/pay.Pay/Report";
pub(super) const FAILING_PATH: &str = "/fail";
const LONG_POLL: Duration = Duration::from_secs(8);
const WARM_REQUESTS: usize = 50;
const CACHE_TIME: Duration = Duration::from_secs(20);

/// How long a crashed application is away.
pub(super) const RESTART_TIME: Duration = Duration::from_secs(1);

/// Which requests wait until the behavior changes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Hang {
    Nothing,
    Everything,
    Reports,
    /// This share of all requests.
    Share(f64),
    /// The response stops after its headers.
    Body,
}

/// What an application does when all its workers are busy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Overload {
    /// Requests wait in order of arrival, even if their client has left.
    Queue,
    /// It responds with 503.
    Reject,
    /// It has no limit on concurrent requests, but responds with 503 above the rate that its workers would serve.
    RateLimit,
    /// The same, but it counts the requests of each whole second.
    FixedWindow,
}

/// How an application treats requests.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Behavior {
    pub(super) delay_ms: u64,
    /// Each delay is up to this fraction shorter or longer.
    pub(super) jitter: f64,
    /// The delay of reports, which need no worker. `None` treats them as other requests.
    pub(super) report_delay_ms: Option<u64>,
    pub(super) error_share: f64,
    /// Its errors take no time and no worker.
    pub(super) fails_at_once: bool,
    /// The status of an HTTP error. 200 is a response that is cut off after its headers.
    pub(super) http_status: u16,
    /// The status of a gRPC error.
    pub(super) grpc_status: u16,
    /// The share of requests that ask for something that no replica has.
    pub(super) not_found_share: f64,
    /// The further delay while its cache is cold, which it is until it has had [`WARM_REQUESTS`] within [`CACHE_TIME`].
    pub(super) cold_delay_ms: u64,
    /// The share of requests that crash every replica which handles them.
    pub(super) crash_share: f64,
    /// Its proxy is stopped for the first of these milliseconds in each period of the second.
    pub(super) proxy_pause_ms: (u64, u64),
    pub(super) hang: Hang,
    pub(super) long_poll_share: f64,
    /// The share of requests that get a response at once, without a worker.
    pub(super) cached_share: f64,
    /// Each request occupies a worker for the delay. `None` is no limit.
    pub(super) workers: Option<usize>,
    pub(super) overload: Overload,
}

/// One execution of a request. Its random choices depend only on the request and on how often that has run before, so
/// two runs of a scenario differ by their routing and not by chance.
#[derive(Clone, Copy, Debug)]
pub(super) struct Execution {
    pub(super) call: u64,
    pub(super) number: u8,
    pub(super) path: &'static str,
}

impl Execution {
    fn draw(&self, purpose: u8) -> f64 {
        let bytes = [&self.call.to_le_bytes()[..], &[self.number, purpose]].concat();
        hash_to_fraction(stable_hash(&bytes))
    }
}

/// How an application responds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reply {
    Success,
    Error { http_status: u16, grpc_status: u16 },
    CutOff,
}

impl Behavior {
    pub(super) const HEALTHY: Self = Self {
        delay_ms: 20,
        jitter: 0.0,
        report_delay_ms: None,
        error_share: 0.0,
        fails_at_once: false,
        http_status: 500,
        grpc_status: 14,
        not_found_share: 0.0,
        cold_delay_ms: 0,
        crash_share: 0.0,
        proxy_pause_ms: (0, 1),
        hang: Hang::Nothing,
        long_poll_share: 0.0,
        cached_share: 0.0,
        workers: None,
        overload: Overload::Queue,
    };

    /// Whether a request gets no response headers while this behavior lasts.
    pub(super) fn hangs(&self, execution: &Execution) -> bool {
        match self.hang {
            Hang::Nothing | Hang::Body => false,
            Hang::Everything => true,
            Hang::Reports => execution.path == REPORT_PATH,
            Hang::Share(share) => execution.draw(0) < share,
        }
    }

    pub(super) fn crashes(&self, execution: &Execution) -> bool {
        Execution {
            number: 0,
            ..*execution
        }
        .draw(6)
            < self.crash_share
    }

    /// How much longer its proxy is stopped, this long after the start of the warm-up.
    pub(super) fn pause_left(&self, now: Duration) -> Option<Duration> {
        let (pause, period) = self.proxy_pause_ms;
        let left = pause.saturating_sub(now.as_millis() as u64 % period);
        (left > 0).then(|| Duration::from_millis(left))
    }

    /// The requests per second that its workers serve.
    pub(super) fn capacity(&self) -> f64 {
        let per_worker = 1_000.0 / self.delay_ms as f64;
        self.workers
            .map_or(f64::INFINITY, |workers| workers as f64 * per_worker)
    }
}

/// The workers of one replica. All times are relative to one origin.
#[derive(Clone, Debug, Default)]
pub(super) struct Workers {
    /// When each will have finished the requests that are queued for it.
    free_at: Vec<Duration>,
    /// When the rate limit will have paid for all requests so far.
    paid_at: Duration,
    /// When each entry of the cache was filled.
    cache: VecDeque<Duration>,
}

impl Workers {
    /// Returns the further delay of a request.
    fn use_cache(&mut self, behavior: &Behavior, now: Duration) -> u64 {
        self.cache.push_front(now);
        self.cache
            .truncate(if behavior.cold_delay_ms > 0 { WARM_REQUESTS } else { 0 });
        let is_warm = self
            .cache
            .get(WARM_REQUESTS - 1)
            .is_some_and(|at| now < *at + CACHE_TIME);
        if is_warm { 0 } else { behavior.cold_delay_ms }
    }

    /// Starts a request, and returns when and how it ends.
    pub(super) fn start(&mut self, behavior: &Behavior, execution: &Execution, now: Duration) -> (Duration, Reply) {
        let first = Execution {
            number: 0,
            ..*execution
        };
        let reply = match behavior.http_status {
            _ if first.draw(5) < behavior.not_found_share => Reply::Error {
                http_status: 404,
                grpc_status: 5,
            },
            _ if execution.path != FAILING_PATH && execution.draw(1) >= behavior.error_share => Reply::Success,
            200 => Reply::CutOff,
            http_status => Reply::Error {
                http_status,
                grpc_status: behavior.grpc_status,
            },
        };
        let stretch = |ms| Duration::from_millis(ms).mul_f64(1.0 + behavior.jitter * (2.0 * execution.draw(2) - 1.0));
        let delay = stretch(behavior.delay_ms + self.use_cache(behavior, now));
        if execution.draw(3) < behavior.long_poll_share {
            return (now + LONG_POLL, reply);
        }
        if execution.draw(4) < behavior.cached_share || behavior.fails_at_once && reply != Reply::Success {
            return (now + stretch(1), reply);
        }
        if let Some(delay_ms) = behavior.report_delay_ms.filter(|_| execution.path == REPORT_PATH) {
            return (now + stretch(delay_ms), reply);
        }
        self.free_at.resize(behavior.workers.unwrap_or(0), now);
        let rejection = Reply::Error {
            http_status: 503,
            grpc_status: 8,
        };
        match (self.free_at.iter_mut().min(), behavior.overload) {
            (None, _) => (now + delay, reply),
            (Some(free_at), Overload::Reject) if *free_at > now => (now, rejection),
            (Some(_), Overload::RateLimit) if self.paid_at > now + Duration::from_millis(500) => (now, rejection),
            (Some(_), Overload::FixedWindow) if self.paid_at.as_secs() > now.as_secs() => (now, rejection),
            (Some(_), Overload::RateLimit | Overload::FixedWindow) => {
                let is_fixed = behavior.overload == Overload::FixedWindow;
                let start = if is_fixed {
                    Duration::from_secs(now.as_secs())
                } else {
                    now
                };
                self.paid_at = self.paid_at.max(start) + Duration::from_secs_f64(1.0 / behavior.capacity());
                (now + delay, reply)
            }
            (Some(free_at), Overload::Queue | Overload::Reject) => {
                *free_at = now.max(*free_at) + delay;
                (*free_at, reply)
            }
        }
    }
}
