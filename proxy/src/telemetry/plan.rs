//! The effective telemetry policy: Telemetry objects that select the workload, with the proxy's configuration as the
//! fallback.

use http::{HeaderValue, Uri};
use mesh::{
    rules::telemetry::{AccessLogFilter, ReporterSide, TelemetrySpec},
    telemetry::CollectorProtocol,
};

use super::outcome::RequestOutcome;

/// An immutable snapshot of the tracing, logging and metrics settings.
#[derive(Clone, Debug, Default)]
pub(super) struct TelemetryPolicy {
    pub(super) objects: TelemetrySpec,
    /// From the workload's current labels.
    pub(super) has_personal_data: bool,
    /// From the ServiceSelectors that select the workload.
    pub(super) service_has_personal_data: bool,
    /// The collector URL. Like the next four fields, it comes from the proxy's configuration file.
    pub(super) traces: Option<Uri>,
    pub(super) is_zipkin: bool,
    pub(super) is_untraced: bool,
    pub(super) sampling: f64,
    pub(super) logged: AccessLogFilter,
    /// An operator's access log override for this proxy. Takes precedence over Telemetry objects.
    pub(super) log_override: Option<AccessLogFilter>,
}

impl TelemetryPolicy {
    /// The collector URL. The proxy's configuration takes precedence over Telemetry objects, because the configured
    /// credentials are meant for that collector.
    pub(super) fn collector(&self) -> Option<&Uri> {
        let from_objects = self.objects.collector.as_ref().filter(|_| !self.is_untraced);
        self.traces.as_ref().or(from_objects)
    }

    /// The collector's protocol, which its URL selects unless the environment names Zipkin.
    pub(super) fn collector_protocol(&self) -> Option<CollectorProtocol> {
        let uri = self.collector()?;
        Some(match self.is_zipkin {
            true => CollectorProtocol::Zipkin,
            false => CollectorProtocol::for_spans(uri),
        })
    }

    pub(super) fn should_export_spans(&self, side: ReporterSide) -> bool {
        self.collector().is_some() && self.objects.side(side).has_spans != Some(false)
    }

    /// Whether to sample a request. Hashes the request ID so that both proxies agree; without an ID, as from outside
    /// the mesh, the choice is random.
    pub(super) fn should_sample(&self, side: ReporterSide, id: Option<&HeaderValue>) -> bool {
        let draw = id.map_or_else(|| fastrand::u64(..), |id| stable_hash(id.as_bytes()));
        ((draw % 1_000_000) as f64) < self.sampling_percent(side) * 10_000.0
    }

    pub(super) fn sampling_percent(&self, side: ReporterSide) -> f64 {
        self.objects.side(side).sampling.unwrap_or(self.sampling)
    }

    pub(super) fn log_filter(&self, side: ReporterSide) -> AccessLogFilter {
        let filter = self.log_override.or(self.objects.side(side).logged);
        filter.unwrap_or(self.logged)
    }

    /// Whether to write an access log line for a request with this outcome.
    pub(super) fn should_log(
        &self,
        side: ReporterSide,
        outcome: RequestOutcome,
        is_sampled: impl FnOnce() -> bool,
    ) -> bool {
        let is_from = |least| outcome.code == 0 || outcome.code >= least;
        let has_failed = || is_from(500) || outcome.grpc.is_some_and(|status| status > 1) || outcome.flags == "UC";
        match self.log_filter(side) {
            AccessLogFilter::Off => false,
            AccessLogFilter::Errors => has_failed(),
            AccessLogFilter::Sampled => has_failed() || is_sampled(),
            AccessLogFilter::From(least) => is_from(least),
            AccessLogFilter::All => true,
        }
    }
}

/// A hash that is stable across versions and machines, which fast hash libraries do not guarantee.
pub(super) fn stable_hash(id: &[u8]) -> u64 {
    let (words, rest) = id.as_chunks();
    let rest = rest.iter().fold(1, |word, byte| word << 8 | u64::from(*byte));
    let words = words.iter().copied().map(u64::from_le_bytes).chain([rest]);
    words.fold(0, |hash, word| {
        let product = u128::from(hash ^ word) * 0x9e37_79b9_7f4a_7c15;
        product as u64 ^ (product >> 64) as u64
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collector_url_selects_the_protocol() {
        for (url, is_zipkin, expected) in [
            ("http://c:4317", false, CollectorProtocol::OtlpGrpc),
            ("http://c:4318/v1/traces", false, CollectorProtocol::OtlpHttp),
            ("https://c/zipkin/api/v2/spans", false, CollectorProtocol::Zipkin),
            ("http://c:9411", false, CollectorProtocol::Zipkin),
            ("https://c/trace/v1", true, CollectorProtocol::Zipkin),
        ] {
            let plan = TelemetryPolicy {
                traces: url.parse().ok(),
                is_zipkin,
                ..TelemetryPolicy::default()
            };
            assert_eq!(plan.collector_protocol(), Some(expected), "{url}");
        }
    }

    #[test]
    fn sampled_log_keeps_its_percentage_and_all_errors() {
        for (sampling, code, expected) in [
            (0.0, 200, 0..=0),
            (1.0, 200, 60..=140),
            (100.0, 200, 10_000..=10_000),
            (0.0, 503, 10_000..=10_000),
        ] {
            let plan = TelemetryPolicy {
                sampling,
                logged: AccessLogFilter::Sampled,
                ..TelemetryPolicy::default()
            };
            let outcome = RequestOutcome {
                code,
                grpc: None,
                flags: "-",
            };
            let requests = (0..10_000_u32).map(HeaderValue::from);
            let lines = requests
                .filter(|id| {
                    plan.should_log(ReporterSide::Client, outcome, || {
                        plan.should_sample(ReporterSide::Client, Some(id))
                    })
                })
                .count();
            assert!(expected.contains(&lines), "{sampling} % of {code}: {lines}");
        }
    }
}
