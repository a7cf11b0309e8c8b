//! Finds the pods and ports of each Server. Deterministic, no I/O.

use super::{
    POLICY_GROUP,
    clients::{denies_by_default, read_default_policy},
};
use crate::{
    index::LabelIndex,
    input::{Input, Workload},
    names::{LabelMap, is_root_namespace, selects},
    options::DefaultPolicy,
    output::Output,
    selector::LabelSelector,
    source::{Field, Source},
};

pub(super) struct Server<'a> {
    pub(super) source: &'a Source,
    pub(super) protocol: &'a str,
    pub(super) access_policy: DefaultPolicy,
    pub(super) ports: Vec<ServerPort>,
}

/// A port that a Server takes away from the default policy.
pub(super) struct ServerPort {
    pub(super) selector: LabelMap,
    /// `None` if it could be any port.
    pub(super) number: Option<u16>,
}

impl ServerPort {
    fn new(selector: LabelMap, number: Option<u16>) -> Self {
        Self { selector, number }
    }
}

/// Reads all Servers. One with an error has at least its real ports, and must allow nothing on them.
pub(super) fn read_servers<'a>(input: &Input<'a>, output: &mut Output) -> Vec<Server<'a>> {
    let mut servers: Vec<Server<'a>> = Vec::new();
    let mut index = LabelIndex::default();
    for source in input.of_kind(POLICY_GROUP, "Server") {
        let spec = source.spec();
        if is_root_namespace(source.namespace()) {
            output.withhold(&spec, "is in a namespace whose policies apply to the whole region");
        }
        let server = Server {
            source,
            protocol: spec.get("proxyProtocol").text().unwrap_or("unknown"),
            access_policy: read_default_policy(&spec.get("accessPolicy")).unwrap_or(DefaultPolicy::Deny),
            ports: read_ports(input, source),
        };
        let candidates = server.ports.iter().flat_map(|port| index.candidates(&port.selector));
        for other in candidates
            .map(|position| &servers[position])
            .filter(|other| server.may_conflict(input, other))
        {
            for (one, other) in [(source, other.source), (other.source, source)] {
                one.spec().get("port").error(format!(
                    "may also belong to Server {}, so it allows nothing; add the workloads to the input, or make the \
                     selectors distinct",
                    other.name()
                ));
            }
        }
        for port in &server.ports {
            index.insert(&port.selector, servers.len());
        }
        servers.push(server);
    }
    servers
}

impl Server<'_> {
    fn may_conflict(&self, input: &Input<'_>, other: &Server<'_>) -> bool {
        let namespace = self.source.namespace();
        let overlap = |one: &ServerPort, other: &ServerPort| {
            one.number.zip(other.number).is_none_or(|(one, other)| one == other)
                && may_overlap(input, namespace, &one.selector, &other.selector)
        };
        other.source.namespace() == namespace
            && other.source.name() != self.source.name()
            && self
                .ports
                .iter()
                .any(|one| other.ports.iter().any(|other| overlap(one, other)))
    }
}

/// Whether a pod could match both selectors. If the input has workloads for both, those decide.
pub(super) fn may_overlap(input: &Input<'_>, namespace: &str, one: &LabelMap, other: &LabelMap) -> bool {
    if one
        .iter()
        .any(|(key, value)| other.get(key).is_some_and(|other| other != value))
    {
        return false;
    }
    let workloads = input.select_workloads(namespace, one);
    workloads.is_empty()
        || input.select_workloads(namespace, other).is_empty()
        || workloads.iter().any(|workload| selects(other, &workload.labels))
}

fn read_ports(input: &Input<'_>, source: &Source) -> Vec<ServerPort> {
    let (port, machines) = (
        source.spec().get("port").required(),
        source.spec().get("externalWorkloadSelector"),
    );
    let pods = source.spec().get("podSelector");
    let is_for_machines = machines.is_some() && !pods.is_some();
    if !is_for_machines {
        machines.error_if_present("cannot be combined with podSelector; remove one");
    }
    let pods = if is_for_machines { machines } else { pods };
    let name = port.raw().as_str();
    let number = if name.is_some() { None } else { port.port() };

    let Some(selector) = LabelSelector::read(&pods) else {
        return vec![ServerPort::new(LabelMap::new(), number)];
    };
    if name == Some("linkerd-admin") {
        port.note("is left out: it is a port of Linkerd's proxy");
        return Vec::new();
    }
    let mut workloads = input.select_workloads(source.namespace(), &selector.labels);
    workloads.retain(|workload| selector.matches(&workload.labels));
    // A policy selects pods and machines alike.
    let has_machines = is_for_machines || workloads.iter().any(|workload| workload.is_machine());
    if let (None, false, Some(selectors)) = (name, has_machines, selector.alternatives()) {
        return selectors
            .into_iter()
            .map(|selector| ServerPort { selector, number })
            .collect();
    }
    workloads.retain(|workload| workload.is_machine() == is_for_machines);
    if workloads.is_empty() {
        let cause = if name.is_some() { &port } else { &pods };
        cause.error("matches no workload in the input, so whatever it could match is closed; add the workloads");
        return vec![ServerPort::new(selector.labels, number)];
    }
    find_workload_ports(input, &pods, &selector, &workloads)
}

/// The ports of a Server that only the input's `workloads` can tell, because of its selector or port name.
fn find_workload_ports(
    input: &Input<'_>,
    pods: &Field<'_>,
    selector: &LabelSelector<'_>,
    workloads: &[&Workload<'_>],
) -> Vec<ServerPort> {
    let (source, port) = (pods.source, pods.source.spec().get("port"));
    let name = port.peek().as_str();
    let numbers_of = |workload: &Workload<'_>| -> Vec<Option<u16>> {
        match name {
            _ if workloads.iter().all(|own| own.source.index != workload.source.index) => Vec::new(),
            Some(name) => workload.named_ports(name).into_iter().map(Some).collect(),
            None => vec![port.port()],
        }
    };
    let numbers_below = |labels: &LabelMap| {
        let mut all: Vec<_> = input
            .select_workloads(source.namespace(), labels)
            .into_iter()
            .map(numbers_of)
            .collect();
        all.dedup();
        all
    };
    let (cause, mut ports) = (if name.is_some() { &port } else { pods }, Vec::new());
    for workload in workloads {
        let is_uniform = pods.peek()["matchExpressions"].is_null() && numbers_below(&selector.labels).len() == 1;
        let labels = if is_uniform { &selector.labels } else { &workload.labels };
        for number in numbers_of(workload) {
            if numbers_below(labels).len() > 1 {
                let name = workload.source.name();
                cause.error(format!(
                    "allows nothing, because the labels of {name} also select other pods; give it a label of its own"
                ));
            } else if !is_uniform {
                cause.note("becomes a policy for each matching workload of the input; later workloads need their own");
            }
            ports.push(ServerPort::new(labels.clone(), number));
        }
    }
    if ports.is_empty() && denies_by_default(input, source.namespace()) {
        port.note("has no effect, as in Linkerd, because no selected workload has a port of this name");
    } else if ports.is_empty() {
        // An injected container could have the port.
        port.error("is not a port name of the selected workloads, so all their ports are closed; write its number");
        ports.push(ServerPort::new(selector.labels.clone(), None));
    }
    ports
}
