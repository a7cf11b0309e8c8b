//! Turns a recording into numbers, and compares them with their bars. Deterministic, no I/O.

use std::{collections::BTreeMap, fmt, ops::Range};

use super::{
    operator::OutputMetric,
    recording::{ALL_CLIENTS, Outcome, Recording, Sample, median, percentile},
    topology::{Region, Replica},
};

/// A region's share must reverse by this many points to count as a swing; less is sampling noise or probing.
const SWING_POINTS: f64 = 25.0;
/// Traffic has moved once this percentage of one second's requests meets the goal.
const SETTLED_PERCENT: f64 = 95.0;

/// A number that describes the requests of a time window. It is NaN if there are none, and infinite for "never".
#[derive(Clone, Copy, Debug)]
pub enum Metric {
    FailedPercent,
    FailedRequests,
    FailedGets,
    /// Failures other than an application's own error response.
    AddedFailures,
    /// The percentage of application responses that did not come from this region.
    PercentOutside(Region),
    /// The requests of all clients that applications outside this region received, including retries.
    ReceivedOutside(Region),
    /// The requests of all clients that this region's applications received, including trials, retries and the warm-up.
    ReceivedIn(Region),
    /// The requests that applications received, per request that the clients sent.
    Amplification,
    /// The distance in points between a region's share and this percentage.
    ShareError(Region, f64),
    /// A region's successful responses, as a percentage of this capacity per second.
    CapacityUsed(Region, f64),
    /// The median latency, divided by that of this region's responses or, if there are none, by its round trip from `eu`.
    MedianRatio(Region),
    /// The seconds until requests succeed again.
    SecondsToRecover,
    /// The seconds until this region serves the requests.
    SecondsToReturn(Region),
    /// How often a region's share changes direction.
    Swings(Region),
    /// The sessions that left their replica, except those of the `eu` replica with this number.
    SessionsMoved(u8),
    /// The seconds until the last long-lived connection has ended.
    SecondsToDisconnect,
    /// The most times that an application has run one request.
    Executions,
    /// The 99th percentile of the latency in milliseconds.
    P99,
    /// The same, divided by that of the client with this index.
    P99Ratio(usize),
    /// The responses of the busiest of a region's first replicas, divided by those of the least busy.
    Imbalance(Region, u8),
    /// How true the output of a tool or command was.
    Output(OutputMetric),
}

/// The limit that a metric must meet.
#[derive(Clone, Copy, Debug)]
pub enum Bar {
    AtMost(f64),
    AtLeast(f64),
}

/// A metric of one client, from some second to the end of the run or an earlier one, and its bar.
#[derive(Clone, Copy, Debug)]
pub struct Check {
    pub metric: Metric,
    pub bar: Bar,
    pub from_second: u32,
    pub until_second: Option<u32>,
    pub client: usize,
}

impl Metric {
    #[must_use]
    pub fn at_most(self, limit: f64) -> Check {
        self.with_bar(Bar::AtMost(limit))
    }

    #[must_use]
    pub fn at_least(self, limit: f64) -> Check {
        self.with_bar(Bar::AtLeast(limit))
    }

    fn with_bar(self, bar: Bar) -> Check {
        Check {
            metric: self,
            bar,
            from_second: 0,
            until_second: None,
            client: 0,
        }
    }
}

impl Check {
    #[must_use]
    pub fn after(self, from_second: u32) -> Self {
        Self { from_second, ..self }
    }

    #[must_use]
    pub fn of_client(self, client: usize) -> Self {
        Self { client, ..self }
    }

    #[must_use]
    pub fn of_all_clients(self) -> Self {
        self.of_client(ALL_CLIENTS)
    }

    #[must_use]
    pub fn until(self, second: u32) -> Self {
        let until_second = Some(second);
        Self { until_second, ..self }
    }

    /// NaN never passes.
    #[must_use]
    pub fn passes(&self, value: f64) -> bool {
        match self.bar {
            Bar::AtMost(limit) => value <= limit,
            Bar::AtLeast(limit) => value >= limit,
        }
    }

    pub(super) fn window(&self, recording: &Recording) -> Range<f64> {
        let end = self.until_second.map_or(recording.end, f64::from);
        match self.metric {
            // Includes the requests that were in flight at the first event.
            Metric::FailedRequests | Metric::FailedGets if self.from_second == 0 => -0.5..end,
            Metric::ReceivedIn(_) if self.from_second == 0 => f64::NEG_INFINITY..f64::INFINITY,
            _ => f64::from(self.from_second)..end,
        }
    }

    #[must_use]
    pub fn measure(&self, recording: &Recording) -> f64 {
        let window = self.window(recording);
        let samples = recording.samples(self.client, &window);
        let received = |region: Region| recording.received(region, &window) as f64;
        match self.metric {
            Metric::FailedPercent => percent(&samples, Sample::failed),
            Metric::FailedRequests => count(&samples, Sample::failed),
            Metric::FailedGets => count(&samples, |sample| sample.failed() && sample.is_get),
            Metric::AddedFailures => count(&samples, |sample| sample.failed() && sample.region().is_none()),
            Metric::PercentOutside(region) => 100.0 - share(&samples, region),
            Metric::ReceivedOutside(region) => Region::ALL.map(received).iter().sum::<f64>() - received(region),
            Metric::ReceivedIn(region) => received(region),
            Metric::Amplification => {
                let sent = (0..recording.clients.len()).map(|client| recording.samples(client, &window).len());
                Region::ALL.map(received).iter().sum::<f64>() / sent.sum::<usize>() as f64
            }
            Metric::ShareError(region, expected) => (share(&samples, region) - expected).abs(),
            Metric::CapacityUsed(region, capacity) => {
                let served = count(&samples, |sample| !sample.failed() && sample.region() == Some(region));
                100.0 * served / (capacity * (window.end - window.start))
            }
            Metric::MedianRatio(region) => median_ratio(&samples, region),
            Metric::SecondsToRecover => seconds_until(&samples, &window, |sample| !sample.failed()),
            Metric::SecondsToReturn(region) => {
                seconds_until(&samples, &window, |sample| sample.region() == Some(region))
            }
            Metric::Swings(region) => {
                let seconds = (self.from_second..recording.end as u32).map(f64::from);
                count_swings(seconds.map(|at| share(&recording.samples(self.client, &(at..at + 1.0)), region)))
            }
            Metric::SessionsMoved(number) => {
                count_moved_sessions(&recording.clients[self.client], Replica::of_pay(Region::Eu, number))
            }
            Metric::SecondsToDisconnect => seconds_to_disconnect(&recording.clients[self.client]),
            Metric::Executions => samples
                .iter()
                .map(|it| f64::from(it.executions))
                .fold(f64::NAN, f64::max),
            Metric::P99 => 1_000.0 * p99(&samples),
            Metric::P99Ratio(other) => p99(&samples) / p99(&recording.samples(other, &window)),
            Metric::Imbalance(region, replicas) => {
                let served = |number| {
                    count(&samples, |it| {
                        it.outcome.replica == Some(Replica::of_pay(region, number))
                    })
                };
                let counts = || (1..=replicas).map(served);
                counts().fold(0.0, f64::max) / counts().fold(f64::INFINITY, f64::min)
            }
            Metric::Output(metric) => metric.measure(recording, window.start),
        }
    }
}

fn count(samples: &[&Sample], matches: impl Fn(&Sample) -> bool) -> f64 {
    samples.iter().filter(|sample| matches(sample)).count() as f64
}

fn percent(samples: &[&Sample], matches: impl Fn(&Sample) -> bool) -> f64 {
    100.0 * count(samples, matches) / samples.len() as f64
}

fn share(samples: &[&Sample], region: Region) -> f64 {
    let served = count(samples, |sample| sample.region() == Some(region));
    100.0 * served / count(samples, |sample| sample.region().is_some())
}

fn p99(samples: &[&Sample]) -> f64 {
    percentile(samples.iter().map(|sample| sample.latency), 99)
}

fn median_ratio(samples: &[&Sample], region: Region) -> f64 {
    let served = samples.iter().filter(|sample| sample.region() == Some(region));
    let reference = median(served.map(|sample| sample.latency));
    // `max` ignores NaN.
    let reference = reference.max(Region::Eu.round_trip(region).as_secs_f64());
    median(samples.iter().map(|sample| sample.latency)) / reference
}

/// The start of the first second whose requests meet the goal, in steps of 100 ms from the start of the window.
fn seconds_until(samples: &[&Sample], window: &Range<f64>, goal: impl Fn(&Sample) -> bool) -> f64 {
    let steps = ((window.end - window.start - 1.0) * 10.0) as u32;
    let is_settled = |offset: &f64| {
        let second = window.start + offset..window.start + offset + 1.0;
        let met = count(samples, |sample| second.contains(&sample.sent) && goal(sample));
        100.0 * met / count(samples, |sample| second.contains(&sample.sent)) >= SETTLED_PERCENT
    };
    let mut offsets = (0..=steps).map(|step| f64::from(step) / 10.0);
    offsets.find(is_settled).unwrap_or(f64::INFINITY)
}

fn count_swings(shares: impl Iterator<Item = f64>) -> f64 {
    let (mut lowest, mut highest) = (f64::INFINITY, f64::NEG_INFINITY);
    let (mut was_rising, mut swings) = (None, 0.0);
    for share in shares.filter(|share| !share.is_nan()) {
        (lowest, highest) = (lowest.min(share), highest.max(share));
        let is_rising = share - lowest >= SWING_POINTS;
        if is_rising || highest - share >= SWING_POINTS {
            swings += f64::from(u8::from(was_rising == Some(!is_rising)));
            (was_rising, lowest, highest) = (Some(is_rising), share, share);
        }
    }
    swings
}

fn count_moved_sessions(samples: &[Sample], lost: Replica) -> f64 {
    let mut sessions: BTreeMap<u64, (Replica, bool)> = BTreeMap::new();
    // The last second of the warm-up shows where each session belongs.
    for sample in samples.iter().filter(|sample| sample.sent >= -1.0) {
        if let (Some(session), Some(replica)) = (sample.session, sample.outcome.replica) {
            if sample.sent < 0.0 {
                sessions.entry(session).or_insert((replica, false));
            } else if let Some((home, has_moved)) = sessions.get_mut(&session) {
                *has_moved |= *home != replica && *home != lost;
            }
        }
    }
    if sessions.is_empty() {
        return f64::NAN;
    }
    sessions.values().filter(|(_, has_moved)| *has_moved).count() as f64
}

fn seconds_to_disconnect(samples: &[Sample]) -> f64 {
    let ends = samples.iter().map(|sample| match sample.outcome.failure.as_deref() {
        None | Some(Outcome::TIMEOUT) => f64::INFINITY,
        Some(_) => sample.sent + sample.latency,
    });
    // A connection that ended during the warm-up shows nothing.
    ends.filter(|end| *end >= 0.0).fold(f64::NAN, f64::max)
}

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.metric {
            Metric::FailedPercent => write!(f, "% failed"),
            Metric::FailedRequests => write!(f, "failed requests"),
            Metric::FailedGets => write!(f, "failed GETs"),
            Metric::AddedFailures => write!(f, "failures not from the application"),
            Metric::PercentOutside(region) => write!(f, "% served outside {region}"),
            Metric::ReceivedOutside(region) => write!(f, "requests received outside {region}"),
            Metric::ReceivedIn(region) => write!(f, "requests received in {region}"),
            Metric::Amplification => write!(f, "requests received per request sent"),
            Metric::ShareError(region, expected) => write!(f, "points off {expected} % in {region}"),
            Metric::CapacityUsed(region, _) => write!(f, "% of capacity used in {region}"),
            Metric::MedianRatio(region) => write!(f, "median latency relative to {region}"),
            Metric::SecondsToRecover => write!(f, "seconds to recover"),
            Metric::SecondsToReturn(region) => write!(f, "seconds to return to {region}"),
            Metric::Swings(region) => write!(f, "swings of the share of {region}"),
            Metric::SessionsMoved(_) => write!(f, "sessions moved off a healthy replica"),
            Metric::SecondsToDisconnect => write!(f, "seconds until open connections end"),
            Metric::Executions => write!(f, "most executions of one request"),
            Metric::P99 => write!(f, "p99 in ms"),
            Metric::P99Ratio(_) => write!(f, "p99 relative to no mesh"),
            Metric::Imbalance(..) => write!(f, "busiest replica relative to the least busy"),
            Metric::Output(metric) => write!(f, "{metric}"),
        }?;
        if self.from_second > 0 {
            write!(f, " after {} s", self.from_second)?;
        }
        if let Some(second) = self.until_second {
            write!(f, " until {second} s")?;
        }
        match self.client {
            0 => Ok(()),
            ALL_CLIENTS => write!(f, ", all clients"),
            client => write!(f, ", client {}", client + 1),
        }
    }
}

impl fmt::Display for Bar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AtMost(limit) => write!(f, "≤ {}", (limit * 100.0).round() / 100.0),
            Self::AtLeast(limit) => write!(f, "≥ {limit}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn received_in_counts_requests_before_and_after_the_measurement() {
        let recording = Recording {
            clients: vec![Vec::new()],
            arrivals: vec![(-6.0, Region::Us), (1.0, Region::Ap), (11.0, Region::Us)],
            start: -4.0,
            end: 10.0,
            ..Recording::default()
        };
        assert_eq!(Metric::ReceivedIn(Region::Us).at_most(0.0).measure(&recording), 2.0);
    }

    #[test]
    fn swings_count_reversals_and_ignore_noise() {
        let swings = |shares: &[f64]| count_swings(shares.iter().copied());
        assert_eq!(swings(&[100.0, 60.0, 10.0, 20.0, 5.0]), 0.0);
        assert_eq!(swings(&[100.0, 0.0, f64::NAN, 20.0, 40.0, 100.0]), 1.0);
        assert_eq!(swings(&[100.0, 0.0, 100.0, 0.0]), 2.0);
    }
}
