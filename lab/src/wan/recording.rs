//! What happened in one run of a scenario. All times are seconds since the scenario's first event; the warm-up is negative.

use std::{ops::Range, time::Duration};

use tokio::time::Instant;

use super::{
    load::PlannedCall,
    operation::OperationOutput,
    topology::{Region, Replica},
};

/// Stands for all clients together.
pub(super) const ALL_CLIENTS: usize = usize::MAX;

/// One request, as its client saw it.
#[derive(Clone, Debug)]
pub(super) struct Sample {
    pub(super) call: u64,
    /// When the request was due.
    pub(super) sent: f64,
    /// How much later the lab sent it, which shows a lack of CPU.
    pub(super) lag: f64,
    pub(super) latency: f64,
    pub(super) is_get: bool,
    pub(super) session: Option<u64>,
    pub(super) outcome: Outcome,
    /// How often an application of `pay` has run it.
    pub(super) executions: u8,
}

/// The result of a request.
#[derive(Clone, Debug)]
pub(super) struct Outcome {
    /// `None` unless the response came from an application.
    pub(super) replica: Option<Replica>,
    pub(super) failure: Option<String>,
}

impl Outcome {
    pub(super) const TIMEOUT: &'static str = "timeout";

    pub(super) fn failed(reason: &str) -> Self {
        Self {
            replica: None,
            failure: Some(reason.to_owned()),
        }
    }
}

impl Sample {
    pub(super) fn new(call: &PlannedCall, latency: f64, outcome: Outcome) -> Self {
        Self {
            call: call.id,
            sent: call.due,
            lag: 0.0,
            latency,
            is_get: call.is_get,
            session: call.session,
            outcome,
            executions: 0,
        }
    }

    pub(super) fn failed(&self) -> bool {
        self.outcome.failure.is_some()
    }

    /// The region whose application responded, with or without an error.
    pub(super) fn region(&self) -> Option<Region> {
        self.outcome.replica.map(|replica| replica.region)
    }
}

/// The requests of one run, as seen by the clients and by the applications.
#[derive(Debug, Default)]
pub struct Recording {
    /// The samples of each client.
    pub(super) clients: Vec<Vec<Sample>>,
    /// When and where an application received a request.
    pub(super) arrivals: Vec<(f64, Region)>,
    /// When the clients started sending.
    pub(super) start: f64,
    /// When the clients stopped sending.
    pub(super) end: f64,
    /// The CPU time of the lab's own clients, relay and applications, if the kernel reports it.
    pub(super) lab_cpu: Option<Duration>,
    pub(super) outputs: Vec<OperationOutput>,
    /// Second 0 in Unix milliseconds.
    pub(super) origin_ms: i64,
}

impl Recording {
    pub(super) fn seconds_at(&self, unix_ms: i64) -> f64 {
        (unix_ms - self.origin_ms) as f64 / 1_000.0
    }

    pub(super) fn samples(&self, client: usize, window: &Range<f64>) -> Vec<&Sample> {
        let clients = self.clients.iter().enumerate();
        let selected = clients.filter(|(at, _)| client == *at || client == ALL_CLIENTS);
        let samples = selected.flat_map(|(_, samples)| samples);
        samples.filter(|sample| window.contains(&sample.sent)).collect()
    }

    pub(super) fn received(&self, region: Region, window: &Range<f64>) -> usize {
        let arrivals = self.arrivals.iter();
        arrivals.filter(|(at, to)| *to == region && window.contains(at)).count()
    }
}

pub(super) fn seconds_since(origin: Instant, time: Instant) -> f64 {
    (time - origin).as_secs_f64() - (origin - time).as_secs_f64()
}

/// Returns NaN if there are no values.
pub(super) fn median(values: impl Iterator<Item = f64>) -> f64 {
    percentile(values, 50)
}

pub(super) fn percentile(values: impl Iterator<Item = f64>, percent: usize) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() * percent / 100).copied().unwrap_or(f64::NAN)
}
