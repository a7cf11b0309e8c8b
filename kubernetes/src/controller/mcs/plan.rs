//! Plans the Kubernetes writes that reflect all clusters' exports in this cluster. Deterministic, no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use k8s_openapi::api::{
    core::v1::{Service, ServiceSpec},
    discovery::v1::EndpointSlice,
};
use kube::core::{ApiResource, DynamicObject};
use mesh::{
    identity::system,
    model::{ExportAudience, ServiceName},
    rules::{API_VERSION, RecordSpec},
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    super::{
        condition::StatusCondition,
        objects::{CLUSTER_EXPORT, MANAGED_BY, RegistryObjectKey, RegistryObjects, SERVICE_EXPORT},
        pending_write::{KubeWriteOp, PendingKubeWrite},
    },
    address::{self, ProxyPortAllocator, imported_service_name},
    has_label,
    merge::{self, ClusterServiceExport, MergedImport, ServiceImportType},
    slices,
};
use crate::discovery::ObjectName;

/// Annotation on an import that lists its exported label and annotation keys.
const EXPORTED: &str = "isthmus.dev/exported";

/// All clusters' exports, as known to the registry.
pub(super) type ExportsByService = BTreeMap<ServiceName, Vec<ClusterServiceExport>>;

pub(super) type KubeObjectMap = BTreeMap<ObjectName, Arc<DynamicObject>>;

/// A snapshot of this cluster's objects that matter for multi-cluster services.
pub(super) struct McsClusterState {
    /// This cluster's name in the cluster set.
    pub(super) name: String,
    /// Namespaces that are not terminating.
    pub(super) namespaces: Vec<String>,
    pub(super) services: KubeObjectMap,
    pub(super) exports: KubeObjectMap,
    pub(super) imports: KubeObjectMap,
    /// EndpointSlices of headless Services.
    pub(super) pods: KubeObjectMap,
    /// EndpointSlices of imports.
    pub(super) slices: KubeObjectMap,
    pub(super) export_kind: ApiResource,
    pub(super) import_kind: ApiResource,
}

impl McsClusterState {
    /// The registry's desired objects: for each valid export, an export to all peers and a ClusterExport that describes
    /// it.
    pub(super) fn desired_objects(&self) -> RegistryObjects {
        let mut objects = RegistryObjects::new();
        for (id, export) in &self.exports {
            let (Some(service), Ok(mut export)) = (id.to_service(), self.parse_export(export)) else {
                continue;
            };
            if export.spec.kind == ServiceImportType::Headless {
                export.pods = slices::collect_ready_pods(&service, self.pods.values());
            }
            let (namespace, name) = (&*id.namespace, &*id.name);
            let key = |kind| RegistryObjectKey::new(kind, namespace, name);
            let body = json!({
                "apiVersion": API_VERSION,
                "kind": CLUSTER_EXPORT,
                "metadata": {"name": name, "namespace": namespace, "labels": {MANAGED_BY.0: MANAGED_BY.1}},
                "spec": export,
            });
            objects.insert(key(CLUSTER_EXPORT), body.into());
            let offer = RecordSpec::Export(service, ExportAudience::Everybody);
            objects.insert(key(SERVICE_EXPORT), offer.to_object().into());
        }
        objects
    }

    /// The writes needed to bring the cluster up to date.
    pub(super) fn plan_writes(&self, known: &ExportsByService, now: &str) -> Vec<PendingKubeWrite> {
        let mut writes = Vec::new();
        let imports: BTreeMap<_, _> = known
            .iter()
            .filter_map(|(service, exports)| Some((service, MergedImport::from_exports(exports.clone())?)))
            .collect();
        let mut ports = ProxyPortAllocator::from_services(self.import_services());
        let (mut addressed, mut sliced) = (BTreeSet::new(), BTreeSet::new());
        for (service, import) in &imports {
            let namespace = service.namespace().as_str();
            if self.namespaces.iter().any(|active| active == namespace) {
                self.plan_import(service, import, &mut ports, now, &mut writes);
                sliced.extend(self.plan_endpoint_slices(service, import, &known[*service], &mut writes));
                if import.spec.kind == ServiceImportType::ClusterSetIP {
                    addressed.insert(service.to_string());
                }
            }
        }
        for held in self.import_services() {
            if imported_service_name(held).is_none_or(|service| !addressed.contains(service)) {
                writes.push(PendingKubeWrite::delete(&ApiResource::erase::<Service>(&()), held));
            }
        }
        for (key, held) in &self.slices {
            if has_label(held, slices::MANAGED) && !sliced.contains(key) {
                writes.push(PendingKubeWrite::delete(&endpoint_slice_resource(), held));
            }
        }
        let import_of = |name: &ObjectName| imports.get(&name.to_service()?);
        for (key, held) in &self.imports {
            if import_of(key).is_none() && is_managed_object(held) {
                writes.push(PendingKubeWrite::delete(&self.import_kind, held));
            }
        }
        for (key, export) in &self.exports {
            let read = self.parse_export(export);
            let import = import_of(key).filter(|import| import.clusters.contains(&self.name));
            let conditions = merge::build_export_conditions(read.as_ref().map_err(|error| *error), import);
            writes.extend(plan_status_write(
                &self.export_kind,
                export,
                json!({}),
                &conditions,
                now,
            ));
        }
        writes
    }

    fn parse_export(&self, export: &DynamicObject) -> Result<ClusterServiceExport, merge::InvalidExportError> {
        let key = ObjectName::from_metadata(&export.metadata);
        let spec = self.services.get(&key).and_then(|service| parse_service_spec(service));
        merge::parse_export(&self.name, export, spec.as_ref())
    }

    /// Plans a ServiceImport, the Service that provides its IP, and its status. Each step waits until the previous one
    /// exists.
    fn plan_import(
        &self,
        service: &ServiceName,
        import: &MergedImport,
        ports: &mut ProxyPortAllocator,
        now: &str,
        writes: &mut Vec<PendingKubeWrite>,
    ) {
        let (namespace, name) = (service.namespace().as_str(), service.name());
        let held = self.imports.get(&ObjectName::from_service(service));
        if held.is_some_and(|held| !is_managed_object(held)) {
            // The import belongs to another MCS implementation.
            return;
        }
        let address = ObjectName::new(system::NAMESPACE, &address::derive_cluster_ip_service_name(service));
        let address = self.services.get(&address).filter(|object| is_managed_object(object));
        let own = address.and_then(|object| parse_service_spec(object));

        let mut object = build_service_import(import, namespace, name, own.as_ref());
        let is_same = |held: &Arc<DynamicObject>| {
            held.data["spec"] == object["spec"]
                && contains_all_entries(&held.metadata.labels, &object["metadata"]["labels"])
                && contains_all_entries(&held.metadata.annotations, &object["metadata"]["annotations"])
        };
        if !held.is_some_and(is_same) {
            object["apiVersion"] = self.import_kind.api_version.as_str().into();
            writes.push(PendingKubeWrite::apply(&self.import_kind, object));
        }
        let Some(held) = held else { return };
        let mut has_ports = true;
        if import.spec.kind == ServiceImportType::ClusterSetIP {
            let exported = self.services.get(&ObjectName::from_service(service));
            let exported = exported.filter(|_| import.clusters.contains(&self.name));
            let wanted = address::build_import_service(service, import, exported, own.as_ref(), ports);
            let is_same = |wanted: &Value| {
                address.is_some_and(|held| {
                    contains_all_entries(&held.metadata.annotations, &wanted["metadata"]["annotations"])
                }) && own
                    .as_ref()
                    .is_some_and(|held| address::is_service_up_to_date(held, wanted))
            };
            has_ports = wanted.is_some();
            if let Some(wanted) = wanted.filter(|wanted| !is_same(wanted)) {
                writes.push(PendingKubeWrite::apply(&ApiResource::erase::<Service>(&()), wanted));
            }
        }
        let pending = |text| StatusCondition::new("Ready", false, "Pending", text);
        let ready = if import.spec.kind == ServiceImportType::Headless || own.is_some() {
            StatusCondition::new("Ready", true, "Ready", "the service is reachable")
        } else if has_ports {
            pending("the service has no address in this cluster yet")
        } else {
            pending("this namespace has reached its limit of 1000 imported ports")
        };
        let clusters: Vec<_> = import.clusters.iter().map(|name| json!({"cluster": name})).collect();
        let status = json!({"clusters": clusters, "endpointSliceObjects": "Present"});
        writes.extend(plan_status_write(&self.import_kind, held, status, &[ready], now));
    }

    /// Plans an import's EndpointSlices and returns their names.
    fn plan_endpoint_slices(
        &self,
        service: &ServiceName,
        import: &MergedImport,
        exports: &[ClusterServiceExport],
        writes: &mut Vec<PendingKubeWrite>,
    ) -> Vec<ObjectName> {
        let namespace = service.namespace().as_str();
        let held = self.imports.get(&ObjectName::from_service(service));
        let Some(held) = held.filter(|held| is_managed_object(held) && held.metadata.uid.is_some()) else {
            return Vec::new();
        };
        let addresses = Vec::<String>::deserialize(&held.data["spec"]["ips"]).unwrap_or_default();
        if import.spec.kind == ServiceImportType::ClusterSetIP && addresses.is_empty() {
            return Vec::new();
        }
        let mut names = Vec::new();
        for mut slice in slices::build_endpoint_slices(service, exports, &addresses, &import.spec.ports) {
            let name = slice["metadata"]["name"].as_str().unwrap_or_default();
            let (key, uid) = (ObjectName::new(namespace, name), &held.metadata.uid);
            let existing = self.slices.get(&key);
            if !existing.is_some_and(|existing| slices::is_slice_up_to_date(existing, &slice)) {
                slice["metadata"]["ownerReferences"] = json!([{
                    "apiVersion": self.import_kind.api_version, "kind": self.import_kind.kind, "name": service.name(), "uid": uid,
                }]);
                writes.push(PendingKubeWrite::apply(&endpoint_slice_resource(), slice));
            }
            names.push(key);
        }
        names
    }

    /// The Services that provide imports' cluster IPs.
    fn import_services(&self) -> impl Iterator<Item = &Arc<DynamicObject>> {
        let services = self.services.values().filter(|service| is_managed_object(service));
        services.filter(|service| service.metadata.namespace.as_deref() == Some(system::NAMESPACE))
    }
}

/// Plans a patch of the object's status; `None` if it is already up to date.
fn plan_status_write(
    kind: &ApiResource,
    held: &DynamicObject,
    mut status: Value,
    conditions: &[StatusCondition],
    now: &str,
) -> Option<PendingKubeWrite> {
    let old = &held.data["status"];
    let to_json = |condition: &StatusCondition| condition.to_json(&held.metadata, &old["conditions"], now);
    status["conditions"] = conditions.iter().map(to_json).collect();
    (*old != status).then(|| KubeWriteOp::Status(status).for_object(kind, held))
}

fn endpoint_slice_resource() -> ApiResource {
    ApiResource::erase::<EndpointSlice>(&())
}

fn parse_service_spec(service: &DynamicObject) -> Option<ServiceSpec> {
    ServiceSpec::deserialize(&service.data["spec"]).ok()
}

fn is_managed_object(import: &DynamicObject) -> bool {
    has_label(import, MANAGED_BY)
}

/// Builds a ServiceImport, including its Service's IPs once they are assigned.
fn build_service_import(import: &MergedImport, namespace: &str, name: &str, address: Option<&ServiceSpec>) -> Value {
    let mut spec = json!(import.spec);
    if let Some(ips) = address.and_then(|address| address.cluster_ips.as_ref()) {
        spec["ips"] = json!(ips);
        spec["ipFamilies"] = json!(address.and_then(|address| address.ip_families.as_ref()));
    }
    let (mut labels, mut annotations) = (import.labels.clone(), import.annotations.clone());
    // Record the exported keys, so that removing one is detected as a change.
    let exported: Vec<_> = labels.keys().chain(annotations.keys()).map(String::as_str).collect();
    let exported = exported.join(",");
    annotations.insert(EXPORTED.to_owned(), exported);
    labels.insert(MANAGED_BY.0.to_owned(), MANAGED_BY.1.to_owned());
    json!({
        "kind": "ServiceImport",
        "metadata": {"name": name, "namespace": namespace, "labels": labels, "annotations": annotations},
        "spec": spec,
    })
}

/// Whether all wanted entries are present. Extra entries are allowed.
fn contains_all_entries(texts: &Option<BTreeMap<String, String>>, wanted: &Value) -> bool {
    let mut wanted = wanted.as_object().into_iter().flatten();
    wanted.all(|(key, text)| texts.as_ref().and_then(|texts| texts.get(key)).map(String::as_str) == text.as_str())
}
