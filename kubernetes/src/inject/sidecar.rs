//! Builds the injected capture and proxy containers and their volumes.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{
    CAPTURE, InjectionConfig, PROXY, PROXY_UID, READY_PORT,
    annotations::{CaptureOptions, InjectOptions, SkippedInboundPorts},
    pod::{self, ProbeRewrite},
    spiffe,
};
use crate::{
    cluster::{AUDIENCE, TOKEN_FILE},
    pod::get_json_array,
};

const BINARY_PATH: &str = "/usr/bin/isthmus";
pub(crate) const DATA_DIR: &str = "/var/lib/isthmus";
pub(super) const DATA_VOLUME: &str = "isthmus-data";
pub(super) const TOKEN_VOLUME: &str = "isthmus-token";
/// The start of the argument that lists the checks which the proxy may run.
const CHECKS_ARGUMENT: &str = "--set=workload.asked=";
/// How long the proxy's startup probe may keep failing. Generous, because a slow proxy is waiting for the registry and
/// a restart would not help.
const START_SECONDS_MAX: u32 = 600;

/// The arguments with which the init container or the CNI agent applies the capture rules.
pub(super) fn build_capture_arguments(options: &CaptureOptions) -> Vec<String> {
    let mut args = vec!["capture".into(), "apply".into(), format!("--all-but={PROXY_UID}")];
    let list = |ports: &[u16]| ports.iter().map(u16::to_string).collect::<Vec<_>>().join(",");
    if !options.skip_ports.is_empty() {
        args.push(format!("--skip-port={}", list(&options.skip_ports)));
    }
    if let SkippedInboundPorts::Ports(ports) = &options.skip_inbound {
        args.push("--inbound=all".to_owned());
        if !ports.is_empty() {
            args.push(format!("--skip-inbound-port={}", list(ports)));
        }
    }
    args
}

/// The init container that redirects the pod's connections to the proxy.
pub(super) fn build_capture_container(options: &InjectOptions, mesh: &InjectionConfig) -> Value {
    json!({
        "name": CAPTURE,
        "image": mesh.image,
        "args": build_capture_arguments(&options.capture),
        "resources": options.resources,
        "securityContext": {
            "allowPrivilegeEscalation": false,
            "capabilities": {"drop": ["ALL"], "add": ["NET_ADMIN"]},
            "readOnlyRootFilesystem": true,
            "runAsGroup": 0,
            "runAsNonRoot": false,
            "runAsUser": 0,
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "terminationMessagePolicy": "FallbackToLogsOnError",
    })
}

/// The proxy, as a native sidecar: it starts before the application and ends after it, also in a Job.
pub(super) fn build_proxy_container(
    pod: &Value,
    probes: &[ProbeRewrite],
    options: &InjectOptions,
    mesh: &InjectionConfig,
) -> Value {
    let field = |name: &str, path: &str| json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}});
    let mut mounts = vec![
        json!({"name": DATA_VOLUME, "mountPath": DATA_DIR}),
        json!({"name": TOKEN_VOLUME, "mountPath": TOKEN_FILE.trim_end_matches("/token"), "readOnly": true}),
    ];
    mounts.extend(options.spiffe.then(spiffe::build_proxy_mount));
    mounts.extend_from_slice(&options.mounts);
    json!({
        "name": PROXY,
        "image": mesh.image,
        "restartPolicy": "Always",
        "args": build_proxy_args(pod, probes, options, mesh),
        "env": [
            field("POD_IP", "status.podIP"),
            field("POD_NAME", "metadata.name"),
            field("POD_NAMESPACE", "metadata.namespace"),
            field("SERVICE_ACCOUNT", "spec.serviceAccountName"),
            field("NODE_NAME", "spec.nodeName"),
            // Kubernetes sets this zone label on pods from 1.35 on; before that, the variable is empty.
            field("ZONE", "metadata.labels['topology.kubernetes.io/zone']"),
        ],
        // Kubernetes stops the sidecar last, but clients must learn of the drain before the application stops.
        "lifecycle": {"preStop": {"exec": {"command": [BINARY_PATH, "drain"]}}},
        // `/livez` depends on nothing but the process, and only two minutes without any response count as a hang.
        "livenessProbe": {
            "failureThreshold": 12,
            "httpGet": {"path": "/livez", "port": READY_PORT},
            "periodSeconds": 10,
            "timeoutSeconds": 10,
        },
        // Prometheus discovers the port by this name.
        "ports": [{"name": "isthmus-metrics", "containerPort": 15090}],
        // Takes a pod with a hung proxy out of its Services. Not `/ready`: a registry outage must remove no endpoints.
        "readinessProbe": {
            "failureThreshold": 3,
            "httpGet": {"path": "/livez", "port": READY_PORT},
            "periodSeconds": 5,
            "timeoutSeconds": 5,
        },
        "resources": options.resources,
        "securityContext": {
            "allowPrivilegeEscalation": false,
            "capabilities": {"drop": ["ALL"]},
            "readOnlyRootFilesystem": true,
            "runAsGroup": PROXY_UID,
            "runAsNonRoot": true,
            "runAsUser": PROXY_UID,
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "startupProbe": {
            "failureThreshold": START_SECONDS_MAX,
            "httpGet": {"path": "/ready", "port": READY_PORT},
            "periodSeconds": 1,
            "timeoutSeconds": 5,
        },
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "volumeMounts": mounts,
    })
}

/// The settings with which a sidecar or an ingress joins the mesh.
pub(crate) fn build_join_settings(mesh: &InjectionConfig) -> Vec<(&'static str, toml::Value)> {
    vec![
        ("region", mesh.region.as_str().into()),
        ("cluster", mesh.cluster.as_str().into()),
        // If `ZONE` is empty, the proxy treats the zone as unset.
        ("zone", "$(ZONE)".into()),
        ("registry", mesh.registry.clone().into()),
        ("data_dir", DATA_DIR.into()),
        ("identity.pod_token_file", TOKEN_FILE.into()),
        ("identity.trust_domain", mesh.trust_domain.as_str().into()),
        ("workload.pod", "$(POD_NAME)".into()),
    ]
}

/// Builds `proxy --set KEY=VALUE…`. Strings are quoted because a pod may be named `123`. Kubernetes expands `$(NAME)`.
fn build_proxy_args(
    pod: &Value,
    probes: &[ProbeRewrite],
    options: &InjectOptions,
    mesh: &InjectionConfig,
) -> Vec<String> {
    let text = |text: &str| toml::Value::from(text);
    let mut settings = build_join_settings(mesh);
    settings.extend([
        ("workload.namespace", text("$(POD_NAMESPACE)")),
        ("workload.service_account", text("$(SERVICE_ACCOUNT)")),
        ("workload.address", text("$(POD_IP)")),
    ]);
    settings.extend(pod::derive_workload_config(pod));
    let captures_inbound = matches!(options.capture.skip_inbound, SkippedInboundPorts::Ports(_));
    settings.extend([
        // `[::]` accepts both address families, and falls back to IPv4 on a node without IPv6.
        ("inbound.listen", text("[::]:15006")),
        ("inbound.capture", captures_inbound.into()),
        ("outbound.capture", true.into()),
        // Use the name servers from the pod's resolv.conf.
        ("dns.upstreams", text("system")),
        ("admin.ready", text("[::]:15021")),
        ("admin.metrics", text("[::]:15090")),
        // No drain delay is needed: by now the preStop hook has notified clients and the application has exited.
        ("drain.delay", text("0s")),
    ]);
    if let SkippedInboundPorts::Ports(ports) = &options.capture.skip_inbound
        && !ports.is_empty()
    {
        let ports: Vec<_> = ports.iter().copied().map(i64::from).collect();
        settings.push(("inbound.skip_ports", ports.into()));
    }
    if options.serves_rate_limits {
        settings.push(("rate_limit_service.enabled", true.into()));
    }
    if options.spiffe {
        settings.extend(spiffe::build_proxy_settings(&options.federates_with));
    }
    if options.serves_consul {
        settings.push(("consul.enabled", true.into()));
        settings.extend_from_slice(&options.consul_settings);
    }
    if mesh.cni {
        settings.push(("capture_required", true.into()));
    }
    let mut arguments = vec!["proxy".to_owned()];
    arguments.extend(options.log.iter().map(|filter| format!("--log={filter}")));
    arguments.extend(settings.iter().map(|(key, value)| format!("--set={key}={value}")));
    arguments.extend(build_checks_argument(probes));
    arguments.push(format!("--set=identity.anchors={}", mesh.roots_pem.trim()));
    arguments
}

/// Kubernetes expands `$(NAME)` in an argument but not in a probe's path, so `$` is escaped.
fn build_checks_argument(probes: &[ProbeRewrite]) -> Option<String> {
    let checks: BTreeSet<_> = probes.iter().map(|probe| probe.check.replace('$', "$$")).collect();
    let list = toml::Value::from(Vec::from_iter(checks));
    (!probes.is_empty()).then(|| format!("{CHECKS_ARGUMENT}{list}"))
}

/// The arguments of an injected proxy, with the checks of `probes` instead of its own.
pub(super) fn replace_checks_argument(proxy: &Value, probes: &[ProbeRewrite]) -> Value {
    let arguments = get_json_array(proxy, "args").iter().filter_map(Value::as_str);
    let kept = arguments.filter(|argument| !argument.starts_with(CHECKS_ARGUMENT));
    kept.map(str::to_owned).chain(build_checks_argument(probes)).collect()
}

/// A memory-backed volume does not block autoscaler eviction and keeps private keys off disk.
pub(crate) fn build_volumes(data_name: &str, token_name: &str) -> [Value; 2] {
    let token = json!({"audience": AUDIENCE, "expirationSeconds": 3600, "path": "token"});
    [
        json!({"name": data_name, "emptyDir": {"medium": "Memory"}}),
        json!({"name": token_name, "projected": {"sources": [{"serviceAccountToken": token}]}}),
    ]
}
