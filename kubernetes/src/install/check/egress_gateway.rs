//! Finds pods that an EgressPolicy sends through an egress gateway, but that no NetworkPolicy keeps from bypassing it.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::{
        core::v1::Pod,
        networking::v1::{NetworkPolicy, NetworkPolicyPort},
    },
    apimachinery::pkg::util::intstr::IntOrString,
};
use kube::{
    Api, Client, ResourceExt,
    api::ListParams,
    core::{ApiResource, DynamicObject, GroupVersionKind},
};
use mesh::rules::access::ROOT_NAMESPACES;

use super::{
    finding::{CheckSeverity, InstallFinding},
    network_policy::{ParsedPolicy, PolicyRule, find_rules, parse_policies},
};
use crate::cluster::{KubeClusterError, with_api_timeout};

/// DNS and the mesh's own ports, which many policies open to all addresses.
const INFRASTRUCTURE_PORTS: [i32; 4] = [53, 15006, 15012, 15443];

/// For each namespace with EgressPolicies, whether one of them names a gateway.
#[derive(Debug, Default)]
pub(super) struct EgressGatewayUsers(BTreeMap<String, bool>);

impl EgressGatewayUsers {
    pub(super) async fn fetch(client: &Client) -> Result<Self, KubeClusterError> {
        let kind = GroupVersionKind::gvk("isthmus.dev", "v1", "EgressPolicy");
        let resource = ApiResource::from_gvk_with_plural(&kind, "egresspolicies");
        let api = Api::<DynamicObject>::all_with(client.clone(), &resource);
        let mut users = Self::default();
        for policy in with_api_timeout(api.list(&ListParams::default())).await? {
            let has_gateway = users.0.entry(policy.namespace().unwrap_or_default()).or_default();
            *has_gateway |= policy.data["spec"]["gateway"].is_string();
        }
        Ok(users)
    }

    /// Returns a warning if the namespace has a gateway that one of `pods` can bypass.
    pub(super) fn check(&self, namespace: &str, policies: &[NetworkPolicy], pods: &[&Pod]) -> Option<InstallFinding> {
        let of_root = || ROOT_NAMESPACES.iter().any(|root| self.0.get(*root) == Some(&true));
        if !self.0.get(namespace).copied().unwrap_or_else(of_root) {
            return None;
        }
        let policies = parse_policies(policies);
        let pod = pods.iter().find(|pod| can_reach_internet(pod, &policies))?.name_any();
        let seen = format!("no NetworkPolicy keeps pod {namespace}/{pod} from bypassing its egress gateway");
        let next = format!(
            "isthmus egress-gateway network-policy | kubectl apply -n {namespace} -f -, and remove egress rules for all \
             addresses; see docs/guides/egress-gateway.md"
        );
        Some(InstallFinding::new(CheckSeverity::Warning, "egress", seen, next))
    }
}

fn can_reach_internet(pod: &Pod, policies: &[ParsedPolicy<'_>]) -> bool {
    let (names, rules) = find_rules(pod, policies, "Egress");
    names.is_empty() || rules.iter().flatten().any(is_open_rule)
}

/// Whether a rule allows an application's port at all addresses.
fn is_open_rule(PolicyRule { ports, peers }: &PolicyRule<'_>) -> bool {
    let mut blocks = peers.iter().filter_map(|peer| peer.ip_block.as_ref());
    let is_infrastructure = |port: &NetworkPolicyPort| {
        port.end_port.is_none() && matches!(&port.port, Some(IntOrString::Int(it)) if INFRASTRUCTURE_PORTS.contains(it))
    };
    (peers.is_empty() || blocks.any(|block| block.cidr.ends_with("/0")))
        && (ports.is_empty() || !ports.iter().all(is_infrastructure))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{super::finding::testing::parse_test_object, *};

    #[test]
    fn gateway_without_a_restricting_network_policy_is_reported() {
        let users = EgressGatewayUsers([("isthmus-system".to_owned(), true), ("blog".to_owned(), false)].into());
        let pod: Pod = parse_test_object(json!({"metadata": {"name": "pay-1"}}));
        let is_reported = |namespace, rules: Option<Value>| {
            let spec = rules.map(|rules| json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": rules}));
            let policy = spec.map(|spec| parse_test_object::<NetworkPolicy>(json!({"metadata": {}, "spec": spec})));
            users.check(namespace, policy.as_slice(), &[&pod]).is_some()
        };
        assert!(is_reported("shop", None));
        assert!(!is_reported("blog", None), "its own EgressPolicy names no gateway");
        for (rules, expected) in [
            (json!([{"to": [{"namespaceSelector": {}}]}]), false),
            (json!([{"ports": [{"port": 53, "protocol": "UDP"}]}]), false),
            (json!([{"ports": [{"port": 443}]}]), true),
            (json!([{"to": [{"ipBlock": {"cidr": "0.0.0.0/0"}}]}]), true),
        ] {
            assert_eq!(is_reported("shop", Some(rules.clone())), expected, "{rules}");
        }
    }
}
