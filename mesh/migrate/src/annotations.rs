//! Reports what must change in Kubernetes' own objects, which are not rewritten: another mesh's labels and annotations,
//! and ports without a protocol. Deterministic, no I/O.

use crate::{detect::SourceMesh, input::Input, source::Field};

/// The advice for each space-separated name, whichever mesh's prefix it has.
const ADVICE: [(&str, &str); 11] = [
    (
        "inject istio-injection rev dataplane-mode sidecar-injection monitored-by connect-inject sidecarInjectorWebhook",
        "set the label isthmus.dev/inject to enabled or disabled",
    ),
    (
        "skip-inbound-ports inbound-port-exclusion-list excludeInboundPorts transparent-proxy-exclude-inbound-ports",
        "use isthmus.dev/skip-inbound-ports",
    ),
    (
        "skip-outbound-ports outbound-port-exclusion-list excludeOutboundPorts transparent-proxy-exclude-outbound-ports egressIgnoredPorts",
        "use isthmus.dev/skip-ports",
    ),
    (
        "proxy-cpu-request proxyCPU sidecar-proxy-cpu-request cpuRequest",
        "use isthmus.dev/proxy-cpu",
    ),
    (
        "proxy-cpu-limit proxyCPULimit sidecar-proxy-cpu-limit cpuLimit",
        "use isthmus.dev/proxy-cpu-limit",
    ),
    (
        "proxy-memory-request proxyMemory sidecar-proxy-memory-request memoryRequest",
        "use isthmus.dev/proxy-memory",
    ),
    (
        "proxy-memory-limit proxyMemoryLimit sidecar-proxy-memory-limit memoryLimit",
        "use isthmus.dev/proxy-memory-limit",
    ),
    ("proxy-log-level logLevel", "use isthmus.dev/log"),
    ("opaque-ports", "set appProtocol: tcp on these ports of the Service"),
    (
        "use-waypoint",
        "there are no waypoints, so policies must select the workloads",
    ),
    ("exportTo", "restrict callers with an AuthorizationPolicy"),
];

/// Beginnings of port names that declare a protocol.
const PROTOCOLS: [&str; 10] = [
    "http", "http2", "h2c", "https", "grpc", "tcp", "tls", "mongo", "mysql", "redis",
];

/// Runs after the converters, and skips what they have read.
pub(crate) fn report(input: &Input<'_>) {
    for (mesh, key, field) in &input.mesh_metadata {
        let is_own_kind = SourceMesh::detect(field.source.root().peek()).is_some();
        let is_bookkeeping = is_own_kind && (*mesh == SourceMesh::Istio || field.path.starts_with("metadata.labels"));
        if *mesh == SourceMesh::Cilium || is_bookkeeping {
            continue;
        }
        field.source.attribute_to(*mesh);
        let name = key.rsplit('/').next().unwrap_or_default();
        match ADVICE
            .iter()
            .find(|(names, _)| names.split(' ').any(|known| known == name))
        {
            _ if field.is_consumed() || matches!(name, "userVolume" | "userVolumeMount") => {}
            Some((_, advice)) => field.note(format!("has no effect; {advice}")),
            None => field.note("has no effect"),
        }
    }
    let guessing = [SourceMesh::Istio, SourceMesh::Linkerd, SourceMesh::Smi];
    if guessing.into_iter().any(|mesh| input.find_mention(mesh).is_some()) {
        let ports = input
            .services
            .iter()
            .flat_map(|service| service.source.spec().get("ports").items());
        for port in ports.filter(|port| !declares_protocol(port)) {
            port.note("declares no protocol, so it is opaque TCP: routes do not apply and HTTP rules allow nothing; set appProtocol");
        }
    }
}

fn declares_protocol(port: &Field<'_>) -> bool {
    let port = port.peek();
    let prefix = port["name"].as_str().and_then(|name| name.split('-').next());
    let is_implied = prefix.map_or(port["port"] == 80 || port["port"] == 8080, |prefix| {
        PROTOCOLS.contains(&prefix)
    });
    is_implied || port["appProtocol"].is_string() || port["protocol"] == "UDP"
}
