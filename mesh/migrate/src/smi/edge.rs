//! Converts OSM's policies for traffic that enters or leaves the mesh. Deterministic, no I/O.

use serde_json::json;

use super::read_account;
use crate::{
    input::{Input, Service, peek_items},
    names::{AccountRef, LabelMap, MESH_PRINCIPALS, ServiceRef},
    output::{Output, non_empty},
    source::Field,
};

pub(super) fn convert_egress(input: &Input<'_>, output: &mut Output, spec: &Field<'_>) {
    let (namespace, sources) = (spec.source.namespace(), spec.get("sources"));
    let accounts = sources.read_items(read_account);
    let workloads = input.select_workloads(namespace, &LabelMap::new());
    let is_listed = |name: &str| accounts.iter().any(|account| account.name == name);
    if accounts.iter().any(|account| account.namespace != namespace) {
        sources.error("has accounts of another namespace; move them to an Egress there");
    } else if workloads.is_empty() || !workloads.iter().all(|workload| is_listed(workload.account)) {
        sources.error(format!(
            "allows nothing, because an EgressPolicy applies to all of {namespace}; add its workloads to the input and list all their accounts"
        ));
    }
    for key in ["ipAddresses", "matches"] {
        spec.get(key)
            .error_if_present("allows nothing: an EgressPolicy can restrict only a host name, and only to a port");
    }
    let (hosts, mut allowed) = (spec.get("hosts").required().texts(), Vec::new());
    for port in spec.get("ports").required().items() {
        match (port.get("protocol").text(), port.get("number").required().port()) {
            (Some("http" | "https"), Some(number)) => {
                allowed.extend(hosts.iter().map(|host| format!("{host}:{number}")))
            }
            _ => port.error("is not an http or https port, which alone can be restricted to hosts"),
        }
    }
    if spec.is_clean() {
        sources.note(format!(
            "will include later workloads of {namespace}, with any protocol on these ports"
        ));
        output.restrict_egress(spec, namespace, allowed);
    }
}

pub(super) fn convert_ingress_backend(input: &Input<'_>, output: &mut Output, spec: &Field<'_>) {
    let (mut ranges, mut principals, mut policies) = (Vec::new(), Vec::new(), Vec::new());
    for source in spec.get("sources").items() {
        source.get("namespace").ignore();
        let name = source.get("name").required().text().unwrap_or_default();
        match (source.get("kind").text(), input.options.accounts.get(name)) {
            (Some("IPRange"), _) => ranges.push(name),
            (_, Some(account)) => principals.push(AccountRef::principal(account)),
            _ => source.error(format!(
                "needs a mesh identity; give it a sidecar and pass --account {name}=NAMESPACE/ACCOUNT"
            )),
        }
    }
    if ranges.is_empty() && principals.is_empty() {
        spec.get("sources")
            .error("has no usable source, so the object allows nothing");
    }
    let namespace = spec.source.namespace();
    for backend in spec.get("backends").items() {
        let (name, port) = (backend.get("name"), backend.get("port"));
        let mut principals = principals.clone();
        if port.get("protocol").text() != Some("http") && principals.is_empty() {
            port.note("accepts TLS only from meshed callers");
            principals.push(MESH_PRINCIPALS.to_owned());
        }
        backend
            .get("tls")
            .get("skipClientCertValidation")
            .note_if_nonzero("is left out: callers are always verified");
        let source = json!({"ipBlocks": non_empty(ranges.clone()), "principals": non_empty(principals)});
        let number = port.get("number").required().port();
        let ports = Vec::from_iter(number.map(|number| number.to_string()));
        let rule = json!({"from": [{"source": source}], "to": [{"operation": {"ports": ports}}]});
        let service = input.service(&ServiceRef::new(namespace, name.text().unwrap_or_default()));
        match service.filter(|service| !service.selector.is_empty()) {
            Some(service) if !number.is_some_and(|number| targets_port(input, service, number)) => port.error(
                "is not a targetPort of the Service, so OSM ignores it; correct it, or add the Service's workloads",
            ),
            Some(service) => policies.push((&service.selector, rule)),
            None => name.error("is not a Service with a selector in the input; add it"),
        }
    }
    for (selector, rule) in policies.into_iter().filter(|_| spec.is_clean()) {
        output.allow(spec, namespace, spec.source.name(), selector, vec![rule]);
    }
}

fn targets_port(input: &Input<'_>, service: &Service<'_>, number: u16) -> bool {
    let workloads = input.select_workloads(&service.id.namespace, &service.selector);
    peek_items(&service.source.spec().peek()["ports"]).iter().any(|port| {
        let target = port.get("targetPort").unwrap_or(&port["port"]);
        let is_named = |name| {
            workloads
                .iter()
                .any(|workload| workload.named_ports(name).contains(&number))
        };
        *target == number || target.as_str().is_some_and(is_named)
    })
}
