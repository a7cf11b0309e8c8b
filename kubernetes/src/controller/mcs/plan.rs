//! What the cluster should show of all exports, and what has to change for that. Pure.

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
    model::{Audience, ServiceName},
    rules::{API_VERSION, Record},
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    super::{
        condition::Condition,
        due::{Change, Due},
        objects::{CLUSTER_EXPORT, MANAGED_BY, Name, Objects, SERVICE_EXPORT},
    },
    address::{self, Ports, leads_to},
    has_label,
    merge::{self, Export, Import, Kind},
    slices,
};

/// Annotation of an import: the names of the labels and annotations that were exported with it.
const EXPORTED: &str = "isthmus.dev/exported";

/// What all clusters export, as the registry knows it.
pub(super) type Known = BTreeMap<ServiceName, Vec<Export>>;
/// By namespace and name.
pub(super) type Held = BTreeMap<(String, String), Arc<DynamicObject>>;

/// What the cluster has.
pub(super) struct Cluster {
    /// Its name among all.
    pub(super) name: String,
    /// Those in which something can be made.
    pub(super) namespaces: Vec<String>,
    pub(super) services: Held,
    pub(super) exports: Held,
    pub(super) imports: Held,
    /// EndpointSlices of headless Services.
    pub(super) pods: Held,
    /// EndpointSlices of imports.
    pub(super) slices: Held,
    /// The kinds as it has them: ServiceExport, ServiceImport.
    pub(super) kinds: [ApiResource; 2],
}

impl Cluster {
    /// What the registry should have: the service is offered to all peers, and with it goes what the cluster says of it.
    pub(super) fn objects(&self) -> Objects {
        let mut objects = Objects::new();
        for ((namespace, name), export) in &self.exports {
            let (Ok(service), Ok(mut export)) = (mesh_name(namespace, name), self.read(namespace, name, export)) else {
                continue;
            };
            if export.spec.kind == Kind::Headless {
                export.pods = slices::read(&service, self.pods.values());
            }
            let key = |kind| Name {
                kind,
                namespace: namespace.clone(),
                name: name.clone(),
            };
            let body = json!({
                "apiVersion": API_VERSION,
                "kind": CLUSTER_EXPORT,
                "metadata": {"name": name, "namespace": namespace, "labels": {MANAGED_BY.0: MANAGED_BY.1}},
                "spec": export,
            });
            objects.insert(key(CLUSTER_EXPORT), body.into());
            let offer = Record::Export(service, Audience::Everybody);
            objects.insert(key(SERVICE_EXPORT), offer.object().into());
        }
        objects
    }

    /// What has to change in the cluster.
    pub(super) fn due(&self, known: &Known, now: &str) -> Vec<Due> {
        let mut due = Vec::new();
        let imports: BTreeMap<_, _> = known
            .iter()
            .filter_map(|(service, exports)| Some((service, Import::of(exports.clone())?)))
            .collect();
        let mut ports = Ports::taken(self.addresses().map(|(_, object)| object));
        let (mut addressed, mut sliced) = (BTreeSet::new(), BTreeSet::new());
        for (service, import) in &imports {
            if self
                .namespaces
                .iter()
                .any(|there| there == service.namespace().as_str())
            {
                self.show(service, import, &mut ports, now, &mut due);
                sliced.extend(self.slice(service, import, &known[*service], &mut due));
                if import.spec.kind == Kind::ClusterSetIP {
                    addressed.insert(service.to_string());
                }
            }
        }
        for (name, held) in self.addresses() {
            if leads_to(held).is_none_or(|service| !addressed.contains(service)) {
                let services = ApiResource::erase::<Service>(&());
                due.push(change(&services, system::NAMESPACE, name, delete(held)));
            }
        }
        for ((namespace, name), held) in &self.slices {
            if has_label(held, slices::MANAGED) && !sliced.contains(&(namespace.clone(), name.clone())) {
                due.push(change(
                    &ApiResource::erase::<EndpointSlice>(&()),
                    namespace,
                    name,
                    delete(held),
                ));
            }
        }
        for ((namespace, name), held) in &self.imports {
            let is_wanted = mesh_name(namespace, name).is_ok_and(|service| imports.contains_key(&service));
            if !is_wanted && is_own(held) {
                due.push(change(&self.kinds[1], namespace, name, delete(held)));
            }
        }
        for ((namespace, name), export) in &self.exports {
            let read = self.read(namespace, name, export);
            let import = mesh_name(namespace, name)
                .ok()
                .and_then(|service| imports.get(&service))
                .filter(|import| import.clusters.contains(&self.name));
            let conditions = merge::conditions(read.as_ref().map_err(|fault| *fault), import);
            due.extend(self.status(0, export, json!({}), &conditions, now));
        }
        due
    }

    fn read(&self, namespace: &str, name: &str, export: &DynamicObject) -> Result<Export, merge::Invalid> {
        let service = self.services.get(&(namespace.to_owned(), name.to_owned()));
        merge::read(&self.name, export, service.and_then(|service| spec(service)).as_ref())
    }

    /// An import, the Service that gives it an address, and its status. Each needs the one before to be there.
    fn show(&self, service: &ServiceName, import: &Import, ports: &mut Ports, now: &str, due: &mut Vec<Due>) {
        let (namespace, name) = (service.namespace().as_str(), service.name());
        let held = self.imports.get(&(namespace.to_owned(), name.to_owned()));
        if held.is_some_and(|held| !is_own(held)) {
            // Another implementation of the API shows it.
            return;
        }
        let address = (system::NAMESPACE.to_owned(), address::name(service));
        let address = self.services.get(&address).filter(|object| is_own(object));
        let own = address.and_then(|object| spec(object));

        let mut object = import_object(import, namespace, name, own.as_ref());
        let is_same = |held: &Arc<DynamicObject>| {
            held.data["spec"] == object["spec"]
                && has_all(&held.metadata.labels, &object["metadata"]["labels"])
                && has_all(&held.metadata.annotations, &object["metadata"]["annotations"])
        };
        if !held.is_some_and(is_same) {
            object["apiVersion"] = self.kinds[1].api_version.as_str().into();
            due.push(change(&self.kinds[1], namespace, name, Change::Apply(object)));
        }
        let Some(held) = held else { return };
        let mut has_ports = true;
        if import.spec.kind == Kind::ClusterSetIP {
            let exported = self.services.get(&(namespace.to_owned(), name.to_owned()));
            let exported = exported.filter(|_| import.clusters.contains(&self.name));
            let wanted = address::object(service, import, exported, own.as_ref(), ports);
            let is_same = |wanted: &Value| {
                address.is_some_and(|held| {
                    has_all(&held.metadata.annotations, &wanted["metadata"]["annotations"])
                        && spec(held).is_some_and(|held| address::is_same(&held, wanted))
                })
            };
            has_ports = wanted.is_some();
            if let Some(wanted) = wanted.filter(|wanted| !is_same(wanted)) {
                let name = wanted["metadata"]["name"].as_str().unwrap_or_default().to_owned();
                let services = ApiResource::erase::<Service>(&());
                due.push(change(&services, system::NAMESPACE, &name, Change::Apply(wanted)));
            }
        }
        let ready = if import.spec.kind == Kind::Headless || own.is_some() {
            Condition::new("Ready", true, "Ready", "the service can be called")
        } else {
            let text = if has_ports {
                "the service has no address in this cluster yet"
            } else {
                "the imports of this namespace have 1000 ports already, which is all that they may have"
            };
            Condition::new("Ready", false, "Pending", text)
        };
        let clusters: Vec<_> = import.clusters.iter().map(|name| json!({"cluster": name})).collect();
        let status = json!({"clusters": clusters, "endpointSliceObjects": "Present"});
        due.extend(self.status(1, held, status, &[ready], now));
    }

    /// The EndpointSlices of an import; gives their names.
    fn slice(
        &self,
        service: &ServiceName,
        import: &Import,
        exports: &[Export],
        due: &mut Vec<Due>,
    ) -> Vec<(String, String)> {
        let namespace = service.namespace().as_str();
        let held = self.imports.get(&(namespace.to_owned(), service.name().to_owned()));
        let Some((held, uid)) = held
            .filter(|held| is_own(held))
            .and_then(|held| Some((held, held.metadata.uid.as_ref()?)))
        else {
            return Vec::new();
        };
        let addresses = Vec::<String>::deserialize(&held.data["spec"]["ips"]).unwrap_or_default();
        if import.spec.kind == Kind::ClusterSetIP && addresses.is_empty() {
            return Vec::new();
        }
        let mut names = Vec::new();
        for mut slice in slices::objects(service, exports, &addresses, &import.spec.ports) {
            let name = slice["metadata"]["name"].as_str().unwrap_or_default().to_owned();
            let key = (namespace.to_owned(), name.clone());
            if !self.slices.get(&key).is_some_and(|held| slices::is_same(held, &slice)) {
                slice["metadata"]["ownerReferences"] = json!([{
                    "apiVersion": self.kinds[1].api_version, "kind": self.kinds[1].kind, "name": service.name(), "uid": uid,
                }]);
                due.push(change(
                    &ApiResource::erase::<EndpointSlice>(&()),
                    namespace,
                    &name,
                    Change::Apply(slice),
                ));
            }
            names.push(key);
        }
        names
    }

    /// The Services that give imports their addresses.
    fn addresses(&self) -> impl Iterator<Item = (&String, &Arc<DynamicObject>)> {
        let ours = self
            .services
            .iter()
            .filter(|((namespace, _), object)| namespace == system::NAMESPACE && is_own(object));
        ours.map(|((_, name), object)| (name, object))
    }

    /// None when the object says all that already.
    fn status(
        &self,
        kind: usize,
        held: &DynamicObject,
        mut status: Value,
        conditions: &[Condition],
        now: &str,
    ) -> Option<Due> {
        let old = &held.data["status"];
        let conditions = conditions
            .iter()
            .map(|condition| condition.write(&held.metadata, &old["conditions"], now));
        status["conditions"] = conditions.collect();
        let version = held.metadata.resource_version.clone();
        let (namespace, name) = (held.metadata.namespace.as_deref()?, held.metadata.name.as_deref()?);
        (*old != status).then(|| change(&self.kinds[kind], namespace, name, Change::Status { version, status }))
    }
}

fn spec(service: &DynamicObject) -> Option<ServiceSpec> {
    ServiceSpec::deserialize(&service.data["spec"]).ok()
}

fn mesh_name(namespace: &str, name: &str) -> Result<ServiceName, ()> {
    let namespace = namespace.parse().map_err(|_| ())?;
    ServiceName::new(name, namespace).map_err(|_| ())
}

fn is_own(import: &DynamicObject) -> bool {
    has_label(import, MANAGED_BY)
}

fn change(resource: &ApiResource, namespace: &str, name: &str, change: Change) -> Due {
    Due {
        resource: resource.clone(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        change,
    }
}

fn delete(held: &DynamicObject) -> Change {
    Change::Delete {
        uid: held.metadata.uid.clone(),
        version: held.metadata.resource_version.clone(),
    }
}

/// With the addresses of the Service, once it has them.
fn import_object(import: &Import, namespace: &str, name: &str, address: Option<&ServiceSpec>) -> Value {
    let mut spec = json!(import.spec);
    if let Some(ips) = address.and_then(|address| address.cluster_ips.as_ref()) {
        spec["ips"] = json!(ips);
        spec["ipFamilies"] = json!(address.and_then(|address| address.ip_families.as_ref()));
    }
    let (mut labels, mut annotations) = (import.labels.clone(), import.annotations.clone());
    // One that is exported no longer makes a difference, too.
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

/// Others may add their own.
fn has_all(texts: &Option<BTreeMap<String, String>>, wanted: &Value) -> bool {
    let mut wanted = wanted.as_object().into_iter().flatten();
    wanted.all(|(key, text)| texts.as_ref().and_then(|texts| texts.get(key)).map(String::as_str) == text.as_str())
}
