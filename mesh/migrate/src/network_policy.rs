//! Keeps the meaning of network policies for pods with a sidecar. The network plugin sees all their calls as TLS to one
//! port. So each workload gets a NetworkPolicy that opens this port to its peers, and an AuthorizationPolicy that
//! denies what the original policies block. ALLOW policies would add to the user's own, and reject callers without a
//! sidecar, which the original policies still decide. Deterministic, no I/O.

mod filter;
mod model;
mod read;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use self::{
    filter::{PodFilter, PortAccess},
    model::{
        INBOUND_PORT, LabelRequirement, NAMESPACE_NAME, NetworkPolicy, PodIdentity, REGISTRY_PORT, list_container_ports,
    },
    read::PolicyReader,
};
use crate::{
    input::{Input, Workload, peek_items},
    names::{AccountRef, LabelMap, MESH_PRINCIPALS, ROOT_NAMESPACE, is_dns_label, is_root_namespace, selects},
    output::{Output, match_labels, non_empty, simplify_rule},
    source::Source,
};

/// Marks the output, so that a later run does not take it for the user's policies.
const NETWORK_POLICY_LABEL: &str = "isthmus.dev/from-network-policy";

/// A workload, or all pods of a namespace, the region or other regions that are not in the input.
struct Caller<'a> {
    /// The position in `Input::workloads`.
    workload: Option<usize>,
    pod: &'a PodIdentity,
    egress: PodFilter<'a>,
}

/// By principal. A wildcard sorts before the principals that it covers.
type Callers<'a> = BTreeMap<String, Vec<Caller<'a>>>;

/// What is written for a workload. Numbers are positions in `Input::workloads`.
#[derive(Default, PartialEq)]
struct WorkloadPlan {
    deny_rules: Vec<Value>,
    /// The NetworkPolicy's rule for the inbound port.
    ingress: Option<Value>,
    /// The workloads whose egress must be opened to this one.
    clients: BTreeSet<usize>,
    /// The reverse of `clients`, if its own egress is isolated.
    servers: Option<BTreeSet<usize>>,
}

/// Calico's staged policies enforce nothing.
pub(crate) fn is_policy_kind(kind: &str) -> bool {
    kind.ends_with("NetworkPolicy") && !kind.starts_with("Staged")
}

fn is_generated(object: &Value) -> bool {
    object["metadata"]["labels"][NETWORK_POLICY_LABEL].is_string()
}

pub(crate) fn convert(input: &Input<'_>, output: &mut Output) {
    for root in input.sources.iter().map(Source::root) {
        if peek_items(root.peek()).iter().any(|it| it["kind"].is_string()) {
            output.withhold(&root, "the document is an array; split it with `jq '.[]'`");
        }
    }
    let identify = |it: &Workload<'_>| PodIdentity::new(input, it.namespace, it.labels.clone(), Some(it.account));
    let pods: Vec<_> = input.workloads.iter().map(identify).collect();
    let Some(policies) = read_policies(&PolicyReader::new(input, &pods)).and_then(non_empty) else {
        return;
    };
    let (wildcards, mut callers) = (list_wildcards(input, &policies), Callers::new());
    let accounts = input
        .workloads
        .iter()
        .enumerate()
        .filter(|(_, it)| is_in_pod_network(it));
    let accounts = accounts.filter_map(|(at, it)| {
        Some((
            AccountRef::new(it.namespace, it.account)?.principal(),
            Some(at),
            &pods[at],
        ))
    });
    // Any pod that names no account shares `default`.
    let unknown = wildcards.iter().flat_map(|(name, pod)| {
        let default = name
            .starts_with("cluster.local/ns/")
            .then(|| name.replace('*', "sa/default"));
        default
            .into_iter()
            .chain([name.clone()])
            .map(move |name| (name, None, pod))
    });
    for (principal, workload, pod) in accounts.chain(unknown) {
        let egress = PodFilter::new(&policies, pod, true);
        callers
            .entry(principal)
            .or_default()
            .push(Caller { workload, pod, egress });
    }
    let mut plans = Vec::new();
    for (workload, pod) in input.workloads.iter().zip(&pods) {
        plans.push(match can_have_sidecar(workload) {
            true => plan_ingress(input, workload, pod, &PodFilter::new(&policies, pod, false), &callers),
            false => WorkloadPlan::default(),
        });
    }
    for caller in callers.values().flatten() {
        if let Some(at) = caller.workload.filter(|at| can_have_sidecar(&input.workloads[*at])) {
            check_control_plane(input, &input.workloads[at], &caller.egress);
            let servers = (0..plans.len())
                .filter(|server| plans[*server].clients.contains(&at))
                .collect();
            plans[at].servers = caller.egress.is_isolated.then_some(servers);
        }
    }
    let keys: BTreeSet<_> = list_requirements(&policies).map(|it| it.key).collect();
    let selectors: Vec<_> = (0..plans.len())
        .map(|at| choose_selector(input, output, &plans, at, &keys))
        .collect();
    for (at, plan) in plans.iter().enumerate() {
        write_plan(input, output, at, plan, &selectors);
    }
}

/// Returns `None` if a restriction is unknown, since opening the inbound port could lead around it.
fn read_policies<'a>(reader: &PolicyReader<'a>) -> Option<Vec<NetworkPolicy<'a>>> {
    let (input, mut policies, mut is_complete) = (reader.input, Vec::new(), true);
    for source in input.sources.iter().filter(|it| is_policy_kind(it.kind())) {
        let root = source.root();
        if is_generated(root.peek()) {
            continue;
        }
        root.get("description").ignore();
        let first = input.find(source.group(), source.kind(), source.namespace(), source.name());
        let read: Option<Vec<_>> = if !["networking.k8s.io", "cilium.io"].contains(&source.group()) {
            root.get("apiVersion")
                .fail("is not supported; write its rules as AuthorizationPolicies, and convert files without it")
        } else if first.is_some_and(|first| first.spec().peek() != source.spec().peek()) {
            source
                .spec()
                .fail("differs from that of an earlier object with this name; remove one")
        } else {
            let specs = root.get("specs").items().into_iter().chain([source.spec()]);
            specs.map(|spec| reader.read_spec(&spec)).collect()
        };
        is_complete &= read.is_some();
        match read {
            Some(_) => {
                root.note("keep this policy beside the output; its callers become accounts of this mesh, not of peers")
            }
            None => root.error("no network policy is converted, because port 15006 could lead around this one"),
        }
        policies.extend(read.into_iter().flatten().flatten());
    }
    is_complete.then_some(policies)
}

fn list_requirements<'a>(policies: &'a [NetworkPolicy<'a>]) -> impl Iterator<Item = &'a LabelRequirement<'a>> {
    let peers = policies.iter().flat_map(|it| &it.rules).flat_map(|rule| &rule.peers);
    peers
        .flat_map(|peer| &peer.requirements)
        .chain(policies.iter().flat_map(|it| &it.pods))
}

/// The principals of the pods that are not in the input.
fn list_wildcards(input: &Input<'_>, policies: &[NetworkPolicy<'_>]) -> Vec<(String, PodIdentity)> {
    let named = list_requirements(policies).filter(|it| it.key == NAMESPACE_NAME);
    let mut namespaces: BTreeSet<&str> = input.namespaces();
    namespaces.extend(named.flat_map(|it| it.values.iter().copied()));
    let pod = |namespace: &str| PodIdentity::new(input, namespace, LabelMap::new(), None);
    let mut all = vec![
        ("*".to_owned(), PodIdentity::default()),
        (MESH_PRINCIPALS.to_owned(), pod("")),
    ];
    for name in namespaces.into_iter().filter(|name| is_dns_label(name)) {
        all.push((format!("cluster.local/ns/{name}/*"), pod(name)));
    }
    all
}

fn is_in_pod_network(workload: &Workload<'_>) -> bool {
    !workload.is_machine() && workload.pod.peek()["spec"]["hostNetwork"].as_bool() != Some(true)
}

/// A policy in a root namespace would apply to the whole region.
fn can_have_sidecar(workload: &Workload<'_>) -> bool {
    let is_system = is_root_namespace(workload.namespace) || workload.namespace == "kube-system";
    is_in_pod_network(workload)
        && !is_system
        && workload
            .labels
            .get("isthmus.dev/inject")
            .is_none_or(|it| it != "disabled")
}

fn list_declared_ports(input: &Input<'_>, workload: &Workload<'_>) -> BTreeSet<u16> {
    let services = input
        .services
        .iter()
        .filter(|it| it.id.namespace == workload.namespace && selects(&it.selector, &workload.labels));
    let ports = services
        .flat_map(|it| peek_items(&it.source.spec().peek()["ports"]))
        .chain(list_container_ports(workload.pod.peek()));
    let numbers = ports.filter_map(|port| {
        ["containerPort", "targetPort", "port"]
            .into_iter()
            .find_map(|key| port.get(key))
    });
    numbers
        .filter_map(|number| u16::try_from(number.as_u64()?).ok())
        .collect()
}

fn plan_ingress(
    input: &Input<'_>,
    server: &Workload<'_>,
    pod: &PodIdentity,
    filter: &PodFilter<'_>,
    callers: &Callers<'_>,
) -> WorkloadPlan {
    let (mut plan, declared) = (WorkloadPlan::default(), list_declared_ports(input, server));
    let allowing = filter
        .rules
        .iter()
        .filter(|rule| !rule.is_deny && !rule.ports.is_empty());
    let peers: Vec<_> = allowing.flat_map(|rule| &rule.peers).collect();
    if filter.is_isolated && !peers.is_empty() {
        let from: Option<Vec<_>> = peers.iter().map(|peer| peer.manifest.as_ref()).collect();
        plan.ingress = Some(json!({"from": from, "ports": [{"port": INBOUND_PORT}]}));
    }
    let known = callers.values().flatten().filter(|it| it.workload.is_some());
    let mut absent = peers.clone();
    absent.retain(|peer| !known.clone().any(|it| peer.matches(it.pod, false)));
    let mut entries: Vec<(&str, BTreeSet<PortAccess>)> = Vec::new();
    for (principal, sharing) in callers {
        // The network plugin still tells apart the pods that may reach the inbound port from those that may not.
        let mut reaching = BTreeMap::<PortAccess, &str>::new();
        for caller in sharing {
            let (egress, ingress) = (caller.egress.for_peer(pod), filter.for_peer(caller.pod));
            let is_admitted = !filter.is_isolated || peers.iter().any(|peer| peer.manifest_matches(caller.pod));
            let Some(at) = caller.workload else {
                // Their labels could give them more egress.
                let first = if egress.allows(INBOUND_PORT) { &egress } else { &ingress };
                let access = PortAccess::new([first, &ingress], server, &declared);
                let may_reach = is_admitted || absent.iter().any(|peer| peer.matches(caller.pod, true));
                if principal.ends_with('*') || (may_reach && reaching.keys().any(|it| !it.is_within(&access))) {
                    reaching.entry(access).or_insert("pods outside the input");
                }
                continue;
            };
            if !is_admitted || ingress.denies(INBOUND_PORT) {
                continue;
            }
            let access = PortAccess::new([&egress, &ingress], server, &declared);
            if !egress.allows(INBOUND_PORT) {
                if !declared.iter().any(|port| access.is_open(*port)) {
                    continue;
                }
                plan.clients.insert(at);
            }
            reaching.insert(access, input.workloads[at].source.name());
        }
        if reaching.len() > 1 {
            let names: Vec<_> = reaching.values().copied().collect();
            server.source.root().get("kind").error(format!(
                "its callers {} have different access but share {principal}, so they get only what all of them may \
                 do; give each its own service account",
                names.join(" and ")
            ));
        }
        let access: BTreeSet<_> = reaching.into_keys().collect();
        let inherited = entries.iter().rfind(|(wildcard, _)| covers(wildcard, principal));
        if !access.is_empty() && inherited.is_none_or(|(_, other)| *other != access) {
            entries.push((principal.as_str(), access));
        }
    }
    plan.deny_rules = build_deny_rules(&entries);
    plan
}

fn covers(wildcard: &str, principal: &str) -> bool {
    wildcard != principal
        && wildcard
            .strip_suffix('*')
            .is_some_and(|start| principal.starts_with(start))
}

/// The most specific principal decides.
fn build_deny_rules(entries: &[(&str, BTreeSet<PortAccess>)]) -> Vec<Value> {
    let mut sources = BTreeMap::<&BTreeSet<PortAccess>, Vec<Value>>::new();
    for (principal, access) in entries {
        let others: Vec<_> = entries
            .iter()
            .map(|it| it.0)
            .filter(|it| covers(principal, it))
            .collect();
        let source = json!({"source": {"principals": [principal], "notPrincipals": others}});
        sources.entry(access).or_default().push(source);
    }
    let mut rules = Vec::new();
    for (access, from) in sources {
        let to: Vec<_> = access.iter().flat_map(PortAccess::denied_operations).collect();
        rules.push(json!({"from": from, "to": to}));
    }
    rules.retain_mut(simplify_rule);
    rules
}

fn registry_labels() -> LabelMap {
    [("app.kubernetes.io/name".to_owned(), "isthmus-registry".to_owned())].into()
}

/// DNS is left to the user, because opening it would let the application send data out.
fn check_control_plane(input: &Input<'_>, workload: &Workload<'_>, egress: &PodFilter<'_>) {
    let to = |namespace: &str, labels| egress.for_peer(&PodIdentity::new(input, namespace, labels, Some("")));
    let origin = workload.source.root().get("kind");
    if to(ROOT_NAMESPACE, registry_labels()).denies(REGISTRY_PORT) {
        origin.error("an egressDeny rule keeps its sidecar from the registry; exempt port 15012 in isthmus-system");
    }
    let dns = to(
        "kube-system",
        LabelMap::from([("k8s-app".to_owned(), "kube-dns".to_owned())]),
    );
    if !dns.allows(53) && !egress.rules.iter().any(|rule| rule.lists_dns_port && !rule.is_deny) {
        origin.error("its sidecar needs DNS to find the registry; allow egress to port 53 of the cluster's DNS");
    }
}

/// Prefers the labels that a rollout cannot change, with those that policies test.
fn choose_selector(
    input: &Input<'_>,
    output: &mut Output,
    plans: &[WorkloadPlan],
    at: usize,
    tested: &BTreeSet<&str>,
) -> LabelMap {
    let workload = &input.workloads[at];
    let find_conflict = |labels: &LabelMap| {
        input.workloads.iter().zip(plans).position(|(it, plan)| {
            it.namespace == workload.namespace
                && selects(labels, &it.labels)
                && can_have_sidecar(it)
                && *plan != plans[at]
        })
    };
    let immutable = &workload.source.spec().peek()["selector"]["matchLabels"];
    let mut labels = workload.labels.clone();
    labels.retain(|key, _| immutable[key].is_string() || tested.contains(key.as_str()));
    let are_all_meshed = input
        .select_workloads(workload.namespace, &labels)
        .into_iter()
        .all(can_have_sidecar);
    if !labels.is_empty() && are_all_meshed && find_conflict(&labels).is_none() {
        return labels;
    }
    if plans[at] != WorkloadPlan::default()
        && let Some(other) = find_conflict(&workload.labels)
    {
        let other = input.workloads[other].source.name();
        let reason = format!("{other} has all its pod labels but other access; give this workload its own label");
        output.withhold(&workload.source.root().get("kind"), reason);
    }
    workload.labels.clone()
}

/// Both objects have the same selector, so the inbound port is open only where the DENY applies.
fn write_plan(input: &Input<'_>, output: &mut Output, at: usize, plan: &WorkloadPlan, selectors: &[LabelMap]) {
    let (workload, selector) = (&input.workloads[at], &selectors[at]);
    let (origin, name) = (
        workload.source.root().get("kind"),
        format!("isthmus-{}-network", workload.source.name()),
    );
    let mut add = |group: &str, kind: &'static str, spec: Value| {
        let object = output.add(&origin, kind, workload.namespace, &name, spec);
        object["metadata"]["labels"] = json!({NETWORK_POLICY_LABEL: "true"});
        let name = object["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        if input
            .find(group, kind, workload.namespace, &name)
            .is_some_and(|it| !is_generated(it.root().peek()))
        {
            output.withhold(
                &origin,
                format!("its output would replace your {kind} {name}; rename that"),
            );
        }
    };
    if !plan.deny_rules.is_empty() {
        add(
            "security.istio.io",
            "AuthorizationPolicy",
            json!({"selector": match_labels(selector), "action": "DENY", "rules": plan.deny_rules}),
        );
    }
    let peer = |namespace: &str, labels: &LabelMap| {
        let namespaces = json!({"matchLabels": {NAMESPACE_NAME: namespace}});
        json!({"namespaceSelector": namespaces, "podSelector": {"matchLabels": labels}})
    };
    let (mut spec, mut types) = (json!({"podSelector": {"matchLabels": selector}}), Vec::new());
    if let Some(rule) = &plan.ingress {
        spec["ingress"] = json!([rule]);
        types.push("Ingress");
    }
    if let Some(servers) = &plan.servers {
        origin
            .note("may now connect to the registry, and to the sidecars of workloads that declare a port it may call");
        let to = servers
            .iter()
            .map(|at| peer(input.workloads[*at].namespace, &selectors[*at]));
        let mut rules =
            vec![json!({"to": [peer(ROOT_NAMESPACE, &registry_labels())], "ports": [{"port": REGISTRY_PORT}]})];
        rules.extend(non_empty(Vec::from_iter(to)).map(|to| json!({"to": to, "ports": [{"port": INBOUND_PORT}]})));
        spec["egress"] = json!(rules);
        types.push("Egress");
    }
    if !types.is_empty() {
        spec["policyTypes"] = json!(types);
        add("networking.k8s.io", "NetworkPolicy", spec);
    }
}
