//! The config entries of the input, and the services behind their names. Deterministic, no I/O.

use std::collections::BTreeMap;

use crate::{
    detect::SourceMesh,
    index::NameIndex,
    input::{Input, Workload},
    names::{GATEWAY_API, LabelMap, ServiceRef, is_dns_label},
    output::Output,
    source::{Field, Source},
};

pub(super) const CONSUL_GROUP: &str = "consul.hashicorp.com";

pub(super) struct ConfigEntry<'a> {
    /// In lower case and without dashes, which is the same for a CRD and for JSON.
    pub(super) kind: String,
    pub(super) name: Field<'a>,
    /// The namespace of the names in the entry that have none.
    pub(super) namespace: &'a str,
    /// The `spec` of a CRD, or all of a JSON entry.
    pub(super) body: Field<'a>,
    /// The service that the entry is named after.
    pub(super) service: Option<ServiceRef>,
}

pub(super) struct ConfigEntries<'a> {
    pub(super) input: &'a Input<'a>,
    pub(super) all: Vec<ConfigEntry<'a>>,
    by_service: BTreeMap<ServiceRef, Vec<usize>>,
    /// Workloads by their own name, their account's, and those of the services in their annotations.
    pub(super) workloads: NameIndex<&'a Workload<'a>>,
    /// The Registrations or the `destination` of each service that has no sidecars.
    pub(super) external: BTreeMap<ServiceRef, Vec<Field<'a>>>,
    /// The Gateways of Consul's class.
    pub(super) api_gateways: BTreeMap<ServiceRef, &'a Source>,
}

pub(super) fn is_crd(field: &Field<'_>) -> bool {
    !field.source.group().is_empty()
}

/// Reads the `namespace` beside a name. In JSON, Consul's `default` stands for `--namespace`.
pub(super) fn read_namespace<'a>(parent: &Field<'a>) -> Option<&'a str> {
    match parent.get("namespace").nonempty_text()? {
        "default" if !is_crd(parent) => Some(parent.source.namespace()),
        namespace => Some(namespace),
    }
}

fn has_consul_class(input: &Input<'_>, gateway: &Source) -> bool {
    let name = &gateway.spec().peek()["gatewayClassName"];
    let classes = input.of_kind(GATEWAY_API, "GatewayClass");
    let class = classes.iter().find(|class| *name == class.name());
    let controller = class.and_then(|class| class.spec().peek()["controllerName"].as_str());
    controller.map_or(*name == "consul", |it| it.starts_with(CONSUL_GROUP))
}

impl<'a> ConfigEntries<'a> {
    pub(super) fn read(input: &'a Input<'a>, output: &mut Output) -> Self {
        let gateways = input
            .of_kind(GATEWAY_API, "Gateway")
            .into_iter()
            .filter(|it| has_consul_class(input, it));
        let api_gateways = gateways
            .map(|it| (ServiceRef::new(it.namespace(), it.name()), it))
            .collect();
        let mut entries = Self {
            input,
            all: Vec::new(),
            by_service: BTreeMap::new(),
            workloads: index_workloads(input),
            external: BTreeMap::new(),
            api_gateways,
        };
        let mut seen = BTreeMap::new();
        for source in input.of_mesh(SourceMesh::Consul) {
            let entry = entries.read_entry(source);
            let id = entry
                .service
                .clone()
                .unwrap_or_else(|| ServiceRef::new(entry.namespace, source.name()));
            match seen.insert((entry.kind.clone(), id), entry.body.peek()) {
                None => entries.add(entry),
                Some(earlier) if earlier == entry.body.raw() => {}
                Some(_) => output.withhold(&entry.name, "is defined twice with different specs; remove one"),
            }
        }
        entries
    }

    fn add(&mut self, entry: ConfigEntry<'a>) {
        let body = &entry.body;
        let external = match entry.kind.as_str() {
            "servicedefaults" => entry.service.clone().zip(body.get("destination").nonzero()),
            "registration" => {
                let service = body.get("service");
                self.resolve(&service.get("name"), read_namespace(&service), entry.namespace)
                    .zip(body.present())
            }
            _ => None,
        };
        if let Some((service, definition)) = external {
            self.external.entry(service).or_default().push(definition);
        }
        if let Some(service) = &entry.service {
            self.by_service.entry(service.clone()).or_default().push(self.all.len());
        }
        self.all.push(entry);
    }

    /// Reports a field that needs the service to be in the mesh if it is not.
    pub(super) fn require_meshed(&self, origin: &Field<'_>, service: &ServiceRef) -> Option<()> {
        if self.external.contains_key(service) {
            return origin.fail(format!(
                "is not converted, because {service} becomes an external host; run a proxy beside it instead"
            ));
        }
        Some(())
    }

    pub(super) fn first_port(&self, service: &ServiceRef) -> Option<u64> {
        self.input.service(service)?.source.spec().peek()["ports"][0]["port"].as_u64()
    }

    fn read_entry(&self, source: &'a Source) -> ConfigEntry<'a> {
        let root = source.root();
        let (name, written, body) = if is_crd(&root) {
            (root.get("metadata").get("name"), None, source.spec())
        } else {
            root.ignore_keys(&[
                "kind",
                "name",
                "partition",
                "meta",
                "hash",
                "createIndex",
                "modifyIndex",
            ]);
            (root.get("name"), read_namespace(&root), root)
        };
        let kind = source.kind().replace('-', "").to_lowercase();
        let is_service = kind == "ingressgateway" || (kind.starts_with("service") && kind != "serviceintentions");
        let service = is_service
            .then(|| self.resolve(&name, written, source.namespace()))
            .flatten();
        ConfigEntry {
            kind,
            name,
            namespace: written.unwrap_or(source.namespace()),
            body,
            service,
        }
    }

    pub(super) fn find(&self, kind: &str, service: &ServiceRef) -> Option<&ConfigEntry<'a>> {
        let positions = self.by_service.get(service)?.iter();
        positions
            .map(|position| &self.all[*position])
            .find(|it| it.kind == kind)
    }

    /// Returns the body of the entry that `name` refers to.
    pub(super) fn follow(&self, kind: &str, name: &Field<'_>) -> Option<&Field<'a>> {
        let text = name.required().text()?;
        let found = self
            .all
            .iter()
            .find(|it| it.kind == kind && it.body.source.name() == text);
        found
            .map(|it| &it.body)
            .or_else(|| name.fail(format!("{text} is not in the input; add it")))
    }

    /// Resolves a service's name. Without a `written` namespace, the only Service with that name is meant, or else
    /// the one in `own`.
    pub(super) fn resolve(&self, field: &Field<'_>, written: Option<&str>, own: &str) -> Option<ServiceRef> {
        let name = field.required().text()?;
        let key = format_option_key(name, written.filter(|it| *it != field.source.namespace()));
        if let Some(given) = self.input.options.services.get(&key) {
            return Some(given.clone());
        }
        let named: Vec<_> = self.input.services_named(name).collect();
        let namespace = match (written, named.as_slice()) {
            (None, [only]) if only.id.namespace != own => {
                field.note(format!("is taken as {}, the only Service with this name", only.id));
                only.id.namespace.as_str()
            }
            _ => written.unwrap_or(own),
        };
        if !is_dns_label(name) || !is_dns_label(namespace) {
            return field.fail(format!(
                "is not a valid service name; pass --service {key}=SERVICE.NAMESPACE"
            ));
        }
        Some(ServiceRef::new(namespace, name))
    }

    /// Resolves the `service` and `namespace` of a destination, which default to those of `own`.
    pub(super) fn resolve_target(&self, target: &Field<'_>, own: &ServiceRef) -> Option<ServiceRef> {
        let written = read_namespace(target);
        match target.get("service").nonzero() {
            Some(name) => self.resolve(&name, written, &own.namespace),
            None => Some(ServiceRef::new(written.unwrap_or(&own.namespace), &own.name)),
        }
    }

    pub(super) fn selector(&self, origin: &Field<'_>, service: &ServiceRef) -> LabelMap {
        self.input.selector(service).cloned().unwrap_or_else(|| {
            let name = &service.name;
            origin.note(format!(
                "selects workloads by the label app={name}; add the Service {service} to use its selector"
            ));
            LabelMap::from([("app".to_owned(), name.clone())])
        })
    }
}

/// The NAME in `--service` and `--account`.
pub(super) fn format_option_key(name: &str, namespace: Option<&str>) -> String {
    namespace.map_or_else(|| name.to_owned(), |namespace| format!("{namespace}/{name}"))
}

pub(super) fn read_annotation<'a>(workload: &Workload<'a>, key: &str) -> Option<Vec<&'a str>> {
    let text = workload.annotations().peek()[format!("consul.hashicorp.com/{key}")].as_str()?;
    Some(text.split(',').map(str::trim).collect())
}

pub(super) fn read_service_names<'a>(workload: &Workload<'a>) -> Option<Vec<&'a str>> {
    read_annotation(workload, "connect-service").or_else(|| read_annotation(workload, "kubernetes-service"))
}

fn index_workloads<'a>(input: &'a Input<'a>) -> NameIndex<&'a Workload<'a>> {
    NameIndex::new(input.workloads.iter().flat_map(|workload| {
        let services = read_service_names(workload).into_iter().flatten();
        services
            .chain([workload.source.name(), workload.account])
            .map(move |name| (name, workload))
    }))
}
