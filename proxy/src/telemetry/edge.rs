//! Istio standard metrics per edge, that is, per pair of client workload and destination service. Label values come
//! from the catalog and certificates, never from requests. Edges beyond the limit share one overflow series.

use std::{
    collections::{BTreeMap, HashMap},
    fmt::Write,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use mesh::{
    model::{Protocol, ServiceName},
    ops::{MetricsRegistry, write_metric_header},
    rules::telemetry::{IstioMetric, ReporterSide, TelemetrySpec},
    traffic::{Reason, RequestResult, RequestStats, TrafficCallee},
};
use metrics::Counter;
use parking_lot::Mutex;

use super::{
    buckets::{FixedHistogram, HistogramUnit},
    outcome::RequestOutcome,
    party::{MetricReporter, UNKNOWN, WorkloadLabels, format_traffic_labels},
    tally::{TrafficReportCounters, TrafficReportKey},
    usual::UsualResponses,
};
use crate::http::relay::TcpTrafficCounters;

/// At least this many client-destination pairs get their own metrics. Each adds about 50 lines to `/metrics`.
const EDGES_MIN: usize = 500;
/// Maximum pairs with counts in one traffic report. The registry accepts twice as many, including those that only wait.
const REPORT_EDGES_MAX: usize = 500;
/// Maximum distinct request outcomes per client-destination pair, since applications choose their own status codes.
const OUTCOMES_MAX: usize = 100;
/// Edge IDs wrap around at this value, to fit in the slot of a waiting request.
pub(super) const EDGE_IDS: u32 = 1 << 21;

/// Request counts by outcome. An append-only linked list, so it needs no lock; the common outcome is usually first.
#[derive(Debug, Default)]
struct OutcomeCounts(OnceLock<Box<(RequestOutcome, AtomicU64, OutcomeCounts)>>);

impl OutcomeCounts {
    fn count(&self, mut outcome: RequestOutcome) {
        let (mut rest, mut passed) = (self, 0);
        loop {
            let (known, count, next) = &**rest.0.get_or_init(|| Box::new((outcome, 0.into(), Self::default())));
            if *known == outcome {
                count.fetch_add(1, Ordering::Relaxed);
                return;
            }
            (rest, passed) = (next, passed + 1);
            if passed == OUTCOMES_MAX {
                // Too many outcomes: fall back to the status class, which may already be in the list.
                outcome = RequestOutcome {
                    code: outcome.code / 100 * 100,
                    grpc: None,
                    flags: "-",
                };
                rest = self;
            }
        }
    }

    fn iter(&self) -> impl Iterator<Item = (RequestOutcome, u64)> {
        let all = std::iter::successors(self.0.get(), |counted| counted.2.0.get());
        all.map(|counted| (counted.0, counted.1.load(Ordering::Relaxed)))
    }
}

/// The metrics for traffic between one client workload and one destination.
#[derive(Debug)]
pub(crate) struct EdgeMetrics {
    /// Identifies the edge in the slots of waiting requests.
    pub(super) id: u32,
    labels: Arc<str>,
    durations: FixedHistogram,
    received: FixedHistogram,
    sent: FixedHistogram,
    outcomes: OutcomeCounts,
    /// Request counts to report to the registry. `None` if the client's proxy reports this traffic, or the destination
    /// is not a mesh service.
    report: Option<TrafficReportCounters>,
    pub(super) usual: Arc<UsualResponses>,
    /// Counters for opaque TCP connections.
    pub(crate) flow: Arc<TcpTrafficCounters>,
    /// Open TCP connections whose data is not acknowledged. They count as overdue requests.
    pub(super) stalled_connections: AtomicU32,
}

/// Counts a TCP connection as stalled until it is dropped.
pub(crate) struct StalledConnection(Arc<EdgeMetrics>);

impl Drop for StalledConnection {
    fn drop(&mut self) {
        self.0.stalled_connections.fetch_sub(1, Ordering::Relaxed);
    }
}

impl EdgeMetrics {
    pub(super) fn new(id: u32, labels: String, report_key: Option<TrafficReportKey>) -> Self {
        Self {
            id,
            labels: labels.into(),
            report: report_key.map(TrafficReportCounters::new),
            durations: FixedHistogram::new(HistogramUnit::Duration),
            received: FixedHistogram::new(HistogramUnit::Size),
            sent: FixedHistogram::new(HistogramUnit::Size),
            outcomes: OutcomeCounts::default(),
            usual: Arc::default(),
            flow: Arc::default(),
            stalled_connections: AtomicU32::new(0),
        }
    }

    pub(crate) fn count_stalled_connection(self: &Arc<Self>) -> StalledConnection {
        self.stalled_connections.fetch_add(1, Ordering::Relaxed);
        StalledConnection(Arc::clone(self))
    }

    fn reporter_side(&self) -> ReporterSide {
        if self.labels.starts_with("reporter=\"source\"") {
            ReporterSide::Client
        } else {
            ReporterSide::Server
        }
    }

    /// The service and whether the traffic is inbound. Edges for which these are equal share what is usual.
    fn usual_key(&self) -> Option<(&ServiceName, bool)> {
        let (callee, caller) = &self.report.as_ref()?.key;
        Some((&callee.service, caller.is_some()))
    }

    /// Whether a request ended with `reason` only because its client lost interest, as in a type-ahead search.
    pub(super) fn is_early_cancellation(&self, reason: &str, waited: Duration) -> bool {
        reason == Reason::ClientLeft.failure_name() && !self.usual.is_abandoned(waited)
    }

    /// Counts a request in the report for the registry. An early cancellation is neither a success nor a failure.
    pub(super) fn record_for_registry(&self, failure: Option<&str>, duration_us: u64) {
        if failure.is_some_and(|reason| self.is_early_cancellation(reason, Duration::from_micros(duration_us))) {
            return;
        }
        if let Some(tally) = &self.report {
            tally.count(failure, duration_us);
        }
    }

    pub(super) fn record_status(&self, result: RequestResult) {
        let Some(tally) = &self.report else { return };
        if result.is_client_error() {
            tally.client_errors.fetch_add(1, Ordering::Relaxed);
        } else if result.is_redirect() {
            tally.redirects.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts a TCP connection as a request in the report for the registry, once it is established or has failed.
    pub(crate) fn record_connect_result(&self, result: Result<(), Reason>, duration: Duration) {
        let failure = result.err().map(Reason::failure_name);
        self.record_for_registry(failure, u64::try_from(duration.as_micros()).unwrap_or(u64::MAX));
    }

    /// Counts a request that went to another region, because this edge's endpoints had no capacity for it.
    pub(crate) fn record_spilled(&self) {
        if let Some(tally) = &self.report {
            tally.spilled.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Records how long an attempt waited for its response headers, if it succeeded.
    pub(crate) fn record_response_start(&self, waited: Duration, is_success: impl FnOnce() -> bool) {
        if let Some(tally) = &self.report {
            tally.record_response_start(waited, is_success);
        }
    }

    pub(super) fn take_slowest_response_start(&self) -> Option<Duration> {
        self.report.as_ref()?.take_slowest_response_start()
    }

    /// The destination, if this edge is this workload's traffic to a mesh service.
    pub(super) fn outbound_callee(&self) -> Option<&TrafficCallee> {
        let (callee, caller) = &self.report.as_ref()?.key;
        caller.is_none().then_some(callee)
    }

    /// Records a request's outcome, duration and body sizes.
    pub(crate) fn record_request(&self, outcome: RequestOutcome, duration_us: u64, (received, sent): (u64, u64)) {
        self.durations.record(duration_us);
        self.received.record(received);
        self.sent.record(sent);
        self.outcomes.count(outcome);
    }

    /// Counts the retries of a request that took this many attempts.
    pub(crate) fn record_attempts(&self, attempts: usize) {
        if let (2.., Some(tally)) = (attempts, &self.report) {
            let retries = u32::try_from(attempts - 1).unwrap_or(u32::MAX);
            tally.retries.fetch_add(retries, Ordering::Relaxed);
        }
    }

    fn render_outcomes(&self, text: &mut String) {
        let Self { labels, outcomes, .. } = self;
        for (RequestOutcome { code, grpc, flags }, count) in outcomes.iter() {
            let grpc = grpc.map(|status| status.to_string()).unwrap_or_default();
            let _ = writeln!(
                text,
                "istio_requests_total{{{labels},response_code=\"{code}\",grpc_response_status=\"{grpc}\",response_flags=\"{flags}\"}} {count}"
            );
        }
    }
}

/// The metrics of all client-destination pairs at this proxy, by label set.
pub(super) struct TrafficMetricsTable {
    /// Locked when a route is built or a connection opens, not per request.
    known: Mutex<HashMap<Arc<str>, Arc<EdgeMetrics>>>,
    edges_max: usize,
    /// The overflow series, shared by all client-destination pairs beyond `edges_max`.
    overflow: Arc<EdgeMetrics>,
    overflowed: Counter,
    /// The number of edges created so far.
    created: AtomicU32,
    tcp_reported_at: Mutex<Duration>,
}

impl TrafficMetricsTable {
    /// The table grows with `services_max`, the number of services that the proxy may call.
    pub(super) fn new(services_max: usize, metrics: &MetricsRegistry) -> Self {
        let unknown = WorkloadLabels::unknown();
        let labels = format_traffic_labels(MetricReporter::Source, &unknown, &unknown, UNKNOWN, Protocol::Http);
        let help = "label sets merged because the cardinality limit was reached";
        Self {
            known: Mutex::default(),
            edges_max: EDGES_MIN.max(services_max / 2),
            overflow: Arc::new(EdgeMetrics::new(0, labels, None)),
            created: AtomicU32::new(0),
            tcp_reported_at: Mutex::default(),
            overflowed: metrics.counter("isthmus_telemetry_overflow_total", help, &[]),
        }
    }

    /// Returns the edge with these labels, creating it if needed. At the limit, unused edges are evicted. Edges with a
    /// `report_key` are reported to the registry.
    pub(super) fn get(&self, labels: String, report_key: Option<TrafficReportKey>) -> Arc<EdgeMetrics> {
        let mut known = self.known.lock();
        if let Some(edge) = known.get(&*labels) {
            return Arc::clone(edge);
        }
        if known.len() >= self.edges_max {
            known.retain(|_, edge| Arc::strong_count(edge) > 1);
        }
        if known.len() >= self.edges_max {
            self.overflowed.increment(1);
            return Arc::clone(&self.overflow);
        }
        let id = self.created.fetch_add(1, Ordering::Relaxed) % (EDGE_IDS - 1) + 1;
        let mut edge = EdgeMetrics::new(id, labels, report_key);
        let sibling = edge
            .usual_key()
            .and_then(|key| known.values().find(|other| other.usual_key() == Some(key)));
        if let Some(sibling) = sibling {
            edge.usual = Arc::clone(&sibling.usual);
        }
        let edge = Arc::new(edge);
        known.insert(Arc::clone(&edge.labels), Arc::clone(&edge));
        edge
    }

    /// Replaces an unused edge by one with the same labels that is reported to the registry.
    pub(super) fn replace(&self, edge: &EdgeMetrics, report_key: TrafficReportKey) -> Arc<EdgeMetrics> {
        self.known.lock().remove(&*edge.labels);
        self.get(String::from(&*edge.labels), Some(report_key))
    }

    pub(super) fn all(&self) -> Vec<Arc<EdgeMetrics>> {
        self.known.lock().values().cloned().collect()
    }

    /// Takes the counts since the last call, by destination and client, and learns from them what is usual. Edges
    /// that do not fit in the report keep their counts for a later one.
    pub(super) fn take_counts(&self) -> BTreeMap<TrafficReportKey, RequestStats> {
        let mut edges = self.all();
        fastrand::shuffle(&mut edges);
        let mut taken: BTreeMap<TrafficReportKey, RequestStats> = BTreeMap::new();
        let mut services = BTreeMap::new();
        for (edge, (report_key, counts)) in edges
            .iter()
            .filter_map(|edge| Some((edge, edge.report.as_ref()?.take()?)))
            .take(REPORT_EDGES_MAX)
        {
            taken.entry(report_key.clone()).or_default().merge(&counts);
            let service = services.entry(edge.usual_key());
            service
                .or_insert_with(|| (&edge.usual, RequestStats::default()))
                .1
                .merge(&counts);
        }
        for (usual, counts) in services.values() {
            usual.record_report(counts);
        }
        taken
    }

    /// Adds the load of each outbound edge that has TCP connections, or had some at the last call.
    pub(super) fn add_tcp_loads(&self, counts: &mut BTreeMap<TrafficReportKey, RequestStats>, now: Duration) {
        let span = now.saturating_sub(std::mem::replace(&mut *self.tcp_reported_at.lock(), now));
        for edge in self.all() {
            let Some(report) = edge.report.as_ref().filter(|it| it.key.1.is_none()) else {
                continue;
            };
            if let Some(tcp) = report.take_tcp_load(&edge.flow, span)
                && (counts.len() < REPORT_EDGES_MAX || counts.contains_key(&report.key))
            {
                let load = mesh::traffic::WaitingRequests {
                    tcp,
                    ..Default::default()
                };
                counts.entry(report.key.clone()).or_default().waiting.merge(&load);
            }
        }
    }

    /// Appends all edges in the Prometheus text format, grouped by metric as it requires.
    pub(super) fn render(&self, objects: &TelemetrySpec, text: &mut String) {
        let edges: Vec<_> = self.known.lock().values().chain([&self.overflow]).cloned().collect();
        let showing = |metric| {
            let is_enabled = move |edge: &&Arc<EdgeMetrics>| objects.side(edge.reporter_side()).is_enabled(metric);
            edges.iter().filter(is_enabled)
        };
        let requests = |metric| showing(metric).filter(|edge| edge.outcomes.iter().next().is_some());

        let version = env!("CARGO_PKG_VERSION");
        write_metric_header(text, "istio_build", "gauge", "component and version");
        let _ = writeln!(text, "istio_build{{component=\"proxy\",tag=\"{version}\"}} 1");

        write_metric_header(text, "istio_requests_total", "counter", "finished requests");
        requests(IstioMetric::Requests).for_each(|edge| edge.render_outcomes(text));
        let mut histogram = |metric, name, help, of: fn(&EdgeMetrics) -> &FixedHistogram| {
            write_metric_header(text, name, "histogram", help);
            requests(metric).for_each(|edge| of(edge).render(name, &edge.labels, text));
        };
        let name = "istio_request_duration_milliseconds";
        let help = "time from the start of a request to the end of its response";
        histogram(IstioMetric::Duration, name, help, |edge| &edge.durations);
        let (name, help) = ("istio_request_bytes", "size of request bodies");
        histogram(IstioMetric::RequestSize, name, help, |edge| &edge.received);
        let (name, help) = ("istio_response_bytes", "size of response bodies");
        histogram(IstioMetric::ResponseSize, name, help, |edge| &edge.sent);

        let mut tcp_counter = |metric, name, help, of: fn(&TcpTrafficCounters) -> &AtomicU64| {
            let name = format!("istio_tcp_{name}_total");
            write_metric_header(text, &name, "counter", help);
            for edge in showing(metric).filter(|edge| edge.flow.opened.load(Ordering::Relaxed) > 0) {
                let count = of(&edge.flow).load(Ordering::Relaxed);
                // Kiali ignores series without a `response_flags` label, so write `-`.
                let _ = writeln!(text, "{name}{{{},response_flags=\"-\"}} {count}", edge.labels);
            }
        };
        let (name, help) = ("connections_opened", "TCP connections opened");
        tcp_counter(IstioMetric::Opened, name, help, |flow| &flow.opened);
        let (name, help) = ("connections_closed", "TCP connections closed");
        tcp_counter(IstioMetric::Closed, name, help, |flow| &flow.closed);
        let (name, help) = ("received_bytes", "bytes received from clients on TCP connections");
        tcp_counter(IstioMetric::ReceivedBytes, name, help, |flow| &flow.received);
        let (name, help) = ("sent_bytes", "bytes sent to clients on TCP connections");
        tcp_counter(IstioMetric::SentBytes, name, help, |flow| &flow.sent);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_destination_pairs_over_the_limit_share_an_overflow_series() {
        let edges = TrafficMetricsTable::new(0, &MetricsRegistry::default());
        let outcome = RequestOutcome {
            code: 200,
            grpc: None,
            flags: "-",
        };
        let held: Vec<_> = (0..edges.edges_max + 10)
            .map(|at| {
                let edge = edges.get(format!("at=\"{at}\""), None);
                edge.record_request(outcome, 700, (0, 100));
                edge
            })
            .collect();
        let total = || {
            let mut text = String::new();
            edges.render(&TelemetrySpec::default(), &mut text);
            let counts = text.lines().filter(|line| line.starts_with("istio_requests_total{"));
            counts
                .map(|line| line.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap())
                .sum::<u64>()
        };
        assert_eq!(total(), held.len() as u64);
        drop(held);
        let edge = edges.get("new=\"1\"".to_owned(), None);
        edge.record_request(outcome, 1, (0, 0));
        assert_eq!(edges.known.lock().len(), 1, "unused edges were evicted");
    }

    #[test]
    fn outcome_cardinality_is_bounded() {
        let edge = EdgeMetrics::new(0, String::new(), None);
        for code in 200..900 {
            let outcome = RequestOutcome {
                code,
                grpc: None,
                flags: "-",
            };
            edge.record_request(outcome, 1, (0, 0));
        }
        let outcomes: Vec<_> = edge.outcomes.iter().collect();
        assert!(outcomes.len() <= OUTCOMES_MAX + 9, "{}", outcomes.len());
        let counted: u64 = outcomes.iter().map(|counted| counted.1).sum();
        assert_eq!(counted, 700);
    }

    #[test]
    fn proxy_with_many_backends_reports_each_of_them() {
        let edges = TrafficMetricsTable::new(10_000, &MetricsRegistry::default());
        for number in 0..700 {
            let callee = TrafficCallee::new(format!("s{number}.shop").parse().unwrap(), "", "eu");
            edges
                .get(number.to_string(), Some((callee, None)))
                .record_for_registry(None, 1);
        }
        assert_eq!([(); 3].map(|()| edges.take_counts().len()), [500, 200, 0]);
    }

    #[test]
    fn only_a_cancellation_after_an_unusual_wait_is_counted() {
        for (usual_ms, waited_ms, expected) in [(5, 20, 0), (5, 200, 1), (300, 200, 0), (300, 1_000, 1)] {
            let edges = TrafficMetricsTable::new(0, &MetricsRegistry::default());
            let [eu, us] = ["eu", "us"].map(|region| {
                let callee = TrafficCallee::new("pay.shop".parse().unwrap(), "", region);
                edges.get(region.to_owned(), Some((callee, None)))
            });
            eu.record_for_registry(None, usual_ms * 1_000);
            edges.take_counts();
            us.record_for_registry(Some("caller-left"), waited_ms * 1_000);
            let counts = edges.take_counts();
            let sums =
                [RequestStats::requests, RequestStats::failures].map(|count| counts.values().map(count).sum::<u64>());
            assert_eq!(sums, [expected; 2], "{waited_ms} ms, usually {usual_ms} ms");
        }
    }
}
