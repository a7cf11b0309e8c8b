//! Spans for sampled requests: a CLIENT span per attempt at the client's proxy, and a SERVER span at the server's. The
//! client's sampling decision is honored; without one, the request ID decides, so that both proxies agree. An unsampled
//! request costs one pass over its headers, which are left unchanged.
//!
//! The attempts of one request are siblings. If the client has no span, the first retry creates a common parent for
//! them.
//!
//! An unsampled request that fails or is slow gets one *late* span when it ends.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use http::{HeaderMap, Method, StatusCode};
use mesh::{
    model::Endpoint,
    net::service_dialer::ServiceDialer,
    ops::MetricsRegistry,
    quota::GcraLimiter,
    rules::telemetry::SpanTagSource,
    runtime::{TaskSupervisor, clock},
    telemetry::{
        BatchExporter, CollectorProtocol, EnvLookup, TelemetryBuffer, TelemetrySignal,
        otlp::{OtlpAttributes, OtlpSpan, OtlpSpanKind},
    },
    traffic::Reason,
};
use metrics::Counter;
use tokio::time::Instant;

use super::{
    CompletedRequest, ReporterSide, RequestDetails, TelemetryConfig,
    context::TraceContext,
    outcome::RequestOutcome,
    plan::{TelemetryPolicy, stable_hash},
};
use crate::http::headers::{REQUEST_ID, get_header_str};

/// The limit of late spans: enough for examples, and few enough that an outage does not flood the collector.
const LATE_PER_SECOND: f64 = 5.0;
const LATE_BURST: f64 = 20.0;
/// Unrelated clients may send the same shorter request ID.
const UNIQUE_ID_BYTES_MIN: usize = 16;

/// Makes sampling decisions and queues finished spans for export.
pub(super) struct RequestTracer {
    spans: Arc<TelemetryBuffer>,
    variable: EnvLookup,
    /// This proxy's region, used for span tags that read the `CLUSTER_NAME` environment variable when it is unset.
    region: String,
    /// For slow and for failed requests, so that streams do not crowd out failures.
    late: [GcraLimiter; 2],
    late_skipped: Counter,
    since: Instant,
}

impl RequestTracer {
    pub(super) fn new(
        plan: Arc<ArcSwap<TelemetryPolicy>>,
        settings: &TelemetryConfig,
        region: String,
        resource: OtlpAttributes,
        dialer: ServiceDialer,
        metrics: &MetricsRegistry,
        tasks: &TaskSupervisor,
    ) -> Self {
        let exporter = BatchExporter {
            signal: TelemetrySignal::SPANS,
            collector: Box::new(move || {
                let plan = plan.load();
                plan.collector().cloned().zip(plan.collector_protocol())
            }),
            headers: settings.headers.clone(),
            roots: settings.roots.clone(),
            resource,
            dialer,
            tasks: tasks.clone(),
            stop: tasks.shutdown().clone(),
        };
        let lost = "spans lost because the collector is slow or unreachable, or rejected them";
        let skipped = "unsampled failed or slow requests that got no span because of the rate limit";
        Self {
            spans: exporter.spawn(metrics.counter("isthmus_spans_lost_total", lost, &[])),
            variable: settings.variable,
            region,
            late: std::array::from_fn(|_| GcraLimiter::new(LATE_PER_SECOND, LATE_BURST)),
            late_skipped: metrics.counter("isthmus_spans_skipped_total", skipped, &[]),
            since: clock::now(),
        }
    }

    /// Starts a trace for a request, if it is sampled.
    pub(super) fn start_trace(
        self: &Arc<Self>,
        plan: &TelemetryPolicy,
        headers: &HeaderMap,
        side: ReporterSide,
    ) -> Option<Box<RequestTrace>> {
        if !plan.should_export_spans(side) {
            return None;
        }
        // One pass over the headers is cheaper than a lookup for each name.
        let (mut trace_headers, mut id) = (None, None);
        for (name, value) in headers {
            match name.as_str() {
                "x-request-id" => id = id.or(Some(value)),
                name if TraceContext::is_trace_header(name) => trace_headers = Some(headers),
                _ => {}
            }
        }
        let caller = trace_headers.and_then(TraceContext::extract);
        let decided = caller.map_or_else(
            || trace_headers.and_then(TraceContext::sampling_decision),
            |caller| caller.is_sampled,
        );
        let is_sampled = decided.unwrap_or_else(|| plan.should_sample(side, id));
        is_sampled.then(|| self.build_trace(plan, headers, side, caller))
    }

    /// Starts the late span of a request that has failed, or else was slow.
    #[cold]
    pub(super) fn start_late_trace(
        self: &Arc<Self>,
        plan: &TelemetryPolicy,
        request: &CompletedRequest<'_>,
        has_failed: bool,
    ) -> Option<Box<RequestTrace>> {
        let (side, headers, began) = (request.side, &request.head.headers, request.began.at);
        if request.is_tunnel || !plan.should_export_spans(side) || plan.sampling_percent(side) <= 0.0 {
            return None;
        }
        let caller = TraceContext::extract(headers);
        // A decision without a trace is no result of sampling: the client opts out, as health checks do.
        if caller.is_none() && TraceContext::sampling_decision(headers) == Some(false) {
            return None;
        }
        if self.late[usize::from(has_failed)].admit(self.since.elapsed()).is_err() {
            self.late_skipped.increment(1);
            return None;
        }
        let mut late = self.build_trace(plan, headers, side, caller);
        let id = get_header_str(headers, REQUEST_ID).filter(|id| id.len() >= UNIQUE_ID_BYTES_MIN);
        if let (None, Some(id)) = (caller, id) {
            // Every proxy derives the same trace ID.
            let uuid = u128::from_str_radix(&id.replace('-', ""), 16);
            late.trace = uuid.unwrap_or_else(|_| stable_hash(id.as_bytes()).into()).max(1);
        }
        late.clocks = (began, late.clocks.1.saturating_sub(late.clocks.0 - began));
        (late.open, late.is_late) = (Some((fastrand::u64(1..), began)), true);
        let reason = if has_failed { "failed" } else { "slow" };
        late.tags.add_string("isthmus.sampled_because", reason);
        Some(late)
    }

    fn build_trace(
        self: &Arc<Self>,
        plan: &TelemetryPolicy,
        headers: &HeaderMap,
        side: ReporterSide,
        caller: Option<TraceContext>,
    ) -> Box<RequestTrace> {
        let mut tags = OtlpAttributes::for_span();
        for (key, tag) in plan.objects.side(side).tags.iter().flatten() {
            if let Some(value) = self.resolve_tag(tag, headers) {
                tags.add_string(key, &value);
            }
        }
        Box::new(RequestTrace {
            tracer: Arc::clone(self),
            side,
            trace: caller.map_or_else(|| fastrand::u128(1..), |caller| caller.trace),
            parent: caller.map(|caller| caller.span),
            root_started: None,
            clocks: (clock::now(), Duration::from_micros(clock::wall_clock_micros())),
            open: None,
            failed: None,
            attempts: 0,
            tags,
            gateway: None,
            has_personal_data: false,
            is_zipkin: plan.collector_protocol() == Some(CollectorProtocol::Zipkin),
            is_late: false,
        })
    }

    fn resolve_tag(&self, tag: &SpanTagSource, headers: &HeaderMap) -> Option<String> {
        let variable;
        let value: &str = match tag {
            SpanTagSource::Literal(value) => value,
            SpanTagSource::Variable(name, default) => {
                variable = (self.variable)(name).or_else(|| (**name == *"CLUSTER_NAME").then(|| self.region.clone()));
                variable.as_deref().or(default.as_deref())?
            }
            SpanTagSource::Header(name, default) => get_header_str(headers, name).or(default.as_deref())?,
        };
        Some(value.to_owned())
    }
}

/// The spans of one sampled request at this proxy.
pub(crate) struct RequestTrace {
    tracer: Arc<RequestTracer>,
    side: ReporterSide,
    pub(super) trace: u128,
    parent: Option<u64>,
    /// The start of the generated parent span, if the request was retried and had no parent.
    root_started: Option<Instant>,
    /// The monotonic and wall clocks, read once. Reading the wall clock per span could make a span start before its
    /// parent, which collectors treat as clock skew.
    clocks: (Instant, Duration),
    /// The ID and start time of the current span.
    open: Option<(u64, Instant)>,
    /// When the attempt that is being retried failed, and its status if it had a response.
    failed: Option<(Instant, Option<StatusCode>)>,
    attempts: i64,
    /// Attributes added to every span.
    tags: OtlpAttributes,
    /// The gateway used by the current attempt.
    gateway: Option<String>,
    pub(crate) has_personal_data: bool,
    is_zipkin: bool,
    is_late: bool,
}

/// Adds the attributes that identify the upstream endpoint.
fn add_peer_attributes(attributes: &mut OtlpAttributes, endpoint: &Endpoint) {
    let address = SocketAddr::new(endpoint.address, endpoint.inbound_port);
    attributes.add_string("network.peer.address", &address.to_string());
    attributes.add_string("isthmus.endpoint", endpoint.id.as_str());
    attributes.add_string("isthmus.region", endpoint.locality.region.as_str());
}

impl RequestTrace {
    pub(crate) fn set_rule(&mut self, rule: &str) {
        self.tags.add_string("isthmus.rule", rule);
    }

    pub(crate) fn set_gateway(&mut self, gateway: &str) {
        self.gateway = Some(gateway.to_owned());
    }

    /// Starts a span and injects it into `headers` as the next hop's parent.
    pub(crate) fn start_span(&mut self, headers: &mut HeaderMap) {
        let span = fastrand::u64(1..);
        self.open = Some((span, clock::now()));
        let context = TraceContext {
            trace: self.trace,
            span,
            is_sampled: Some(true),
        };
        if self.is_zipkin {
            context.inject_b3_if_absent(headers);
        }
        context.inject(headers);
    }

    /// Notes that the current attempt has failed, and may be retried.
    pub(crate) fn mark_failed(&mut self, status: Option<StatusCode>) {
        self.failed = Some((clock::now(), status));
    }

    /// Ends the span of the attempt that is being retried. `error` is used if there was no status.
    pub(crate) fn end_failed_attempt(&mut self, method: &Method, to: &Endpoint, error: Option<&str>) {
        let Some((at, status)) = self.failed else { return };
        if self.parent.is_none() {
            self.root_started = self.open.map(|(_, began)| began);
            self.parent = Some(fastrand::u64(1..));
        }
        let mut attributes = OtlpAttributes::for_span();
        attributes.add_string("http.request.method", method.as_str());
        add_peer_attributes(&mut attributes, to);
        attributes.add_string("error.type", status.as_ref().map_or("no-answer", StatusCode::as_str));
        match status {
            Some(status) => attributes.add_int("http.response.status_code", status.as_u16().into()),
            None => attributes.add_string("isthmus.fault", error.unwrap_or_default()),
        }
        self.end_span(at, method.as_str(), true, attributes);
    }

    fn end_span(&mut self, at: Instant, name: &str, has_failed: bool, mut attributes: OtlpAttributes) {
        let Some((id, began)) = self.open.take() else {
            return;
        };
        if self.attempts > 0 {
            attributes.add_int("http.request.resend_count", self.attempts);
        }
        self.attempts += 1;
        if let Some(gateway) = self.gateway.take() {
            attributes.add_string("isthmus.gateway", &gateway);
        }
        let kind = match self.side {
            ReporterSide::Client => OtlpSpanKind::Client,
            ReporterSide::Server => OtlpSpanKind::Server,
        };
        self.queue_span((id, self.parent), kind, (began, at), name, has_failed, attributes);
    }

    fn queue_span(
        &self,
        (id, parent): (u64, Option<u64>),
        kind: OtlpSpanKind,
        (began, ended): (Instant, Instant),
        name: &str,
        has_failed: bool,
        mut attributes: OtlpAttributes,
    ) {
        attributes.extend(&self.tags);
        if self.has_personal_data {
            attributes.add_string("isthmus.personal_data", "true");
        }
        let (then, wall) = self.clocks;
        let nanoseconds = |at: Instant| u64::try_from((wall + (at - then)).as_nanos()).unwrap_or(u64::MAX);
        let span = OtlpSpan {
            trace: self.trace,
            id,
            parent,
            name,
            kind,
            began_ns: nanoseconds(began),
            ended_ns: nanoseconds(ended),
            has_failed,
            attributes,
        };
        self.tracer.spans.add(|spans| span.write(spans));
    }

    /// Ends the last span, and the generated parent if there is one.
    pub(super) fn finish(
        mut self,
        request: &CompletedRequest<'_>,
        outcome: RequestOutcome,
        details: &RequestDetails<'_>,
    ) {
        self.has_personal_data |= details.has_personal_data;
        let (head, uri) = (request.head, &request.head.uri);
        let method = head.method.as_str();
        let mut attributes = OtlpAttributes::for_span();
        attributes.add_string("http.request.method", method);
        attributes.add_string("url.path", uri.path());
        attributes.add_string("isthmus.service", details.service);
        attributes.add_string("isthmus.caller", &details.caller);
        if let Some(authority) = uri.authority() {
            attributes.add_string("server.address", authority.host());
        }
        if self.is_late {
            // No query: requests to hosts outside the mesh get late spans too, and often have keys there.
            self.attempts = details.attempts.saturating_sub(1) as i64;
            for (key, text) in [("isthmus.rule", details.rule), ("isthmus.fault", details.last_error)] {
                text.into_iter().for_each(|text| attributes.add_string(key, text));
            }
        } else if self.side == ReporterSide::Client {
            attributes.add_string("url.full", &uri.to_string());
        } else {
            attributes.add_string("url.scheme", "http");
            if let Some(query) = uri.query() {
                attributes.add_string("url.query", query);
            }
        }
        if let Some(endpoint) = details.upstream {
            add_peer_attributes(&mut attributes, endpoint);
        }
        if outcome.code > 0 {
            attributes.add_int("http.response.status_code", outcome.code.into());
        }
        if let Some(status) = outcome.grpc {
            attributes.add_string("rpc.system.name", "grpc");
            attributes.add_int("rpc.grpc.status_code", status.into());
        }
        if details.repeats > 0 {
            attributes.add_int("isthmus.repeats", details.repeats as i64);
        }
        if outcome.flags != "-" {
            attributes.add_string("isthmus.response_flags", outcome.flags);
        }
        // A 4xx status is an error for a client span, but not for a server span.
        let error_threshold = if self.side == ReporterSide::Client { 400 } else { 500 };
        let is_broken = |reason| matches!(reason, Reason::BrokenOff | Reason::ApplicationBrokeOff);
        let has_failed = outcome.code == 0
            || outcome.code >= error_threshold
            || outcome.grpc.is_some_and(|status| status != 0)
            || request.response.reason(request.aborted_by).is_some_and(is_broken);
        if has_failed {
            attributes.add_string("error.type", &outcome.code.to_string());
        }
        let name = if request.is_grpc {
            uri.path().trim_start_matches('/')
        } else {
            method
        };
        let now = clock::now();
        self.end_span(now, name, has_failed, attributes);
        if let (Some(began), Some(root)) = (self.root_started, self.parent) {
            let (kind, attributes) = (OtlpSpanKind::Internal, OtlpAttributes::for_span());
            self.queue_span((root, None), kind, (began, now), name, has_failed, attributes);
        }
    }
}
