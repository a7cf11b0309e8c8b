//! Parses the `filters` of Gateway API routes. Deterministic, no I/O.

use http::{HeaderName, HeaderValue, StatusCode};

use super::fields::{read_destination, read_header_name};
use crate::{
    model::Namespace,
    rules::{
        BasisPoints, CorsPolicy, HeaderChanges, HeaderPolicy, HttpRedirect, PathChange, RequestMirror, SpecField,
        StringMatcher, UrlRewrite,
        access::provider::read_ext_authz_options,
        gateway::ExternalAuthFilter,
        routing::fields::{self, is_reserved_header},
    },
};

/// Each filter type and the field that configures it.
const FILTER_TYPES: [(&str, &str); 8] = [
    ("RequestHeaderModifier", "requestHeaderModifier"),
    ("ResponseHeaderModifier", "responseHeaderModifier"),
    ("RequestMirror", "requestMirror"),
    ("RequestRedirect", "requestRedirect"),
    ("URLRewrite", "urlRewrite"),
    ("CORS", "cors"),
    ("ExternalAuth", "externalAuth"),
    ("ExtensionRef", "extensionRef"),
];
/// The HTTP methods that a CORS filter accepts. Route matches accept all but the leading `*`.
pub(super) const METHODS: [&str; 10] = [
    "*", "GET", "HEAD", "POST", "PUT", "DELETE", "CONNECT", "OPTIONS", "TRACE", "PATCH",
];

/// Where a list of filters appears, which determines the allowed types.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::rules) enum FilterLocation {
    /// A rule of an HTTPRoute.
    Http,
    /// A rule of a GRPCRoute.
    Grpc,
    /// A backend of an HTTPRoute or GRPCRoute.
    Backend,
}

impl FilterLocation {
    fn allows(self, kind: &str) -> bool {
        match kind {
            "RequestHeaderModifier" | "ResponseHeaderModifier" => true,
            "RequestMirror" => self != Self::Backend,
            _ => self == Self::Http,
        }
    }
}

/// A parsed list of filters.
#[derive(Debug, Default)]
pub(in crate::rules) struct RouteFilters {
    pub(in crate::rules) headers: HeaderPolicy,
    pub(in crate::rules) mirrors: Vec<RequestMirror>,
    pub(in crate::rules) redirect: Option<HttpRedirect>,
    pub(in crate::rules) rewrite: Option<UrlRewrite>,
    pub(in crate::rules) cors: Option<CorsPolicy>,
    pub(in crate::rules) external_auth: Option<ExternalAuthFilter>,
}

impl RouteFilters {
    pub(in crate::rules) fn read(list: &SpecField<'_>, own: &Namespace, location: FilterLocation) -> Self {
        let mut filters = Self::default();
        let mut seen = Vec::new();
        for field in list.items_up_to(16) {
            let Some((kind, filter)) = read_filter_type(&field) else {
                continue;
            };
            if seen.contains(&kind) && kind != "RequestMirror" {
                field.reject(format!("is a second {kind}; merge them into one"));
            }
            seen.push(kind);
            if !location.allows(kind) {
                filter.reject("is not supported here; put it into the filters of an HTTPRoute's rule");
                continue;
            }
            match kind {
                "RequestHeaderModifier" => filters.headers.request = read_header_modifier(&filter),
                "ResponseHeaderModifier" => filters.headers.response = read_header_modifier(&filter),
                "RequestMirror" => filters.mirrors.extend(read_mirror(&filter, own)),
                "RequestRedirect" => filters.redirect = Some(read_redirect(&filter)),
                "URLRewrite" => filters.rewrite = Some(read_rewrite(&filter)),
                "CORS" => filters.cors = Some(read_cors(&filter)),
                "ExternalAuth" => filters.external_auth = read_external_auth(&filter, own),
                _ => filter.reject("is not supported: isthmus has no extension filters"),
            }
        }
        if filters.redirect.is_some() && filters.rewrite.is_some() {
            list.reject("has RequestRedirect and URLRewrite; a redirected request has nothing to rewrite");
        }
        if location != FilterLocation::Backend {
            let hosts = filters.headers.request.take_host_header_values();
            if let Some(host) = UrlRewrite::read_host_header(filters.rewrite.as_ref(), &hosts, list) {
                filters.rewrite.get_or_insert_default().authority = Some(host);
            }
        }
        filters
    }
}

/// Returns a filter's type and the field that configures it.
fn read_filter_type<'a>(field: &SpecField<'a>) -> Option<(&'static str, SpecField<'a>)> {
    let name = field.get("type").required().present()?;
    let kind = name.one_of(&FILTER_TYPES.map(|(kind, _)| kind))?;
    let (_, key) = FILTER_TYPES.into_iter().find(|(other, _)| *other == kind)?;
    for (other, foreign) in FILTER_TYPES.into_iter().filter(|(other, _)| *other != kind) {
        let text = format!("belongs to the type {other}, not to {kind}");
        field.get(foreign).reject_if_present(&text);
    }
    let filter = field.get(key).required().present()?;
    Some((kind, filter))
}

fn read_header_modifier(field: &SpecField<'_>) -> HeaderChanges {
    let pairs = |field: SpecField<'_>| {
        let mut pairs: Vec<(HeaderName, HeaderValue)> = Vec::new();
        for item in field.items_up_to(16) {
            let (name, value) = (item.get("name"), item.get("value").required());
            let text = value
                .text()
                .and_then(|text| HeaderValue::from_bytes(text.as_bytes()).ok());
            if value.is_some() && text.as_ref().is_none_or(HeaderValue::is_empty) {
                value.reject("is not a valid header value");
            }
            let Some((name_read, value)) = read_modifiable_header(&name).zip(text) else {
                continue;
            };
            if pairs.iter().any(|(other, _)| *other == name_read) {
                name.reject("is listed twice; join the values with a comma");
            }
            pairs.push((name_read, value));
        }
        pairs
    };
    let removed = field.get("remove").items_up_to(16);
    HeaderChanges {
        remove: removed.iter().filter_map(read_modifiable_header).collect(),
        set: pairs(field.get("set")),
        add: pairs(field.get("add")),
        // The Gateway API has no variables.
        computed: Vec::new(),
    }
}

fn read_modifiable_header(field: &SpecField<'_>) -> Option<HeaderName> {
    let name = read_header_name(field)?;
    if is_reserved_header(&name) {
        field.reject("is not a header that rules may change");
    }
    Some(name)
}

fn read_mirror(field: &SpecField<'_>, own: &Namespace) -> Option<RequestMirror> {
    let (percent, fraction) = (field.get("percent"), field.get("fraction"));
    fraction.reject_if_combined(&percent);
    let part = match fraction.present() {
        Some(fraction) => {
            let most = i32::MAX.unsigned_abs();
            let whole = fraction.get("denominator").integer_in(1..=most).unwrap_or(100);
            let part = fraction.get("numerator").required().integer_in(0..=whole)?;
            BasisPoints((u64::from(part) * 10_000 / u64::from(whole)) as u32)
        }
        None => BasisPoints(percent.integer_in(0..=100).unwrap_or(100) * 100),
    };
    Some(RequestMirror {
        to: read_destination(&field.get("backendRef").required(), own)?,
        percent: part,
    })
}

fn read_external_auth(field: &SpecField<'_>, own: &Namespace) -> Option<ExternalAuthFilter> {
    field.get("protocol").reject_if_absent("is missing; write GRPC or HTTP");
    // Not OPA: an older ingress would keep the route's last version, which may have no filter.
    let options = read_ext_authz_options(field, &["GRPC", "HTTP"], u16::MAX.into());
    let backend = read_destination(&field.get("backendRef").required(), own)?;
    Some(ExternalAuthFilter::new(backend, options))
}

fn read_redirect(field: &SpecField<'_>) -> HttpRedirect {
    let scheme = field.get("scheme");
    let code = field.get("statusCode");
    let status = code.integer::<u16>().unwrap_or(302);
    if ![301, 302, 303, 307, 308].contains(&status) {
        code.reject(format!("{status} is not one of 301, 302, 303, 307, 308"));
    }
    HttpRedirect {
        status: StatusCode::from_u16(status).unwrap_or(StatusCode::FOUND),
        scheme: fields::read_scheme(&scheme),
        host: read_hostname(&field.get("hostname")),
        port: field.get("port").port(),
        keeps_port: false,
        path: read_path(&field.get("path")),
    }
}

fn read_rewrite(field: &SpecField<'_>) -> UrlRewrite {
    UrlRewrite {
        path: read_path(&field.get("path")),
        authority: read_hostname(&field.get("hostname")),
    }
}

fn read_hostname(field: &SpecField<'_>) -> Option<Box<str>> {
    let text = field.text()?;
    let is_good = |label: &str| Namespace::parse(label).is_ok();
    if text.len() > 253 || !text.split('.').all(is_good) {
        field.reject("is not a lower-case host name without a port");
    }
    Some(text.into())
}

fn read_path(field: &SpecField<'_>) -> Option<PathChange> {
    if !field.is_some() {
        return None;
    }
    let kind = field.get("type").required();
    let (key, other, change): (_, _, fn(_) -> _) = match kind.one_of(&["ReplaceFullPath", "ReplacePrefixMatch"])? {
        "ReplaceFullPath" => ("replaceFullPath", "replacePrefixMatch", PathChange::Whole),
        _ => ("replacePrefixMatch", "replaceFullPath", PathChange::Segments),
    };
    let other = field.get(other);
    other.reject_if_present(&format!("does not belong to this type; write {key}"));
    let value = field.get(key).required();
    // Add the leading slash if it is missing.
    let text = format!("/{}", fields::read_path(&value, "/")?.trim_start_matches('/'));
    Some(change(text.into()))
}

fn read_cors(field: &SpecField<'_>) -> CorsPolicy {
    const MIXED_WILDCARD: &str = "combines * with other values; use * alone to allow all";
    let credentials = field.get("allowCredentials").flag();
    let list = |key: &str, max: usize| {
        let list = field.get(key);
        let texts: Vec<_> = list.items_up_to(max).iter().filter_map(SpecField::text).collect();
        if texts.contains(&"*") && texts.len() > 1 {
            list.reject(MIXED_WILDCARD);
        }
        // For methods and request headers, the proxy repeats what the preflight asks for.
        if texts == ["*"] && credentials && key == "exposeHeaders" {
            list.warn_keep_checking(
                "is read by browsers as the name * where allowCredentials is true; write all names",
            );
        }
        let value = HeaderValue::from_bytes(texts.join(",").as_bytes()).ok();
        value.filter(|value| !value.is_empty())
    };
    for method in field.get("allowMethods").items() {
        // Ignore the result: `one_of` records an error for an invalid method.
        let _ = method.one_of(&METHODS);
    }
    let origins = field.get("allowOrigins").items_up_to(64);
    if origins.len() > 1 && origins.iter().any(|origin| origin.text() == Some("*")) {
        field.get("allowOrigins").reject(MIXED_WILDCARD);
    }
    CorsPolicy {
        origins: origins.iter().filter_map(read_origin).collect(),
        methods: list("allowMethods", 9),
        headers: list("allowHeaders", 64),
        expose: list("exposeHeaders", 64),
        max_age: Some(field.get("maxAge").integer_in(1..=i32::MAX).unwrap_or(5).into()),
        credentials,
    }
}

/// Parses a CORS origin: `*`, `https://example.com` or `https://*.example.com`, with an optional port.
fn read_origin(field: &SpecField<'_>) -> Option<StringMatcher> {
    let text = field.text()?;
    if text == "*" {
        return Some(StringMatcher::present());
    }
    let host = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
    if !host.is_some_and(is_origin_host) {
        return field.reject_as_none(format!(
            "{text:?} is not an origin; write for example https://example.com or https://*.example.com"
        ));
    }
    if !text.contains('*') {
        return Some(StringMatcher::exact(text));
    }
    StringMatcher::regex(&regex::escape(text).replace(r"\*", "[^/]+")).ok()
}

fn is_origin_host(text: &str) -> bool {
    let (host, port) = text.split_once(':').unwrap_or((text, "80"));
    let labels = host.strip_prefix("*.").unwrap_or(host);
    let is_label =
        |label: &str| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    port.parse::<u16>().is_ok() && (host == "*" || labels.split('.').all(is_label))
}
