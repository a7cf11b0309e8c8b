//! Converts virtual nodes: where their endpoints are, and the settings of their listeners. Deterministic, no I/O.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{
    hosts::HostNames,
    resources::{MeshResource, MeshResources, read_duration, read_timeout, to_label},
};
use crate::{
    input::Input,
    names::{LabelMap, ServiceRef},
    output::{Output, match_labels},
    source::Field,
};

pub(super) struct NodeListener<'a> {
    pub(super) port: u16,
    pub(super) is_http: bool,
    pub(super) timeout: String,
    pub(super) field: Field<'a>,
}

pub(super) struct VirtualNode<'a> {
    pub(super) resource: &'a MeshResource<'a>,
    /// Empty for a node that only calls.
    pub(super) host: String,
    pub(super) is_external: bool,
    pub(super) service: Option<ServiceRef>,
    subset: LabelMap,
    /// The labels of its workloads, if the input has them.
    pub(super) known_selector: Option<LabelMap>,
    pub(super) listeners: Vec<NodeListener<'a>>,
}

pub(super) struct VirtualNodes<'a> {
    pub(super) resources: &'a MeshResources<'a>,
    /// By the index of the resource.
    pub(super) all: BTreeMap<usize, VirtualNode<'a>>,
}

impl<'a> VirtualNodes<'a> {
    pub(super) fn convert(
        input: &Input<'_>,
        resources: &'a MeshResources<'a>,
        hosts: &mut HostNames<'_>,
        output: &mut Output,
    ) -> Self {
        let mut all = BTreeMap::new();
        for resource in resources.of_kind("virtualNode") {
            let node = VirtualNode::read(input, resource, hosts);
            node.write_destination_rule(output);
            if let Some(logging) = resource.spec.get("logging").nonzero() {
                logging.note_if_present("has the proxy's own format and destination");
                let spec = json!({"selector": match_labels(&node.selector()), "accessLogging": [{"disabled": false}]});
                output.add(&logging, "Telemetry", node.namespace(), &node.name(), spec);
            }
            all.insert(resource.index, node);
        }
        Self { resources, all }
    }

    pub(super) fn follow(&self, parent: &Field<'_>) -> Option<&VirtualNode<'a>> {
        self.all.get(&self.resources.follow(parent, "virtualNode")?.index)
    }
}

impl<'a> VirtualNode<'a> {
    fn read(input: &Input<'_>, resource: &'a MeshResource<'a>, hosts: &mut HostNames<'_>) -> Self {
        let (pods, discovery) = (resource.spec.get("podSelector"), resource.spec.get("serviceDiscovery"));
        let pod_labels = pods.present().map(|it| it.get("matchLabels").labels());
        let dns = discovery.get("dns");
        dns.ignore_keys(&["responseType", "ipPreference"]);
        let (mut host, mut subset) = (
            dns.get("hostname").text().unwrap_or_default().to_owned(),
            LabelMap::new(),
        );
        let is_external = !pods.is_some() && hosts.is_external(&host, resource.namespace);
        if let Some(map) = discovery
            .get("awsCloudMap")
            .present()
            .or_else(|| discovery.get("cloudMap").present())
        {
            map.get("ipPreference").ignore();
            host = ["serviceName", "namespaceName"]
                .map(|key| map.get(key).required().text().unwrap_or_default())
                .join(".");
            subset = read_instance_labels(resource, &map, pod_labels.as_ref());
        }
        let service = if is_external {
            dns.note(format!(
                "is taken as a host outside the mesh; otherwise pass --service {host}=SERVICE.NAMESPACE"
            ));
            None
        } else {
            discovery
                .nonzero()
                .and_then(|it| hosts.resolve(&it, resource.kind, &host))
        };
        let selected = service.as_ref().and_then(|id| input.selector(id)).cloned();
        let selected = selected.map(|it| it.into_iter().chain(subset.clone()).collect());
        Self {
            resource,
            host,
            is_external,
            service,
            subset,
            known_selector: pod_labels.or(selected),
            listeners: resource.spec.get("listeners").read_items(read_listener),
        }
    }

    pub(super) fn name(&self) -> String {
        to_label(&self.resource.name)
    }

    /// The namespace of its workloads.
    pub(super) fn namespace(&self) -> &str {
        match &self.service {
            Some(service) if !self.resource.is_crd() => &service.namespace,
            _ => self.resource.namespace,
        }
    }

    pub(super) fn selector(&self) -> LabelMap {
        self.known_selector.clone().unwrap_or_else(|| {
            let app = self.service.as_ref().map_or_else(|| self.name(), |it| it.name.clone());
            self.resource.spec.note(format!(
                "selects workloads by the label app={app}; add its Service to use that selector"
            ));
            let mut labels = LabelMap::from([("app".to_owned(), app)]);
            labels.extend(self.subset.clone());
            labels
        })
    }

    /// The `destination` of a route to this node.
    pub(super) fn destination(&self, origin: &Field<'_>, port: Option<u16>) -> Option<Value> {
        let Some(service) = &self.service else {
            return origin.fail(format!(
                "{} is not a service of the mesh, so no route can lead to it",
                self.resource.name
            ));
        };
        let port = match self.listeners.as_slice() {
            [only] => port.or(Some(only.port)),
            _ => port,
        };
        let (subset, port) = (
            (!self.subset.is_empty()).then(|| self.name()),
            port.map(|it| json!({"number": it})),
        );
        Some(json!({"host": service.host(), "subset": subset, "port": port}))
    }

    fn write_destination_rule(&self, output: &mut Output) {
        let Some(service) = &self.service else { return };
        let mut ports = Vec::new();
        for listener in &self.listeners {
            let mut policy = read_traffic_policy(&listener.field);
            if !policy.is_null() {
                policy["port"] = json!({"number": listener.port});
                ports.push(policy);
            }
        }
        let policy = (!ports.is_empty()).then(|| json!({"portLevelSettings": ports}));
        let spec = match (self.subset.is_empty(), policy) {
            (true, None) => return,
            (true, policy) => json!({"trafficPolicy": policy}),
            (false, policy) => {
                json!({"subsets": [{"name": self.name(), "labels": self.subset, "trafficPolicy": policy}]})
            }
        };
        output.destination_rule(&self.resource.spec, service, spec);
    }
}

/// The labels that tell a node's instances from the others of its Cloud Map service.
fn read_instance_labels(resource: &MeshResource<'_>, map: &Field<'_>, pods: Option<&LabelMap>) -> LabelMap {
    let attributes = map.get("attributes");
    let read = |it: &Field<'_>| {
        let text = |key| Some(it.get(key).required().text()?.to_owned());
        Some((text("key")?, text("value")?))
    };
    let mut labels = LabelMap::from_iter(attributes.read_items(read));
    // The controller registers each pod for its own node.
    if let Some(pods) = pods {
        return pods.clone();
    }
    // A parameter without a value cannot be a label, so the node's name stands in for it.
    if resource.is_crd() || labels.values().any(|value| value.contains("${")) {
        labels = LabelMap::from([("virtual-node".to_owned(), to_label(&resource.name))]);
    }
    for (key, value) in &labels {
        map.note(format!("its workloads need the label {key}={value}"));
    }
    labels
}

pub(super) fn read_listener<'a>(field: &Field<'a>) -> Option<NodeListener<'a>> {
    let mapping = field.get("portMapping").required();
    let protocol = mapping.get("protocol").required().text()?;
    field
        .get("healthCheck")
        .note_if_present("is left out; use a readiness probe or [service.health]");
    Some(NodeListener {
        timeout: read_timeout(&field.get("timeout").get(protocol)),
        port: mapping.get("port").required().port()?,
        is_http: protocol != "tcp",
        field: field.clone(),
    })
}

fn read_traffic_policy(listener: &Field<'_>) -> Value {
    let mut policy = Value::Null;
    for (_, pool) in listener.get("connectionPool").entries() {
        for (key, block, ours) in [
            ("maxConnections", "tcp", "maxConnections"),
            ("maxPendingRequests", "http", "http1MaxPendingRequests"),
            ("maxRequests", "http", "http2MaxRequests"),
        ] {
            if let Some(count) = pool.get(key).integer() {
                pool.note("is enforced by each caller, not by each replica");
                policy["connectionPool"][block][ours] = json!(count);
            }
        }
    }
    if let Some(detection) = listener.get("outlierDetection").present() {
        policy["outlierDetection"] = json!({
            "consecutive5xxErrors": detection.get("maxServerErrors").integer(),
            "interval": read_duration(&detection.get("interval")),
            "baseEjectionTime": read_duration(&detection.get("baseEjectionDuration")),
            "maxEjectionPercent": detection.get("maxEjectionPercent").integer(),
        });
    }
    policy
}

/// The names of which a client's certificate must have one. Empty for any.
pub(super) fn read_client_names<'a>(validation: &Field<'a>) -> Vec<&'a str> {
    let names = validation.get("subjectAlternativeNames");
    names.get("match").get("exact").texts()
}
