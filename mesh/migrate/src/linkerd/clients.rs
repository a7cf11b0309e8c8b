//! Converts Linkerd's descriptions of clients to the `source` items of a policy. A client must match one item, so an
//! empty list allows no client. Deterministic, no I/O.

use mesh_core::rules::IpRange;
use serde_json::{Value, json};

use super::POLICY_GROUP;
use crate::{
    input::{Input, Workload},
    names::{AccountRef, MESH_PRINCIPALS, is_dns_label},
    options::DefaultPolicy,
    output::non_empty,
    source::{Field, Source},
};

pub(super) const DEFAULT_ANNOTATION: &str = "config.linkerd.io/default-inbound-policy";

/// Whether every port without a Server is certainly closed in a namespace.
pub(super) fn denies_by_default(input: &Input<'_>, namespace: &str) -> bool {
    let own = input.by_name.get(namespace).iter().copied();
    let own = own.filter(|source| (source.group(), source.kind()) == ("", "Namespace"));
    let workloads = input
        .workloads
        .iter()
        .filter(|workload| workload.namespace == namespace);
    let annotations = own.map(Source::annotations).chain(workloads.map(Workload::annotations));
    let policies = annotations.filter_map(|map| read_default_policy(&map.get(DEFAULT_ANNOTATION)));
    policies
        .chain(input.options.default_policy)
        .all(|policy| policy == DefaultPolicy::Deny)
}

/// An invalid value counts as `deny`.
pub(super) fn read_default_policy(field: &Field<'_>) -> Option<DefaultPolicy> {
    let text = field.present()?.text().unwrap_or_default();
    if text == "audit" {
        field.note("allows every client, as before, but does not log the unauthorized ones");
    }
    let policy = text.parse::<DefaultPolicy>().ok().filter(|_| text != "allow");
    let policy = policy.or_else(|| field.fail("is not a default policy of Linkerd, so it counts as deny"));
    Some(policy.unwrap_or(DefaultPolicy::Deny))
}

pub(super) fn default_clients(input: &Input<'_>, origin: &Field<'_>, policy: DefaultPolicy) -> Vec<Value> {
    let meshed = Some(vec![MESH_PRINCIPALS.to_owned()]);
    match policy {
        DefaultPolicy::Allow => combine(None, None),
        DefaultPolicy::Authenticated => combine(meshed, None),
        DefaultPolicy::ClusterAuthenticated => restrict_to_cluster(input, origin, meshed),
        DefaultPolicy::ClusterUnauthenticated => restrict_to_cluster(input, origin, None),
        DefaultPolicy::Deny => Vec::new(),
    }
}

/// `None` sets no condition.
fn combine(principals: Option<Vec<String>>, networks: Option<Vec<Value>>) -> Vec<Value> {
    let mut clients = networks.unwrap_or_else(|| vec![json!({})]);
    for client in &mut clients {
        client["principals"] = json!(principals);
    }
    clients
}

fn restrict_to_cluster(input: &Input<'_>, origin: &Field<'_>, principals: Option<Vec<String>>) -> Vec<Value> {
    let networks = &input.options.cluster_networks;
    if networks.is_empty() {
        origin.note(
            "allows clients of the cluster's networks, which are taken to be its meshed pods; pass --cluster-networks",
        );
        return combine(principals.or_else(|| Some(vec![MESH_PRINCIPALS.to_owned()])), None);
    }
    combine(principals, Some(vec![json!({"ipBlocks": networks})]))
}

/// Reads the `client` of a ServerAuthorization.
pub(super) fn read_client(input: &Input<'_>, client: &Field<'_>) -> Vec<Value> {
    let tls = client.required().get("meshTLS");
    let mut principals = read_identities(input, &tls.get("identities"));
    principals.extend(tls.get("serviceAccounts").items().iter().filter_map(read_principal));
    if tls.get("unauthenticatedTLS").is_true() {
        tls.get("unauthenticatedTLS")
            .note("allows only clients with an identity, which every proxy has");
        principals.push(MESH_PRINCIPALS.to_owned());
    }
    let principals = (!client.get("unauthenticated").is_true()).then_some(principals);
    match non_empty(read_networks(&client.get("networks"))) {
        None => restrict_to_cluster(input, client, principals),
        networks => combine(principals, networks),
    }
}

/// Reads `requiredAuthenticationRefs`, all of which must hold.
pub(super) fn read_requirements(input: &Input<'_>, references: &Field<'_>) -> Vec<Value> {
    let (mut principals, mut networks) = (Vec::new(), Vec::new());
    for reference in references.required().items() {
        match read_kind(&reference) {
            "ServiceAccount" => principals.push(Vec::from_iter(read_principal(&reference))),
            "MeshTLSAuthentication" => principals.extend(follow(input, &reference, |to| read_mesh_tls(input, to))),
            "NetworkAuthentication" => networks.extend(follow(input, &reference, read_network_authentication)),
            _ => reference.error("is not a ServiceAccount, MeshTLSAuthentication or NetworkAuthentication"),
        }
    }
    if principals.len() > 1 || networks.len() > 1 {
        references.error("has several identities or several networks, so Linkerd ignores the policy; split it");
    }
    combine(principals.pop(), networks.pop())
}

/// Reads the `kind` of a reference, and checks its `group`.
pub(super) fn read_kind<'a>(reference: &Field<'a>) -> &'a str {
    let kind = reference.get("kind").required().text().unwrap_or_default();
    let group = reference.get("group").text().unwrap_or_default();
    let is_valid = match kind {
        "ServiceAccount" | "Namespace" => ["", "core"].contains(&group),
        "HTTPRoute" | "GRPCRoute" => !group.is_empty(),
        _ => group == POLICY_GROUP,
    };
    if !is_valid {
        reference.get("group").error(format!("is not the API group of {kind}"));
    }
    kind
}

fn follow<T>(input: &Input<'_>, reference: &Field<'_>, read: impl FnOnce(&Source) -> Vec<T>) -> Option<Vec<T>> {
    let namespace = reference.namespace();
    let name = reference.get("name").required().text()?;
    let Some(target) = input.find(POLICY_GROUP, read_kind(reference), namespace, name) else {
        reference.note(format!(
            "{namespace}/{name} is not in the input, so the policy has no effect, as in Linkerd"
        ));
        return Some(Vec::new());
    };
    let value = read(target);
    match target.spec().is_clean() {
        true => Some(value),
        false => reference.fail(format!("{namespace}/{name} has errors, so the policy allows nothing")),
    }
}

pub(super) fn read_mesh_tls(input: &Input<'_>, source: &Source) -> Vec<String> {
    let mut principals = read_identities(input, &source.spec().get("identities"));
    for reference in source.spec().get("identityRefs").items() {
        principals.extend(match (read_kind(&reference), reference.get("name").text()) {
            ("ServiceAccount", _) => read_principal(&reference),
            ("Namespace", Some(name)) if is_dns_label(name) => Some(format!("cluster.local/ns/{name}/*")),
            _ => reference.fail("does not name a ServiceAccount or Namespace"),
        });
    }
    principals
}

pub(super) fn read_network_authentication(source: &Source) -> Vec<Value> {
    read_networks(&source.spec().get("networks").required())
}

fn read_networks(networks: &Field<'_>) -> Vec<Value> {
    let read_range = |field: &Field<'_>| -> Option<String> {
        let text = field.required().text()?;
        match text.parse::<IpRange>() {
            Ok(_) => Some(text.to_owned()),
            Err(problem) => field.fail(problem),
        }
    };
    let read = |network: &Field<'_>| {
        let except = network.get("except").read_items(read_range);
        let range = read_range(&network.get("cidr"))?;
        Some(json!({"ipBlocks": [range], "notIpBlocks": except}))
    };
    networks.read_items(read)
}

fn read_principal(reference: &Field<'_>) -> Option<String> {
    Some(reference.account()?.principal())
}

fn read_identities(input: &Input<'_>, identities: &Field<'_>) -> Vec<String> {
    let read = |item: &Field<'_>| {
        let fix = "pass --account IDENTITY=NAMESPACE/ACCOUNT, or --peer TRUST_DOMAIN=REGION";
        convert_identity(input, item.text()?)
            .or_else(|| item.fail(format!("is not a service account of cluster.local; {fix}")))
    };
    identities.read_items(read)
}

fn convert_identity(input: &Input<'_>, identity: &str) -> Option<String> {
    if let Some(account) = input.options.accounts.get(identity) {
        return Some(account.principal());
    }
    if ["*", "*.cluster.local"].contains(&identity) {
        return Some(MESH_PRINCIPALS.to_owned());
    }
    let (subject, domain) = identity.split_once(".serviceaccount.identity.linkerd.")?;
    let given = input.options.regions.get(domain).map(String::as_str);
    let domain = given.or((domain == "cluster.local").then_some(domain))?;
    match subject.rsplit_once('.') {
        None => (subject == "*").then(|| format!("{domain}/*")),
        Some(("*", namespace)) => is_dns_label(namespace).then(|| format!("{domain}/ns/{namespace}/*")),
        Some((name, namespace)) => {
            AccountRef::new(namespace, name).map(|_| format!("{domain}/ns/{namespace}/sa/{name}"))
        }
    }
}
