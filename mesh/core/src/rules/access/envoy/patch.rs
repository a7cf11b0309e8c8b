//! Parses the rate limit patches of an EnvoyFilter. Deterministic, no I/O.

use std::time::Duration;

use http::{HeaderName, HeaderValue};

use super::{LocalRateLimit, RateLimitFilter, RateLimitPatches, action, descriptor::DescriptorNode};
use crate::{
    phrases::ONLY_FOR_ENVOY,
    rules::{
        SpecField,
        access::{DescriptorLimit, TokenBucketSpec, limit::DescriptorKey},
    },
};

const LOCAL_RATE_LIMIT_FILTER: &str = "envoy.filters.http.local_ratelimit";
/// The shortest fill interval that Envoy accepts.
const FILL_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// Adds a patch's rate limits to `filter`. Returns false if the patch is not about rate limits.
pub(in crate::rules) fn parse_patch(patch: &SpecField<'_>, filter: &mut RateLimitFilter) -> bool {
    let (change, level) = (patch.get("patch"), patch.get("applyTo").text());
    let value = change.get("value");
    if change.get("operation").text() == Some("REMOVE") {
        return false;
    }
    let mut parsed = RateLimitPatches::default();
    match level {
        Some("HTTP_FILTER") => {
            let (kind, config) = unwrap_typed_config(value.get("typed_config"));
            let read = match kind.rsplit('.').next() {
                Some("LocalRateLimit") => read_local_limit,
                Some("RateLimit") => read_global_limit,
                _ => return false,
            };
            value.get("name").mark_all_read();
            if let Some(scope) = read_patch_scope(patch) {
                read(&config, scope, &mut parsed);
            }
        }
        Some("VIRTUAL_HOST" | "HTTP_ROUTE") => {
            let (route, configs) = (value.get("route"), value.get("typed_per_filter_config"));
            let limits = [value.get("rate_limits"), route.get("rate_limits")];
            let local = configs.get(LOCAL_RATE_LIMIT_FILTER);
            if !local.is_some() && !limits.iter().any(SpecField::is_some) {
                return false;
            }
            value.warn_other_keys(&["rate_limits", "typed_per_filter_config", "route"], ONLY_FOR_ENVOY);
            route.warn_other_keys(&["rate_limits"], ONLY_FOR_ENVOY);
            configs.warn_other_keys(&[LOCAL_RATE_LIMIT_FILTER], ONLY_FOR_ENVOY);
            let Some(scope) = read_patch_scope(patch) else {
                return true;
            };
            for list in &limits {
                parsed.rate_limits.extend(action::parse_rate_limits(list, &scope));
            }
            if local.is_some() {
                read_local_limit(&unwrap_typed_config(local).1, scope, &mut parsed);
            }
        }
        _ => return false,
    }
    let context = patch.get("match").get("context").text();
    filter.add_patch(context, parsed);
    true
}

/// Returns a typed config's type URL and content, unwrapping a `TypedStruct`.
fn unwrap_typed_config(field: SpecField<'_>) -> (&str, SpecField<'_>) {
    let text = |key| field.get(key).text().unwrap_or_default();
    match text("@type") {
        kind if kind.ends_with(".TypedStruct") => (text("type_url"), field.get("value")),
        kind => (kind, field),
    }
}

/// Parses which requests a patch applies to. Returns `None` if it applies to none.
fn read_patch_scope(patch: &SpecField<'_>) -> Option<DescriptorKey> {
    // Accept `listener` outside `match`: Istio's own example puts it here, where it has no effect.
    patch.get("listener").mark_all_read();
    let matched = patch.get("match");
    let (context, host) = (matched.get("context"), matched.get("routeConfiguration").get("vhost"));
    let (name, route) = (host.get("name"), host.get("route").get("name"));
    let host = name.text().unwrap_or_default();
    let port = host
        .strip_prefix("inbound|")
        .and_then(|rest| rest.split('|').find_map(|part| part.parse().ok()));
    if port.is_none() {
        if context.text() == Some("SIDECAR_OUTBOUND") {
            patch.warn(
                "has no effect: the server's proxy enforces rate limits; write SIDECAR_INBOUND, and select the \
                 workloads that are called",
            );
            return None;
        }
        if !host.is_empty() && !host.starts_with('*') {
            name.warn_keep_checking("is ignored: the limit applies to all hosts");
        }
    }
    if route.is_some() {
        route.warn_keep_checking("is ignored: the limit applies to all routes");
    }
    let routes = matched.get("routeConfiguration");
    let narrowing = [
        matched.get("proxy"),
        routes.get("portNumber"),
        routes.get("portName"),
        routes.get("gateway"),
        routes.get("name"),
        routes.get("vhost").get("domainName"),
    ];
    let text = "is ignored, so the limit applies more widely; write a RequestLimit";
    narrowing.iter().for_each(|field| field.warn_if_present(text));
    if matched
        .get("listener")
        .peek()
        .is_some_and(|it| !it["portNumber"].is_null())
    {
        matched.get("listener").get("portNumber").warn(text);
    }
    matched.ignore(&["proxy", "listener", "cluster", "waypoint"]);
    routes.ignore(&["portNumber", "portName", "gateway", "name"]);
    routes.get("vhost").ignore(&["domainName"]);
    routes.get("vhost").get("route").ignore(&["action"]);
    Some(port.map_or(DescriptorKey::Generic, DescriptorKey::Port))
}

fn read_global_limit(config: &SpecField<'_>, _: DescriptorKey, parsed: &mut RateLimitPatches) {
    let domain = config.get("domain").required();
    parsed.domains.extend(domain.text().map(Box::from));
    // Isthmus calls no external rate limit service, so ignore the fields that configure one.
    let of_service = [
        "rate_limit_service",
        "failure_mode_deny",
        "timeout",
        "stage",
        "request_type",
    ];
    config.skip_keys(&of_service);
    config.warn_other_keys(&[&["@type", "domain"], &of_service[..]].concat(), ONLY_FOR_ENVOY);
}

fn read_local_limit(config: &SpecField<'_>, scope: DescriptorKey, parsed: &mut RateLimitPatches) {
    const KNOWN: [&str; 10] = [
        "@type",
        "stat_prefix",
        "stage",
        "token_bucket",
        "descriptors",
        "rate_limits",
        "filter_enabled",
        "filter_enforced",
        "response_headers_to_add",
        "status",
    ];
    config.skip_keys(&KNOWN[..3]);
    config.warn_other_keys(&KNOWN, ONLY_FOR_ENVOY);
    let (bucket, descriptors) = (config.get("token_bucket"), config.get("descriptors"));
    let status = config.get("status").get("code");
    if status
        .raw()
        .is_some_and(|code| code != "TooManyRequests" && *code != 429)
    {
        status.warn_keep_checking("has no effect: the status is 429");
    }
    // A filter without buckets only enables per-route configuration.
    let is_base = !bucket.is_some() && !descriptors.is_some();
    let mut local = LocalRateLimit {
        scope,
        bucket: bucket.present().and_then(|bucket| read_bucket(&bucket)),
        nodes: Vec::new(),
        rate_limits: action::parse_rate_limits(&config.get("rate_limits"), &DescriptorKey::Generic),
    };
    for descriptor in descriptors.items() {
        let entries = descriptor.get("entries").required().read_items(read_descriptor_entry);
        if let Some(bucket) = read_bucket(&descriptor.get("token_bucket").required()) {
            insert_limit(&mut local.nodes, &entries, DescriptorLimit::PerCopy(bucket));
        }
    }
    let headers = config.get("response_headers_to_add").read_items(read_response_header);
    let parts = ["filter_enabled", "filter_enforced"].map(|key| config.get(key));
    if !is_base && parts.iter().filter(|part| !is_hundred_percent(part)).count() == 0 {
        parsed.headers.extend(headers);
        parsed.local.push(local);
    }
}

fn read_descriptor_entry<'a>(item: &SpecField<'a>) -> Option<(&'a str, Option<&'a str>)> {
    let value = item.get("value").text().filter(|value| !value.is_empty());
    Some((item.get("key").required().text()?, value))
}

fn read_bucket(field: &SpecField<'_>) -> Option<TokenBucketSpec> {
    let (fill, every) = (field.get("tokens_per_fill"), field.get("fill_interval").required());
    let most = field.get("max_tokens").required().integer_in(1..=u32::MAX);
    let time = every.duration();
    if time.is_some_and(|time| time < FILL_INTERVAL_MIN) {
        every.reject("is shorter than 50ms");
    }
    Some(TokenBucketSpec {
        most: most?,
        fill: fill.optional(|fill| fill.integer_in(1..=u32::MAX)).unwrap_or(Some(1))?,
        every: time?,
    })
}

/// Whether a runtime fraction is 100%. An absent one is 0%, as in Envoy.
fn is_hundred_percent(field: &SpecField<'_>) -> bool {
    let part = field.get("default_value");
    field.get("runtime_key").mark_all_read();
    let all = match part.get("denominator").one_of(&["HUNDRED", "TEN_THOUSAND", "MILLION"]) {
        Some("TEN_THOUSAND") => 10_000,
        Some("MILLION") => 1_000_000,
        _ => 100,
    };
    let is_whole = part.get("numerator").integer::<u32>().is_some_and(|part| part >= all);
    if !is_whole {
        field.warn_keep_checking(
            "is less than 100 percent, so nothing is limited: a limit applies to all requests or none",
        );
    }
    is_whole
}

fn read_response_header(item: &SpecField<'_>) -> Option<(HeaderName, HeaderValue)> {
    let header = item.get("header");
    item.skip_keys(&["append", "append_action"]);
    let (name, value) = (header.get("key").parse()?, header.get("value"));
    Some((
        name,
        value.ok_or_reject(HeaderValue::from_bytes(value.text()?.as_bytes()))?,
    ))
}

/// Inserts a limit into the descriptor tree at the path `entries`.
fn insert_limit(nodes: &mut Vec<DescriptorNode>, entries: &[(&str, Option<&str>)], limit: DescriptorLimit) {
    let Some(((key, value), rest)) = entries.split_first() else {
        return;
    };
    let is_same = |node: &DescriptorNode| (&*node.key, node.value.as_deref()) == (*key, *value);
    let at = nodes.iter().position(is_same).unwrap_or_else(|| {
        nodes.push(DescriptorNode {
            key: (*key).into(),
            value: value.map(Into::into),
            ..DescriptorNode::default()
        });
        nodes.len() - 1
    });
    if rest.is_empty() {
        nodes[at].limit = Some(limit);
    } else {
        insert_limit(&mut nodes[at].children, rest, limit);
    }
}
