//! Converts the `extensionProviders` of Istio's mesh configuration. Deterministic, no I/O.

use serde_json::{Value, json};

use crate::{
    input::Input,
    names::{ROOT_NAMESPACE, is_root_namespace},
    output::Output,
    report::Severity,
    source::Field,
};

/// The settings of an authorization provider that are converted.
const AUTHZ_KEYS: [&str; 8] = [
    "service",
    "port",
    "timeout",
    "failOpen",
    "pathPrefix",
    "includeRequestHeadersInCheck",
    "headersToUpstreamOnAllow",
    "includeRequestBodyInCheck",
];

pub(super) fn convert(input: &Input<'_>, origin: &Field<'_>, config: &Value, output: &mut Output) {
    let mut collectors = Vec::new();
    for (at, provider) in config["extensionProviders"]
        .as_array()
        .into_iter()
        .flatten()
        .enumerate()
    {
        let name = provider["name"].as_str().unwrap_or_default();
        for (kind, body) in provider.as_object().into_iter().flatten() {
            let path = format!("{}.extensionProviders[{at}].{kind}", origin.path);
            let report = |severity: Severity, text: &str| origin.source.record(&path, severity, text.to_owned());
            match (kind.as_str(), read_address(body)) {
                ("name", _) => {}
                ("envoyExtAuthzGrpc" | "envoyExtAuthzHttp", address) => {
                    let keys = body.as_object().into_iter().flat_map(|fields| fields.keys());
                    for key in keys.filter(|key| !AUTHZ_KEYS.contains(&key.as_str())) {
                        // Without a header that it expects, a provider may decide differently.
                        let severity = if key.ends_with("InCheck") {
                            Severity::Error
                        } else {
                            Severity::Note
                        };
                        report(severity, &format!("has {key}, which is not converted"));
                    }
                    let mut spec =
                        json!({"address": address, "timeout": body["timeout"], "failOpen": body["failOpen"]});
                    if let Some(size) = body.pointer("/includeRequestBodyInCheck/maxRequestBytes") {
                        spec["forwardBody"] = json!({"maxSize": size});
                        report(
                            Severity::Note,
                            "gets bodies only from an ingress; a sidecar denies its requests",
                        );
                    }
                    if kind == "envoyExtAuthzHttp" {
                        let (sent, copied) = (&body["includeRequestHeadersInCheck"], &body["headersToUpstreamOnAllow"]);
                        spec["protocol"] = json!("HTTP");
                        spec["http"] = json!({"path": body["pathPrefix"], "allowedHeaders": sent});
                        spec["http"]["allowedResponseHeaders"] = copied.clone();
                        if copied[0].is_null() {
                            report(Severity::Note, "copies all response headers into an allowed request");
                        } else if copied.to_string().contains('*') {
                            let text = "has a pattern in headersToUpstreamOnAllow; one such as x-* also removes the \
                                        client's matching headers, and proxies below feature level 13 ignore it";
                            report(Severity::Note, text);
                        }
                    }
                    output.add(origin, "ExternalAuthorization", ROOT_NAMESPACE, name, spec);
                }
                ("zipkin" | "opentelemetry", Some(address)) => {
                    let path = match body.get("http") {
                        Some(http) => http["path"].as_str().unwrap_or("/v1/traces"),
                        None if kind == "zipkin" => body["path"].as_str().unwrap_or("/api/v2/spans"),
                        None => "",
                    };
                    collectors.push((name, format!("http://{address}{path}")));
                    report(
                        Severity::Note,
                        "keeps only its address, and a region uses only one collector",
                    );
                }
                _ => report(Severity::Note, "has no effect; write a Telemetry"),
            }
        }
    }
    add_collector(
        input,
        origin,
        &config["defaultProviders"]["tracing"][0],
        &collectors,
        output,
    );
}

/// `service` may begin with `namespace/`, and `port` may be a string.
fn read_address(provider: &Value) -> Option<String> {
    let (host, port) = (provider["service"].as_str()?.rsplit('/').next()?, &provider["port"]);
    let port = port.as_u64().or_else(|| port.as_str()?.parse().ok())?;
    Some(format!("{host}:{port}"))
}

/// Annotates the input's region-wide Telemetry if there is one, because only one applies.
fn add_collector(
    input: &Input<'_>,
    origin: &Field<'_>,
    default: &Value,
    collectors: &[(&str, String)],
    output: &mut Output,
) {
    let existing = input.of_kind("telemetry.istio.io", "Telemetry").into_iter().find(|it| {
        let is_absent = |key: &str| it.spec().peek()[key].is_null();
        is_root_namespace(it.namespace()) && ["selector", "targetRef", "targetRefs"].into_iter().all(is_absent)
    });
    let (namespace, name, spec) = match existing {
        Some(it) => (it.namespace(), it.name(), it.spec().peek().clone()),
        None => (ROOT_NAMESPACE, "mesh-default", json!({})),
    };
    let chosen = spec.pointer("/tracing/0/providers/0/name").unwrap_or(default).as_str();
    let found = collectors.iter().find(|it| chosen.is_none_or(|name| name == it.0));
    if let Some((_, url)) = found {
        let object = output.add(origin, "Telemetry", namespace, name, spec);
        object["metadata"]["annotations"] = json!({"isthmus.dev/collector": url});
    }
}
