//! The Service that gives an import its cluster IP. It targets the shared proxies, which use a dedicated port for each
//! imported port. Deterministic, no I/O.

use std::{collections::BTreeMap, sync::Arc};

use k8s_openapi::{
    Resource,
    api::core::v1::{Service, ServicePort, ServiceSpec},
    apimachinery::pkg::util::intstr::IntOrString,
};
use kube::core::DynamicObject;
use mesh::{identity::system, model::ServiceName};
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::{
    super::objects::{MANAGED_BY, hash_text},
    merge::MergedImport,
};
use crate::shared::{IMPORT_LABEL, SELECTOR, SERVICE};

/// Port range of the shared proxies, below Linux's ephemeral range.
const PORTS: std::ops::Range<u16> = 20_000..32_000;

/// Maximum shared proxy ports per namespace, so that one namespace cannot exhaust the range.
const PORTS_PER_NAMESPACE_MAX: usize = 1_000;

/// Shared proxy ports assigned to imports, each with its owning namespace.
#[derive(Default)]
pub(super) struct ProxyPortAllocator(BTreeMap<u16, String>);

impl ProxyPortAllocator {
    /// Collects the ports that existing import Services use.
    pub(super) fn from_services<'a>(services: impl Iterator<Item = &'a Arc<DynamicObject>>) -> Self {
        let mut taken = BTreeMap::new();
        for service in services {
            let namespace = imported_service_name(service).and_then(|name| Some(name.split_once('.')?.1));
            let spec = ServiceSpec::deserialize(&service.data["spec"]).unwrap_or_default();
            let ports = spec.ports.iter().flatten().filter_map(proxy_target_port);
            taken.extend(ports.map(|port| (port, namespace.unwrap_or_default().to_owned())));
        }
        Self(taken)
    }

    /// Allocates a port, or returns `None` if the range or the namespace's quota is exhausted. The search starts at a
    /// hash of the name, so a freed port is unlikely to be reused while a stale proxy still routes it to the old
    /// import.
    fn allocate(&mut self, service: &ServiceName) -> Option<u16> {
        let digest = Sha256::digest(service.to_string());
        let first = usize::from(u16::from_be_bytes([digest[0], digest[1]])) % PORTS.len();
        let mut ports = PORTS.cycle().skip(first).take(PORTS.len());
        let namespace = service.namespace().as_str();
        let own = self.0.values().filter(|owner| *owner == namespace);
        let free = ports
            .find(|port| !self.0.contains_key(port))
            .filter(|_| own.count() < PORTS_PER_NAMESPACE_MAX)?;
        self.0.insert(free, namespace.to_owned());
        Some(free)
    }
}

fn proxy_target_port(port: &ServicePort) -> Option<u16> {
    match port.target_port {
        Some(IntOrString::Int(target)) => u16::try_from(target).ok().filter(|target| PORTS.contains(target)),
        _ => None,
    }
}

/// The imported service that this Service fronts, such as `pay.shop`.
pub(super) fn imported_service_name(address: &DynamicObject) -> Option<&str> {
    address.metadata.annotations.as_ref()?.get(SERVICE).map(String::as_str)
}

/// Names an import's Service: the truncated service name plus a hash that distinguishes namespaces.
pub(super) fn derive_cluster_ip_service_name(service: &ServiceName) -> String {
    format!("import-{:.39}-{}", service.name(), hash_text(&service.to_string()))
}

/// Builds the desired Service, or `None` if no ports are free. Keeps the target ports of the existing Service `held`.
/// `exported` is the local Service, if this cluster exports it.
pub(super) fn build_import_service(
    service: &ServiceName,
    import: &MergedImport,
    exported: Option<&Arc<DynamicObject>>,
    held: Option<&ServiceSpec>,
    ports: &mut ProxyPortAllocator,
) -> Option<Value> {
    let held = held.and_then(|held| held.ports.as_deref()).unwrap_or_default();
    let leading = import.spec.ports.iter().map(|port| {
        let is_same = |held: &&ServicePort| held.port == port.port && held.protocol.as_deref() == Some(&port.protocol);
        let there = held.iter().find(is_same).and_then(proxy_target_port);
        let mut object = json!(port);
        object["targetPort"] = there.or_else(|| ports.allocate(service))?.into();
        Some(object)
    });
    let leading: Vec<_> = leading.collect::<Option<_>>()?;
    let selector = exported.map(|service| &service.data["spec"]["selector"]);
    let selector = selector.filter(|selector| selector.is_object()).map(Value::to_string);
    let has_both = import.spec.ip_families.len() > 1;
    Some(json!({
        "apiVersion": Service::API_VERSION,
        "kind": Service::KIND,
        "metadata": {
            "name": derive_cluster_ip_service_name(service),
            "namespace": system::NAMESPACE,
            "labels": {MANAGED_BY.0: MANAGED_BY.1, IMPORT_LABEL.0: IMPORT_LABEL.1},
            "annotations": {SERVICE: service.to_string(), SELECTOR: selector.unwrap_or_default()},
        },
        "spec": {
            "selector": {"app.kubernetes.io/name": "isthmus-shared-proxy"},
            "ports": leading,
            "ipFamilyPolicy": if has_both { "PreferDualStack" } else { "SingleStack" },
        },
    }))
}

/// Whether an existing Service matches the result of [`build_import_service`].
pub(super) fn is_service_up_to_date(held: &ServiceSpec, wanted: &Value) -> bool {
    let ports = Vec::<ServicePort>::deserialize(&wanted["spec"]["ports"]).unwrap_or_default();
    held.ports.as_ref() == Some(&ports) && held.ip_family_policy.as_deref() == wanted["spec"]["ipFamilyPolicy"].as_str()
}

#[cfg(test)]
mod tests {
    use super::{super::merge::ServiceImportType, *};

    fn build_test_import(ports: Value) -> MergedImport {
        let spec = json!({"type": "ClusterSetIP", "ports": ports});
        MergedImport {
            spec: serde_json::from_value(spec).unwrap(),
            labels: Default::default(),
            annotations: Default::default(),
            clusters: Vec::new(),
            conflicts: Vec::new(),
        }
    }

    #[test]
    fn each_imported_port_gets_a_stable_proxy_port() {
        let pay = "pay.shop".parse().unwrap();
        let web = json!({"name": "web", "protocol": "TCP", "port": 80});
        let one = build_test_import(json!([web]));
        assert_eq!(one.spec.kind, ServiceImportType::ClusterSetIP);
        let target = |made: &Value, at: usize| made["spec"]["ports"][at]["targetPort"].as_u64().unwrap();
        let mut ports = ProxyPortAllocator::default();
        let made = build_import_service(&pay, &one, None, None, &mut ports).unwrap();
        let web_target = target(&made, 0);
        assert!(PORTS.contains(&u16::try_from(web_target).unwrap()));
        let held = ServiceSpec::deserialize(&made["spec"]).unwrap();
        assert!(is_service_up_to_date(&held, &made));

        let two = build_test_import(json!([{"name": "db", "protocol": "TCP", "port": 5432}, web]));
        let made = build_import_service(&pay, &two, None, Some(&held), &mut ports).unwrap();
        assert_eq!((target(&made, 0), target(&made, 1)), (web_target + 1, web_target));
        assert!(!is_service_up_to_date(&held, &made));

        // Use up this namespace's port quota; other namespaces have their own.
        while ports.allocate(&pay).is_some() {}
        assert!(build_import_service(&pay, &one, None, None, &mut ports).is_none());
        assert!(build_import_service(&"pay.bank".parse().unwrap(), &one, None, None, &mut ports).is_some());

        let long = format!("{}.shop", "a".repeat(63)).parse().unwrap();
        assert_eq!(
            derive_cluster_ip_service_name(&long).len(),
            63,
            "as long as Kubernetes allows"
        );
    }
}
