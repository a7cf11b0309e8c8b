//! What Kubernetes' and Cilium's network policies say about TCP between pods. Deterministic, no I/O.

use std::{collections::BTreeSet, ops::RangeInclusive};

use serde_json::Value;

use crate::{
    input::{Input, Workload, peek_items, peek_labels},
    names::LabelMap,
    selector::meets_expression,
};

pub(super) const INBOUND_PORT: u16 = 15006;
pub(super) const REGISTRY_PORT: u16 = 15012;
/// Stands for the ports that no rule lists. Only `ALL_PORTS` contains it.
pub(super) const OTHER_PORTS: u16 = 0;
pub(super) const ALL_PORTS: RangeInclusive<u16> = OTHER_PORTS..=u16::MAX;
/// An AuthorizationPolicy has no ranges, and a proxy compares its ports one by one.
pub(super) const RANGE_PORTS_MAX: usize = 256;

/// The label that Kubernetes gives every namespace.
pub(super) const NAMESPACE_NAME: &str = "kubernetes.io/metadata.name";

/// What selectors see of a pod. The default is a caller from another region.
#[derive(Default)]
pub(super) struct PodIdentity {
    pub(super) is_local: bool,
    is_namespace_known: bool,
    pub(super) namespace_labels: LabelMap,
    pub(super) labels: LabelMap,
    /// `None` for pods outside the input, whose labels are unknown too.
    pub(super) account: Option<String>,
}

impl PodIdentity {
    pub(super) fn new(input: &Input<'_>, namespace: &str, labels: LabelMap, account: Option<&str>) -> Self {
        let found = find_namespace_labels(input, namespace);
        let (is_namespace_known, mut namespace_labels) = (found.is_some(), found.unwrap_or_default());
        namespace_labels.insert(NAMESPACE_NAME.to_owned(), namespace.to_owned());
        Self {
            is_local: true,
            is_namespace_known,
            namespace_labels,
            labels,
            account: account.map(str::to_owned),
        }
    }
}

pub(super) fn find_namespace_labels(input: &Input<'_>, name: &str) -> Option<LabelMap> {
    let source = input.by_name.get(name).iter().find(|it| it.kind() == "Namespace")?;
    Some(peek_labels(&source.root().peek()["metadata"]["labels"]))
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum LabelScope {
    Pod,
    Namespace,
    Account,
}

/// One label or expression of a selector.
#[derive(Clone)]
pub(super) struct LabelRequirement<'a> {
    pub(super) scope: LabelScope,
    pub(super) key: &'a str,
    pub(super) operator: &'a str,
    pub(super) values: Vec<&'a str>,
}

impl LabelRequirement<'_> {
    pub(super) fn matches(&self, pod: &PodIdentity) -> bool {
        let label = match self.scope {
            LabelScope::Pod => pod.labels.get(self.key),
            LabelScope::Namespace => pod.namespace_labels.get(self.key),
            LabelScope::Account => pod.account.as_ref(),
        };
        meets_expression(label, self.operator, &self.values)
    }
}

/// The other side of a rule. The default is everybody.
#[derive(Default)]
pub(super) struct PolicyPeer<'a> {
    pub(super) requirements: Vec<LabelRequirement<'a>>,
    /// The peer in a NetworkPolicy, which cannot test accounts.
    pub(super) manifest: Option<Value>,
}

impl PolicyPeer<'_> {
    pub(super) fn matches(&self, pod: &PodIdentity, if_unknown: bool) -> bool {
        let is_met = |it: &LabelRequirement<'_>| {
            let is_known = pod.account.is_some()
                || (it.scope == LabelScope::Namespace && (pod.is_namespace_known || it.key == NAMESPACE_NAME));
            if is_known { it.matches(pod) } else { if_unknown }
        };
        (pod.is_local || self.manifest.is_none()) && self.requirements.iter().all(is_met)
    }

    pub(super) fn manifest_matches(&self, pod: &PodIdentity) -> bool {
        self.requirements
            .iter()
            .all(|it| it.scope == LabelScope::Account || it.matches(pod))
    }
}

/// Pairs of a method and a path. `*` is any.
pub(super) type HttpRequests = BTreeSet<(String, String)>;

#[derive(Default)]
pub(super) struct PortRule<'a> {
    pub(super) ranges: Vec<RangeInclusive<u16>>,
    pub(super) names: Vec<&'a str>,
    /// If empty, the rule covers all traffic.
    pub(super) requests: HttpRequests,
}

impl PortRule<'_> {
    pub(super) fn all() -> Self {
        Self {
            ranges: vec![ALL_PORTS],
            ..Self::default()
        }
    }

    pub(super) fn has_number(&self, port: u16) -> bool {
        self.ranges.iter().any(|range| range.contains(&port))
    }

    pub(super) fn covers(&self, server: &Workload<'_>, port: u16) -> bool {
        let is_named = |name: &&str| {
            list_container_ports(server.pod.peek()).any(|it| it["name"] == *name && it["containerPort"] == port)
        };
        self.has_number(port) || self.names.iter().any(is_named)
    }
}

/// Only those for TCP.
pub(super) fn list_container_ports(pod: &Value) -> impl Iterator<Item = &Value> {
    let containers = ["containers", "initContainers"].map(|key| peek_items(&pod["spec"][key]));
    let ports = containers.into_iter().flatten().flat_map(|it| peek_items(&it["ports"]));
    ports.filter(|port| port["protocol"].as_str().is_none_or(|it| it == "TCP"))
}

pub(super) struct NetworkRule<'a> {
    pub(super) is_deny: bool,
    pub(super) peers: Vec<PolicyPeer<'a>>,
    /// Empty for a rule about other protocols.
    pub(super) ports: Vec<PortRule<'a>>,
    pub(super) lists_dns_port: bool,
}

impl NetworkRule<'_> {
    fn has_port(&self, port: u16) -> bool {
        self.ports.iter().any(|it| it.has_number(port))
    }

    /// Whether the inbound port leads around it, unless a sidecar enforces it.
    pub(super) fn can_be_bypassed(&self) -> bool {
        !self.ports.is_empty() && !self.has_port(OTHER_PORTS) && (self.is_deny || self.has_port(INBOUND_PORT))
    }
}

/// One direction of a policy.
pub(super) struct NetworkPolicy<'a> {
    pub(super) pods: Vec<LabelRequirement<'a>>,
    pub(super) is_egress: bool,
    /// Whether it denies what no policy allows.
    pub(super) isolates: bool,
    pub(super) rules: Vec<NetworkRule<'a>>,
}
