//! Reports what behaves differently than in Istio. Its objects need no conversion. Deterministic, no I/O.

mod providers;

use mesh_core::{
    phrases::ONLY_FOR_ENVOY,
    rules::{FindingSeverity, join_field_path, parse_object},
    yaml::read_documents,
};
use serde_json::{Value, json};

use crate::{
    detect::SourceMesh,
    input::Input,
    names::ROOT_NAMESPACE,
    output::Output,
    report::Severity,
    source::{Field, Source},
};

const TRUST_DOMAINS: &str =
    "names regions as trust domains; cluster.local covers peers only after `isthmus peer same-mesh`";

/// Supported fields that behave differently: the kind, the field's key, and the difference.
const DIFFERENCES: [(&str, &str, &str); 16] = [
    (
        "VirtualService",
        "queryParams",
        "matches the decoded name and value, not the text as sent",
    ),
    (
        "VirtualService",
        "grpcStatus",
        "gives clients that do not use gRPC a 503, not a 200",
    ),
    (
        "VirtualService",
        "mirror",
        "gets the path after `rewrite`, and no body over 64 KiB",
    ),
    (
        "VirtualService",
        "mirrors",
        "get the path after `rewrite`, and no body over 64 KiB",
    ),
    (
        "VirtualService",
        "timeout",
        "ends a gRPC call with DEADLINE_EXCEEDED, not UNAVAILABLE",
    ),
    (
        "DestinationRule",
        "maxConnections",
        "also counts each active request to an HTTP port",
    ),
    (
        "DestinationRule",
        "distribute",
        "also uses localities without a weight when the others fail",
    ),
    ("AuthorizationPolicy", "hosts", "also matches with a port"),
    (
        "AuthorizationPolicy",
        "provider",
        "needs an ExternalAuthorization of that name, or it denies",
    ),
    ("AuthorizationPolicy", "principals", TRUST_DOMAINS),
    ("AuthorizationPolicy", "notPrincipals", TRUST_DOMAINS),
    ("AuthorizationPolicy", "trustDomains", TRUST_DOMAINS),
    ("AuthorizationPolicy", "notTrustDomains", TRUST_DOMAINS),
    (
        "RequestAuthentication",
        "audiences",
        "rejects another audience with 401, not 403",
    ),
    ("Sidecar", "outboundTrafficPolicy", "blocks a request with 403, not 502"),
    (
        "Gateway",
        "selector",
        "needs an Isthmus ingress with these labels; see `isthmus ingress --help`",
    ),
];

pub(crate) fn report(input: &Input<'_>, output: &mut Output) {
    for source in input.of_mesh(SourceMesh::Istio) {
        report_object(input, source, output);
    }
    for source in input
        .of_kind("", "ConfigMap")
        .into_iter()
        .filter(|source| source.name().starts_with("istio"))
    {
        let field = source.root().get("data").get("mesh");
        let Some(text) = field.text() else { continue };
        source.attribute_to(SourceMesh::Istio);
        match read_documents(text) {
            Ok(documents) => documents
                .iter()
                .for_each(|document| report_mesh_config(input, &field, &document.value(), output)),
            Err(error) => field.error(error.to_string()),
        }
    }
    for source in input.of_kind("gateway.networking.k8s.io", "Gateway") {
        let class = source.spec().get("gatewayClassName");
        match class.text() {
            Some("istio") => class.note("is not served; change it to isthmus"),
            Some("istio-waypoint") => class.error("has no equivalent: there are no waypoints; use sidecars"),
            _ => continue,
        }
        source.attribute_to(SourceMesh::Istio);
    }
}

fn report_object(input: &Input<'_>, source: &Source, output: &mut Output) {
    let mut object = source.root().raw().clone();
    let alternative = match source.kind() {
        "WasmPlugin" | "TrafficExtension" => Some("use an ExternalAuthorization or a VirtualService"),
        "ProxyConfig" => Some("use the Helm values and the isthmus.dev/proxy-… annotations"),
        "WorkloadGroup" => Some("a machine joins with `isthmus token` and `isthmus proxy`"),
        _ => None,
    };
    if let Some(alternative) = alternative {
        return source
            .root()
            .get("kind")
            .error(format!("{} is not supported; {alternative}", source.kind()));
    }
    if object["metadata"].is_object() {
        object["metadata"]["namespace"] = source.namespace().into();
    }
    for finding in parse_object(&object).1 {
        // `lint` only warns about a filter without effect, but it may be what protects a workload.
        let is_lost = source.kind() == "EnvoyFilter" && finding.text.contains(ONLY_FOR_ENVOY);
        let is_error = is_lost || finding.verdict == FindingSeverity::Refused;
        if !finding.path.starts_with("spec.meshConfig") {
            source.record(
                &finding.path,
                if is_error { Severity::Error } else { Severity::Note },
                finding.text,
            );
        }
    }
    let values = source.spec().get("values");
    for config in [source.spec().get("meshConfig"), values.get("meshConfig")] {
        report_mesh_config(input, &config, config.peek(), output);
    }
    let root = values.get("global").get("istioNamespace");
    if root.text().is_some_and(|name| name != "istio-system") {
        root.error("has no effect; move the mesh-wide policies to isthmus-system");
    }
    report_differences(&source.spec());
}

fn report_differences(field: &Field<'_>) {
    match field.peek() {
        Value::Array(_) => field.items().iter().for_each(report_differences),
        Value::Object(_) => {
            for (key, child) in field.entries() {
                if let Some(row) = DIFFERENCES
                    .iter()
                    .find(|row| row.0 == field.source.kind() && row.1 == key)
                {
                    child.note(row.2);
                }
                report_differences(&child);
            }
        }
        Value::String(text) if text == "source.principal" || text == "source.trustDomain" => field.note(TRUST_DOMAINS),
        Value::String(text) if text.starts_with("request.auth.claims[") => {
            field.note("also matches a boolean or number by its text, so an ALLOW can admit more");
        }
        _ => {}
    }
}

/// A setting is an error if more is allowed without it.
fn report_mesh_config(input: &Input<'_>, origin: &Field<'_>, config: &Value, output: &mut Output) {
    use Severity::{Error, Note};
    providers::convert(input, origin, config, output);
    for (key, value) in config.as_object().into_iter().flatten() {
        let (severity, advice) = match key.as_str() {
            "outboundTrafficPolicy" if value["mode"] == "ALLOW_ANY" => continue,
            "rootNamespace" if value == "istio-system" => continue,
            "trustDomain" if value == "cluster.local" => continue,
            "outboundTrafficPolicy" => (Error, "write an EgressPolicy with `default: deny` in isthmus-system"),
            "rootNamespace" => (Error, "move the mesh-wide policies to isthmus-system"),
            "trustDomain" | "trustDomainAliases" => (
                Error,
                "write cluster.local in policies, or their DENY rules stop matching",
            ),
            "extensionProviders" => continue,
            "meshMTLS" if value["minProtocolVersion"] == "TLSV1_3" => {
                let object = output.add(
                    origin,
                    "PeerAuthentication",
                    ROOT_NAMESPACE,
                    "min-tls-version",
                    json!({}),
                );
                object["metadata"]["annotations"] = json!({"isthmus.dev/min-tls-version": "1.3"});
                if value.as_object().is_some_and(|fields| fields.len() == 1) {
                    continue;
                }
                (Note, "only its minProtocolVersion is converted")
            }
            "defaultProviders" => (Note, "write a Telemetry"),
            "serviceSettings" => (
                Error,
                "write a FailoverPolicy with `localOnly` for cluster-local services",
            ),
            "localityLbSetting" => (Note, "write a FailoverPolicy"),
            "defaultHttpRetryPolicy" => (Note, "set `retries` in each VirtualService"),
            "pathNormalization" => (Note, "a denial applies to every reading of an ambiguous path"),
            key if key.ends_with("ExportTo") && value[0] == "*" => continue,
            key if key.ends_with("ExportTo") => (Error, "set `exportTo` in each object"),
            key if key.starts_with("accessLog") || key == "enableTracing" => (Note, "write a Telemetry"),
            _ => (Note, "Isthmus is configured by its Helm values"),
        };
        origin.source.record(
            &join_field_path(&origin.path, key),
            severity,
            format!("has no effect; {advice}"),
        );
    }
}
