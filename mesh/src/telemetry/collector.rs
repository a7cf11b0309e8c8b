//! A collector's protocol, and the `OTEL_*` variables that name it. Deterministic, no I/O.

use http::{HeaderMap, HeaderName, HeaderValue, Uri};

use super::zipkin;
use crate::rules::{access::percent_decode, telemetry::parse_log_collector_uri};

/// Looks up an environment variable.
pub type EnvLookup = fn(&str) -> Option<String>;

/// How records are sent to a collector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CollectorProtocol {
    OtlpGrpc,
    OtlpHttp,
    Zipkin,
}

impl CollectorProtocol {
    pub fn for_spans(uri: &Uri) -> Self {
        match uri.path() {
            path if path.ends_with(zipkin::SPANS_PATH) => Self::Zipkin,
            "/" if uri.port_u16() == Some(zipkin::PORT) => Self::Zipkin,
            _ => Self::for_otlp(uri),
        }
    }

    pub(super) fn for_otlp(uri: &Uri) -> Self {
        if uri.path() == "/" {
            Self::OtlpGrpc
        } else {
            Self::OtlpHttp
        }
    }
}

/// Reads `OTEL_EXPORTER_OTLP_LOGS_<name>`, or else the variable for all signals.
pub(super) fn read_log_variable(variable: impl Fn(&str) -> Option<String>, name: &str) -> Option<String> {
    let read = |signal: &str| variable(&format!("OTEL_EXPORTER_OTLP_{signal}{name}")).filter(|it| !it.is_empty());
    read("LOGS_").or_else(|| read(""))
}

/// The log collector and its credentials. An endpoint alone selects none, because it may accept only spans.
pub(super) fn read_log_collector(lookup: impl Fn(&str) -> Option<String>) -> Result<Option<(Uri, HeaderMap)>, String> {
    let variable = |name: &str| lookup(name).filter(|value| !value.is_empty());
    let is_selected = variable("OTEL_LOGS_EXPORTER").is_some_and(|list| list.split(',').any(|it| it.trim() == "otlp"));
    if !is_selected || variable("OTEL_SDK_DISABLED").as_deref() == Some("true") {
        return Ok(None);
    }
    let is_grpc = read_log_variable(variable, "PROTOCOL").as_deref() == Some("grpc");
    let path = if is_grpc { "" } else { "/v1/logs" };
    let base = variable("OTEL_EXPORTER_OTLP_ENDPOINT");
    let (name, text) = match (variable("OTEL_EXPORTER_OTLP_LOGS_ENDPOINT"), base) {
        (Some(text), _) => ("LOGS_ENDPOINT", text),
        (None, Some(base)) => ("ENDPOINT", format!("{}{path}", base.trim_end_matches('/'))),
        // The SDKs' default, localhost, would override the region's collector.
        (None, None) => return Err("OTEL_EXPORTER_OTLP_LOGS_ENDPOINT is not set".to_owned()),
    };
    let uri = parse_log_collector_uri(&text).map_err(|error| format!("OTEL_EXPORTER_OTLP_{name}: {error}"))?;
    Ok(Some((uri, parse_headers(read_log_variable(variable, "HEADERS"))?)))
}

/// Parses `OTEL_EXPORTER_OTLP_HEADERS`.
pub fn parse_headers(text: Option<String>) -> Result<HeaderMap, &'static str> {
    let header = |(name, value): (String, String)| {
        let mut value = HeaderValue::from_bytes(value.as_bytes()).ok()?;
        value.set_sensitive(true);
        Some((HeaderName::try_from(name).ok()?, value))
    };
    let headers: Option<HeaderMap> = parse_key_values(text).into_iter().map(header).collect();
    headers.ok_or("OTEL_EXPORTER_OTLP_HEADERS is not of the form name=value,name=value")
}

/// Parses comma-separated, percent-encoded pairs such as `a=b,c=d%20e`.
pub fn parse_key_values(text: Option<String>) -> Vec<(String, String)> {
    let text_of = |escaped| String::from_utf8_lossy(&percent_decode(escaped, |_| true)).into_owned();
    let pairs = text.iter().flat_map(|text| text.split(','));
    let pairs = pairs.filter_map(|pair| pair.split_once('='));
    pairs
        .map(|(key, value)| (key.trim().to_owned(), text_of(value.trim())))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn otel_variables_select_the_log_collector() {
        let read = |variables: &[(&str, &str)]| {
            read_log_collector(|name| variables.iter().find(|it| it.0 == name).map(|it| it.1.to_owned()))
        };
        let on = ("OTEL_LOGS_EXPORTER", "console, otlp");
        let base = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://c:1/");
        for (variables, expected) in [
            (&[base][..], None),
            (&[on, base, ("OTEL_SDK_DISABLED", "true")], None),
            (&[on, base], Some("http://c:1/v1/logs")),
            (
                &[on, base, ("OTEL_EXPORTER_OTLP_LOGS_PROTOCOL", "grpc")],
                Some("http://c:1/"),
            ),
            (
                &[on, base, ("OTEL_EXPORTER_OTLP_LOGS_ENDPOINT", "http://d/x")],
                Some("http://d/x"),
            ),
        ] {
            let found = read(variables).unwrap().map(|(uri, _)| uri.to_string());
            assert_eq!(found.as_deref(), expected, "{variables:?}");
        }
        assert!(read(&[on]).unwrap_err().ends_with("is not set"));
        let error = read(&[on, ("OTEL_EXPORTER_OTLP_LOGS_ENDPOINT", "c:1")]).unwrap_err();
        assert!(error.starts_with("OTEL_EXPORTER_OTLP_LOGS_ENDPOINT: "), "{error}");
    }

    #[test]
    fn header_values_need_not_be_ascii() {
        let headers = parse_headers(Some("team=Z%C3%BCrich".to_owned())).unwrap();
        assert_eq!(headers["team"], "Zürich");
    }
}
