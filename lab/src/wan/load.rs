//! What a client sends and when, for the lab's clients and for the simulated ones.

use std::time::Duration;

use super::{
    behavior::{MAIN_PATH, REPORT_PATH},
    topology::Region,
};

/// What a client sends. Each client has its own machine and proxy.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct ClientSpec {
    pub(super) region: Region,
    pub(super) service_account: &'static str,
    /// Requests, or new TCP connections, per second.
    pub(super) rate: f64,
    /// Requests arrive at random, and not at equal intervals.
    pub(super) is_random: bool,
    /// The share of HTTP requests that are POST.
    pub(super) write_share: f64,
    pub(super) timeout: Duration,
    pub(super) path: &'static str,
    /// The share of requests that ask for a report instead.
    pub(super) report_share: f64,
    pub(super) bursts: Option<Bursts>,
    /// It calls the replicas of its region in turn, without any proxy.
    pub(super) is_direct: bool,
    /// How many values of the session header to use in turn.
    pub(super) sessions: Option<u64>,
    /// Instead of sending at a rate, keep this many TCP connections in use. Each gives one sample, when it ends.
    pub(super) long_lived_connections: Option<usize>,
}

/// Further GET requests that are sent at once, from second 0.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Bursts {
    pub(super) requests: usize,
    pub(super) every_seconds: usize,
}

/// One request of a client.
#[derive(Clone, Copy, Debug)]
pub(super) struct PlannedCall {
    /// Unique in its run.
    pub(super) id: u64,
    /// Seconds since the scenario's first event.
    pub(super) due: f64,
    pub(super) is_get: bool,
    pub(super) path: &'static str,
    pub(super) session: Option<u64>,
}

impl ClientSpec {
    pub(super) const DEFAULT: Self = Self {
        region: Region::Eu,
        service_account: "web",
        rate: 100.0,
        is_random: false,
        write_share: 0.5,
        timeout: Duration::from_secs(3),
        path: MAIN_PATH,
        report_share: 0.0,
        bursts: None,
        is_direct: false,
        sessions: None,
        long_lived_connections: None,
    };

    /// Plans the requests between two times, in order. `rate_at` gives the rate at each, and `seed` must differ between
    /// clients.
    pub(super) fn plan(&self, seed: u32, (start, end): (f64, f64), rate_at: impl Fn(f64) -> f64) -> Vec<PlannedCall> {
        let (mut random, mut calls) = (fastrand::Rng::with_seed(seed.into()), Vec::new());
        let mut due = start + random.f64() / rate_at(start);
        while due < end {
            let sequence = calls.len() as u64;
            let writes_until = |sequence: u64| (sequence as f64 * self.write_share) as u64;
            let is_report = random.f64() < self.report_share;
            calls.push(PlannedCall {
                id: 0,
                due,
                is_get: writes_until(sequence + 1) == writes_until(sequence),
                path: if is_report { REPORT_PATH } else { self.path },
                session: self.sessions.map(|sessions| sequence % sessions),
            });
            let intervals = if self.is_random {
                -(1.0 - random.f64()).ln()
            } else {
                1.0
            };
            due += intervals / rate_at(due);
        }
        if let Some(bursts) = self.bursts {
            let report = |second| PlannedCall {
                id: 0,
                due: f64::from(second),
                is_get: true,
                path: REPORT_PATH,
                session: None,
            };
            let seconds = (0..end as u32).step_by(bursts.every_seconds);
            calls.extend(seconds.flat_map(|second| vec![report(second); bursts.requests]));
        }
        calls.sort_by(|one, other| one.due.total_cmp(&other.due));
        for (sequence, call) in (0..).zip(&mut calls) {
            call.id = u64::from(seed) << 32 | sequence;
        }
        calls
    }
}
