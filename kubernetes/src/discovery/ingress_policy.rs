//! Finds the ports that a sidecar may open without weakening its pod's NetworkPolicies. The network plugin sees a mutual
//! TLS connection as one to the sidecar's inbound port, whichever port it is for. Deterministic, no I/O.

use std::ops::RangeInclusive;

use k8s_openapi::{
    api::networking::v1::{NetworkPolicy, NetworkPolicyIngressRule, NetworkPolicyPeer, NetworkPolicyPort},
    apimachinery::pkg::util::intstr::IntOrString,
};
use kube::core::{Selector, SelectorExt};
use mesh::model::Labels;

const INBOUND_PORT: u16 = 15006;
const ALL_PORTS: RangeInclusive<u16> = 1..=u16::MAX;
/// The label that Kubernetes gives every namespace.
const NAMESPACE_NAME_LABEL: &str = "kubernetes.io/metadata.name";
/// Maximum ranges in a result. The ports of further ones stay closed.
const RANGES_MAX: usize = 256;

/// A NetworkPolicy that restricts ingress.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct IngressPolicy {
    pods: Selector,
    rules: Vec<IngressRule>,
}

#[derive(Clone, Debug, PartialEq)]
struct IngressRule {
    /// `None` stands for everybody.
    peers: Vec<Option<NetworkPolicyPeer>>,
    /// TCP ports that the rule gives by number. Named ports are left out.
    ports: Vec<RangeInclusive<u16>>,
}

impl IngressPolicy {
    /// Returns `None` for a policy that restricts only egress.
    pub(super) fn from_watched(policy: NetworkPolicy) -> Option<Self> {
        let spec = policy.spec?;
        // The API server always fills in `policyTypes`.
        spec.policy_types.iter().flatten().find(|kind| *kind == "Ingress")?;
        let rules = spec.ingress.into_iter().flatten();
        Some(Self {
            // An unreadable selector selects all pods.
            pods: Selector::try_from(spec.pod_selector.unwrap_or_default()).unwrap_or_default(),
            rules: rules.map(IngressRule::from_watched).collect(),
        })
    }
}

impl IngressRule {
    fn from_watched(rule: NetworkPolicyIngressRule) -> Self {
        let (from, ports) = (rule.from.unwrap_or_default(), rule.ports.unwrap_or_default());
        Self {
            peers: match from.is_empty() {
                true => vec![None],
                false => from.into_iter().map(Some).collect(),
            },
            ports: match ports.is_empty() {
                true => vec![ALL_PORTS],
                false => ports.iter().filter_map(parse_tcp_ports).collect(),
            },
        }
    }
}

fn parse_tcp_ports(port: &NetworkPolicyPort) -> Option<RangeInclusive<u16>> {
    if port.protocol.as_deref().is_some_and(|protocol| protocol != "TCP") {
        return None;
    }
    match &port.port {
        None => Some(ALL_PORTS),
        Some(IntOrString::Int(first)) => {
            Some(u16::try_from(*first).ok()?..=u16::try_from(port.end_port.unwrap_or(*first)).ok()?)
        }
        Some(IntOrString::String(_)) => None,
    }
}

/// The ports of a pod that every peer that may reach its inbound port may also reach directly, in ascending order.
/// `policies` are those of its namespace. Peers are compared as they are written, so the result can be too small.
pub(super) fn find_open_ports<'a>(
    policies: impl Iterator<Item = &'a IngressPolicy>,
    labels: &Labels,
) -> Vec<RangeInclusive<u16>> {
    let labels = labels.into();
    let selecting = policies.filter(|policy| policy.pods.matches(&labels));
    let rules: Vec<_> = selecting.flat_map(|policy| &policy.rules).collect();
    let to_sidecar = rules
        .iter()
        .filter(|rule| rule.ports.iter().any(|ports| ports.contains(&INBOUND_PORT)));
    let mut open = vec![ALL_PORTS];
    for peer in to_sidecar.flat_map(|rule| &rule.peers) {
        if !peer.as_ref().is_some_and(is_system_namespace) {
            let own = rules
                .iter()
                .filter(|rule| rule.peers.contains(&None) || rule.peers.contains(peer));
            open = intersect_ranges(&open, &merge_ranges(own.flat_map(|rule| rule.ports.clone()).collect()));
        }
    }
    open.truncate(RANGES_MAX);
    open
}

/// Whether a peer selects only pods of the mesh's own namespace. Gateways and the shared proxy call only services.
fn is_system_namespace(peer: &NetworkPolicyPeer) -> bool {
    let labels = peer.namespace_selector.as_ref().and_then(|it| it.match_labels.as_ref());
    let name = labels.and_then(|labels| labels.get(NAMESPACE_NAME_LABEL));
    name.is_some_and(|name| name == mesh::identity::system::NAMESPACE)
}

/// Sorts ranges and joins those that overlap.
fn merge_ranges(mut ranges: Vec<RangeInclusive<u16>>) -> Vec<RangeInclusive<u16>> {
    ranges.sort_by_key(|range| *range.start());
    let mut merged: Vec<RangeInclusive<u16>> = Vec::new();
    for range in ranges {
        match merged.last_mut() {
            Some(last) if range.start() <= last.end() => *last = *last.start()..=*last.end().max(range.end()),
            _ => merged.push(range),
        }
    }
    merged
}

/// Both lists must be sorted and free of overlaps, and so is the result.
fn intersect_ranges(left: &[RangeInclusive<u16>], right: &[RangeInclusive<u16>]) -> Vec<RangeInclusive<u16>> {
    let pairs = left.iter().flat_map(|one| right.iter().map(move |other| (one, other)));
    let common = pairs.map(|(one, other)| *one.start().max(other.start())..=*one.end().min(other.end()));
    common.filter(|range| !range.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::discovery::{DiscoveryIndex, ObjectName, testing::pod_json};

    fn build_policy(namespace: &str, app: &str, direction: &str, rules: &Value) -> NetworkPolicy {
        let spec = json!({"podSelector": {"matchLabels": {"app": app}}, "policyTypes": [direction], "ingress": rules});
        serde_json::from_value(json!({"metadata": {"name": "rules", "namespace": namespace}, "spec": spec})).unwrap()
    }

    fn build_index() -> DiscoveryIndex {
        let mut index = DiscoveryIndex::synced();
        index.put_pod(pod_json("db-0", "db", "10.1.0.1", json!({"app": "db"})));
        index
    }

    fn describe_open_ports(index: &DiscoveryIndex) -> String {
        let pod = index.pod(&ObjectName::new("shop", "db-0")).unwrap();
        format!("{:?}", index.open_ports(pod))
    }

    #[test]
    fn port_is_open_only_if_all_who_reach_the_sidecar_may_reach_it() {
        let [web, monitor] = ["web", "monitor"].map(|app| json!({"podSelector": {"matchLabels": {"app": app}}}));
        let system = json!({"namespaceSelector": {"matchLabels": {NAMESPACE_NAME_LABEL: "isthmus-system"}}});
        let allow = |from: &[&Value], port: u16| json!({"from": from, "ports": [{"port": port}]});
        let sidecar = allow(&[&web, &system], 15006);
        let others = json!({"ports": [
            {"port": 7000, "endPort": 7010}, {"port": 7005}, {"port": 53, "protocol": "UDP"}, {"port": "admin"},
        ]});
        for (rules, expected) in [
            (json!([{"from": [web]}]), "[1..=65535]"),
            (json!([sidecar]), "[15006..=15006]"),
            (json!([sidecar, allow(&[&web], 6379)]), "[6379..=6379, 15006..=15006]"),
            (json!([sidecar, allow(&[&monitor], 9090)]), "[15006..=15006]"),
            (json!([sidecar, {"from": [monitor]}]), "[15006..=15006]"),
            (json!([allow(&[], 15006), allow(&[&web], 6379)]), "[15006..=15006]"),
            (json!([sidecar, others]), "[7000..=7010, 15006..=15006]"),
        ] {
            let mut index = build_index();
            index.apply(build_policy("shop", "db", "Ingress", &rules));
            assert_eq!(describe_open_ports(&index), expected, "{rules}");
        }
    }

    #[test]
    fn only_ingress_policies_that_select_the_pod_count_and_it_hears_of_them() {
        let (mut index, rules) = (build_index(), json!([{"ports": [{"port": 15006}]}]));
        for (namespace, app, direction) in [
            ("bank", "db", "Ingress"),
            ("zoo", "db", "Ingress"),
            ("shop", "web", "Ingress"),
            ("shop", "db", "Egress"),
        ] {
            index.apply(build_policy(namespace, app, direction, &rules));
            assert_eq!(
                describe_open_ports(&index),
                "[1..=65535]",
                "{namespace} {app} {direction}"
            );
        }
        let policy = build_policy("shop", "db", "Ingress", &rules);
        assert_eq!(index.apply(policy.clone()).pods.len(), 1);
        assert_eq!(describe_open_ports(&index), "[15006..=15006]");
        assert_eq!(index.delete(&policy).pods.len(), 1);
        assert_eq!(describe_open_ports(&index), "[1..=65535]");
    }
}
