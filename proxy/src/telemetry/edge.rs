//! Edges: who calls which service, counted under Istio's names and labels. Their values come from the catalogue and from certificates,
//! never from a request, and there is a bound: what goes beyond it is counted together.

use std::{
    collections::{BTreeMap, HashMap},
    fmt::Write,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use arc_swap::ArcSwap;
use mesh::{
    identity::SpiffeId,
    model::{Protocol, RegionId, WorkloadId},
    ops::Metrics,
    rules::telemetry::{Metric, Side, Telemetry},
    traffic::Counts,
};
use metrics::Counter;
use opentelemetry_proto::tonic::resource::v1::Resource;

use super::{
    Settings,
    buckets::{Buckets, Kind},
    tally::{Tally, Told},
    trace,
};
use crate::{config::DEPLOYMENT, hop::relay::Flow};

/// Most edges; one takes about 50 lines on the page.
const EDGES_MAX: usize = 500;
/// Most outcomes of one edge: an application chooses its codes.
const OUTCOMES_MAX: usize = 100;
/// Tools skip a series whose labels are empty.
const UNKNOWN: &str = "unknown";

/// One end of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Party {
    workload: String,
    namespace: String,
    app: String,
    version: String,
    region: String,
    principal: String,
}

impl Party {
    /// `label` finds a label of the workload. Without `workload` and `app` its service account names it.
    pub(crate) fn new<'a>(id: &SpiffeId, region: &RegionId, label: impl Fn(&str) -> Option<&'a str>) -> Self {
        let (namespace, account) = id.workload().map_or_else(
            || (UNKNOWN.to_owned(), UNKNOWN.to_owned()),
            |(namespace, account)| (namespace.to_string(), account.to_string()),
        );
        let label = |key| label(key).filter(|value| !value.is_empty());
        let workload = label("workload").or_else(|| label(DEPLOYMENT));
        let workload = workload.map_or(account, str::to_owned);
        Self {
            app: label("app").map_or_else(|| workload.clone(), str::to_owned),
            version: label("version").unwrap_or("latest").to_owned(),
            region: region.to_string(),
            principal: id.to_string(),
            workload,
            namespace,
        }
    }

    /// Nobody that is known.
    pub(crate) fn unknown() -> Self {
        let unknown = || UNKNOWN.to_owned();
        Self {
            workload: unknown(),
            namespace: unknown(),
            app: unknown(),
            version: "latest".to_owned(),
            region: unknown(),
            principal: unknown(),
        }
    }

    /// Its SPIFFE ID.
    pub(super) fn principal(&self) -> &str {
        &self.principal
    }

    pub(super) fn region(&self) -> &str {
        &self.region
    }

    /// How collectors know the workload with this id. Kiali looks for `<app>.<namespace>`.
    pub(super) fn resource(&self, id: &WorkloadId, settings: &Settings) -> Resource {
        let own = format!("{}.{}", self.app, self.namespace);
        let mut attributes = BTreeMap::from([
            ("service.name", own.as_str()),
            ("service.namespace", &self.namespace),
            ("service.instance.id", id.as_str()),
            ("service.version", &self.version),
            ("cloud.region", &self.region),
        ]);
        attributes.extend(
            settings
                .attributes
                .iter()
                .map(|(key, value)| (key.as_str(), value.as_str())),
        );
        attributes.extend(settings.service_name.as_deref().map(|name| ("service.name", name)));
        Resource {
            attributes: attributes
                .into_iter()
                .map(|(key, value)| trace::text(key, value))
                .collect(),
            ..Resource::default()
        }
    }

    fn write(&self, end: &str, text: &mut String) {
        for (label, value) in [
            ("workload", &self.workload),
            ("workload_namespace", &self.namespace),
            ("app", &self.app),
            ("version", &self.version),
            ("canonical_service", &self.app),
            ("canonical_revision", &self.version),
            ("cluster", &self.region),
            ("principal", &self.principal),
        ] {
            let _ = write!(text, ",{end}_{label}=\"{}\"", escaped(value));
        }
    }
}

/// Who tells of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reporter {
    /// The caller's proxy.
    Source,
    /// The callee's.
    Destination,
    /// The callee's, of a caller without mutual TLS.
    Plain,
}

/// A label's value, as Prometheus reads it. Workloads choose their own.
fn escaped(value: &str) -> String {
    value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

/// The labels of an edge. `service` is `<name>.<namespace>`, or a word for what is none.
pub(super) fn labels(
    reporter: Reporter,
    source: &Party,
    destination: &Party,
    service: &str,
    protocol: Protocol,
) -> String {
    let mut text = String::with_capacity(1_024);
    let (reporter, security) = match reporter {
        Reporter::Source => ("source", UNKNOWN),
        Reporter::Destination => ("destination", "mutual_tls"),
        Reporter::Plain => ("destination", "none"),
    };
    let protocol = match protocol {
        Protocol::Grpc => "grpc",
        protocol if protocol.is_http() => "http",
        _ => "tcp",
    };
    // A string takes what it is given.
    let _ = write!(
        text,
        "reporter=\"{reporter}\",request_protocol=\"{protocol}\",connection_security_policy=\"{security}\""
    );
    source.write("source", &mut text);
    destination.write("destination", &mut text);
    let (full, name, namespace) = match service.split_once('.') {
        Some((name, namespace)) => (format!("{service}.svc.cluster.local"), name, namespace),
        None => (service.to_owned(), service, UNKNOWN),
    };
    let _ = write!(
        text,
        ",destination_service=\"{full}\",destination_service_name=\"{name}\",destination_service_namespace=\"{namespace}\""
    );
    text
}

/// How a request ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Outcome {
    /// 0 = without an answer.
    pub(crate) code: u16,
    /// Of gRPC; none for others.
    pub(crate) grpc: Option<u8>,
    /// Envoy's letters.
    pub(crate) flags: &'static str,
}

/// The counters of one edge.
#[derive(Debug)]
pub(crate) struct Edge {
    labels: String,
    durations: Buckets,
    received: Buckets,
    sent: Buckets,
    outcomes: ArcSwap<Vec<Arc<(Outcome, AtomicU64)>>>,
    /// For the registry; none where the caller's proxy tells, or where nobody in the mesh is called.
    tally: Option<Tally>,
    /// Of opaque connections.
    pub(crate) flow: Arc<Flow>,
}

impl Edge {
    fn new(labels: String, told: Option<Told>) -> Self {
        Self {
            labels,
            tally: told.map(Tally::new),
            durations: Buckets::new(Kind::Duration),
            received: Buckets::new(Kind::Size),
            sent: Buckets::new(Kind::Size),
            outcomes: ArcSwap::default(),
            flow: Arc::default(),
        }
    }

    fn side(&self) -> Side {
        if self.labels.starts_with("reporter=\"source\"") {
            Side::Client
        } else {
            Side::Server
        }
    }

    /// Counts a request for the registry.
    pub(super) fn tally(&self, outcome: Outcome, duration_us: u64) {
        if let Some(tally) = &self.tally {
            tally.count(outcome, duration_us);
        }
    }

    /// Counts a request that took so many microseconds, with the bytes of its body and of its answer's.
    pub(crate) fn count(&self, outcome: Outcome, duration_us: u64, (received, sent): (u64, u64)) {
        self.durations.record(duration_us);
        self.received.record(received);
        self.sent.record(sent);
        let known = self.outcomes.load();
        if let Some(counted) = known.iter().find(|counted| counted.0 == outcome) {
            counted.1.fetch_add(1, Ordering::Relaxed);
            return;
        }
        self.count_new(outcome);
    }

    /// Counts how often a request that ended here was tried.
    pub(crate) fn count_tries(&self, tries: usize) {
        if let (2.., Some(tally)) = (tries, &self.tally) {
            tally.count_retries(u32::try_from(tries - 1).unwrap_or(u32::MAX));
        }
    }

    fn count_new(&self, outcome: Outcome) {
        let is_full = self.outcomes.load().len() >= OUTCOMES_MAX;
        let outcome = if is_full {
            Outcome {
                code: outcome.code / 100 * 100,
                grpc: None,
                flags: "-",
            }
        } else {
            outcome
        };
        let made = Arc::new((outcome, AtomicU64::new(0)));
        self.outcomes.rcu(|known| {
            let mut known = Vec::clone(known);
            if !known.iter().any(|counted| counted.0 == outcome) {
                known.push(Arc::clone(&made));
            }
            known
        });
        let known = self.outcomes.load();
        if let Some(counted) = known.iter().find(|counted| counted.0 == outcome) {
            counted.1.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn render_outcomes(&self, text: &mut String) {
        let Self { labels, outcomes, .. } = self;
        for counted in outcomes.load().iter() {
            let (Outcome { code, grpc, flags }, count) = &**counted;
            let grpc = grpc.map(|status| status.to_string()).unwrap_or_default();
            let count = count.load(Ordering::Relaxed);
            let _ = writeln!(
                text,
                "istio_requests_total{{{labels},response_code=\"{code}\",grpc_response_status=\"{grpc}\",response_flags=\"{flags}\"}} {count}"
            );
        }
    }
}

/// A metric, its name, its help, and where its values are.
type Shown<T, V> = (Metric, &'static str, &'static str, fn(&T) -> &V);

/// All edges of a proxy.
pub(super) struct Edges {
    /// Guards the table; asked when a route is made or a connection opens.
    known: Mutex<HashMap<String, Arc<Edge>>>,
    /// For all beyond the bound.
    others: Arc<Edge>,
    overflowed: Counter,
}

impl Edges {
    pub(super) fn new(metrics: &Metrics) -> Self {
        let nobody = Party::unknown();
        Self {
            known: Mutex::default(),
            others: Arc::new(Edge::new(
                labels(Reporter::Source, &nobody, &nobody, UNKNOWN, Protocol::Http),
                None,
            )),
            overflowed: metrics.counter(
                "isthmus_telemetry_overflow_total",
                "label sets counted together because there are too many",
                &[],
            ),
        }
    }

    fn known(&self) -> MutexGuard<'_, HashMap<String, Arc<Edge>>> {
        // A table of counters: a panic leaves nothing half done.
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The edge with these labels. At the bound, those that nobody uses any more make room. The registry hears of those that are `told`.
    pub(super) fn get(&self, labels: String, told: Option<Told>) -> Arc<Edge> {
        let mut known = self.known();
        if let Some(edge) = known.get(&labels) {
            return Arc::clone(edge);
        }
        if known.len() >= EDGES_MAX {
            known.retain(|_, edge| Arc::strong_count(edge) > 1);
        }
        if known.len() >= EDGES_MAX {
            self.overflowed.increment(1);
            return Arc::clone(&self.others);
        }
        let edge = Arc::new(Edge::new(labels.clone(), told));
        known.insert(labels, Arc::clone(&edge));
        edge
    }

    /// What happened since the last call, by callee and caller.
    pub(super) fn take(&self) -> BTreeMap<Told, Counts> {
        let edges: Vec<_> = self.known().values().cloned().collect();
        let mut taken: BTreeMap<Told, Counts> = BTreeMap::new();
        for (told, counts) in edges.iter().filter_map(|edge| edge.tally.as_ref()?.take()) {
            taken.entry(told.clone()).or_default().add(&counts);
        }
        taken
    }

    /// Writes Prometheus' text: all edges of a metric together, as its format wants it.
    pub(super) fn render(&self, objects: &Telemetry, text: &mut String) {
        let edges: Vec<_> = self.known().values().chain([&self.others]).cloned().collect();
        let showing = |metric| edges.iter().filter(move |edge| objects.side(edge.side()).shows(metric));
        let requests = |metric| showing(metric).filter(|edge| !edge.outcomes.load().is_empty());
        let _ = writeln!(
            text,
            "# HELP istio_build what runs here\n# TYPE istio_build gauge\nistio_build{{component=\"proxy\",tag=\"{}\"}} 1",
            env!("CARGO_PKG_VERSION")
        );
        text.push_str("# HELP istio_requests_total finished requests\n# TYPE istio_requests_total counter\n");
        requests(Metric::Requests).for_each(|edge| edge.render_outcomes(text));
        let histograms: [Shown<Edge, Buckets>; 3] = [
            (
                Metric::Duration,
                "istio_request_duration_milliseconds",
                "time from the start of a request to the end of its response",
                |edge| &edge.durations,
            ),
            (
                Metric::RequestSize,
                "istio_request_bytes",
                "size of request bodies",
                |edge| &edge.received,
            ),
            (
                Metric::ResponseSize,
                "istio_response_bytes",
                "size of response bodies",
                |edge| &edge.sent,
            ),
        ];
        for (metric, name, help, of) in histograms {
            let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} histogram");
            requests(metric).for_each(|edge| of(edge).render(name, &edge.labels, text));
        }
        let flows: [Shown<Flow, AtomicU64>; 4] = [
            (Metric::Opened, "connections_opened", "TCP connections opened", |flow| {
                &flow.opened
            }),
            (Metric::Closed, "connections_closed", "TCP connections closed", |flow| {
                &flow.closed
            }),
            (
                Metric::ReceivedBytes,
                "received_bytes",
                "bytes received from clients on TCP connections",
                |flow| &flow.received,
            ),
            (
                Metric::SentBytes,
                "sent_bytes",
                "bytes sent to clients on TCP connections",
                |flow| &flow.sent,
            ),
        ];
        for (metric, name, help, of) in flows {
            let _ = writeln!(
                text,
                "# HELP istio_tcp_{name}_total {help}\n# TYPE istio_tcp_{name}_total counter"
            );
            for edge in showing(metric).filter(|edge| edge.flow.opened.load(Ordering::Relaxed) > 0) {
                let count = of(&edge.flow).load(Ordering::Relaxed);
                // Kiali skips a series without flags.
                let _ = writeln!(
                    text,
                    "istio_tcp_{name}_total{{{},response_flags=\"-\"}} {count}",
                    edge.labels
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn party(id: &str) -> Party {
        let (id, region) = (SpiffeId::parse(id).unwrap(), RegionId::parse("eu").unwrap());
        Party::new(&id, &region, |key| match key {
            "version" => Some("v\"2"),
            _ => Some(""),
        })
    }

    #[test]
    fn an_edge_has_istios_labels_and_none_is_empty() {
        let (web, pay) = (party("spiffe://eu/ns/shop/sa/web"), party("spiffe://eu/ns/shop/sa/pay"));
        let labels = labels(Reporter::Destination, &web, &pay, "pay.shop", Protocol::Grpc);
        for label in [
            "reporter=\"destination\"",
            "source_workload=\"web\"",
            "source_workload_namespace=\"shop\"",
            "destination_canonical_revision=\"v\\\"2\"",
            "destination_cluster=\"eu\"",
            "destination_principal=\"spiffe://eu/ns/shop/sa/pay\"",
            "destination_service=\"pay.shop.svc.cluster.local\"",
            "destination_service_name=\"pay\"",
            "destination_service_namespace=\"shop\"",
            "request_protocol=\"grpc\"",
            "connection_security_policy=\"mutual_tls\"",
        ] {
            assert!(labels.split(',').any(|found| found == label), "{label} in {labels}");
        }
        assert!(!labels.contains("=\"\""), "{labels}");
        assert_eq!(labels.split(',').count(), 22);
    }

    #[test]
    fn edges_have_a_bound_and_lose_no_request() {
        let edges = Edges::new(&Metrics::default());
        let outcome = Outcome {
            code: 200,
            grpc: None,
            flags: "-",
        };
        let held: Vec<_> = (0..EDGES_MAX + 10)
            .map(|at| {
                let edge = edges.get(format!("at=\"{at}\""), None);
                edge.count(outcome, 700, (0, 100));
                edge
            })
            .collect();
        let total = || {
            let mut text = String::new();
            edges.render(&Telemetry::default(), &mut text);
            let counts = text.lines().filter(|line| line.starts_with("istio_requests_total{"));
            counts
                .map(|line| line.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap())
                .sum::<u64>()
        };
        assert_eq!(total(), held.len() as u64);
        drop(held);
        let edge = edges.get("new=\"1\"".to_owned(), None);
        edge.count(outcome, 1, (0, 0));
        assert_eq!(edges.known().len(), 1, "what nobody uses made room");
    }

    #[test]
    fn an_application_cannot_make_outcomes_without_end() {
        let edge = Edge::new(String::new(), None);
        for code in 200..900 {
            let outcome = Outcome {
                code,
                grpc: None,
                flags: "-",
            };
            edge.count(outcome, 1, (0, 0));
        }
        let outcomes = edge.outcomes.load();
        assert!(outcomes.len() <= OUTCOMES_MAX + 9, "{}", outcomes.len());
        let counted: u64 = outcomes.iter().map(|counted| counted.1.load(Ordering::Relaxed)).sum();
        assert_eq!(counted, 700);
    }
}
