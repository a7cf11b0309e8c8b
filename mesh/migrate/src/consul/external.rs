//! Converts the services behind terminating gateways to ServiceEntries. No proxy runs in front of them, so their
//! intentions decide which namespaces see an entry. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::{
    defaults::restricts_egress,
    entries::{ConfigEntries, read_namespace},
    extensions::find_denying_extensions,
    instances::ServiceInstances,
    intentions::{Intentions, Verdict},
};
use crate::{
    names::{AccountRef, LabelMap, MESH_PRINCIPALS, ServiceRef},
    output::Output,
    source::Field,
};

/// A service in a terminating gateway.
#[derive(Clone, PartialEq)]
struct GatewayLink {
    /// The `tls` of a DestinationRule.
    tls: Option<Value>,
    is_valid: bool,
}

pub(super) fn convert(entries: &ConfigEntries<'_>, intentions: &Intentions<'_>, output: &mut Output) {
    let links = read_links(entries);
    for (service, definitions) in &entries.external {
        let (origin, link) = (&definitions[0], links.get(service));
        let is_registered = origin.source.kind() == "Registration";
        let spec = if is_registered {
            read_registrations(service, definitions)
        } else {
            read_destination(origin)
        };
        let Some(mut spec) = spec.filter(|_| definitions.iter().all(Field::is_clean)) else {
            continue;
        };
        let (clients, is_complete) = match link {
            Some(link) if link.is_valid => find_clients(entries, intentions, service, origin),
            Some(_) => (Vec::new(), false),
            None if is_registered && !restricts_egress(entries) && !intentions.names_destination(service) => {
                origin.note(
                    "is in no terminating gateway of the input, so all clients may call it, as through Consul's DNS",
                );
                (vec!["*".to_owned()], true)
            }
            None => {
                origin.error("is in no terminating gateway of the input; add it");
                continue;
            }
        };
        if !is_complete && !is_registered && !restricts_egress(entries) {
            output.withhold(
                origin,
                "would be called without its TLS and intentions; set meshDestinationsOnly in the mesh entry",
            );
        }
        if clients.is_empty() {
            origin.note("gets no ServiceEntry, because no namespace may call it");
            continue;
        }
        spec["exportTo"] = json!(clients);
        if let Some(tls) = link.and_then(|it| it.tls.as_ref()) {
            write_tls(origin, service, &spec, tls.clone(), output);
        }
        output.add(origin, "ServiceEntry", &service.namespace, &service.name, spec);
    }
}

fn write_tls(origin: &Field<'_>, service: &ServiceRef, entry: &Value, mut tls: Value, output: &mut Output) {
    if tls["sni"].is_null() {
        origin.note("must have a certificate for its address; set sni to verify another name");
        tls["sni"] = entry["endpoints"][0]["address"].clone();
    }
    for host in entry["hosts"].as_array().into_iter().flatten() {
        let spec = json!({"host": host, "exportTo": entry["exportTo"], "trafficPolicy": {"tls": tls}});
        output.add(
            origin,
            "DestinationRule",
            &service.namespace,
            &format!("{}.external", service.name),
            spec,
        );
    }
}

fn read_links(entries: &ConfigEntries<'_>) -> BTreeMap<ServiceRef, GatewayLink> {
    let mut links = BTreeMap::new();
    for gateway in entries.all.iter().filter(|it| it.kind == "terminatinggateway") {
        let body = &gateway.body;
        body.note("is not needed: each client's proxy connects to the services; for one source address, name an egress gateway in an EgressPolicy");
        body.get("deployment").ignore();
        let id = ServiceRef::new(gateway.namespace, body.source.name());
        let is_extended = entries
            .find("servicedefaults", &id)
            .is_some_and(|it| !find_denying_extensions(&it.body).is_empty());
        let mut own = BTreeMap::new();
        for item in body.get("services").items() {
            let (name, written, tls) = (item.get("name"), read_namespace(&item), read_tls(&item));
            let is_wildcard = name.text() == Some("*");
            if is_extended {
                item.error("is left out, because the gateway's Envoy extension is not converted");
            }
            let link = GatewayLink {
                tls,
                is_valid: item.is_clean(),
            };
            if is_wildcard {
                let namespace = written.unwrap_or(gateway.namespace);
                name.note(format!(
                    "covers only the external services of {namespace} that are in the input"
                ));
                for service in entries.external.keys().filter(|it| it.namespace == namespace) {
                    own.entry(service.clone()).or_insert_with(|| link.clone());
                }
            } else if let Some(service) = entries.resolve(&name, written, gateway.namespace) {
                if !entries.external.contains_key(&service) {
                    name.error(
                        "has no address in the input; add its Registration, or its service defaults with a destination",
                    );
                }
                own.insert(service, link);
            }
        }
        for (service, link) in own {
            let known = links.entry(service.clone()).or_insert_with(|| link.clone());
            if *known != link {
                known.is_valid = false;
                body.error(format!(
                    "has other settings for {service} than another gateway; keep one"
                ));
            }
        }
    }
    links
}

fn read_tls(item: &Field<'_>) -> Option<Value> {
    // Host is never rewritten, and `secretRef` only makes Consul read the files again.
    item.ignore_keys(&["disableAutoHostRewrite", "secretRef"]);
    let [roots, certificate, key, sni] =
        ["caFile", "certFile", "keyFile", "sni"].map(|it| item.get(it).nonempty_text());
    if certificate.is_some() != key.is_some() || (key.is_some() && roots.is_none()) {
        return item.fail("needs caFile, certFile and keyFile together");
    }
    let mode = if key.is_some() { "MUTUAL" } else { "SIMPLE" };
    let tls = json!({"mode": mode, "caCertificates": roots?, "clientCertificate": certificate, "privateKey": key, "sni": sni});
    item.note("needs its TLS files at each client's proxy");
    Some(tls)
}

fn build_entry(hosts: &[&str], port: u16) -> Value {
    json!({"hosts": hosts, "resolution": "DNS", "ports": [{"number": port, "name": "tcp", "protocol": "TCP"}]})
}

fn read_destination(field: &Field<'_>) -> Option<Value> {
    Some(build_entry(
        &field.get("addresses").required().texts(),
        field.get("port").required().port()?,
    ))
}

fn read_registrations(id: &ServiceRef, bodies: &[Field<'_>]) -> Option<Value> {
    let (mut endpoints, mut first_port) = (Vec::new(), None);
    for body in bodies {
        let service = body.get("service");
        body.ignore_keys(&["id", "node", "nodeMeta", "datacenter", "partition", "skipNodeUpdate"]);
        service.ignore_keys(&["id", "partition", "enableTagOverride"]);
        service.get("weights").get("warning").ignore();
        body.get("check")
            .note_if_nonzero("is left out: an endpoint that refuses connections is tried last");
        for key in ["tags", "meta", "locality", "taggedAddresses"] {
            for parent in [body, &service] {
                parent
                    .get(key)
                    .note_if_nonzero("is left out: endpoints are chosen by weight");
            }
        }
        let address = service.get("address").nonempty_text().or(body.get("address").text());
        let (port, weight) = (
            service.get("port").required().port(),
            service.get("weights").get("passing").integer(),
        );
        first_port = first_port.or(port);
        endpoints.push(json!({"address": address, "ports": {"tcp": port}, "weight": weight}));
    }
    let (host, port) = (format!("{id}.external"), first_port?);
    bodies[0].note(format!(
        "must be called as {host}:{port}, and the Host header is not rewritten"
    ));
    let mut spec = build_entry(&[&host], port);
    spec["endpoints"] = json!(endpoints);
    Some(spec)
}

/// The `exportTo` with the namespaces whose callers may all send every request, and whether no other caller may send any.
fn find_clients(
    entries: &ConfigEntries<'_>,
    intentions: &Intentions<'_>,
    service: &ServiceRef,
    origin: &Field<'_>,
) -> (Vec<String>, bool) {
    if !intentions.has_default() {
        origin.error("has unknown callers; add the intentions, or pass --default-policy");
        return (Vec::new(), false);
    }
    let mut remote = intentions.principals().filter(|it| !it.starts_with("cluster.local/"));
    if remote.any(|it| intentions.decide(service, it) != Verdict::Nothing) {
        origin.error("cannot be called through this region by its peers; give each a ServiceEntry of its own");
    }
    if intentions.decide(service, MESH_PRINCIPALS) == Verdict::All {
        return (vec!["*".to_owned()], true);
    }
    let mut namespaces: BTreeMap<&str, BTreeSet<String>> = entries
        .input
        .namespaces()
        .into_iter()
        .map(|it| (it, BTreeSet::new()))
        .collect();
    for principal in intentions.principals() {
        if let ["cluster.local", "ns", namespace, rest] = principal.splitn(4, '/').collect::<Vec<_>>()[..] {
            namespaces
                .entry(namespace)
                .or_default()
                .extend((rest != "*").then(|| principal.clone()));
        }
    }
    let servers = ServiceInstances::find(entries, service).own;
    let (mut clients, mut is_complete) = (Vec::new(), true);
    for (namespace, mut callers) in namespaces {
        let mut workloads = entries.input.select_workloads(namespace, &LabelMap::new());
        workloads.retain(|it| servers.iter().all(|server| server.source.index != it.source.index));
        callers.extend(
            workloads
                .iter()
                .filter_map(|it| Some(AccountRef::new(namespace, it.account)?.principal())),
        );
        if workloads.is_empty() {
            // Stands for the accounts that no intention names.
            callers.insert(format!("cluster.local/ns/{namespace}/sa/"));
        }
        let verdicts: Vec<_> = callers.iter().map(|it| intentions.decide(service, it)).collect();
        if verdicts.iter().all(|it| *it == Verdict::All) {
            origin.note(format!(
                "can be called by every workload in {namespace}, also by later ones"
            ));
            clients.push(namespace.to_owned());
        } else if verdicts.iter().any(|it| *it != Verdict::Nothing) {
            is_complete = false;
            origin.error(format!(
                "cannot be called from {namespace}, because intentions allow only some of its workloads or requests; give the callers their own namespace, or run a proxy beside the service"
            ));
        }
    }
    (clients, is_complete)
}
