//! Proxy telemetry: metrics with Istio's names and labels, so that existing tools work unchanged, plus optional access
//! logs, traces and taps. By default a request costs a few atomic additions.

mod buckets;
mod chain;
pub(crate) mod context;
mod edge;
mod first_response;
mod load;
mod log;
mod observe;
mod outcome;
mod overdue;
mod party;
mod plan;
mod settings;
mod tally;
mod taps;
#[cfg(test)]
mod tests;
mod trace;
mod usual;
mod waiting;

use std::{
    borrow::Cow,
    collections::BTreeMap,
    sync::{Arc, OnceLock, atomic::AtomicBool},
    time::Duration,
};

use arc_swap::ArcSwap;
use http::{HeaderMap, Version, request};
use mesh::{
    identity::SpiffeId,
    model::{Endpoint, Labels, Namespace, Protocol, ServiceName, View, WorkloadId},
    net::service_dialer::ServiceDialer,
    ops::MetricsRegistry,
    rules::{self, personal_data},
    runtime::{TaskSupervisor, clock},
    subscribe::TapChannel,
    telemetry::AccessLog,
    traffic::{self, RequestStats, TrafficCallee, TrafficCaller},
};
use proto::registry::v1 as pb;
use tokio::time::Instant;

use self::{
    context::TraceContext, edge::TrafficMetricsTable, load::InboundLoadTable, log::AccessLogEntry,
    overdue::WaitingMonitor, party::MetricReporter, plan::TelemetryPolicy, tally::TrafficReportKey, taps::TapRecorder,
    trace::RequestTracer,
};
use crate::http::{
    body::ResponseWriter,
    call::{ProxyRequest, request_kind},
    headers::{PERSONAL_DATA, REQUEST_ID, find_header},
};
pub(crate) use mesh::rules::telemetry::{AccessLogFilter, ReporterSide};

pub use self::settings::TelemetryConfig;
pub(crate) use self::{
    chain::ServedGuest,
    edge::EdgeMetrics,
    first_response::AcceptedConnection,
    load::InboundLoadCounter,
    observe::{CountingBody, DrillClose, ObservedResponder, ResponseSummary},
    overdue::{StreamGauges, render_service_gauges},
    party::{DEPLOYMENT_LABEL, WorkloadLabels},
    trace::RequestTrace,
    waiting::WaitingGuard,
};
#[doc(hidden)]
pub use crate::compat::telemetry::*;

/// Metrics, access logs, traces and taps, shared by the inbound and outbound proxies.
pub struct ProxyTelemetry {
    own: WorkloadLabels,
    edges: Arc<TrafficMetricsTable>,
    waiting: Arc<WaitingMonitor>,
    load: InboundLoadTable,
    /// Whether the request that the application got last is a guest: one from another region that yields to local clients.
    serves_guest: AtomicBool,
    plan: Arc<ArcSwap<TelemetryPolicy>>,
    log: Arc<AccessLog>,
    /// The metrics for requests whose destination is unknown.
    unknown_edge: Arc<EdgeMetrics>,
    /// Replaces `unknown_edge` at an ingress, with the name under which it is reported.
    local_replies: OnceLock<(String, Arc<EdgeMetrics>)>,
    /// The metrics for requests and for TCP connections to hosts outside the mesh.
    outside: Arc<EdgeMetrics>,
    outside_tcp: Arc<EdgeMetrics>,
    tracer: Arc<RequestTracer>,
    taps: TapRecorder,
    /// Exchanges tap requests and results with the registry over the lease stream.
    pub(crate) tapped: Arc<TapChannel>,
    /// Connects the exporter and the proxy's other own clients.
    pub(crate) dialer: ServiceDialer,
}

impl ProxyTelemetry {
    /// Creates the telemetry for the workload that has the labels `own` and the ID `id`, and calls at most
    /// `services_max` services.
    pub(crate) fn new(
        own: WorkloadLabels,
        id: &WorkloadId,
        settings: TelemetryConfig,
        services_max: usize,
        metrics: &MetricsRegistry,
        tasks: &TaskSupervisor,
    ) -> Arc<Self> {
        let edges = Arc::new(TrafficMetricsTable::new(services_max, metrics));
        let plan = Arc::new(ArcSwap::from_pointee(TelemetryPolicy {
            traces: settings.traces.clone(),
            is_zipkin: settings.is_zipkin,
            sampling: settings.sampling.unwrap_or(1.0),
            is_untraced: settings.is_untraced,
            logged: settings.access_log,
            has_personal_data: own.has_personal_data,
            ..TelemetryPolicy::default()
        }));
        let (shown, planned) = (Arc::clone(&edges), Arc::clone(&plan));
        metrics.add_renderer(move |text| shown.render(&planned.load_full().objects, text));
        let waiting = Arc::new(WaitingMonitor::default());
        let (shown, monitor) = (Arc::clone(&edges), Arc::clone(&waiting));
        metrics.add_renderer(move |text| monitor.render(&shown.all(), text));
        let unknown = WorkloadLabels::unknown();
        let to = |service, protocol| {
            let labels = party::format_traffic_labels(MetricReporter::Source, &own, &unknown, service, protocol);
            edges.get(labels, None)
        };
        let resource = own.resource_attributes(id, &settings);
        let (taps, tapped) = TapRecorder::new(&own.principal, tasks);
        let dialer = ServiceDialer::default();
        let (file, region) = (settings.access_log_file.clone(), own.region.clone());
        let (variable, planned) = (settings.variable, Arc::clone(&plan));
        let log = AccessLog::spawn(file, variable, resource.clone(), dialer.clone(), metrics, tasks);
        let tracer = RequestTracer::new(planned, &settings, region, resource, dialer.clone(), metrics, tasks);
        Arc::new(Self {
            taps,
            dialer,
            tapped,
            serves_guest: AtomicBool::new(false),
            unknown_edge: to("unknown", Protocol::Http),
            local_replies: OnceLock::new(),
            outside: to("PassthroughCluster", Protocol::Http),
            outside_tcp: to("PassthroughCluster", Protocol::Tcp),
            tracer: Arc::new(tracer),
            log,
            plan,
            own,
            edges,
            waiting,
            load: InboundLoadTable::default(),
        })
    }

    /// The metrics for this workload's traffic to a service. Endpoints with the same workload, version and region share
    /// them; pass `None` for requests that reached no endpoint.
    pub(crate) fn outbound_metrics(
        &self,
        service: &ServiceName,
        protocol: Protocol,
        endpoint: Option<&Endpoint>,
    ) -> Arc<EdgeMetrics> {
        let destination = endpoint.map_or_else(WorkloadLabels::unknown, WorkloadLabels::for_endpoint);
        let reporter = match endpoint.is_some_and(Endpoint::is_direct) {
            true => MetricReporter::Direct,
            false => MetricReporter::Source,
        };
        let version = endpoint.and_then(|endpoint| endpoint.labels.get("version"));
        let region = endpoint.map(|endpoint| endpoint.locality.region.as_str());
        let callee = TrafficCallee::new(service.clone(), version.unwrap_or_default(), region.unwrap_or_default());
        let name = service.to_string();
        let labels = party::format_traffic_labels(reporter, &self.own, &destination, &name, protocol);
        self.edges.get(labels, Some((callee, None)))
    }

    /// Reports the requests without a destination to the registry as requests to `service`. Call it before the first one.
    pub(crate) fn report_unrouted_as(&self, service: ServiceName) {
        let (name, callee) = (service.to_string(), TrafficCallee::new(service, "", ""));
        self.local_replies
            .get_or_init(|| (name, self.edges.replace(&self.unknown_edge, (callee, None))));
    }

    /// The service name, which is empty at a sidecar, and the metrics of requests without a destination.
    pub(crate) fn unrouted(&self) -> (&str, &EdgeMetrics) {
        match self.local_replies.get() {
            Some((name, edge)) => (name, edge),
            None => ("", &self.unknown_edge),
        }
    }

    /// Counts a request on the thread `worker` as waiting for `edge`, until the guard says otherwise.
    pub(crate) fn track_waiting(
        &self,
        worker: usize,
        arrival: RequestArrival,
        call: &ProxyRequest,
        edge: &EdgeMetrics,
    ) -> WaitingGuard<'_> {
        self.waiting.table.begin(worker, arrival.at, call, edge)
    }

    /// Observes the response to one of the application's own requests.
    pub(crate) fn observe_outbound<'a, R: ResponseWriter>(&'a self, respond: &'a mut R) -> ObservedResponder<'a, R> {
        let mut observed = ObservedResponder::new(respond);
        observed.failures = Some(&self.waiting.table);
        observed
    }

    /// Takes the traffic counts since the last call and adds the requests that are waiting now, for the registry.
    pub(crate) fn take_traffic_report(&self) -> Vec<pb::Traffic> {
        let message = |((callee, caller), counts): (&TrafficReportKey, &RequestStats)| pb::Traffic {
            caller: caller.as_ref().map(ToString::to_string).unwrap_or_default(),
            ..traffic::encode_report(callee, counts)
        };
        let mut counts = self.edges.take_counts();
        for (callee, waiting) in self.waiting.take_report(&self.edges.all()) {
            counts.entry((callee, None)).or_default().waiting = waiting;
        }
        self.edges.add_tcp_loads(&mut counts, self.waiting.table.now());
        counts.iter().map(message).collect()
    }

    /// Sets the streams to evacuated endpoints. Those of an evacuation that has `ended` are reported once more.
    pub(crate) fn set_stream_gauges(&self, current: StreamGauges, ended: StreamGauges) {
        let mut streams = self.waiting.streams.lock();
        streams.0 = current;
        streams.1.extend(ended);
    }

    /// The counter of all inbound requests to one of this workload's services.
    pub(crate) fn inbound_load(&self, service: &ServiceName) -> Arc<InboundLoadCounter> {
        self.load.counter(service)
    }

    /// Counts an inbound request that a drill delayed or failed.
    pub(crate) fn count_injected_fault(&self, service: &ServiceName) {
        self.load.counter(service).count_injected_fault();
    }

    /// Takes the inbound load since the last call. `served` maps each service to its learned capacity, or 0.
    pub(crate) fn take_load_report(&self, served: &BTreeMap<ServiceName, f64>) -> Vec<pb::InboundLoad> {
        self.load.take_report(served)
    }

    /// The metrics for a client's traffic to this workload. `remote_caller` is set for a client outside this region: its
    /// traffic is also reported to this region's registry, which its own proxy does not report to.
    pub(crate) fn inbound_metrics(
        &self,
        caller: &WorkloadLabels,
        remote_caller: Option<SpiffeId>,
        service: &ServiceName,
        protocol: Protocol,
    ) -> Arc<EdgeMetrics> {
        let name = service.to_string();
        let labels = party::format_traffic_labels(MetricReporter::Destination, caller, &self.own, &name, protocol);
        let report_key = remote_caller.map(|id| (own_report_destination(service), Some(TrafficCaller::Foreign(id))));
        self.edges.get(labels, report_key)
    }

    /// The metrics for plaintext clients outside the mesh. `service` is `None` for a port that belongs to no service.
    pub(crate) fn plaintext_client_metrics(
        &self,
        service: Option<&ServiceName>,
        protocol: Protocol,
    ) -> Arc<EdgeMetrics> {
        let report_key = service.map(|service| (own_report_destination(service), Some(TrafficCaller::Plain)));
        let service = service.map_or_else(|| "unknown".to_owned(), ToString::to_string);
        let caller = WorkloadLabels::unknown();
        let labels = party::format_traffic_labels(MetricReporter::Plain, &caller, &self.own, &service, protocol);
        self.edges.get(labels, report_key)
    }

    /// The metrics for this workload's connections to a pod's address, where no service is known.
    pub(crate) fn outbound_pod_metrics(&self, server: &WorkloadLabels) -> Arc<EdgeMetrics> {
        let labels = party::format_traffic_labels(MetricReporter::Source, &self.own, server, "unknown", Protocol::Tcp);
        self.edges.get(labels, None)
    }

    /// The metrics for a client's connections to a port of this pod that belongs to no service.
    pub(crate) fn inbound_pod_metrics(&self, caller: &WorkloadLabels) -> Arc<EdgeMetrics> {
        let reporter = MetricReporter::Destination;
        let labels = party::format_traffic_labels(reporter, caller, &self.own, "unknown", Protocol::Tcp);
        self.edges.get(labels, None)
    }

    /// The metrics for HTTP or opaque TCP traffic to hosts outside the mesh.
    pub(crate) fn external_host_metrics(&self, is_opaque: bool) -> &Arc<EdgeMetrics> {
        if is_opaque { &self.outside_tcp } else { &self.outside }
    }

    /// Applies the Telemetry objects in `view` that select this workload.
    pub(crate) fn apply_view(&self, view: &View, namespace: &Namespace, labels: &Labels) {
        let objects = rules::telemetry::TelemetrySpec::for_workload(view, namespace, labels);
        self.log.apply_objects(&objects);
        let is_tagged = personal_data::is_tagged(labels.get(personal_data::KEY));
        self.update_policy(|plan| (plan.objects, plan.has_personal_data) = (objects.clone(), is_tagged));
    }

    pub(crate) fn set_service_has_personal_data(&self, is_tagged: bool) {
        self.update_policy(|plan| plan.service_has_personal_data = is_tagged);
    }

    /// Whether this workload, one of its services or the route of an inbound request is tagged as handling personal data.
    pub(crate) fn serves_personal_data(&self, headers: &HeaderMap) -> bool {
        let plan = self.plan.load();
        plan.has_personal_data || plan.service_has_personal_data || find_header(headers, &PERSONAL_DATA).is_some()
    }

    /// Sets the configured access log mode and clears any operator override.
    pub(crate) fn set_access_log(&self, logged: AccessLogFilter) {
        self.update_policy(|plan| (plan.logged, plan.log_override) = (logged, None));
    }

    /// Overrides the access log mode, including Telemetry objects. `None` removes the override.
    pub(crate) fn override_access_log(&self, logged: Option<AccessLogFilter>) {
        self.update_policy(|plan| plan.log_override = logged);
    }

    fn update_policy(&self, change: impl Fn(&mut TelemetryPolicy)) {
        self.plan.rcu(|plan| {
            let mut plan = TelemetryPolicy::clone(plan);
            change(&mut plan);
            plan
        });
    }

    /// The workload's SPIFFE ID.
    pub(crate) fn principal(&self) -> &str {
        &self.own.principal
    }

    /// Starts a trace for a request, if it is sampled.
    pub(crate) fn start_trace(&self, headers: &HeaderMap, side: ReporterSide) -> Option<Box<RequestTrace>> {
        self.tracer.start_trace(&self.plan.load(), headers, side)
    }

    /// Records a completed request in the metrics, access log, taps and trace.
    pub(crate) fn record_request<'a>(
        &self,
        request: &CompletedRequest<'_>,
        mut trace: Option<Box<RequestTrace>>,
        details: impl FnOnce() -> RequestDetails<'a>,
    ) {
        let (plan, side) = (self.plan.load(), request.side);
        let duration = request.began.at.elapsed();
        let (edge, received, response) = (request.edge, request.received, &request.response);
        let outcome = response.outcome(request.is_grpc, request.aborted_by);
        let result = response.result(outcome.grpc, request.aborted_by);
        let failure = result.failure_name();
        if request.is_tunnel && response.is_success() {
            edge.flow.record_connection(received, response.bytes);
        } else {
            let duration_us = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
            if duration < observe::STREAM_MIN && response.closed_by.is_none() && !response.is_unreported {
                edge.record_for_registry(failure, duration_us);
            } else {
                self.record_long_request(request, failure, duration);
            }
            if failure.is_none() && !response.is_unreported {
                edge.record_status(result);
            }
            let is_whole_http = response.is_unsized_http() && response.is_success() && request.aborted_by.is_none();
            if side == ReporterSide::Client && failure.is_some() {
                self.waiting.table.record_failure();
            } else if outcome.grpc == Some(0) || is_whole_http {
                let began = self.waiting.table.time_of(request.began.at);
                edge.usual.record_success(request_kind(request.head), began, duration);
            }
            if plan.objects.side(side).has_enabled_metrics() {
                edge.record_request(outcome, duration_us, (received, response.bytes));
            }
        }
        let is_logged = plan.should_log(side, outcome, || {
            trace.is_some() || plan.should_sample(side, request.head.headers.get(REQUEST_ID))
        });
        let is_failed = failure.is_some_and(|reason| !edge.is_early_cancellation(reason, duration));
        let is_tapped = !request.is_tunnel && self.taps.may_capture(request, is_failed, duration, trace.is_some());
        if !is_logged && !is_tapped && trace.is_none() {
            return;
        }
        let details = details();
        if trace.is_none() && (is_failed || duration > taps::SLOW_THRESHOLD) {
            trace = self.tracer.start_late_trace(&plan, request, is_failed);
        }
        let number = trace.as_ref().filter(|_| is_tapped || is_logged).map(|it| it.trace);
        let id = number.map(|number| format!("{number:032x}"));
        if is_tapped {
            self.taps
                .capture(request, outcome, is_failed, duration, &details, id.as_deref());
        }
        if is_logged {
            let entry = AccessLogEntry {
                request,
                outcome,
                duration,
                details: &details,
                trace: id.as_deref(),
                destination_version: self.destination_version(side, details.upstream),
            };
            let find_trace = || number.or_else(|| Some(TraceContext::extract(&request.head.headers)?.trace));
            self.log.add_line(find_trace, is_failed, |line| entry.write(line));
        }
        if let Some(trace) = trace {
            trace.finish(request, outcome, &details);
        }
    }

    /// Counts a request that may be a stream in the report for the registry.
    #[cold]
    fn record_long_request(&self, request: &CompletedRequest<'_>, failure: Option<&str>, duration: Duration) {
        let (edge, kind) = (request.edge, request_kind(request.head));
        let is_unary = request.is_grpc && edge.usual.is_prompt(kind, self.waiting.table.now());
        if let Some(latency) = request.response.latency(request.began.at, duration, is_unary) {
            edge.record_for_registry(failure, u64::try_from(latency.as_micros()).unwrap_or(u64::MAX));
        }
    }
}

/// Identifies this workload as the destination in a traffic report. Version and region are left empty, because the
/// registry knows them from the workload's lease.
fn own_report_destination(service: &ServiceName) -> TrafficCallee {
    TrafficCallee::new(service.clone(), "", "")
}

/// A request's arrival time and original HTTP version.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestArrival {
    pub(crate) at: Instant,
    version: Version,
}

impl RequestArrival {
    pub(crate) fn record_now(head: &request::Parts) -> Self {
        Self {
            at: clock::now(),
            version: head.version,
        }
    }

    pub(crate) fn version(self) -> Version {
        self.version
    }

    /// The time of day of the arrival. Reads the clock.
    pub(crate) fn wall_time(self) -> mesh::model::Timestamp {
        clock::wall().minus(clock::now().duration_since(self.at))
    }
}

/// A finished request and its response.
pub(crate) struct CompletedRequest<'a> {
    pub(crate) side: ReporterSide,
    pub(crate) began: RequestArrival,
    pub(crate) edge: &'a EdgeMetrics,
    /// The request headers as forwarded.
    pub(crate) head: &'a request::Parts,
    pub(crate) is_grpc: bool,
    pub(crate) is_tunnel: bool,
    /// Request body size in bytes.
    pub(crate) received: u64,
    pub(crate) response: observe::ResponseSummary,
    /// The side that aborted the request, if any.
    pub(crate) aborted_by: Option<AbortingPeer>,
}

/// The side that aborted a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AbortingPeer {
    Client,
    Upstream,
}

/// Routing details of a request, computed only for access logs, traces and taps.
#[derive(Debug, Default)]
pub(crate) struct RequestDetails<'a> {
    pub(crate) service: &'a str,
    /// The endpoint that responded or was tried last.
    pub(crate) upstream: Option<&'a Endpoint>,
    /// The client's identity or address.
    pub(crate) caller: Cow<'a, str>,
    /// The matched route rule, if any.
    pub(crate) rule: Option<&'a str>,
    pub(crate) has_personal_data: bool,
    pub(crate) attempts: usize,
    /// How many times more than once an application may have run the request.
    pub(crate) repeats: usize,
    /// Why the last failed attempt failed.
    pub(crate) last_error: Option<&'a str>,
}
