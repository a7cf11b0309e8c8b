//! The fields of pods, Services and EndpointSlices that the mesh uses. Deterministic, no I/O.

use std::{fmt, net::IpAddr, sync::Arc};

use k8s_openapi::{
    api::{
        core::v1::{Service, ServicePort},
        discovery::v1::{Endpoint, EndpointSlice},
    },
    apimachinery::pkg::util::intstr::IntOrString,
};
use kube::core::{Object, ObjectMeta};
use mesh::{
    model::{DirectTls, Labels, Protocol, ServiceAccount, ServiceName},
    rules::{TargetPort, personal_data},
};
use serde::Deserialize;

use crate::pod::PROXY;

/// Label that names an EndpointSlice's Service.
const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
/// Label of the EndpointSlices of a ServiceImport, which describe other clusters' Services.
const IMPORT_NAME_LABEL: &str = "multicluster.kubernetes.io/service-name";
/// Kubernetes' default for `sessionAffinityConfig.clientIP.timeoutSeconds`.
const AFFINITY_SECONDS_DEFAULT: u32 = 10_800;

/// The namespace and name of an object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectName {
    pub namespace: Arc<str>,
    pub name: Arc<str>,
}

impl ObjectName {
    #[must_use]
    pub fn new(namespace: &str, name: &str) -> Self {
        Self {
            namespace: namespace.into(),
            name: name.into(),
        }
    }

    pub(crate) fn from_service(service: &ServiceName) -> Self {
        Self::new(service.namespace().as_str(), service.name())
    }

    pub(crate) fn to_service(&self) -> Option<ServiceName> {
        ServiceName::new(&self.name, self.namespace.parse().ok()?).ok()
    }

    pub(crate) fn from_metadata(metadata: &ObjectMeta) -> Self {
        let namespace = metadata.namespace.as_deref().unwrap_or_default();
        Self::new(namespace, metadata.name.as_deref().unwrap_or_default())
    }
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// An object's `resourceVersion`; 0 if it is not a number.
pub(super) fn parse_resource_version(metadata: &ObjectMeta) -> u64 {
    let version = metadata.resource_version.as_deref();
    version.and_then(|version| version.parse().ok()).unwrap_or(0)
}

/// A pod as it is read from the API server. The rest of its spec and status is skipped while parsing.
pub(crate) type WatchedPod = Object<WatchedPodSpec, WatchedPodStatus>;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct WatchedPodSpec {
    service_account_name: String,
    node_name: String,
    host_network: bool,
    init_containers: Vec<WatchedContainer>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct WatchedContainer {
    name: String,
    args: Vec<String>,
}

impl WatchedContainer {
    /// Only releases without EndpointSlice reports injected this argument. Any other sidecar counts as current, because
    /// a legacy one may be called in plain text.
    fn is_legacy_sidecar(&self) -> bool {
        const LEGACY_ARGUMENT: &str = r#"--set=inbound.listen="0.0.0.0:15006""#;
        self.args.iter().any(|argument| argument == LEGACY_ARGUMENT)
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct WatchedPodStatus {
    phase: String,
    #[serde(rename = "podIP")]
    pod_ip: String,
    #[serde(rename = "podIPs")]
    pod_ips: Vec<PodAddress>,
    #[serde(rename = "hostIP")]
    host_ip: String,
    #[serde(rename = "hostIPs")]
    host_ips: Vec<PodAddress>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct PodAddress {
    ip: String,
}

/// The primary address, followed by the others of `all`.
fn parse_addresses(primary: &str, all: &[PodAddress]) -> Box<[IpAddr]> {
    let others = all
        .iter()
        .map(|address| address.ip.as_str())
        .filter(|other| *other != primary);
    std::iter::once(primary)
        .chain(others)
        .filter_map(|address| address.parse().ok())
        .collect()
}

/// A pod that has not finished.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodInfo {
    pub name: ObjectName,
    /// Distinguishes this pod from others that had its name.
    pub uid: Box<str>,
    pub account: ServiceAccount,
    pub labels: Labels,
    /// One address per IP family, the primary one first. Empty until the kubelet reports them.
    pub addresses: Box<[IpAddr]>,
    /// The addresses of the pod's node, one per IP family.
    pub node_addresses: Box<[IpAddr]>,
    /// Empty until the pod is scheduled.
    #[doc(hidden)]
    pub node: Box<str>,
    pub has_sidecar: bool,
    /// Whether the sidecar predates EndpointSlice reports, and so registers only for Services that select its pod.
    pub has_legacy_sidecar: bool,
    /// Whether `addresses` are the node's.
    pub is_host_network: bool,
    pub is_terminating: bool,
    pub resource_version: u64,
}

impl PodInfo {
    /// Returns `None` if the pod has finished or its service account is not a valid mesh name.
    pub(super) fn from_watched(pod: WatchedPod) -> Option<Self> {
        let (metadata, spec, status) = (pod.metadata, pod.spec, pod.status.unwrap_or_default());
        if matches!(status.phase.as_str(), "Succeeded" | "Failed") {
            return None;
        }
        let account = match spec.service_account_name.as_str() {
            "" => "default",
            account => account,
        };
        let sidecar = spec.init_containers.iter().find(|container| container.name == PROXY);
        Some(Self {
            name: ObjectName::from_metadata(&metadata),
            resource_version: parse_resource_version(&metadata),
            uid: metadata.uid.unwrap_or_default().into(),
            account: ServiceAccount::parse(account).ok()?,
            labels: metadata.labels.unwrap_or_default().into_iter().collect(),
            addresses: parse_addresses(&status.pod_ip, &status.pod_ips),
            node_addresses: parse_addresses(&status.host_ip, &status.host_ips),
            node: spec.node_name.into(),
            has_sidecar: sidecar.is_some(),
            has_legacy_sidecar: sidecar.is_some_and(WatchedContainer::is_legacy_sidecar),
            is_host_network: spec.host_network,
            is_terminating: metadata.deletion_timestamp.is_some(),
        })
    }
}

/// A Service of any type but `ExternalName`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceInfo {
    pub name: ObjectName,
    /// Empty if the Service's EndpointSlices are written by hand or by another controller.
    pub selector: Labels,
    pub is_headless: bool,
    /// Empty for a headless Service.
    pub cluster_ips: Box<[IpAddr]>,
    /// The TCP ports.
    pub ports: Box<[ServicePortInfo]>,
    /// The timeout of `sessionAffinity: ClientIP`, if that is set.
    pub client_ip_affinity_seconds: Option<u32>,
    /// Whether `internalTrafficPolicy` is `Local`.
    pub is_node_local: bool,
    /// Whether a label or an annotation sets the tag.
    pub has_personal_data: bool,
    /// The ordinary TLS that the annotations select for endpoints without a sidecar, or why they are invalid.
    pub direct_tls: Result<Option<DirectTls>, String>,
}

/// A TCP port of a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServicePortInfo {
    /// May be empty if the Service has only one port.
    pub name: Box<str>,
    pub number: u16,
    pub protocol: Protocol,
    pub target: TargetPort,
}

impl ServiceInfo {
    pub(super) fn from_watched(service: Service) -> Option<Self> {
        let spec = service
            .spec
            .filter(|spec| spec.type_.as_deref() != Some("ExternalName"))?;
        let timeout = spec
            .session_affinity_config
            .and_then(|config| config.client_ip?.timeout_seconds);
        let timeout = timeout.and_then(|seconds| u32::try_from(seconds).ok());
        let has_affinity = spec.session_affinity.as_deref() == Some("ClientIP");
        let annotation = |key: &str| service.metadata.annotations.as_ref()?.get(key).map(String::as_str);
        let label = |key: &str| service.metadata.labels.as_ref()?.get(key).map(String::as_str);
        let tags = [label(personal_data::KEY), annotation(personal_data::KEY)];
        let (cluster_ips, ports) = (spec.cluster_ips.iter().flatten(), spec.ports.iter().flatten());
        Some(Self {
            name: ObjectName::from_metadata(&service.metadata),
            selector: spec.selector.unwrap_or_default().into_iter().collect(),
            is_headless: spec.cluster_ip.as_deref() == Some("None"),
            cluster_ips: cluster_ips.filter_map(|address| address.parse().ok()).collect(),
            ports: ports.filter_map(read_service_port).collect(),
            client_ip_affinity_seconds: has_affinity.then(|| timeout.unwrap_or(AFFINITY_SECONDS_DEFAULT)),
            is_node_local: spec.internal_traffic_policy.as_deref() == Some("Local"),
            has_personal_data: tags.into_iter().any(personal_data::is_tagged),
            direct_tls: DirectTls::from_annotations(annotation).map_err(|error| error.to_string()),
        })
    }

    /// Whether the Service has a selector, and it matches `labels`.
    #[must_use]
    pub fn selects(&self, labels: &Labels) -> bool {
        !self.selector.is_empty() && labels.has_all(&self.selector)
    }
}

fn is_tcp(protocol: Option<&str>) -> bool {
    protocol.is_none_or(|protocol| protocol == "TCP")
}

fn read_service_port(port: &ServicePort) -> Option<ServicePortInfo> {
    let number = u16::try_from(port.port).ok()?;
    let target = match &port.target_port {
        None | Some(IntOrString::Int(0)) => TargetPort::Number(number),
        Some(IntOrString::Int(number)) => TargetPort::Number(u16::try_from(*number).ok()?),
        Some(IntOrString::String(name)) => TargetPort::Named(name.as_str().into()),
    };
    is_tcp(port.protocol.as_deref()).then(|| ServicePortInfo {
        name: port.name.as_deref().unwrap_or_default().into(),
        number,
        protocol: detect_protocol(port),
        target,
    })
}

/// Detects the protocol as Istio does: `appProtocol`, else the port name up to the first `-`. Without either, only
/// ports 80 and 8080 are HTTP, because opaque TCP always works.
fn detect_protocol(port: &ServicePort) -> Protocol {
    let prefix = |name: &str| name.split('-').next().unwrap_or_default().to_lowercase();
    let declared = port.app_protocol.as_ref().map(|declared| declared.to_lowercase());
    match declared.or_else(|| port.name.as_deref().map(prefix)).as_deref() {
        Some("http" | "kubernetes.io/ws") => Protocol::Http,
        Some("http2" | "h2c" | "kubernetes.io/h2c") => Protocol::Http2,
        Some("grpc") => Protocol::Grpc,
        None | Some("") if matches!(port.port, 80 | 8080) => Protocol::Http,
        _ => Protocol::Tcp,
    }
}

/// An EndpointSlice with IP addresses that belongs to a Service of this cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SliceInfo {
    pub name: ObjectName,
    pub service: ObjectName,
    /// The name of each TCP port of the Service, with the port that this slice's endpoints listen on.
    pub ports: Box<[(Box<str>, u16)]>,
    /// Sorted by address.
    pub endpoints: Box<[SliceEndpoint]>,
}

/// One endpoint of an EndpointSlice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SliceEndpoint {
    /// The first address, which is the only one that Kubernetes uses.
    pub address: IpAddr,
    pub conditions: EndpointConditions,
    pub hostname: Option<Box<str>>,
    pub zone: Option<Box<str>>,
    pub node: Option<Box<str>>,
    #[doc(hidden)]
    pub hinted_nodes: Box<[String]>,
    #[doc(hidden)]
    pub hinted_zones: Box<[String]>,
    /// The `targetRef`, if it is a pod.
    pub pod: Option<PodReference>,
}

/// The pod that an endpoint names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodReference {
    pub name: ObjectName,
    pub uid: Option<Box<str>>,
}

/// An endpoint's conditions, with Kubernetes' defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EndpointConditions {
    /// Always true in a Service with `publishNotReadyAddresses`.
    pub ready: bool,
    pub serving: bool,
    pub terminating: bool,
}

impl EndpointConditions {
    /// Orders conditions as kube-proxy prefers them: ready, then terminating but still serving, then all others.
    #[must_use]
    pub fn preference(self) -> (bool, bool) {
        (self.ready, self.serving && self.terminating)
    }
}

impl SliceInfo {
    pub(super) fn from_watched(slice: EndpointSlice) -> Option<Self> {
        let labels = slice.metadata.labels.as_ref()?;
        if labels.contains_key(IMPORT_NAME_LABEL) {
            return None;
        }
        let name = ObjectName::from_metadata(&slice.metadata);
        let service = ObjectName {
            namespace: Arc::clone(&name.namespace),
            name: labels.get(SERVICE_NAME_LABEL)?.as_str().into(),
        };
        let ports = slice.ports.into_iter().flatten();
        let ports = ports
            .filter(|port| is_tcp(port.protocol.as_deref()))
            .filter_map(|port| {
                let number = u16::try_from(port.port?).ok().filter(|number| *number != 0)?;
                Some((port.name.unwrap_or_default().into(), number))
            });
        let read = |endpoint| read_endpoint(endpoint, &name.namespace);
        let mut endpoints: Box<[_]> = slice.endpoints.into_iter().filter_map(read).collect();
        endpoints.sort_by_key(|endpoint| endpoint.address);
        Some(Self {
            name,
            service,
            ports: ports.collect(),
            endpoints,
        })
    }

    /// The port that the endpoints listen on for a port of the Service. Named target ports are already resolved.
    #[must_use]
    pub fn target_port(&self, port: &ServicePortInfo) -> Option<u16> {
        let found = self.ports.iter().find(|(name, _)| *name == port.name);
        found.map(|(_, number)| *number)
    }

    pub(super) fn endpoints_at(&self, address: IpAddr) -> impl Iterator<Item = &SliceEndpoint> {
        let first = self.endpoints.partition_point(|endpoint| endpoint.address < address);
        let rest = self.endpoints[first..].iter();
        rest.take_while(move |endpoint| endpoint.address == address)
    }
}

/// Returns `None` if the address is a host name.
fn read_endpoint(endpoint: Endpoint, namespace: &Arc<str>) -> Option<SliceEndpoint> {
    let conditions = endpoint.conditions.unwrap_or_default();
    let ready = conditions.ready.unwrap_or(true);
    let target = endpoint
        .target_ref
        .filter(|target| target.kind.as_deref() == Some("Pod"));
    let pod = target.and_then(|target| {
        let other = target.namespace.filter(|other| **other != **namespace);
        Some(PodReference {
            name: ObjectName {
                namespace: other.map_or_else(|| Arc::clone(namespace), Into::into),
                name: target.name?.into(),
            },
            uid: target.uid.map(Into::into),
        })
    });
    let hints = endpoint.hints.unwrap_or_default();
    Some(SliceEndpoint {
        address: endpoint.addresses.first()?.parse().ok()?,
        conditions: EndpointConditions {
            ready,
            serving: conditions.serving.unwrap_or(ready),
            terminating: conditions.terminating.unwrap_or(false),
        },
        hostname: endpoint.hostname.map(Into::into),
        zone: endpoint.zone.map(Into::into),
        node: endpoint.node_name.map(Into::into),
        hinted_nodes: hints.for_nodes.into_iter().flatten().map(|it| it.name).collect(),
        hinted_zones: hints.for_zones.into_iter().flatten().map(|it| it.name).collect(),
        pod,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn detects_port_protocol() {
        for (port, expected) in [
            (json!({"port": 1, "name": "http"}), Protocol::Http),
            (json!({"port": 1, "name": "http2-web"}), Protocol::Http2),
            (json!({"port": 1, "name": "grpc-api"}), Protocol::Grpc),
            (json!({"port": 1, "name": "https"}), Protocol::Tcp),
            (json!({"port": 80, "name": "redis"}), Protocol::Tcp),
            (
                json!({"port": 1, "name": "web", "appProtocol": "kubernetes.io/h2c"}),
                Protocol::Http2,
            ),
            (
                json!({"port": 1, "name": "http", "appProtocol": "mongo"}),
                Protocol::Tcp,
            ),
            (json!({"port": 80}), Protocol::Http),
            (json!({"port": 5432}), Protocol::Tcp),
        ] {
            let parsed = serde_json::from_value(port.clone()).unwrap();
            assert_eq!(detect_protocol(&parsed), expected, "{port}");
        }
    }
}
