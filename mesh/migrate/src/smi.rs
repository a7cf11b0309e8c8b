//! Converts the kinds of SMI and Open Service Mesh. Where OSM and the standard differ, the output allows only what both
//! allow. Deterministic, no I/O.

mod access;
mod edge;
#[cfg(test)]
mod model;
mod rate_limit;
mod route_group;
#[cfg(test)]
mod tests;
mod traffic;

use serde_json::json;

use crate::{
    detect::SourceMesh,
    input::Input,
    names::{AccountRef, LabelMap, MESH_PRINCIPALS, is_root_namespace},
    options::DefaultPolicy,
    output::Output,
    source::{Field, Source},
};

const SPECS_GROUP: &str = "specs.smi-spec.io";

pub(crate) fn convert(input: &Input<'_>, output: &mut Output) {
    let mut sources = input.of_mesh(SourceMesh::Smi);
    let configs = input.of_kind("config.openservicemesh.io", "MeshConfig");
    let setting = |key: &str| {
        let values = configs
            .iter()
            .map(|config| config.spec().get("traffic").get(key).is_true());
        values.min()
    };
    let given = input.options.default_policy;
    let given = given.map(|policy| matches!(policy, DefaultPolicy::Allow | DefaultPolicy::Authenticated));
    let is_permissive = setting("enablePermissiveTrafficPolicyMode").or(given);
    let is_egress_open = setting("enableEgress") == Some(true);
    let find = |kinds: &[&str]| sources.iter().copied().find(|source| kinds.contains(&source.kind()));
    // Linkerd also reads TrafficSplits, and the option then describes Linkerd.
    let mention = input
        .find_mention(SourceMesh::Smi)
        .filter(|_| input.find_mention(SourceMesh::Linkerd).is_none());
    let described = mention.filter(|_| given.is_some());
    if let Some(origin) = find(&["MeshConfig", "TrafficTarget", "IngressBackend"]).or(described) {
        convert_default_policy(input, output, origin, is_permissive);
        if find(&["MeshConfig", "Egress"]).is_none() {
            origin
                .root()
                .note("all external hosts are allowed; if OSM denied them, add the MeshConfig");
        }
    } else if let Some(origin) = mention {
        origin
            .root()
            .note("no policy is written, so every client and external host is allowed; for OSM, add the MeshConfig");
    }
    if let Some(origin) = find(&["MeshConfig", "Egress"]).filter(|_| !is_egress_open) {
        for namespace in input.namespaces() {
            output.restrict_egress(&origin.root(), namespace, Vec::new());
        }
    }
    // The rules of a split come first, so that no request escapes it.
    sources.sort_by_key(|source| source.kind() != "TrafficSplit");
    for source in sources {
        let spec = find_spec(source);
        match source.kind() {
            "TrafficTarget" | "IngressBackend" | "Egress" if is_root_namespace(source.namespace()) => {
                output.withhold(&spec, "is in a namespace whose policies apply to the whole region");
            }
            "TrafficTarget" => access::convert_target(input, output, &spec, is_permissive == Some(true)),
            "HTTPRouteGroup" => drop(route_group::read_matches(source)),
            "TCPRoute" => drop(route_group::read_ports(source)),
            "TrafficSplit" => traffic::convert_split(input, output, &spec),
            "Retry" => traffic::convert_retry(input, output, &spec),
            "UpstreamTrafficSetting" => traffic::convert_upstream_setting(input, output, &spec),
            "IngressBackend" => edge::convert_ingress_backend(input, output, &spec),
            "Egress" if is_egress_open => spec.note_if_present("is left out: enableEgress allows every host"),
            "Egress" => edge::convert_egress(input, output, &spec),
            "MeshConfig" => report_mesh_config(output, &spec),
            "UDPRoute" => spec.error("has no equivalent: proxies do not handle UDP; use a NetworkPolicy"),
            kind => spec.error(format!("{kind} has no equivalent")),
        }
    }
}

/// Early versions of SMI have their fields beside `metadata`.
fn find_spec(source: &Source) -> Field<'_> {
    source.root().ignore_keys(&["apiVersion", "kind", "metadata", "status"]);
    source.spec().present().unwrap_or_else(|| source.root())
}

fn read_account(reference: &Field<'_>) -> Option<AccountRef> {
    match reference.required().get("kind").text() {
        Some("ServiceAccount") => reference.account(),
        _ => reference.fail("is not a ServiceAccount"),
    }
}

/// Selectors for the pods of an account, and for no others.
fn select_account(input: &Input<'_>, reference: &Field<'_>, account: &AccountRef) -> Vec<LabelMap> {
    let mut workloads = input.select_workloads(&account.namespace, &LabelMap::new());
    workloads.retain(|workload| workload.account == account.name);
    if workloads.is_empty() {
        reference.error("is the account of no workload in the input; add its workloads, whose labels are needed");
    }
    let mut selectors = Vec::new();
    for workload in workloads {
        let others = input.select_workloads(&account.namespace, &workload.labels);
        if workload.labels.is_empty() || others.iter().any(|other| other.account != account.name) {
            let name = workload.source.name();
            reference.error(format!(
                "leaves out {name}, whose labels also select other accounts' pods; give it a label of its own"
            ));
        } else {
            selectors.push(workload.labels.clone());
        }
    }
    selectors
}

/// Even in permissive mode, OSM accepts only meshed callers.
fn convert_default_policy(input: &Input<'_>, output: &mut Output, origin: &Source, is_permissive: Option<bool>) {
    origin.attribute_to(SourceMesh::Smi);
    if is_permissive.is_none() {
        origin.root().note(
            "all other requests are denied; for permissive mode, add the MeshConfig or pass --default-policy allow",
        );
    } else if is_permissive == Some(true) {
        origin
            .root()
            .note("permissive mode allows all ports, whereas OSM opened only those of Services");
    }
    let meshed =
        (is_permissive == Some(true)).then(|| json!({"from": [{"source": {"principals": [MESH_PRINCIPALS]}}]}));
    for namespace in input.namespaces() {
        output.allow(
            &origin.root(),
            namespace,
            "smi-default",
            &LabelMap::new(),
            Vec::from_iter(meshed.clone()),
        );
    }
}

fn report_mesh_config(output: &mut Output, spec: &Field<'_>) {
    let external = spec.get("traffic").get("inboundExternalAuthorization");
    if external.raw()["enable"] != false && external.is_some() {
        output.withhold(
            &external,
            "is not converted; write an ExternalAuthorization and a CUSTOM policy, then remove it",
        );
    }
    for (flag, kind) in [
        ("enableEgressPolicy", "Egress"),
        ("enableIngressBackendPolicy", "IngressBackend"),
    ] {
        let flag = spec.get("featureFlags").get(flag);
        if flag.boolean() == Some(false) {
            output.withhold(
                &flag,
                format!("disables every {kind}; remove those objects and this flag"),
            );
        }
    }
    for (_, field) in spec
        .get("traffic")
        .entries()
        .into_iter()
        .filter(|(_, field)| !field.is_consumed())
    {
        field.note_if_nonzero("is left out; pods can set isthmus.dev/skip-ports and isthmus.dev/skip-inbound-ports");
    }
    for key in ["sidecar", "observability", "certificate", "featureFlags"] {
        spec.get(key)
            .note_if_present("is left out: it configures OSM itself; see `isthmus install --help`");
    }
}
