//! Parses a pod's sidecar annotations. Invalid values are rejected, since a silently ignored limit would surface only
//! in production.

use mesh::identity::TrustDomain;
use serde_json::Value;
use tracing_subscriber::EnvFilter;

use super::{
    InjectAnnotationError,
    resources::{SidecarResources, parse_quantity},
};

/// Annotation that records the version that injected the sidecar.
pub(super) const INJECTED: &str = "isthmus.dev/injected";

const SKIP_INBOUND: &str = "isthmus.dev/skip-inbound-ports";
const CONSUL: &str = "isthmus.dev/consul";
const EUREKA: &str = "isthmus.dev/eureka";

/// Inbound ports excluded from capture.
pub(super) enum SkippedInboundPorts {
    Ports(Vec<u16>),
    All,
}

impl SkippedInboundPorts {
    /// Whether connections to a port are redirected to the proxy.
    pub(super) fn is_captured(&self, port: i64) -> bool {
        match self {
            Self::Ports(ports) => !ports.iter().any(|skipped| i64::from(*skipped) == port),
            Self::All => false,
        }
    }
}

/// The exceptions to a pod's capture rules.
pub(super) struct CaptureOptions {
    /// `isthmus.dev/skip-ports`: outbound ports that are not captured. Default none.
    pub(super) skip_ports: Vec<u16>,
    /// `isthmus.dev/skip-inbound-ports`: application ports that bypass the proxy, so the application sees the addresses
    /// of non-mesh clients; or `all`. Default none.
    pub(super) skip_inbound: SkippedInboundPorts,
}

impl CaptureOptions {
    pub(super) fn from_annotations(pod: &Value) -> Result<Self, InjectAnnotationError> {
        Ok(Self {
            skip_ports: parse_ports(pod, "isthmus.dev/skip-ports")?,
            skip_inbound: if get_annotation(pod, SKIP_INBOUND).is_some_and(|value| value == "all") {
                SkippedInboundPorts::All
            } else {
                SkippedInboundPorts::Ports(parse_ports(pod, SKIP_INBOUND)?)
            },
        })
    }
}

/// Sidecar options from a pod's annotations, with defaults.
pub(super) struct InjectOptions {
    /// `isthmus.dev/proxy-cpu`, `-memory`, `-cpu-limit`, `-memory-limit`. Default: the cluster's `sidecar.resources`.
    pub(super) resources: Value,
    /// `isthmus.dev/rate-limit-service`: whether the proxy serves Envoy's rate limit service. Default `disabled`.
    pub(super) serves_rate_limits: bool,
    pub(super) capture: CaptureOptions,
    /// `isthmus.dev/consul` or `isthmus.dev/eureka`: whether the proxy serves their APIs. Default false.
    pub(super) serves_consul: bool,
    /// `isthmus.dev/consul-<key>`: settings of `[consul]`.
    pub(super) consul_settings: Vec<(&'static str, toml::Value)>,
    /// `isthmus.dev/log`: the proxy's log filter.
    pub(super) log: Option<String>,
    /// `isthmus.dev/spiffe`: whether the containers get the Workload API and certificate files. Default `disabled`.
    pub(super) spiffe: bool,
    /// `isthmus.dev/spiffe-federates-with`: the foreign trust domains whose bundles they get. Default none.
    pub(super) federates_with: Vec<String>,
    /// `sidecar.istio.io/userVolume`: further volumes of the pod. Default none.
    pub(super) volumes: Vec<Value>,
    /// `sidecar.istio.io/userVolumeMount`: further mounts of the proxy, for the files that rules name. Default none.
    pub(super) mounts: Vec<Value>,
}

impl InjectOptions {
    pub(super) fn from_annotations(pod: &Value, defaults: &SidecarResources) -> Result<Self, InjectAnnotationError> {
        let mut resources = defaults.clone();
        for (name, request, limit) in [
            ("cpu", "isthmus.dev/proxy-cpu", "isthmus.dev/proxy-cpu-limit"),
            ("memory", "isthmus.dev/proxy-memory", "isthmus.dev/proxy-memory-limit"),
        ] {
            resources.set(name, parse_amount(pod, request)?, parse_amount(pod, limit)?);
        }
        Ok(Self {
            resources: resources.to_json(),
            serves_rate_limits: parse_switch(pod, "isthmus.dev/rate-limit-service")?,
            capture: CaptureOptions::from_annotations(pod)?,
            serves_consul: parse_switch(pod, CONSUL)? || parse_switch(pod, EUREKA)?,
            consul_settings: parse_consul_settings(pod)?,
            log: parse_log_filter(pod, "isthmus.dev/log")?,
            spiffe: parse_switch(pod, "isthmus.dev/spiffe")?,
            federates_with: parse_trust_domains(pod, "isthmus.dev/spiffe-federates-with")?,
            volumes: parse_named_objects(pod, "sidecar.istio.io/userVolume")?,
            mounts: parse_named_objects(pod, "sidecar.istio.io/userVolumeMount")?,
        })
    }
}

/// The raw value of an annotation. It may be a non-string, such as an unquoted number, which Kubernetes would reject.
pub(super) fn get_annotation<'a>(pod: &'a Value, key: &str) -> Option<&'a Value> {
    let annotations = pod.pointer("/metadata/annotations")?;
    annotations.get(key).filter(|value| !value.is_null())
}

fn parse_annotation<'a, T>(
    pod: &'a Value,
    key: &'static str,
    remedy: &'static str,
    parse: impl FnOnce(&'a str) -> Option<T>,
) -> Result<Option<T>, InjectAnnotationError> {
    let Some(value) = get_annotation(pod, key) else {
        return Ok(None);
    };
    let invalid = || InjectAnnotationError {
        key,
        value: value.as_str().map_or_else(|| value.to_string(), str::to_owned),
        remedy,
    };
    value.as_str().and_then(parse).map(Some).ok_or_else(invalid)
}

fn parse_switch(pod: &Value, key: &'static str) -> Result<bool, InjectAnnotationError> {
    let value = parse_annotation(pod, key, "write enabled or disabled", |text| {
        matches!(text, "enabled" | "disabled").then_some(text)
    })?;
    Ok(value == Some("enabled"))
}

/// Reads a JSON map from names to objects, or a list of objects with names.
fn parse_named_objects(pod: &Value, key: &'static str) -> Result<Vec<Value>, InjectAnnotationError> {
    let with_name = |(name, mut object): (String, Value)| {
        object.as_object_mut()?.entry("name").or_insert(Value::String(name));
        Some(object)
    };
    let objects =
        parse_annotation(
            pod,
            key,
            "write a JSON map from volume names to objects",
            |text| match serde_json::from_str::<Value>(text).ok()? {
                Value::Array(list) => list.iter().all(|it| it["name"].is_string()).then_some(list),
                Value::Object(map) => map.into_iter().map(with_name).collect(),
                _ => None,
            },
        )?;
    Ok(objects.unwrap_or_default())
}

fn parse_trust_domains(pod: &Value, key: &'static str) -> Result<Vec<String>, InjectAnnotationError> {
    let names = parse_annotation(
        pod,
        key,
        "write trust domains such as \"a.example,b.example\"",
        |text| {
            let parse = |name: &str| Some(TrustDomain::parse(name.trim()).ok()?.to_string());
            text.split(',').map(parse).collect::<Option<Vec<String>>>()
        },
    )?;
    Ok(names.unwrap_or_default())
}

fn parse_amount<'a>(pod: &'a Value, key: &'static str) -> Result<Option<&'a str>, InjectAnnotationError> {
    parse_annotation(pod, key, "write for example \"100m\" or \"64Mi\"", |text| {
        parse_quantity(text).is_some_and(|amount| amount > 0.0).then_some(text)
    })
}

fn parse_ports(pod: &Value, key: &'static str) -> Result<Vec<u16>, InjectAnnotationError> {
    let ports = parse_annotation(pod, key, "write port numbers such as \"25,587\"", |text| {
        let parse_port = |port: &str| port.trim().parse().ok().filter(|port| *port > 0);
        text.split(',').map(parse_port).collect::<Option<Vec<u16>>>()
    })?;
    Ok(ports.unwrap_or_default())
}

fn parse_consul_settings(pod: &Value) -> Result<Vec<(&'static str, toml::Value)>, InjectAnnotationError> {
    let addresses = parse_annotation(
        pod,
        "isthmus.dev/consul-addresses",
        "write virtual or instance",
        |text| matches!(text, "virtual" | "instance").then(|| ("consul.addresses", toml::Value::from(text))),
    )?;
    let remedy = "write addresses such as \"10.0.0.2:8600,10.0.0.3:8600\"";
    let forward = parse_annotation(pod, "isthmus.dev/consul-dns-forward", remedy, |text| {
        let servers: Vec<&str> = text.split(',').map(str::trim).collect();
        let are_valid = servers
            .iter()
            .all(|server| server.parse::<std::net::SocketAddr>().is_ok());
        are_valid.then(|| ("consul.dns_forward", toml::Value::from(servers)))
    })?;
    let failover =
        parse_switch(pod, "isthmus.dev/consul-failover")?.then(|| ("consul.failover", toml::Value::from(true)));
    let listen = parse_switch(pod, EUREKA)?.then(|| ("consul.listen", toml::Value::from("127.0.0.1:8761")));
    if listen.is_some() && parse_switch(pod, CONSUL)? {
        return Err(InjectAnnotationError {
            key: EUREKA,
            value: "enabled".to_owned(),
            remedy: "remove it; with isthmus.dev/consul, Eureka's API is at http://localhost:8500/eureka/",
        });
    }
    Ok([addresses, forward, failover, listen].into_iter().flatten().collect())
}

fn parse_log_filter(pod: &Value, key: &'static str) -> Result<Option<String>, InjectAnnotationError> {
    parse_annotation(pod, key, "write for example \"info\" or \"info,proxy=debug\"", |text| {
        let is_filter = !text.is_empty() && EnvFilter::try_new(text).is_ok();
        is_filter.then(|| text.to_owned())
    })
}
