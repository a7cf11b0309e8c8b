//! ExternalAuthorization, an Isthmus kind that defines the Envoy `ext_authz` service behind CUSTOM policies.
//! Deterministic, no I/O.

use std::time::Duration;

use http::HeaderName;

pub use crate::rules::gateway::ExternalAuthProtocol as ExtAuthzProtocol;
use crate::rules::{RouteDestination, SpecField, gateway::ExternalAuthFilter, routing::fields::read_path};

/// Default timeout. Short, because every request waits for the provider.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(1);
/// Istio's default.
const TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// Each request holds its body in memory until the provider has decided.
const FORWARDED_BODY_BYTES_MAX: u32 = 1024 * 1024;

/// An external authorization service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExtAuthzProvider {
    /// `host:port` of the service.
    pub address: Box<str>,
    /// Timeout of one check.
    pub timeout: Duration,
    /// Whether to allow requests when the service does not respond.
    pub fails_open: bool,
    pub options: ExtAuthzOptions,
}

/// What an external authorization service receives. An ExternalAuthorization has the same fields for this as the Gateway
/// API's `ExternalAuth` filter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExtAuthzOptions {
    pub protocol: ExtAuthzProtocol,
    /// For HTTP, the prefix of the request's path, without a trailing slash. See also `is_opa`.
    pub path_prefix: Box<str>,
    /// The names or patterns of the request headers to send. Empty sends all with gRPC, and only the fixed ones with HTTP.
    pub request_headers: Vec<HeaderName>,
    /// For HTTP, the response headers to copy into an allowed request. Empty copies all.
    pub response_headers: Vec<HeaderName>,
    /// The largest request body, which is sent to the service. With 0, no body is sent and any size is accepted.
    pub body_bytes_max: u32,
}

impl ExtAuthzOptions {
    /// Whether the gRPC protocol's message is posted as JSON to `path_prefix`, a rule in OPA's Data API. This is not a
    /// variant of the protocol, because that enum is released and exhaustive.
    #[doc(hidden)]
    #[must_use]
    pub fn is_opa(&self) -> bool {
        self.protocol == ExtAuthzProtocol::Grpc && !self.path_prefix.is_empty()
    }
}

impl ExternalAuthFilter {
    pub(in crate::rules) fn new(backend: RouteDestination, options: ExtAuthzOptions) -> Self {
        Self {
            backend,
            protocol: options.protocol,
            path_prefix: options.path_prefix,
            allowed_headers: options.request_headers,
            allowed_response_headers: options.response_headers,
            body_bytes_max: options.body_bytes_max as usize,
        }
    }

    /// What the filter's service receives.
    #[must_use]
    pub fn options(&self) -> ExtAuthzOptions {
        ExtAuthzOptions {
            protocol: self.protocol,
            path_prefix: self.path_prefix.clone(),
            request_headers: self.allowed_headers.clone(),
            response_headers: self.allowed_response_headers.clone(),
            body_bytes_max: self.body_bytes_max.try_into().unwrap_or(u32::MAX),
        }
    }
}

/// Parses `protocol`, `grpc`, `http` and `forwardBody`.
pub(in crate::rules) fn read_ext_authz_options(
    spec: &SpecField<'_>,
    protocols: &[&'static str],
    body_bytes_max: u32,
) -> ExtAuthzOptions {
    let (grpc, http) = (spec.get("grpc"), spec.get("http"));
    let (protocol, own) = match spec.get("protocol").one_of(protocols) {
        Some("HTTP") => {
            grpc.reject_if_present("is for protocol GRPC only");
            (ExtAuthzProtocol::Http, &http)
        }
        _ => {
            http.reject_if_present("is for protocol HTTP only");
            (ExtAuthzProtocol::Grpc, &grpc)
        }
    };
    let path = http.get("path");
    let prefix = match path.text() {
        Some(text) if !text.is_empty() && (!text.starts_with('/') || text.contains('#')) => {
            path.reject_as_none("is not a path; write for example /check")
        }
        _ => read_path(&path, ""),
    };
    let names = |list: SpecField<'_>| list.read_items(read_header_pattern);
    let size = spec.get("forwardBody").get("maxSize");
    ExtAuthzOptions {
        protocol,
        path_prefix: prefix.unwrap_or_default().trim_end_matches('/').into(),
        request_headers: names(own.get("allowedHeaders")),
        response_headers: names(http.get("allowedResponseHeaders")),
        body_bytes_max: size.integer_in(0..=body_bytes_max).unwrap_or(0),
    }
}

fn read_header_pattern(field: &SpecField<'_>) -> Option<HeaderName> {
    let pattern = field.parse::<HeaderName>()?;
    let text = pattern.as_str();
    let literal = text.strip_suffix('*').or(text.strip_prefix('*')).unwrap_or(text);
    if literal.contains('*') {
        field.warn_keep_checking("is not a valid pattern; write one * at the start or the end, as in x-*");
    }
    Some(pattern)
}

/// Returns the path of a rule in the Data API. The default is that of OPA's Envoy plugin.
fn read_opa_path(field: &SpecField<'_>) -> Box<str> {
    let rule = field.text().unwrap_or("envoy/authz/allow");
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-/".contains(&byte);
    if !rule.bytes().all(is_allowed) || rule.split('/').any(str::is_empty) {
        field.reject("is not a package and a rule, separated by slashes; write for example envoy/authz/allow");
    }
    format!("/v1/data/{rule}").into()
}

/// Parses an ExternalAuthorization's `spec`.
pub(in crate::rules) fn read_authz_provider(spec: &SpecField<'_>) -> Option<ExtAuthzProvider> {
    let (address, timeout) = (spec.get("address"), spec.get("timeout"));
    let port = |text: &str| {
        let (_, port) = text.rsplit_once(':').filter(|(host, _)| !host.is_empty())?;
        port.parse::<u16>().ok()
    };
    if address.text().and_then(port).is_none_or(|port| port == 0) {
        address.reject("is not host:port of a gRPC or HTTP service; write for example \"127.0.0.1:9191\"");
    } else if address.text().is_some_and(|text| text.contains(['/', '@', ' '])) {
        address.reject_unless_stored("has more than host:port; leave out the scheme, path and user");
    }
    let wait = timeout.duration().unwrap_or(DEFAULT_TIMEOUT);
    if wait.is_zero() || wait > TIMEOUT_MAX {
        timeout.reject("is not between 1ms and 10m");
    }
    let fails_open = spec.get("failOpen");
    if fails_open.flag() {
        fails_open.warn_keep_checking("allows every request while the service is unavailable");
    }
    let mut options = read_ext_authz_options(spec, &["GRPC", "HTTP", "OPA"], FORWARDED_BODY_BYTES_MAX);
    if spec.get("protocol").text() == Some("OPA") {
        spec.get("grpc").reject_if_present("is for protocol GRPC only");
        options.path_prefix = read_opa_path(&spec.get("opa").get("path"));
    } else {
        spec.get("opa").reject_if_present("is for protocol OPA only");
    }
    if options.body_bytes_max > 0 {
        let text = "works only at an ingress; a sidecar denies the requests that this provider must decide";
        spec.get("forwardBody").warn_keep_checking(text);
    }
    Some(ExtAuthzProvider {
        options,
        address: address.text()?.into(),
        timeout: wait,
        fails_open: fails_open.flag(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::rules::testing::assert_finding;

    #[test]
    fn provider_findings_name_the_field_and_the_fix() {
        let rule = |path: &str| json!({"protocol": "OPA", "opa": {"path": path}});
        let headers = json!({"allowedHeaders": ["x-*-id"]});
        for (mut spec, verdict, path, fix) in [
            (
                rule("/v1/data/a/allow"),
                "refused",
                "spec.opa.path",
                "envoy/authz/allow",
            ),
            (rule("data.a.allow"), "refused", "spec.opa.path", "slashes"),
            (rule(""), "refused", "spec.opa.path", "slashes"),
            (json!({"opa": {"path": "a"}}), "refused", "spec.opa", "OPA only"),
            (
                json!({"protocol": "OPA", "http": {"path": "/a"}}),
                "refused",
                "spec.http",
                "HTTP only",
            ),
            (json!({"grpc": headers}), "warned", "spec.grpc.allowedHeaders[0]", "x-*"),
        ] {
            spec["address"] = json!("127.0.0.1:8181");
            let mut object = json!({"apiVersion": "isthmus.dev/v1", "kind": "ExternalAuthorization", "spec": spec});
            object["metadata"] = json!({"name": "opa", "namespace": "shop"});
            assert_finding(&object, verdict, path, fix);
        }
    }
}
