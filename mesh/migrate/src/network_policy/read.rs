//! Reads NetworkPolicies, CiliumNetworkPolicies and CiliumClusterwideNetworkPolicies. Deterministic, no I/O.

use serde_json::{Value, json};

use super::model::{
    ALL_PORTS, HttpRequests, INBOUND_PORT, LabelRequirement, LabelScope, NAMESPACE_NAME, NetworkPolicy, NetworkRule,
    PodIdentity, PolicyPeer, PortRule, RANGE_PORTS_MAX, find_namespace_labels,
};
use crate::{
    input::{Input, is_generated_label, peek_items},
    output::non_empty,
    pattern::PolicyPattern,
    selector::LabelSelector,
    source::Field,
};

/// Endings of the labels that controllers add to single pods.
const POD_LABELS: [&str; 4] = [
    "kubernetes.io/pod-name",
    "kubernetes.io/pod-index",
    "job-name",
    "job-completion-index",
];
/// The inbound ports of Linkerd and Istio's ambient mode.
const TUNNEL_PORTS: [u16; 2] = [4143, 15008];

pub(super) struct PolicyReader<'a> {
    pub(super) input: &'a Input<'a>,
    /// Those of the input's workloads.
    pods: &'a [PodIdentity],
    /// A namespace that has workloads, but no object.
    missing_namespace: Option<&'a str>,
}

impl<'a> PolicyReader<'a> {
    pub(super) fn new(input: &'a Input<'a>, pods: &'a [PodIdentity]) -> Self {
        let mut namespaces = input.workloads.iter().map(|it| it.namespace);
        let missing_namespace = namespaces.find(|name| find_namespace_labels(input, name).is_none());
        Self {
            input,
            pods,
            missing_namespace,
        }
    }

    /// Returns `None` if it is unknown what the policy restricts. An unreadable rule that only allows is left out.
    pub(super) fn read_spec(&self, spec: &Field<'a>) -> Option<Vec<NetworkPolicy<'a>>> {
        if !spec.is_some() || spec.get("nodeSelector").is_some() {
            spec.ignore();
            return Some(Vec::new());
        }
        spec.ignore_keys(&["description", "labels", "log"]);
        let selector = match is_cilium(spec) {
            true => spec.get("endpointSelector").required(),
            false => spec.get("podSelector"),
        };
        let mut pods = self.read_selector(&selector, LabelScope::Pod)?;
        pods.extend(require_own_namespace(spec));
        let is_unmatched = self.note_if_unmatched(&selector, &pods);
        let (types, mut policies) = (spec.get("policyTypes").texts(), Vec::new());
        if types.iter().any(|name| !["Ingress", "Egress"].contains(name)) {
            return spec.get("policyTypes").fail("may list only Ingress and Egress");
        }
        for (key, name, is_egress) in [("ingress", "Ingress", false), ("egress", "Egress", true)] {
            let (allows, denies) = (spec.get(key).items(), spec.get(&format!("{key}Deny")).items());
            let mut isolates = !allows.is_empty() || !denies.is_empty();
            if is_cilium(spec) {
                isolates &= spec.get("enableDefaultDeny").get(key).boolean() != Some(false);
            } else if types.contains(&name) || (types.is_empty() && (isolates || !is_egress)) {
                isolates = true;
            } else {
                spec.get(key).ignore();
                continue;
            }
            let mut rules = Vec::new();
            for rule in &allows {
                if let Some(field) = rule
                    .get(if is_egress { "toRequires" } else { "fromRequires" })
                    .nonzero()
                {
                    return field.fail("restricts other rules; add its labels to their selectors");
                }
                rules.extend(self.read_rule(rule, is_egress, false));
            }
            for rule in &denies {
                rules.push(self.read_rule(rule, is_egress, true)?);
            }
            if is_unmatched && rules.iter().any(NetworkRule::can_be_bypassed) {
                return selector.fail("selects no workload, so its ports cannot be kept closed; add one to the input");
            }
            policies.push(NetworkPolicy {
                pods: pods.clone(),
                is_egress,
                isolates,
                rules,
            });
        }
        let is_rule_list =
            |key: &str, field: &Field<'_>| ["ingress", "egress"].contains(&key) && field.peek().is_array();
        spec.entries()
            .iter()
            .all(|(key, field)| is_rule_list(key, field) || field.is_clean())
            .then_some(policies)
    }

    fn read_rule(&self, rule: &Field<'a>, is_egress: bool, is_deny: bool) -> Option<NetworkRule<'a>> {
        let side = if is_egress { "to" } else { "from" };
        let (peers, groups) = if is_cilium(rule) {
            (self.read_cilium_peers(rule, side), rule.get("toPorts").items())
        } else if rule.get(side).items().is_empty() {
            (vec![PolicyPeer::default()], vec![rule.clone()])
        } else {
            (
                rule.get(side).read_items(|peer| self.read_peer(peer)),
                vec![rule.clone()],
            )
        };
        let mut ports: Vec<_> = groups
            .iter()
            .filter_map(|group| self.read_ports(group, is_deny))
            .collect();
        if peek_items(rule.get("icmps").raw()).is_empty() && groups.is_empty() {
            ports.push(PortRule::all());
        }
        let mut listed = groups.iter().flat_map(|group| peek_items(&group.peek()["ports"]));
        let is_dns = |it: &Value| it["port"] == 53 || it["port"] == "53" || it["port"] == "dns";
        let lists_dns_port = listed.clone().any(is_dns);
        // The cluster's DNS has no sidecar, and is rarely in the input.
        let is_only_dns = lists_dns_port && listed.all(is_dns);
        for peer in peers.iter().filter(|_| !ports.is_empty() && !is_only_dns) {
            if is_egress || peer.requirements.iter().any(|it| it.key != NAMESPACE_NAME) {
                self.note_if_unmatched(rule, &peer.requirements);
            }
        }
        if !rule.is_clean() {
            return rule.fail("is left out for pods with a sidecar, because of the errors in it");
        }
        let mut blocks = peek_items(&rule.peek()["from"]).iter().map(|it| &it["ipBlock"]);
        if blocks.any(|it| it["cidr"].as_str().is_some_and(|cidr| cidr.ends_with("/0")) && it["except"].is_null())
            && !ports.is_empty()
            && peers.iter().all(|it| !it.requirements.is_empty())
        {
            rule.error("has a /0 block, which admits pods only in some plugins; remove `from`, or `except` the pods");
        }
        Some(NetworkRule {
            is_deny,
            peers,
            ports,
            lists_dns_port,
        })
    }

    fn note_if_unmatched(&self, field: &Field<'_>, requirements: &[LabelRequirement<'_>]) -> bool {
        let is_unmatched = !self
            .pods
            .iter()
            .any(|pod| requirements.iter().all(|it| it.matches(pod)));
        if is_unmatched {
            field.note("selects pods that are not in the input; add them before they get a sidecar, or calls can fail");
        }
        is_unmatched
    }

    fn read_peer(&self, peer: &Field<'a>) -> Option<PolicyPeer<'a>> {
        if let Some(block) = peer.get("ipBlock").present() {
            block.note_if_present(
                "is taken to contain no pod with a sidecar; select such pods by labels, or calls fail",
            );
            return None;
        }
        let (pods, namespaces) = (peer.get("podSelector"), peer.get("namespaceSelector"));
        let mut requirements = self.read_selector(&pods, LabelScope::Pod)?;
        requirements.extend(self.read_selector(&namespaces, LabelScope::Namespace)?);
        if !namespaces.is_some() {
            pods.required();
            requirements.extend(require_own_namespace(peer));
        }
        Some(PolicyPeer {
            requirements,
            manifest: Some(peer.peek().clone()),
        })
    }

    fn read_cilium_peers(&self, rule: &Field<'a>, side: &str) -> Vec<PolicyPeer<'a>> {
        let get = |name: &str| rule.get(&format!("{side}{name}"));
        // In Cilium, these never select a pod.
        for name in ["CIDR", "CIDRSet", "FQDNs", "Groups", "Nodes"] {
            get(name).ignore();
        }
        get("Services").error_if_present("is not converted; select the Service's pods with toEndpoints");
        if rule.peek()["authentication"]["mode"] == "required" {
            rule.get("authentication").ignore();
        }
        let mut peers = get("Endpoints").read_items(|selector| {
            let mut requirements = self.read_selector(selector, LabelScope::Pod)?;
            if requirements.iter().all(|it| it.scope != LabelScope::Namespace) {
                requirements.extend(require_own_namespace(rule));
            }
            // No pod has a reserved label, and a NetworkPolicy cannot name one.
            let (reserved, others): (Vec<_>, Vec<_>) =
                requirements.into_iter().partition(|it| it.key.starts_with("reserved:"));
            reserved
                .iter()
                .all(|it| it.matches(&PodIdentity::default()))
                .then(|| build_peer(others))
        });
        let entities = get("Entities").texts();
        peers.extend(entities.contains(&"cluster").then(|| build_peer(Vec::new())));
        let has_peers = rule
            .entries()
            .iter()
            .any(|(key, field)| key.starts_with(side) && *key != "toPorts" && field.is_some());
        if entities.contains(&"all") || (!has_peers && !rule.get("toPorts").items().is_empty()) {
            peers.push(PolicyPeer::default());
        }
        peers
    }

    fn read_selector(&self, field: &Field<'a>, scope: LabelScope) -> Option<Vec<LabelRequirement<'a>>> {
        if !field.is_some() {
            return field.is_clean().then(Vec::new);
        }
        let expressions = LabelSelector::read(field)?.expressions;
        let labels = field.get("matchLabels").entries().into_iter();
        let labels = labels.map(|(key, value)| (key, "In", Vec::from_iter(value.text())));
        let mut requirements = Vec::new();
        for (key, operator, values) in labels.chain(expressions) {
            let key = key.trim_start_matches("k8s:").trim_start_matches("any:");
            let (scope, key) = match (key, key.strip_prefix("io.cilium.k8s.namespace.labels.")) {
                (_, Some(key)) => (LabelScope::Namespace, key),
                ("io.kubernetes.pod.namespace", _) => (LabelScope::Namespace, NAMESPACE_NAME),
                ("io.cilium.k8s.policy.serviceaccount", _) => (LabelScope::Account, key),
                ("io.cilium.k8s.policy.cluster", _) if operator == "Exists" => continue,
                ("io.cilium.k8s.policy.cluster", _) => {
                    return field.fail("names a cluster; convert a copy that has only the rules for this one's pods");
                }
                _ => (scope, key),
            };
            let is_foreign = key.contains(':') && !key.starts_with("reserved:");
            if is_foreign || is_generated_label(key) || POD_LABELS.iter().any(|end| key.ends_with(end)) {
                return field.fail(format!(
                    "uses {key}, which no pod template has; use a label of your own"
                ));
            }
            if let Some(name) = self
                .missing_namespace
                .filter(|_| scope == LabelScope::Namespace && key != NAMESPACE_NAME)
            {
                return field.fail(format!("needs the labels of Namespace {name}; add it to the input"));
            }
            requirements.push(LabelRequirement {
                scope,
                key,
                operator,
                values,
            });
        }
        Some(requirements)
    }

    /// Returns `None` if no port is TCP.
    fn read_ports(&self, group: &Field<'a>, is_deny: bool) -> Option<PortRule<'a>> {
        let (items, rules) = (group.get("ports").items(), group.get("rules"));
        let mut ports = if items.is_empty() {
            PortRule::all()
        } else {
            PortRule::default()
        };
        ports.requests = rules
            .get("http")
            .read_items(|it| self.read_requests(it))
            .into_iter()
            .flatten()
            .collect();
        if !ports.requests.is_empty() {
            rules.note("closes the port to sidecars unless a Service declares it as HTTP");
        }
        for item in &items {
            let (port, end) = (item.get("port"), item.get("endPort").nonzero());
            let name = port.peek().as_str().filter(|text| text.parse::<u64>().is_err());
            port.ignore();
            match item.get("protocol").nonempty_text().unwrap_or("TCP") {
                "UDP" | "SCTP" => item.ignore(),
                "TCP" | "ANY" if name.is_some() => ports.names.extend(name),
                "TCP" | "ANY" if end.is_none() && (!port.is_some() || *port.peek() == "0") => {
                    ports.ranges.push(ALL_PORTS)
                }
                "TCP" | "ANY" => {
                    let range = port.required().port()?..=end.as_ref().unwrap_or(&port).port()?;
                    if range == (1..=u16::MAX) {
                        ports.ranges.push(ALL_PORTS);
                        continue;
                    } else if range.is_empty() {
                        item.error("has an endPort below its port; swap them");
                    } else if is_deny && range.contains(&INBOUND_PORT) {
                        item.error("denies port 15006, which carries all calls between sidecars; leave that port out");
                    } else if range == (INBOUND_PORT..=INBOUND_PORT) {
                        item.error("would no longer lead to other ports, also for other regions; list the application's ports, \
                             and see docs/guides/network-policies.md#other-regions");
                    } else if range.len() > RANGE_PORTS_MAX {
                        item.note("is too wide to list, so sidecars may call only declared ports");
                    } else if TUNNEL_PORTS.contains(range.start()) {
                        item.note("no longer leads to other ports; list the application's ports");
                    }
                    ports.ranges.push(range);
                }
                _ => item.get("protocol").error("is not TCP, UDP, SCTP or ANY"),
            }
        }
        if !ports.requests.is_empty() && ports.has_number(INBOUND_PORT) {
            rules.error("would apply to the TLS on port 15006; list the application's ports");
        }
        if let Some(dns) = rules.get("dns").nonzero() {
            dns.note_if_present(
                "must allow the names in isthmus-system, and allows nothing at a server with a sidecar",
            );
            return None;
        }
        (!ports.ranges.is_empty() || !ports.names.is_empty()).then_some(ports)
    }

    fn read_requests(&self, rule: &Field<'_>) -> Option<HttpRequests> {
        let read = |key: &str, translate: fn(&str) -> Option<PolicyPattern>| match rule.get(key).nonzero() {
            Some(field) => PolicyPattern::read(self.input, &field, translate),
            None => Some(vec!["*".to_owned()]),
        };
        let (methods, paths) = (
            read("method", translate_method),
            read("path", PolicyPattern::from_path_regex)?,
        );
        if paths.iter().any(|path| !path.ends_with('*')) {
            rule.get("path").note("also matches with a query string");
        }
        let pairs = methods?
            .into_iter()
            .flat_map(|method| paths.iter().map(move |path| (method.clone(), path.clone())));
        Some(pairs.collect())
    }
}

/// Paths are grouped by method, so methods must not overlap.
fn translate_method(regex: &str) -> Option<PolicyPattern> {
    PolicyPattern::from_regex(regex).filter(|it| it.text == "*" || !it.text.contains('*'))
}

fn is_cilium(field: &Field<'_>) -> bool {
    field.source.group() == "cilium.io"
}

fn require_own_namespace<'a>(field: &Field<'a>) -> Option<LabelRequirement<'a>> {
    let values = vec![field.source.namespace()];
    let requirement = LabelRequirement {
        scope: LabelScope::Namespace,
        key: NAMESPACE_NAME,
        operator: "In",
        values,
    };
    (!field.source.kind().contains("Clusterwide")).then_some(requirement)
}

fn build_peer(requirements: Vec<LabelRequirement<'_>>) -> PolicyPeer<'_> {
    let [pods, namespaces] = [LabelScope::Pod, LabelScope::Namespace].map(|scope| {
        let own = requirements.iter().filter(|it| it.scope == scope);
        let own: Vec<Value> = own
            .map(|it| json!({"key": it.key, "operator": it.operator, "values": it.values}))
            .collect();
        json!({"matchExpressions": non_empty(own)})
    });
    let manifest = Some(json!({"podSelector": pods, "namespaceSelector": namespaces}));
    PolicyPeer { requirements, manifest }
}
