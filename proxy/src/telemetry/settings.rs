//! `[telemetry]`: what is told about requests, beside the metrics.

use std::path::PathBuf;

use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use mesh::{
    ops::Section,
    rules::{
        access::unescape,
        telemetry::{Logged, collector},
    },
};

/// Finds a variable of the environment.
pub(super) type Variable = fn(&str) -> Option<String>;

/// What is told, and to whom.
#[derive(Clone, Debug)]
pub struct Settings {
    /// `telemetry.access_log`: `off`, `errors`, `sampled` or `all`. Default off; `POST /access-log?mode=…` changes it while the proxy runs.
    pub access_log: Logged,
    /// `telemetry.access_log_file`. Default: standard output.
    pub access_log_file: Option<PathBuf>,
    /// `telemetry.traces`: a collector that takes OTLP, `http://host:4317` over gRPC or `http://host:4318/v1/traces` over HTTP. Default:
    /// what `OTEL_EXPORTER_OTLP_ENDPOINT` says; else what a Telemetry object names.
    pub traces: Option<Uri>,
    /// `telemetry.sampling`: of the requests that nobody has decided about, so many percent are traced. Default 1.
    pub sampling: Option<f64>,
    /// `telemetry.service_name`: how the workload is called in traces. Default `<app>.<namespace>`.
    pub service_name: Option<String>,
    /// `OTEL_RESOURCE_ATTRIBUTES`: what else collectors know of the workload.
    pub attributes: Vec<(String, String)>,
    /// `OTEL_EXPORTER_OTLP_HEADERS`: credentials for `traces`.
    pub headers: HeaderMap,
    /// `OTEL_EXPORTER_OTLP_CERTIFICATE`: the file of roots for a collector with TLS. Default: those of the system.
    pub roots: Option<String>,
    /// `OTEL_SDK_DISABLED`: no spans, unless `telemetry.traces` asks for them.
    pub is_untraced: bool,
    /// For the tags of spans. No setting.
    pub variable: Variable,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            access_log: Logged::Off,
            access_log_file: None,
            traces: None,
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

impl Settings {
    /// Reads the table.
    #[must_use]
    pub fn read(section: &Section) -> Self {
        let mode: Option<String> = section.optional("access_log");
        let mode = mode.map(|text| text.parse::<Logged>());
        if let Some(Err(fault)) = &mode {
            section.fault("access_log", fault);
        }
        let traces: Option<String> = section.optional("traces");
        let traces = traces.map(|text| collector(&text));
        if let Some(Err(fault)) = &traces {
            section.fault("traces", fault);
        }
        let sampling: Option<f64> = section.optional("sampling");
        if let Some(sampling) = sampling.filter(|sampling| !(0.0..=100.0).contains(sampling)) {
            section.fault("sampling", format!("{sampling} is not a percentage from 0 to 100"));
        }
        Self {
            access_log: mode.and_then(Result::ok).unwrap_or_default(),
            access_log_file: section.optional("access_log_file"),
            traces: traces.and_then(Result::ok),
            sampling,
            service_name: section.optional("service_name"),
            ..Self::default()
        }
    }

    /// Takes what the file leaves open from the variables that programs with OpenTelemetry have in common.
    ///
    /// # Errors
    /// The variable that makes no sense.
    pub fn complete(&mut self, variable: impl Fn(&str) -> Option<String>) -> Result<(), String> {
        let variable = |name: &str| variable(name).filter(|value| !value.is_empty());
        let exporter = |name: &str| {
            variable(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}"))
                .or_else(|| variable(&format!("OTEL_EXPORTER_OTLP_{name}")))
        };
        self.service_name = self.service_name.take().or_else(|| variable("OTEL_SERVICE_NAME"));
        self.attributes = pairs(variable("OTEL_RESOURCE_ATTRIBUTES"));
        self.roots = exporter("CERTIFICATE");
        if let (None, Some(sampler)) = (self.sampling, variable("OTEL_TRACES_SAMPLER")) {
            self.sampling = percent(&sampler, variable("OTEL_TRACES_SAMPLER_ARG"));
        }
        self.is_untraced = variable("OTEL_SDK_DISABLED").as_deref() == Some("true")
            || variable("OTEL_TRACES_EXPORTER").as_deref() == Some("none");
        let base = variable("OTEL_EXPORTER_OTLP_ENDPOINT").map(|base| match exporter("PROTOCOL").as_deref() {
            Some("grpc") => base,
            _ => format!("{}/v1/traces", base.trim_end_matches('/')),
        });
        let named = variable("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT").or(base);
        // Credentials go to the collector that is named beside them, and to no other.
        let Some(text) = named.filter(|_| self.traces.is_none() && !self.is_untraced) else {
            return Ok(());
        };
        let address = collector(&text).map_err(|fault| format!("OTEL_EXPORTER_OTLP_ENDPOINT: {fault}"))?;
        let header = |(name, value): (String, String)| {
            let mut value = HeaderValue::try_from(value).ok()?;
            value.set_sensitive(true);
            Some((HeaderName::try_from(name).ok()?, value))
        };
        let headers: Option<_> = pairs(exporter("HEADERS")).into_iter().map(header).collect();
        self.headers = headers.ok_or("OTEL_EXPORTER_OTLP_HEADERS is not of the form name=value,name=value")?;
        self.traces = Some(address);
        Ok(())
    }
}

/// Reads `a=b,c=d%20e`.
fn pairs(text: Option<String>) -> Vec<(String, String)> {
    let text_of = |escaped| String::from_utf8_lossy(&unescape(escaped, |_| true)).into_owned();
    let pairs = text
        .iter()
        .flat_map(|text| text.split(','))
        .filter_map(|pair| pair.split_once('='));
    pairs
        .map(|(key, value)| (key.trim().to_owned(), text_of(value.trim())))
        .collect()
}

/// What a sampler of OpenTelemetry comes to. A caller's decision always stands.
fn percent(sampler: &str, ratio: Option<String>) -> Option<f64> {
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

    fn completed(variables: &[(&str, &str)]) -> Result<String, String> {
        let mut settings = Settings::default();
        settings.complete(|name| {
            let found = variables.iter().find(|(known, _)| *known == name);
            found.map(|(_, value)| (*value).to_owned())
        })?;
        Ok(settings.traces.map(|uri| uri.to_string()).unwrap_or_default())
    }

    #[test]
    fn credentials_go_only_to_the_collector_that_is_named_beside_them() {
        let variable = |name: &str| match name {
            "OTEL_EXPORTER_OTLP_ENDPOINT" => Some("https://vendor.example".to_owned()),
            "OTEL_EXPORTER_OTLP_HEADERS" => Some("Authorization=Basic%20YQ==, x-team=a".to_owned()),
            "OTEL_TRACES_SAMPLER" => Some("parentbased_traceidratio".to_owned()),
            "OTEL_TRACES_SAMPLER_ARG" => Some("0.25".to_owned()),
            _ => None,
        };
        let mut settings = Settings::default();
        settings.complete(variable).unwrap();
        assert_eq!(settings.headers["authorization"], "Basic YQ==");
        assert_eq!(settings.sampling, Some(25.0));
        assert!(!format!("{settings:?}").contains("YQ"));
        let mut other = Settings {
            traces: collector("http://other:4317").ok(),
            ..Settings::default()
        };
        other.complete(variable).unwrap();
        assert!(other.headers.is_empty());
    }

    #[test]
    fn the_usual_variables_name_the_collector() {
        let base = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://c:4318/");
        assert_eq!(completed(&[]).as_deref(), Ok(""));
        assert_eq!(completed(&[base]).as_deref(), Ok("http://c:4318/v1/traces"));
        assert_eq!(
            completed(&[
                ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc"),
                ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://c:4317")
            ])
            .as_deref(),
            Ok("http://c:4317/")
        );
        let whole = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://d:1/x");
        assert_eq!(completed(&[base, whole]).as_deref(), Ok("http://d:1/x"));
        assert_eq!(completed(&[base, ("OTEL_SDK_DISABLED", "true")]).as_deref(), Ok(""));
        let fault = completed(&[("OTEL_EXPORTER_OTLP_ENDPOINT", "c:4318")]).unwrap_err();
        assert!(fault.contains("http://host:4317"), "{fault}");
    }
}
