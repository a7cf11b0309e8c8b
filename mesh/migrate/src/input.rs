//! All source objects, and the Services and workloads among them. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::{
    detect::SourceMesh,
    index::{LabelIndex, NameIndex},
    names::{LabelMap, ServiceRef, is_root_namespace, selects},
    options::MigrateOptions,
    source::{Field, Source},
};

/// What converters read.
pub(crate) struct Input<'a> {
    pub(crate) options: &'a MigrateOptions,
    pub(crate) sources: &'a [Source],
    pub(crate) services: Vec<Service<'a>>,
    pub(crate) workloads: Vec<Workload<'a>>,
    /// The labels and annotations of objects and pod templates that belong to a mesh, with their keys.
    pub(crate) mesh_metadata: Vec<(SourceMesh, &'a str, Field<'a>)>,
    by_kind: NameIndex<&'a Source>,
    pub(crate) by_name: NameIndex<&'a Source>,
    services_by_name: NameIndex<usize>,
    workloads_by_namespace: BTreeMap<&'a str, LabelIndex>,
}

/// A Kubernetes Service.
pub(crate) struct Service<'a> {
    pub(crate) source: &'a Source,
    pub(crate) id: ServiceRef,
    pub(crate) selector: LabelMap,
}

/// A pod, an object with a pod template, or a machine.
pub(crate) struct Workload<'a> {
    pub(crate) source: &'a Source,
    /// The pod or template, with `metadata` and `spec`.
    pub(crate) pod: Field<'a>,
    pub(crate) namespace: &'a str,
    pub(crate) account: &'a str,
    pub(crate) labels: LabelMap,
    replicas: u64,
}

/// Beginnings of the labels that change with each rollout or run, or that the old mesh injects.
const GENERATED_LABELS: [&str; 9] = [
    "pod-template-hash",
    "controller-revision-hash",
    "controller-uid",
    "batch.kubernetes.io/controller-uid",
    "linkerd.io/proxy-",
    "linkerd.io/workload-ns",
    "linkerd.io/control-plane-ns",
    "osm-proxy-uuid",
    "consul.hashicorp.com/connect-inject-",
];

/// Whether pods lose this label when they move, so that a selector must not use it.
pub(crate) fn is_generated_label(key: &str) -> bool {
    GENERATED_LABELS.iter().any(|start| key.starts_with(start))
}

impl<'a> Input<'a> {
    pub(crate) fn new(sources: &'a [Source], options: &'a MigrateOptions) -> Self {
        let services = sources
            .iter()
            .filter(|source| (source.group(), source.kind()) == ("", "Service"));
        let services = services.map(|source| Service {
            source,
            id: ServiceRef::new(source.namespace(), source.name()),
            selector: peek_labels(&source.spec().peek()["selector"]),
        });
        let workloads: Vec<_> = sources.iter().filter_map(Workload::read).collect();
        let objects = sources
            .iter()
            .map(Source::root)
            .chain(workloads.iter().map(|workload| workload.pod.clone()));
        let mesh_metadata = objects
            .filter(|object| object.peek()["metadata"].is_object())
            .flat_map(|object| ["labels", "annotations"].map(|key| object.get("metadata").get(key)))
            .flat_map(|map| map.entries())
            .filter_map(|(key, field)| Some((SourceMesh::from_key(key)?, key, field)))
            .collect();
        let services: Vec<_> = services.collect();
        let mut workloads_by_namespace = BTreeMap::<_, LabelIndex>::new();
        for (position, workload) in workloads.iter().enumerate() {
            workloads_by_namespace
                .entry(workload.namespace)
                .or_default()
                .insert(&workload.labels, position);
        }
        Self {
            by_kind: NameIndex::new(sources.iter().map(|it| (it.kind(), it))),
            by_name: NameIndex::new(sources.iter().map(|it| (it.name(), it))),
            services_by_name: NameIndex::new(services.iter().map(|it| it.source.name()).zip(0..)),
            workloads_by_namespace,
            options,
            sources,
            services,
            workloads,
            mesh_metadata,
        }
    }

    /// The objects of a mesh's own kinds.
    pub(crate) fn of_mesh(&self, mesh: SourceMesh) -> Vec<&'a Source> {
        let sources = self.sources.iter();
        sources
            .filter(|source| SourceMesh::detect(source.root().peek()) == Some(mesh))
            .collect()
    }

    /// The first object that has a kind, label or annotation of a mesh.
    pub(crate) fn find_mention(&self, mesh: SourceMesh) -> Option<&'a Source> {
        let annotated = self.mesh_metadata.iter().find(|(owner, ..)| *owner == mesh);
        self.of_mesh(mesh)
            .first()
            .copied()
            .or(annotated.map(|(_, _, field)| field.source))
    }

    /// The namespaces that a mesh-wide default is written for.
    pub(crate) fn namespaces(&self) -> BTreeSet<&'a str> {
        let named = self.sources.iter().filter_map(|source| match source.kind() {
            "Namespace" => Some(source.name()),
            kind => (kind == "Service" || source.mesh().is_some()).then(|| source.namespace()),
        });
        let all = named.chain(self.workloads.iter().map(|workload| workload.namespace));
        all.filter(|namespace| !is_root_namespace(namespace)).collect()
    }

    pub(crate) fn of_kind(&self, group: &str, kind: &str) -> Vec<&'a Source> {
        let sources = self.by_kind.get(kind).iter().copied();
        sources.filter(|source| source.group() == group).collect()
    }

    pub(crate) fn find(&self, group: &str, kind: &str, namespace: &str, name: &str) -> Option<&'a Source> {
        let mut sources = self.by_name.get(name).iter().copied();
        sources.find(|source| source.kind() == kind && source.group() == group && source.namespace() == namespace)
    }

    pub(crate) fn service(&self, id: &ServiceRef) -> Option<&Service<'a>> {
        self.services_named(&id.name).find(|service| service.id == *id)
    }

    /// The selector of a Service, if the input has the Service and it has one.
    pub(crate) fn selector(&self, id: &ServiceRef) -> Option<&LabelMap> {
        Some(&self.service(id)?.selector).filter(|selector| !selector.is_empty())
    }

    pub(crate) fn services_named(&self, name: &str) -> impl Iterator<Item = &Service<'a>> {
        self.services_by_name
            .get(name)
            .iter()
            .map(|position| &self.services[*position])
    }

    /// Resolves a name from `--service`, or else a Kubernetes host name.
    pub(crate) fn resolve_host(&self, host: &str, own_namespace: &str) -> Option<ServiceRef> {
        let given = self.options.services.get(host).cloned();
        given.or_else(|| ServiceRef::from_host(host, own_namespace))
    }

    /// The replicas of the selected workloads, or 1 if there are none.
    pub(crate) fn count_replicas(&self, namespace: &str, selector: &LabelMap) -> u64 {
        let workloads = self.select_workloads(namespace, selector).into_iter();
        workloads.map(|it| it.replicas).fold(0, u64::saturating_add).max(1)
    }

    pub(crate) fn select_workloads(&self, namespace: &str, selector: &LabelMap) -> Vec<&Workload<'a>> {
        let index = self.workloads_by_namespace.get(namespace).into_iter();
        index
            .flat_map(|index| index.candidates(selector))
            .map(|position| &self.workloads[position])
            .filter(|workload| selects(selector, &workload.labels))
            .collect()
    }
}

impl<'a> Workload<'a> {
    fn read(source: &'a Source) -> Option<Self> {
        let pod = match (source.group(), source.kind()) {
            ("", "Pod") | ("workload.linkerd.io", "ExternalWorkload") => source.root(),
            ("batch", "CronJob") => source.spec().get("jobTemplate").get("spec").get("template"),
            ("apps" | "extensions", "Deployment" | "StatefulSet" | "DaemonSet" | "ReplicaSet")
            | ("", "ReplicationController")
            | ("batch", "Job")
            | ("argoproj.io", "Rollout") => source.spec().get("template").present()?,
            _ if source.root().peek()["spec"]["template"]["spec"]["containers"].is_array() => {
                source.spec().get("template")
            }
            _ => return None,
        };
        let spec = &pod.peek()["spec"];
        let account = spec["serviceAccountName"].as_str().or(spec["serviceAccount"].as_str());
        let mut labels = peek_labels(&pod.peek()["metadata"]["labels"]);
        labels.retain(|key, _| !is_generated_label(key));
        Some(Self {
            source,
            namespace: source.namespace(),
            account: account.unwrap_or("default"),
            labels,
            replicas: source.spec().peek()["replicas"].as_u64().unwrap_or(1),
            pod,
        })
    }

    pub(crate) fn annotations(&self) -> Field<'a> {
        self.pod.get("metadata").get("annotations")
    }

    pub(crate) fn is_machine(&self) -> bool {
        self.source.kind() == "ExternalWorkload"
    }

    /// The numbers of the container ports with this name.
    pub(crate) fn named_ports(&self, name: &str) -> Vec<u16> {
        let spec = &self.pod.peek()["spec"];
        let containers = peek_items(&spec["containers"])
            .iter()
            .chain(peek_items(&spec["initContainers"]));
        let ports = containers.flat_map(|container| peek_items(&container["ports"]));
        let ports = ports.chain(peek_items(&spec["ports"]));
        let named = ports.filter(|port| port["name"] == name && port["protocol"] != "UDP");
        named
            .filter_map(|port| u16::try_from(port.get("containerPort").unwrap_or(&port["port"]).as_u64()?).ok())
            .collect()
    }
}

pub(crate) fn peek_items(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

pub(crate) fn peek_labels(map: &Value) -> LabelMap {
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let entries = map.as_object().into_iter().flatten();
    entries.map(|(key, value)| (key.clone(), text(value))).collect()
}
