//! Telemetry settings, and how several objects merge for one workload. Deterministic, no I/O.

use std::str::FromStr;

use http::{HeaderName, Uri};

use crate::model::Labels;

/// The settings of one Telemetry object, or the merged settings of a workload.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TelemetrySpec {
    /// Selects workloads by label.
    pub selector: Labels,
    /// The trace collector.
    pub collector: Option<Uri>,
    #[doc(hidden)]
    pub log_collector: Option<Uri>,
    pub(super) sides: [ReportingSettings; 2],
}

impl TelemetrySpec {
    /// Returns the settings of the client or server side.
    #[must_use]
    pub fn side(&self, side: ReporterSide) -> &ReportingSettings {
        &self.sides[side as usize]
    }

    /// Overrides the settings of `sides` with the fields that `later` sets.
    pub(crate) fn merge(&mut self, sides: &[ReporterSide], later: &ReportingSettings) {
        for side in sides {
            let own = &mut self.sides[*side as usize];
            *own = ReportingSettings {
                sampling: later.sampling.or(own.sampling),
                has_spans: later.has_spans.or(own.has_spans),
                tags: later.tags.clone().or(own.tags.take()),
                logged: later.logged.or(own.logged),
                hidden: std::array::from_fn(|at| later.hidden[at].or(own.hidden[at])),
            };
        }
    }
}

/// The side of a request that a proxy reports on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReporterSide {
    Client,
    Server,
}

impl ReporterSide {
    /// The client and server sides, in the order in which they index per-side settings.
    pub const BOTH: [Self; 2] = [Self::Client, Self::Server];
}

/// The telemetry settings of one side. `None` means unset.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReportingSettings {
    /// Percentage of requests to trace, unless the client has already decided.
    pub sampling: Option<f64>,
    /// Whether spans are reported.
    pub has_spans: Option<bool>,
    /// Custom tags added to each span.
    pub tags: Option<Vec<(Box<str>, SpanTagSource)>>,
    /// Which requests are in the access log.
    pub logged: Option<AccessLogFilter>,
    pub(super) hidden: [Option<bool>; IstioMetric::NAMES.len()],
}

impl ReportingSettings {
    /// Whether `metric` is exported.
    #[must_use]
    pub fn is_enabled(&self, metric: IstioMetric) -> bool {
        self.hidden[metric as usize] != Some(true)
    }

    /// Whether any metric is exported.
    #[must_use]
    pub fn has_enabled_metrics(&self) -> bool {
        self.hidden != [Some(true); _]
    }
}

/// The source of a custom span tag's value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SpanTagSource {
    /// A constant.
    Literal(Box<str>),
    /// An environment variable of the proxy, with an optional default.
    Variable(Box<str>, Option<Box<str>>),
    /// A request header, with an optional default.
    Header(HeaderName, Option<Box<str>>),
}

/// Which requests are written to the access log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AccessLogFilter {
    #[default]
    Off,
    /// Requests with a 5xx status or no response, and failed gRPC calls.
    Errors,
    /// Errors, and requests sampled for tracing.
    Sampled,
    /// Requests with at least this status, or no response.
    From(u16),
    All,
}

impl FromStr for AccessLogFilter {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "off" => Ok(Self::Off),
            "errors" => Ok(Self::Errors),
            "sampled" => Ok(Self::Sampled),
            "all" => Ok(Self::All),
            _ => Err(format!("{text:?} is not one of off, errors, sampled, all")),
        }
    }
}

/// Istio's standard metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variant names are self-explanatory")]
pub enum IstioMetric {
    Requests,
    Duration,
    RequestSize,
    ResponseSize,
    Opened,
    Closed,
    ReceivedBytes,
    SentBytes,
}

impl IstioMetric {
    /// The metrics' names in Telemetry objects, in variant order.
    pub(super) const NAMES: [&str; 8] = [
        "REQUEST_COUNT",
        "REQUEST_DURATION",
        "REQUEST_SIZE",
        "RESPONSE_SIZE",
        "TCP_OPENED_CONNECTIONS",
        "TCP_CLOSED_CONNECTIONS",
        "TCP_RECEIVED_BYTES",
        "TCP_SENT_BYTES",
    ];
}
