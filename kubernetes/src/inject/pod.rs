//! Derives proxy configuration from a pod: its labels, named ports and readiness checks.

use std::collections::BTreeMap;

use http::uri::PathAndQuery;
use mesh::model::NODE_LABEL;
use serde_json::{Value, json};
use toml::Table;

use super::{PROXY, READY_PORT};
use crate::pod::{get_json_array, iter_spec_list};

/// Regular containers and native sidecars, which Kubernetes uses for ports and readiness.
fn long_running_containers(pod: &Value) -> impl Iterator<Item = &Value> {
    let sidecars = iter_spec_list(pod, "initContainers").filter(|container| container["restartPolicy"] == "Always");
    iter_spec_list(pod, "containers").chain(sidecars)
}

/// The `workload.*` configuration values for a pod.
pub(super) fn derive_workload_config(pod: &Value) -> impl Iterator<Item = (&'static str, toml::Value)> {
    let table = |table: Table| (!table.is_empty()).then_some(toml::Value::Table(table));
    let ready: Vec<_> = long_running_containers(pod)
        .filter_map(derive_readiness_check)
        .collect();
    let settings = [
        // StatefulSet pods have a hostname, by which clients address them.
        ("workload.hostname", pod["spec"]["hostname"].as_str().map(Into::into)),
        ("workload.labels", table(collect_pod_labels(pod))),
        ("workload.ports", table(collect_named_ports(pod))),
        ("workload.ready", (!ready.is_empty()).then(|| ready.into())),
    ];
    settings.into_iter().filter_map(|(key, value)| Some((key, value?)))
}

fn collect_pod_labels(pod: &Value) -> Table {
    let labels = pod.pointer("/metadata/labels").and_then(Value::as_object);
    let labels = labels.into_iter().flatten();
    let labels = labels.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.into())));
    let mut labels: Table = labels.collect();
    // For `internalTrafficPolicy: Local`.
    labels.insert(NODE_LABEL.to_owned(), "$(NODE_NAME)".into());
    labels
}

fn collect_named_ports(pod: &Value) -> Table {
    let mut ports = BTreeMap::new();
    for port in long_running_containers(pod).flat_map(|container| get_json_array(container, "ports")) {
        let is_tcp = port["protocol"].as_str().is_none_or(|protocol| protocol == "TCP");
        if let (Some(name), Some(number), true) = (port["name"].as_str(), port["containerPort"].as_i64(), is_tcp) {
            // For duplicate port names, Kubernetes uses the first.
            ports.entry(name.to_owned()).or_insert(number);
        }
    }
    ports.into_iter().map(|(name, number)| (name, number.into())).collect()
}

/// JSON pointers to a container's probes and lifecycle hooks.
const PROBE_POINTERS: [&str; 5] = [
    "/startupProbe",
    "/livenessProbe",
    "/readinessProbe",
    "/lifecycle/postStart",
    "/lifecycle/preStop",
];

/// The start of the paths at which the proxy runs checks.
const CHECK_PATH_PREFIX: &str = "/application/";

/// A probe or hook rewritten to go through the proxy, because the kubelet has no mesh certificate.
pub(super) struct ProbeRewrite {
    /// The original check in the proxy's syntax: `http:8080/healthz`.
    pub(super) check: String,
    /// Path of the probe within the pod, with `/` between the segments.
    pub(super) path: String,
    /// The replacement probe or hook, which targets the proxy. `None` if the pod already has it.
    pub(super) replacement: Option<Value>,
}

/// Rewrites all network probes and hooks on captured ports. Exec probes and probes of other hosts are skipped.
pub(super) fn plan_probe_rewrites(pod: &Value, is_captured: impl Fn(i64) -> bool) -> Vec<ProbeRewrite> {
    let mut rewrites = Vec::new();
    for list in ["initContainers", "containers"] {
        let containers = iter_spec_list(pod, list).enumerate();
        for (at, container) in containers.filter(|(_, container)| container["name"] != PROXY) {
            for place in PROBE_POINTERS {
                let Some(before) = container.pointer(place) else {
                    continue;
                };
                let path = format!("spec/{list}/{at}{place}");
                if let Some(check) = find_rewritten_check(before) {
                    rewrites.push(ProbeRewrite {
                        check: check.to_owned(),
                        path,
                        replacement: None,
                    });
                } else if let Some((kind, check)) = parse_probe(container, before, &is_captured) {
                    let mut replacement = before.clone();
                    if let Some(fields) = replacement.as_object_mut() {
                        fields.remove(kind);
                    }
                    replacement["httpGet"] = json!({"path": format!("{CHECK_PATH_PREFIX}{check}"), "port": READY_PORT});
                    if let Some(headers) = before[kind].get("httpHeaders") {
                        replacement["httpGet"]["httpHeaders"] = headers.clone();
                    }
                    rewrites.push(ProbeRewrite {
                        check,
                        path,
                        replacement: Some(replacement),
                    });
                }
            }
        }
    }
    rewrites
}

/// The check of a probe that an earlier injection has rewritten, as in a copy of a pod.
fn find_rewritten_check(probe: &Value) -> Option<&str> {
    let http = Some(&probe["httpGet"]).filter(|http| http["port"] == READY_PORT)?;
    http["path"].as_str()?.strip_prefix(CHECK_PATH_PREFIX)
}

/// Returns a probe's handler field and its check in the proxy's syntax.
fn parse_probe(container: &Value, probe: &Value, is_captured: impl Fn(i64) -> bool) -> Option<(&'static str, String)> {
    let kinds = ["httpGet", "tcpSocket", "grpc"];
    let kind = kinds.into_iter().find(|kind| probe[kind].is_object())?;
    let handler = &probe[kind];
    let text = |key: &str| handler[key].as_str().unwrap_or_default();
    let port = resolve_probe_port(container, handler).filter(|port| text("host").is_empty() && is_captured(*port))?;
    let path = escape_probe_path(text("path").trim_start_matches('/'));
    let check = match kind {
        "httpGet" if text("scheme").eq_ignore_ascii_case("https") => format!("https:{port}/{path}"),
        "httpGet" => format!("http:{port}/{path}"),
        "grpc" => format!("grpc:{port}/{}", text("service")),
        _ => format!("tcp:{port}"),
    };
    Some((kind, check))
}

/// Percent-encodes a path as Kubernetes does, dropping any `#` fragment.
fn escape_probe_path(path: &str) -> String {
    let path = path.split('#').next().unwrap_or_default();
    let mut text = String::new();
    for (at, byte) in path.bytes().enumerate() {
        let digits = path.as_bytes().get(at + 1..at + 3);
        let is_code = digits.is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit));
        match byte {
            b'%' if !is_code => text.push_str("%25"),
            b'!'..=b'~' if !b"\"<>\\^`{|}".contains(&byte) => text.push(byte.into()),
            other => text.push_str(&format!("%{other:02X}")),
        }
    }
    text
}

/// Returns `None` for an exec probe, which can run only inside its container.
fn derive_readiness_check(container: &Value) -> Option<String> {
    let probe = &container["readinessProbe"];
    if probe["tcpSocket"].is_object() {
        return Some(format!("tcp:{}", resolve_probe_port(container, &probe["tcpSocket"])?));
    }
    if probe["grpc"].is_object() {
        let port = resolve_probe_port(container, &probe["grpc"])?;
        return Some(match probe["grpc"]["service"].as_str() {
            None | Some("") => format!("grpc:{port}"),
            Some(service) => format!("grpc:{port}/{service}"),
        });
    }
    let http = probe["httpGet"].as_object()?;
    let text = |key: &str| http.get(key).and_then(Value::as_str).unwrap_or_default();
    // A probe of another host does not reflect this pod's readiness.
    if !text("host").is_empty() {
        return None;
    }
    let port = resolve_probe_port(container, &probe["httpGet"])?;
    let path = format!("/{}", text("path").trim_start_matches('/'));
    // The proxy checks over plain HTTP without headers, so fall back to TCP if the probe needs either.
    let has_headers = !get_json_array(&probe["httpGet"], "httpHeaders").is_empty();
    let is_plain = !text("scheme").eq_ignore_ascii_case("https") && !has_headers;
    Some(if is_plain && path.parse::<PathAndQuery>().is_ok() {
        format!("http:{port}{path}")
    } else {
        format!("tcp:{port}")
    })
}

/// The port of a probe: a number, or the name of one of its container's ports.
fn resolve_probe_port(container: &Value, handler: &Value) -> Option<i64> {
    let port = &handler["port"];
    let named = || {
        let name = port.as_str()?;
        let ports = get_json_array(container, "ports").iter();
        let mut named = ports.filter(|port| port["name"] == name);
        let found = named.find_map(|port| port["containerPort"].as_i64());
        found.or_else(|| name.parse().ok())
    };
    port.as_i64().or_else(named)
}
