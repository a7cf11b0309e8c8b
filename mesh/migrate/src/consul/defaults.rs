//! Converts service defaults, proxy defaults and the mesh entry. Deterministic, no I/O.

use serde_json::{Value, json};

use super::{
    entries::{ConfigEntries, ConfigEntry, read_namespace},
    extensions::{self, find_denying_extensions},
    rate_limits,
    resolver::read_duration,
};
use crate::{
    names::ROOT_NAMESPACE,
    output::{Output, match_labels},
    source::Field,
};

/// Fields of both kinds of defaults that configure a proxy, and what to do instead.
const PROXY_SETTINGS: [(&str, &str); 10] = [
    (
        "mode",
        "is left out: pods capture their traffic, and machines use `isthmus capture` or [[upstream]]",
    ),
    (
        "transparentProxy",
        "is left out: capture has its own ports, and pod addresses can be called",
    ),
    (
        "meshGateway",
        "is left out: calls go straight to the gateway of the other cluster",
    ),
    (
        "expose",
        "is left out: probes need no exception; allow other paths in an AuthorizationPolicy",
    ),
    ("maxInboundConnections", "is left out; set it in [inbound] of the proxy"),
    ("localConnectTimeoutMs", "is left out; set it in [inbound] of the proxy"),
    (
        "localRequestTimeoutMs",
        "is left out; set a timeout in a VirtualService",
    ),
    ("balanceInboundConnections", "is not configurable"),
    ("failoverPolicy", "is left out; set order in a FailoverPolicy"),
    ("prioritizeByLocality", "is always on"),
];
const PROTOCOL_NOTE: &str = "must be declared on each port, by a Service's appProtocol or in [[service]]";

/// Reads what both kinds of defaults have. Returns the mode for a PeerAuthentication.
fn read_shared_fields(body: &Field<'_>) -> Option<String> {
    for (key, text) in PROXY_SETTINGS {
        body.get(key).note_if_nonzero(text);
    }

    let field = body.get("mutualTLSMode");
    let mode = field.nonempty_text()?;
    if mode == "permissive" {
        field.note("callers outside the mesh do not bypass intentions; allow them with notPrincipals: [\"*\"]");
    }
    Some(mode.to_uppercase())
}

pub(super) fn convert_proxy(body: &Field<'_>, output: &mut Output) {
    for extension in find_denying_extensions(body) {
        output.withhold(
            &extension,
            "may deny requests; replace it with an ExternalAuthorization",
        );
    }
    if let Some(mode) = read_shared_fields(body) {
        add_default(output, body, "PeerAuthentication", json!({"mtls": {"mode": mode}}));
    }
    for (key, setting) in body.get("config").entries() {
        setting.note_if_present(if key == "protocol" {
            PROTOCOL_NOTE
        } else {
            "is left out: it configures Envoy"
        });
    }
    if let Some(logs) = body.get("accessLogs").nonzero() {
        let is_disabled = !logs.get("enabled").is_true();
        logs.note_if_present("has the proxy's own format and destination");
        add_default(
            output,
            &logs,
            "Telemetry",
            json!({"accessLogging": [{"disabled": is_disabled}]}),
        );
    }
}

fn find_egress_restriction<'a>(mesh: &Field<'a>) -> Option<Field<'a>> {
    let only_mesh = mesh.get("transparentProxy").get("meshDestinationsOnly");
    only_mesh.present().filter(|it| it.boolean() != Some(false))
}

pub(super) fn restricts_egress(entries: &ConfigEntries<'_>) -> bool {
    entries
        .all
        .iter()
        .any(|it| it.kind == "mesh" && find_egress_restriction(&it.body).is_some())
}

pub(super) fn convert_mesh(body: &Field<'_>, output: &mut Output) {
    if let Some(only_mesh) = find_egress_restriction(body) {
        add_default(output, &only_mesh, "EgressPolicy", json!({"default": "deny"}));
    }
    body.ignore_keys(&["allowEnablingPermissiveMutualTLS", "validateClusters"]);
    body.get("peering")
        .note_if_nonzero("is left out: registries connect to each other directly");
    body.get("tls").note_if_nonzero("is not configurable between proxies");
    body.get("http")
        .note_if_nonzero("is not configurable: proxies normalize paths and set x-forwarded-client-cert");
}

pub(super) fn convert_service(entries: &ConfigEntries<'_>, entry: &ConfigEntry<'_>, output: &mut Output) {
    let body = &entry.body;
    let mode = read_shared_fields(body);
    let Some(service) = &entry.service else {
        return body.ignore();
    };
    if let Some(mode) = mode {
        let spec = json!({"selector": match_labels(&entries.selector(body, service)), "mtls": {"mode": mode}});
        output.add(body, "PeerAuthentication", &service.namespace, &service.name, spec);
    }
    body.get("protocol").note_if_nonzero(PROTOCOL_NOTE);
    if let Some(field) = body.get("externalSNI").nonzero() {
        field.error("is not converted; write a ServiceEntry, and a DestinationRule with tls");
    }
    extensions::convert(entries, body, service, output);
    let upstreams = body.get("upstreamConfig");
    let defaults = upstreams.get("defaults");
    defaults.note_if_nonzero("applies only to the upstreams in overrides; write a DestinationRule for each other one");
    for upstream in upstreams.get("overrides").items() {
        let mut policy = Value::Null;
        read_upstream(&defaults, &mut policy);
        read_upstream(&upstream, &mut policy);
        let target = entries.resolve(&upstream.get("name"), read_namespace(&upstream), entry.namespace);
        if let Some(target) = target.filter(|_| !policy.is_null())
            && entries.require_meshed(&upstream, &target).is_some()
        {
            upstream.note(format!("applies to every caller of {target}"));
            output.destination_rule(&upstream, &target, json!({"trafficPolicy": policy}));
        }
    }
    if let Some(limits) = body.get("rateLimits").get("instanceLevel").nonzero()
        && entries.require_meshed(&limits, service).is_some()
    {
        rate_limits::convert(entries, service, &limits, output);
    }
}

fn read_upstream(upstream: &Field<'_>, policy: &mut Value) {
    for key in ["protocol", "meshGateway", "balanceOutboundConnections"] {
        upstream.get(key).note_if_nonzero("is left out: a caller cannot set it");
    }
    let read_count = |field: Field<'_>| field.integer().filter(|count| *count > 0);
    if let Some(millis) = read_count(upstream.get("connectTimeoutMs")) {
        policy["connectionPool"]["tcp"]["connectTimeout"] = json!(format!("{millis}ms"));
    }
    for (key, block, ours) in [
        ("maxConnections", "tcp", "maxConnections"),
        ("maxPendingRequests", "http", "http1MaxPendingRequests"),
        ("maxConcurrentRequests", "http", "http2MaxRequests"),
    ] {
        if let Some(count) = read_count(upstream.get("limits").get(key)) {
            policy["connectionPool"][block][ours] = json!(count);
        }
    }
    if let Some(check) = upstream.get("passiveHealthCheck").nonzero() {
        check.get("enforcingConsecutive5xx").note_if_present("is always 100");
        policy["outlierDetection"] = json!({
            "consecutive5xxErrors": read_count(check.get("maxFailures")).unwrap_or(5),
            "interval": read_duration(&check.get("interval")),
            "baseEjectionTime": read_duration(&check.get("baseEjectionTime")),
            "maxEjectionPercent": check.get("maxEjectionPercent").integer(),
        });
    }
}

/// Adds an object that applies to the whole region.
fn add_default(output: &mut Output, origin: &Field<'_>, kind: &'static str, spec: Value) {
    output.add(origin, kind, ROOT_NAMESPACE, "consul", spec);
}
