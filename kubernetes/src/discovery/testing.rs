//! Builds an index from JSON objects for tests.

use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice, networking::v1::NetworkPolicy};
use mesh::runtime::clock;
use serde_json::{Value, json};

pub(crate) use super::objects::WatchedPod;
use super::{DiscoveryChanges, DiscoveryIndex};

/// A running pod with a sidecar in namespace `shop`. Its UID is `uid-NAME`.
pub(crate) fn pod_json(name: &str, account: &str, address: &str, labels: Value) -> Value {
    json!({
        "metadata": {"name": name, "namespace": "shop", "uid": format!("uid-{name}"), "labels": labels},
        "spec": {"serviceAccountName": account, "initContainers": [{"name": crate::pod::PROXY}]},
        "status": {"phase": "Running", "podIP": address, "podIPs": [{"ip": address}]},
    })
}

/// A Service in namespace `shop`.
pub(crate) fn service_json(name: &str, spec: Value) -> Value {
    json!({"metadata": {"name": name, "namespace": "shop"}, "spec": spec})
}

/// An EndpointSlice in namespace `shop` whose port `http` is 8080.
pub(crate) fn slice_json(name: &str, service: &str, endpoints: &[Value]) -> Value {
    json!({
        "metadata": {"name": name, "namespace": "shop", "labels": {"kubernetes.io/service-name": service}},
        "addressType": "IPv4", "ports": [{"name": "http", "port": 8080}], "endpoints": endpoints,
    })
}

/// An endpoint that names a pod of [`pod_json`].
pub(crate) fn endpoint_json(pod: &str, address: &str, ready: bool) -> Value {
    json!({
        "addresses": [address], "conditions": {"ready": ready},
        "targetRef": {"kind": "Pod", "namespace": "shop", "name": pod, "uid": format!("uid-{pod}")},
    })
}

impl DiscoveryIndex {
    /// An index whose lists were empty.
    pub(crate) fn synced() -> Self {
        let mut index = Self::default();
        index.replace_all::<WatchedPod>(Vec::new(), clock::now());
        index.replace_all::<Service>(Vec::new(), clock::now());
        index.replace_all::<EndpointSlice>(Vec::new(), clock::now());
        index.replace_all::<NetworkPolicy>(Vec::new(), clock::now());
        index
    }

    pub(crate) fn put_pod(&mut self, pod: Value) -> DiscoveryChanges {
        self.apply(serde_json::from_value::<WatchedPod>(pod).unwrap())
    }

    pub(crate) fn delete_pod(&mut self, pod: Value) -> DiscoveryChanges {
        self.delete(&serde_json::from_value::<WatchedPod>(pod).unwrap())
    }

    pub(crate) fn put_service(&mut self, service: Value) -> DiscoveryChanges {
        self.apply(serde_json::from_value::<Service>(service).unwrap())
    }

    pub(crate) fn put_slice(&mut self, slice: Value) -> DiscoveryChanges {
        self.apply(serde_json::from_value::<EndpointSlice>(slice).unwrap())
    }
}
