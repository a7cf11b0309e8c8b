//! `[telemetry]`: access log and tracing configuration.

use std::path::PathBuf;

use http::{HeaderMap, Uri};
use mesh::{
    ops::ConfigSection,
    rules::telemetry::{AccessLogFilter, parse_collector_uri},
    telemetry::{EnvLookup, parse_headers, parse_key_values},
};

/// The default of `OTEL_EXPORTER_ZIPKIN_ENDPOINT` in the OpenTelemetry specification.
const ZIPKIN_ENDPOINT_DEFAULT: &str = "http://localhost:9411/api/v2/spans";

/// The `[telemetry]` table, plus the standard `OTEL_*` variables.
#[derive(Clone, Debug)]
pub struct TelemetryConfig {
    /// `telemetry.access_log`: `off`, `errors`, `sampled` or `all`. Default off; `POST /access-log?mode=…` changes it while the proxy runs.
    pub access_log: AccessLogFilter,
    /// `telemetry.access_log_file`. Default: standard output.
    pub access_log_file: Option<PathBuf>,
    /// `telemetry.traces`: the collector, such as `http://host:4317` for OTLP/gRPC, `http://host:4318/v1/traces` for
    /// OTLP/HTTP or `http://host:9411/api/v2/spans` for Zipkin. Default: `OTEL_EXPORTER_OTLP_ENDPOINT` or
    /// `OTEL_EXPORTER_ZIPKIN_ENDPOINT`, or else the collector of a Telemetry object.
    pub traces: Option<Uri>,
    /// `traces` is from `OTEL_EXPORTER_ZIPKIN_ENDPOINT`, and so is a Zipkin collector whatever its path.
    pub is_zipkin: bool,
    /// `telemetry.sampling`: percentage of requests to trace, among those without a sampling decision. Default 1.
    pub sampling: Option<f64>,
    /// `telemetry.service_name`: the service name in traces. Default `<app>.<namespace>`.
    pub service_name: Option<String>,
    /// `OTEL_RESOURCE_ATTRIBUTES`: additional resource attributes.
    pub attributes: Vec<(String, String)>,
    /// `OTEL_EXPORTER_OTLP_HEADERS`: credentials for `traces`.
    pub headers: HeaderMap,
    /// `OTEL_EXPORTER_OTLP_CERTIFICATE`: CA file for a TLS collector. Default: the system's CAs.
    pub roots: Option<String>,
    /// `OTEL_SDK_DISABLED`: disables tracing, unless `telemetry.traces` is set.
    pub is_untraced: bool,
    /// Resolves environment variables for custom span tags. Not configurable.
    pub variable: EnvLookup,
}

impl Default for TelemetryConfig {
    fn default() -> Self {
        Self {
            access_log: AccessLogFilter::Off,
            access_log_file: None,
            traces: None,
            is_zipkin: false,
            sampling: None,
            service_name: None,
            attributes: Vec::new(),
            headers: HeaderMap::new(),
            roots: None,
            is_untraced: false,
            variable: |_| None,
        }
    }
}

impl TelemetryConfig {
    /// Reads the `[telemetry]` table.
    #[must_use]
    pub fn read(section: &ConfigSection) -> Self {
        let mode: Option<String> = section.optional("access_log");
        let mode = mode.map(|text| text.parse::<AccessLogFilter>());
        let mode = mode.and_then(|mode| mode.map_err(|error| section.add_error("access_log", error)).ok());
        let traces: Option<String> = section.optional("traces");
        let traces = traces.map(|text| parse_collector_uri(&text));
        let traces = traces.and_then(|uri| uri.map_err(|error| section.add_error("traces", error)).ok());
        let sampling: Option<f64> = section.optional("sampling");
        if let Some(sampling) = sampling.filter(|sampling| !(0.0..=100.0).contains(sampling)) {
            section.add_error("sampling", format!("{sampling} is not a percentage from 0 to 100"));
        }
        Self {
            access_log: mode.unwrap_or_default(),
            access_log_file: section.optional("access_log_file"),
            traces,
            sampling,
            service_name: section.optional("service_name"),
            ..Self::default()
        }
    }

    /// Fills in unset values from the standard OpenTelemetry environment variables.
    ///
    /// # Errors
    /// Names the variable that is invalid.
    pub fn apply_environment(&mut self, variable: impl Fn(&str) -> Option<String>) -> Result<(), String> {
        let variable = |name: &str| variable(name).filter(|value| !value.is_empty());
        let exporter = |name: &str| {
            variable(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}"))
                .or_else(|| variable(&format!("OTEL_EXPORTER_OTLP_{name}")))
        };
        self.service_name = self.service_name.take().or_else(|| variable("OTEL_SERVICE_NAME"));
        self.attributes = parse_key_values(variable("OTEL_RESOURCE_ATTRIBUTES"));
        self.roots = exporter("CERTIFICATE");
        if let (None, Some(sampler)) = (self.sampling, variable("OTEL_TRACES_SAMPLER")) {
            self.sampling = parse_sampler_percent(&sampler, variable("OTEL_TRACES_SAMPLER_ARG"));
        }
        self.is_untraced = variable("OTEL_SDK_DISABLED").as_deref() == Some("true")
            || variable("OTEL_TRACES_EXPORTER").as_deref() == Some("none");
        let base = variable("OTEL_EXPORTER_OTLP_ENDPOINT").map(|base| match exporter("PROTOCOL").as_deref() {
            Some("grpc") => base,
            _ => format!("{}/v1/traces", base.trim_end_matches('/')),
        });
        let named = variable("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT").or(base);
        let zipkin = variable("OTEL_EXPORTER_ZIPKIN_ENDPOINT");
        let zipkin = match variable("OTEL_TRACES_EXPORTER").as_deref() {
            Some("zipkin") => zipkin.or_else(|| Some(ZIPKIN_ENDPOINT_DEFAULT.to_owned())),
            Some("otlp") => None,
            _ => zipkin.filter(|_| named.is_none()),
        };
        if let Some(text) = zipkin.filter(|_| self.traces.is_none() && !self.is_untraced) {
            let address =
                parse_collector_uri(&text).map_err(|error| format!("OTEL_EXPORTER_ZIPKIN_ENDPOINT: {error}"))?;
            (self.traces, self.is_zipkin) = (Some(address), true);
        }
        // Credentials from the environment go only to the collector from the environment.
        let Some(text) = named.filter(|_| self.traces.is_none() && !self.is_untraced) else {
            return Ok(());
        };
        let address = parse_collector_uri(&text).map_err(|error| format!("OTEL_EXPORTER_OTLP_ENDPOINT: {error}"))?;
        self.headers = parse_headers(exporter("HEADERS"))?;
        self.traces = Some(address);
        Ok(())
    }
}

/// Converts an OpenTelemetry sampler name to a percentage. The `parentbased_` prefix is ignored, because a parent
/// span's sampling decision is always honored.
fn parse_sampler_percent(sampler: &str, ratio: Option<String>) -> Option<f64> {
    match sampler.trim_start_matches("parentbased_") {
        "always_on" => Some(100.0),
        "always_off" => Some(0.0),
        "traceidratio" => Some(ratio.map_or(Some(1.0), |ratio| ratio.parse::<f64>().ok())? * 100.0),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn collector_from_env(variables: &[(&str, &str)]) -> Result<String, String> {
        let mut settings = TelemetryConfig::default();
        settings.apply_environment(|name| {
            let found = variables.iter().find(|(known, _)| *known == name);
            found.map(|(_, value)| (*value).to_owned())
        })?;
        Ok(settings.traces.map(|uri| uri.to_string()).unwrap_or_default())
    }

    #[test]
    fn env_credentials_are_sent_only_to_env_collector() {
        let variable = |name: &str| match name {
            "OTEL_EXPORTER_OTLP_ENDPOINT" => Some("https://vendor.example".to_owned()),
            "OTEL_EXPORTER_OTLP_HEADERS" => Some("Authorization=Basic%20YQ==, x-team=a".to_owned()),
            "OTEL_TRACES_SAMPLER" => Some("parentbased_traceidratio".to_owned()),
            "OTEL_TRACES_SAMPLER_ARG" => Some("0.25".to_owned()),
            _ => None,
        };
        let mut settings = TelemetryConfig::default();
        settings.apply_environment(variable).unwrap();
        assert_eq!(settings.headers["authorization"], "Basic YQ==");
        assert_eq!(settings.sampling, Some(25.0));
        assert!(!format!("{settings:?}").contains("YQ"));
        let mut other = TelemetryConfig {
            traces: parse_collector_uri("http://other:4317").ok(),
            ..TelemetryConfig::default()
        };
        other.apply_environment(variable).unwrap();
        assert!(other.headers.is_empty());
    }

    #[test]
    fn otel_variables_select_zipkin() {
        let exporter = ("OTEL_TRACES_EXPORTER", "zipkin");
        let zipkin = ("OTEL_EXPORTER_ZIPKIN_ENDPOINT", "http://z:1/spans");
        let otlp = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://c:4318");
        for (variables, expected) in [
            (&[exporter][..], ZIPKIN_ENDPOINT_DEFAULT),
            (&[zipkin], zipkin.1),
            (&[exporter, zipkin, otlp], zipkin.1),
            (&[zipkin, otlp], "http://c:4318/v1/traces"),
            (&[zipkin, ("OTEL_SDK_DISABLED", "true")], ""),
        ] {
            assert_eq!(collector_from_env(variables).as_deref(), Ok(expected), "{variables:?}");
        }
    }

    #[test]
    fn otel_variables_set_the_collector() {
        let base = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://c:4318/");
        assert_eq!(collector_from_env(&[]).as_deref(), Ok(""));
        assert_eq!(collector_from_env(&[base]).as_deref(), Ok("http://c:4318/v1/traces"));
        assert_eq!(
            collector_from_env(&[
                ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc"),
                ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://c:4317")
            ])
            .as_deref(),
            Ok("http://c:4317/")
        );
        let whole = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://d:1/x");
        assert_eq!(collector_from_env(&[base, whole]).as_deref(), Ok("http://d:1/x"));
        assert_eq!(
            collector_from_env(&[base, ("OTEL_SDK_DISABLED", "true")]).as_deref(),
            Ok("")
        );
        let error = collector_from_env(&[("OTEL_EXPORTER_OTLP_ENDPOINT", "c:4318")]).unwrap_err();
        assert!(error.contains("http://host:4317"), "{error}");
    }
}
