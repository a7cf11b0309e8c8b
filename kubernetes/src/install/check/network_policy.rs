//! Finds NetworkPolicies that allow an application's traffic but not the ports that its sidecar uses for it. Compares
//! ports only, not who is allowed to use them. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::{
    api::{
        core::v1::Pod,
        networking::v1::{NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec},
    },
    apimachinery::pkg::util::intstr::IntOrString,
};
use kube::{
    ResourceExt,
    core::{Selector, SelectorExt},
};

use super::finding::{CheckSeverity, InstallFinding};

const INBOUND_PORT: i32 = 15006;
const REGISTRY_PORT: i32 = 15012;
/// DNS, and the sidecar's probe and metrics ports. A rule for these says nothing about the application's traffic.
const INFRASTRUCTURE_PORTS: [i32; 4] = [53, REGISTRY_PORT, 15021, 15090];

/// What a pod's NetworkPolicies keep its sidecar from doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum BlockedTraffic {
    Inbound,
    Outbound,
    Registry,
}

/// One ingress or egress rule. An empty list matches everything.
pub(super) struct PolicyRule<'a> {
    pub(super) ports: &'a [NetworkPolicyPort],
    pub(super) peers: &'a [NetworkPolicyPeer],
}

impl PolicyRule<'_> {
    fn tcp_ports(&self) -> impl Iterator<Item = &NetworkPolicyPort> {
        self.ports
            .iter()
            .filter(|port| port.protocol.as_deref().is_none_or(|protocol| protocol == "TCP"))
    }

    fn allows(&self, number: i32) -> bool {
        self.ports.is_empty()
            || self.tcp_ports().any(|port| match &port.port {
                None => true,
                Some(IntOrString::Int(first)) => (*first..=port.end_port.unwrap_or(*first)).contains(&number),
                // The registry's pods name their port; the sidecar does not.
                Some(IntOrString::String(name)) => number == REGISTRY_PORT && name == "api",
            })
    }

    /// Whether the rule is for an application's port and names pods, which may have a sidecar, as its peers.
    fn is_for_mesh_traffic(&self) -> bool {
        let is_application_port = |port: &NetworkPolicyPort| match &port.port {
            Some(IntOrString::Int(number)) => !INFRASTRUCTURE_PORTS.contains(number),
            Some(IntOrString::String(name)) => !["isthmus-metrics", "dns-tcp", "api"].contains(&name.as_str()),
            None => true,
        };
        let names_pods = self.peers.is_empty() || self.peers.iter().any(|peer| peer.ip_block.is_none());
        names_pods && self.tcp_ports().any(is_application_port)
    }
}

/// The policy's rules for `Ingress` or `Egress`; `None` if it does not restrict that direction.
fn list_rules<'a>(spec: &'a NetworkPolicySpec, direction: &str) -> Option<Vec<PolicyRule<'a>>> {
    // The API server always fills in `policyTypes`.
    spec.policy_types.iter().flatten().find(|kind| *kind == direction)?;
    let ingress = spec.ingress.iter().flatten().map(|rule| (&rule.ports, &rule.from));
    let egress = spec.egress.iter().flatten().map(|rule| (&rule.ports, &rule.to));
    let rules: Vec<_> = match direction {
        "Ingress" => ingress.collect(),
        _ => egress.collect(),
    };
    let rules = rules.into_iter().map(|(ports, peers)| PolicyRule {
        ports: ports.as_deref().unwrap_or_default(),
        peers: peers.as_deref().unwrap_or_default(),
    });
    Some(rules.collect())
}

pub(super) struct ParsedPolicy<'a> {
    name: String,
    selector: Selector,
    spec: &'a NetworkPolicySpec,
}

pub(super) fn parse_policies(policies: &[NetworkPolicy]) -> Vec<ParsedPolicy<'_>> {
    let parsed = policies.iter().filter_map(|policy| {
        let (name, spec) = (policy.name_any(), policy.spec.as_ref()?);
        let selector = Selector::try_from(spec.pod_selector.clone().unwrap_or_default()).ok()?;
        Some(ParsedPolicy { name, selector, spec })
    });
    parsed.collect()
}

/// The names of the policies that restrict a direction of the pod's traffic, and their rules.
pub(super) fn find_rules<'a>(
    pod: &Pod,
    policies: &[ParsedPolicy<'a>],
    direction: &str,
) -> (Vec<String>, Vec<Vec<PolicyRule<'a>>>) {
    let selecting = policies.iter().filter(|it| it.selector.matches(pod.labels()));
    let restricting = selecting.filter_map(|it| Some((it.name.clone(), list_rules(it.spec, direction)?)));
    restricting.unzip()
}

/// What is blocked for a pod, each with the policies that restrict that direction.
fn find_blocked_traffic(pod: &Pod, policies: &[ParsedPolicy<'_>]) -> Vec<(BlockedTraffic, Vec<String>)> {
    let mut blocked = Vec::new();
    for (traffic, direction, port) in [
        (BlockedTraffic::Inbound, "Ingress", INBOUND_PORT),
        (BlockedTraffic::Outbound, "Egress", INBOUND_PORT),
        (BlockedTraffic::Registry, "Egress", REGISTRY_PORT),
    ] {
        let (names, rules) = find_rules(pod, policies, direction);
        // A pod that may not serve or call anybody needs no port for it. Every sidecar needs the registry.
        let is_needed =
            traffic == BlockedTraffic::Registry || rules.iter().flatten().any(PolicyRule::is_for_mesh_traffic);
        if !names.is_empty() && is_needed && !rules.iter().flatten().any(|rule| rule.allows(port)) {
            blocked.push((traffic, names));
        }
    }
    blocked
}

/// Returns one finding for each kind of traffic that is blocked for any of a namespace's pods with a sidecar.
pub(super) fn check_network_policies(
    namespace: &str,
    policies: &[NetworkPolicy],
    pods: &[&Pod],
) -> Vec<InstallFinding> {
    let parsed = parse_policies(policies);
    let mut affected = BTreeMap::<_, (Vec<_>, BTreeSet<_>)>::new();
    for pod in pods {
        for (traffic, names) in find_blocked_traffic(pod, &parsed) {
            let (pods, policies) = affected.entry(traffic).or_default();
            pods.push(pod.name_any());
            policies.extend(names);
        }
    }
    let describe = |(traffic, (pods, policies)): (BlockedTraffic, (Vec<String>, BTreeSet<String>))| {
        let (effect, fix) = match traffic {
            BlockedTraffic::Inbound => (
                "port 15006, so callers with a sidecar fail or move to another region",
                "allow ingress to TCP port 15006 from the callers and from namespace isthmus-system",
            ),
            BlockedTraffic::Outbound => (
                "egress to port 15006, so calls to pods with a sidecar fail",
                "allow egress to TCP port 15006 of the servers, and to port 15443 of other regions' gateways",
            ),
            BlockedTraffic::Registry => (
                "egress to port 15012, so sidecars cannot reach the registry",
                "allow egress to TCP port 15012 in namespace isthmus-system",
            ),
        };
        let (policies, count) = (Vec::from_iter(policies).join(", "), pods.len());
        let more = if count > 1 {
            format!(" and {} more", count - 1)
        } else {
            String::new()
        };
        let seen = format!(
            "for pod {namespace}/{}{more}, NetworkPolicy {policies} blocks {effect}",
            pods[0]
        );
        // The application's port is enough where the other side has no sidecar.
        let level = match traffic {
            BlockedTraffic::Inbound | BlockedTraffic::Outbound => CheckSeverity::Warning,
            BlockedTraffic::Registry => CheckSeverity::Fault,
        };
        InstallFinding::new(level, "network", seen, format!("{fix}; see docs/reference/ports.md"))
    };
    affected.into_iter().map(describe).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{super::finding::testing::*, *};

    fn check_test_policies(specs: &[Value]) -> Vec<String> {
        let pod: Pod = parse_test_object(json!({"metadata": {"name": "pay-1", "labels": {"app": "pay"}}}));
        let policy = |spec| parse_test_object(json!({"metadata": {"name": "only-http"}, "spec": spec}));
        let policies: Vec<NetworkPolicy> = specs.iter().map(policy).collect();
        let findings = check_network_policies("shop", &policies, &[&pod, &pod]);
        findings.into_iter().map(|finding| finding.seen).collect()
    }

    fn allow_ingress(ports: Value) -> Value {
        json!({"podSelector": {}, "policyTypes": ["Ingress"], "ingress": [{"ports": ports}]})
    }

    #[test]
    fn policy_for_only_the_applications_port_blocks_the_sidecar() {
        let seen = "for pod shop/pay-1 and 1 more, NetworkPolicy only-http blocks port 15006, so callers with a sidecar \
                    fail or move to another region";
        for ports in [
            json!([{"port": 8080}]),
            json!([{"port": "http"}]),
            json!([{"port": 8080}, {"port": 15006, "protocol": "UDP"}]),
        ] {
            assert_eq!(check_test_policies(&[allow_ingress(ports)]), [seen]);
        }
    }

    #[test]
    fn policies_that_allow_the_sidecar_or_no_callers_pass() {
        let http = allow_ingress(json!([{"port": 8080}]));
        let mut other_pods = http.clone();
        other_pods["podSelector"] =
            json!({"matchExpressions": [{"key": "app", "operator": "NotIn", "values": ["pay"]}]});
        for specs in [
            vec![http.clone(), allow_ingress(json!([{"port": 15006}]))],
            vec![http, allow_ingress(json!([{"port": 15000, "endPort": 15100}]))],
            vec![allow_ingress(Value::Null)],
            vec![allow_ingress(
                json!([{"port": 15090}, {"port": 8125, "protocol": "UDP"}]),
            )],
            vec![json!({"podSelector": {}, "policyTypes": ["Ingress"]})],
            vec![other_pods],
        ] {
            assert_eq!(check_test_policies(&specs), [""; 0], "{specs:?}");
        }
    }

    #[test]
    fn egress_policy_must_allow_the_registry_and_other_sidecars() {
        for (ports, blocked) in [
            (&[53][..], &["15012"][..]),
            (&[53, 8080], &["15006", "15012"]),
            (&[53, 8080, 15006, 15012], &[]),
        ] {
            let ports: Vec<_> = ports.iter().map(|port| json!({"port": port})).collect();
            let seen = check_test_policies(&[json!({"policyTypes": ["Egress"], "egress": [{"ports": ports}]})]);
            assert_eq!(seen.len(), blocked.len(), "{seen:?}");
            assert!(
                seen.iter().zip(blocked).all(|(seen, port)| seen.contains(port)),
                "{seen:?}"
            );
        }
    }
}
