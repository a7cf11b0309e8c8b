//! InferencePool, of the Gateway API Inference Extension. Its members are the endpoints of a service that is named after
//! it. Deterministic, no I/O.

use crate::{
    model::{Labels, Namespace, Protocol, ServiceName},
    rules::{ObjectMetadata, RouteDestination, RuleHost, SpecField},
};

/// Keeps the members apart from a Service that has the pool's name.
const SERVICE_SUFFIX: &str = "-inference";
/// The limit of the CRD.
const PORTS_MAX: usize = 8;

/// A parsed InferencePool.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct InferencePoolSpec {
    pub service: ServiceName,
    pub labels: Labels,
    pub ports: Vec<u16>,
    pub protocol: Protocol,
    pub picker: RouteDestination,
    /// Whether requests are load balanced as usual when the picker fails.
    pub fails_open: bool,
}

impl InferencePoolSpec {
    pub const GROUP: &'static str = "inference.networking.k8s.io";
    pub const KIND: &'static str = "InferencePool";

    /// The name of the pool that would have this service.
    pub(crate) fn name_for(service: &ServiceName) -> Option<&str> {
        service.name().strip_suffix(SERVICE_SUFFIX)
    }
}

pub(super) fn derive_pool_service(pool: &str, namespace: &Namespace) -> Result<ServiceName, &'static str> {
    ServiceName::new(&format!("{pool}{SERVICE_SUFFIX}"), namespace.clone())
        .map_err(|_| "cannot name an InferencePool; use at most 53 lower-case letters, digits and hyphens")
}

pub(in crate::rules) fn read_inference_pool(
    object: &SpecField<'_>,
    spec: &SpecField<'_>,
    own: &ObjectMetadata,
) -> Option<InferencePoolSpec> {
    let service = derive_pool_service(&own.name, &own.namespace);
    let service = object.get("metadata").get("name").ok_or_reject(service);
    let selector = spec.get("selector").get("matchLabels").required();
    let labels = selector.labels();
    selector.reject_if_empty("is empty; name a label of the model servers");
    let (targets, mut ports) = (spec.get("targetPorts").required(), Vec::new());
    targets.reject_if_empty("is empty; name the port of the model servers");
    for item in targets.items_up_to(PORTS_MAX) {
        match item.get("number").required().port() {
            Some(port) if ports.contains(&port) => item.reject("duplicates an earlier port; remove it"),
            port => ports.extend(port),
        }
    }
    let protocol = match spec.get("appProtocol").one_of(&["http", "kubernetes.io/h2c"]) {
        Some("http") => Protocol::Http,
        _ => Protocol::Http2,
    };
    let picker = spec.get("endpointPickerRef");
    for (key, only) in [("group", ""), ("kind", "Service")] {
        if picker.get(key).text().is_some_and(|text| text != only) {
            picker.get(key).reject("is not supported; the picker must be a Service");
        }
    }
    let fails_open = picker.get("failureMode").one_of(&["FailClose", "FailOpen"]) == Some("FailOpen");
    let port = picker.get("port").get("number").required().port();
    let name = picker.get("name").required();
    let host = RuleHost::Service(name.ok_or_reject(ServiceName::new(name.text()?, own.namespace.clone()))?);
    Some(InferencePoolSpec {
        service: service?,
        labels,
        ports,
        protocol,
        picker: RouteDestination {
            host,
            port,
            subset: None,
        },
        fails_open,
    })
}
