//! Spans of the requests that are traced: a CLIENT span for each try at the caller's proxy, a SERVER span at the callee's. Who calls decides
//! whether a request is traced; where nobody has decided, its request id does, so that both proxies come to the same answer. A request
//! that is not traced pays for a look at its headers, and its headers stay as they are.
//!
//! The tries of one request are siblings. Where its caller has no span that could be their parent, the first one that fails gets them one.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use http::{HeaderMap, Method, StatusCode};
use mesh::{model::Endpoint, rules::telemetry::Tag, runtime::clock, traffic::sight::told_text};
use opentelemetry_proto::tonic::{
    common::v1::{AnyValue, KeyValue, any_value::Value},
    trace::v1::{Span, Status, span::SpanKind, status::StatusCode as Code},
};
use tokio::time::Instant;

use super::{Over, Parties, Side, context::Context, edge::Outcome, export::Spans, plan::Plan, settings::Variable};

/// Begins traces, and hands their spans on.
pub(super) struct Tracer {
    pub(super) spans: Spans,
    pub(super) variable: Variable,
    /// What `CLUSTER_NAME` is where the environment lacks it.
    pub(super) region: String,
}

impl Tracer {
    /// The trace of a request, if it is traced.
    pub(super) fn begin(self: &Arc<Self>, plan: &Plan, headers: &HeaderMap, side: Side) -> Option<Box<Trace>> {
        if !plan.has_spans(side) {
            return None;
        }
        let named = Context::is_named(headers).then_some(headers);
        let caller = named.and_then(Context::read);
        let decided = caller.map_or_else(|| named.and_then(Context::decision), |caller| caller.is_sampled);
        decided.unwrap_or_else(|| plan.samples(side, headers)).then(|| {
            let tags = plan.objects.side(side).tags.iter().flatten();
            Box::new(Trace {
                tracer: Arc::clone(self),
                side,
                trace: caller.map_or_else(|| fastrand::u128(1..), |caller| caller.trace),
                parent: caller.map(|caller| caller.span),
                whole: None,
                clocks: (clock::now(), Duration::from_micros(clock::wall_us())),
                open: None,
                tries: 0,
                tags: tags.filter_map(|(name, tag)| self.tag(name, tag, headers)).collect(),
                gateway: None,
            })
        })
    }

    fn tag(&self, key: &str, tag: &Tag, headers: &HeaderMap) -> Option<KeyValue> {
        let variable;
        let value: &str = match tag {
            Tag::Literal(value) => value,
            Tag::Variable(name, default) => {
                variable = (self.variable)(name).or_else(|| (**name == *"CLUSTER_NAME").then(|| self.region.clone()));
                variable.as_deref().or(default.as_deref())?
            }
            Tag::Header(name, default) => headers
                .get(name)
                .and_then(|value| value.to_str().ok())
                .or(default.as_deref())?,
        };
        Some(text(key, value))
    }
}

/// A request that is traced, at this proxy.
pub(crate) struct Trace {
    tracer: Arc<Tracer>,
    side: Side,
    trace: u128,
    parent: Option<u64>,
    /// Since when there is a request with several tries, where their parent is a span of our own.
    whole: Option<Instant>,
    /// Both at the same moment. Read anew for each span they would differ by a little, and collectors take a span that begins before its
    /// parent for one of another machine with a wrong clock.
    clocks: (Instant, Duration),
    /// The span that has not ended.
    open: Option<(u64, Instant)>,
    tries: i64,
    /// For each of its spans.
    tags: Vec<KeyValue>,
    /// For the one that has not ended.
    gateway: Option<KeyValue>,
}

/// Cut short: callers choose most values, and thousands of spans may wait.
pub(super) fn text(key: &str, value: impl AsRef<str>) -> KeyValue {
    field(key, Value::StringValue(told_text(value.as_ref())))
}

fn number(key: &str, value: i64) -> KeyValue {
    field(key, Value::IntValue(value))
}

fn field(key: &str, value: Value) -> KeyValue {
    KeyValue {
        key: key.to_owned(),
        value: Some(AnyValue { value: Some(value) }),
        ..KeyValue::default()
    }
}

/// Which endpoint a request went to.
fn peer(endpoint: &Endpoint) -> [KeyValue; 3] {
    [
        text(
            "network.peer.address",
            SocketAddr::new(endpoint.address, endpoint.inbound_port).to_string(),
        ),
        text("isthmus.endpoint", endpoint.id.as_str()),
        text("isthmus.region", endpoint.locality.region.as_str()),
    ]
}

impl Trace {
    /// As text, for the log.
    pub(super) fn id(&self) -> String {
        format!("{:032x}", self.trace)
    }

    /// Names the rule that takes the request.
    pub(crate) fn ruled(&mut self, rule: &str) {
        self.tags.push(text("isthmus.rule", rule));
    }

    /// Names the gateway through which this try went.
    pub(crate) fn through(&mut self, gateway: &str) {
        self.gateway = Some(text("isthmus.gateway", gateway));
    }

    /// Begins a span, and makes it the parent of whoever reads the headers next.
    pub(crate) fn next(&mut self, headers: &mut HeaderMap) {
        let span = fastrand::u64(1..);
        self.open = Some((span, clock::now()));
        let context = Context {
            trace: self.trace,
            span,
            is_sampled: Some(true),
        };
        context.write(headers);
    }

    /// Ends the span of a try after which there is another one: whom it went to, when it failed, and with which status, or else why.
    pub(crate) fn retried(
        &mut self,
        method: &Method,
        to: &Endpoint,
        (at, status): (Instant, Option<StatusCode>),
        fault: Option<&str>,
    ) {
        if self.parent.is_none() {
            self.whole = self.open.map(|(_, began)| began);
            self.parent = Some(fastrand::u64(1..));
        }
        let mut attributes = vec![text("http.request.method", method.as_str())];
        attributes.extend(peer(to));
        match status {
            Some(status) => attributes.extend([
                number("http.response.status_code", status.as_u16().into()),
                text("error.type", status.as_str()),
            ]),
            None => attributes.extend([
                text("error.type", "no-answer"),
                text("isthmus.fault", fault.unwrap_or_default()),
            ]),
        }
        self.close(at, method.as_str(), true, attributes);
    }

    fn close(&mut self, at: Instant, name: &str, has_failed: bool, mut attributes: Vec<KeyValue>) {
        let Some((id, began)) = self.open.take() else {
            return;
        };
        if self.tries > 0 {
            attributes.push(number("http.request.resend_count", self.tries));
        }
        self.tries += 1;
        attributes.extend(self.gateway.take());
        let kind = match self.side {
            Side::Client => SpanKind::Client,
            Side::Server => SpanKind::Server,
        };
        self.send((id, self.parent), kind, (began, at), name, has_failed, attributes);
    }

    fn send(
        &self,
        (id, parent): (u64, Option<u64>),
        kind: SpanKind,
        (began, ended): (Instant, Instant),
        name: &str,
        has_failed: bool,
        mut attributes: Vec<KeyValue>,
    ) {
        attributes.extend_from_slice(&self.tags);
        let (then, wall) = self.clocks;
        let nanoseconds = |at: Instant| u64::try_from((wall + (at - then)).as_nanos()).unwrap_or(u64::MAX);
        self.tracer.spans.send(Span {
            trace_id: self.trace.to_be_bytes().to_vec(),
            span_id: id.to_be_bytes().to_vec(),
            parent_span_id: parent.map(|parent| parent.to_be_bytes().to_vec()).unwrap_or_default(),
            name: told_text(name),
            kind: kind.into(),
            start_time_unix_nano: nanoseconds(began),
            end_time_unix_nano: nanoseconds(ended),
            attributes,
            status: has_failed.then(|| Status {
                code: Code::Error.into(),
                ..Status::default()
            }),
            ..Span::default()
        });
    }

    /// Ends the last span, with what is known by then.
    pub(super) fn end(mut self, over: &Over<'_>, outcome: Outcome, parties: &Parties<'_>) {
        let (head, uri) = (over.head, &over.head.uri);
        let method = head.method.as_str();
        let mut attributes = vec![
            text("http.request.method", method),
            text("url.path", uri.path()),
            text("isthmus.service", parties.service),
            text("isthmus.caller", &*parties.caller),
        ];
        if let Some(authority) = uri.authority() {
            attributes.push(text("server.address", authority.host()));
        }
        if self.side == Side::Client {
            attributes.push(text("url.full", uri.to_string()));
        } else {
            attributes.push(text("url.scheme", "http"));
            attributes.extend(uri.query().map(|query| text("url.query", query)));
        }
        if let Some(endpoint) = parties.upstream {
            attributes.extend(peer(endpoint));
        }
        if outcome.code > 0 {
            attributes.push(number("http.response.status_code", outcome.code.into()));
        }
        if let Some(status) = outcome.grpc {
            attributes.push(text("rpc.system.name", "grpc"));
            attributes.push(number("rpc.grpc.status_code", status.into()));
        }
        if outcome.flags != "-" {
            attributes.push(text("isthmus.response_flags", outcome.flags));
        }
        // What its caller did wrong is no fault of a server.
        let least = if self.side == Side::Client { 400 } else { 500 };
        let has_failed = outcome.code == 0 || outcome.code >= least || outcome.grpc.is_some_and(|status| status != 0);
        if has_failed {
            attributes.push(text("error.type", outcome.code.to_string()));
        }
        let name = if over.is_grpc {
            uri.path().trim_start_matches('/')
        } else {
            method
        };
        let now = clock::now();
        self.close(now, name, has_failed, attributes);
        if let (Some(began), Some(whole)) = (self.whole, self.parent) {
            self.send(
                (whole, None),
                SpanKind::Internal,
                (began, now),
                name,
                has_failed,
                Vec::new(),
            );
        }
    }
}
