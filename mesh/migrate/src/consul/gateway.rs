//! Converts an ingress gateway. Each service's discovery chain is repeated in its routes, because an ingress does not
//! apply the routes of its backends. Deterministic, no I/O.

use serde_json::{Value, json};

use super::{
    chain::build_rules,
    entries::{ConfigEntries, ConfigEntry, read_namespace},
    extensions::ExtensionCheck,
    regions::{read_other_partition, read_regions},
};
use crate::{
    ingress::{add_gateway, add_gateway_routes, build_server, build_server_tls},
    output::Output,
    source::Field,
};

pub(super) fn convert(entries: &ConfigEntries<'_>, entry: &ConfigEntry<'_>, output: &mut Output) {
    let body = &entry.body;
    let Some(id) = &entry.service else {
        return body.ignore();
    };
    if !matches!(ExtensionCheck::read(entries, id), ExtensionCheck::None) {
        return body.error("is left out, because its Envoy extension is not converted");
    }
    let read_tls = |parent: &Field<'_>| {
        let field = parent.get("tls").nonzero()?;
        field.ignore_keys(&["enabled", "sds"]);
        let mut tls = build_server_tls(&field, id, "SIMPLE");
        if field.get("tlsMinVersion").text() == Some("TLSv1_3") {
            tls["minProtocolVersion"] = json!("TLSV1_3");
        }
        Some(tls)
    };
    let (shared_tls, mut servers) = (read_tls(body), Vec::new());
    for listener in body.get("listeners").required().items() {
        let Some(port) = listener.get("port").required().port() else {
            continue;
        };
        let is_http = listener.get("protocol").nonempty_text().is_some_and(|it| it != "tcp");
        servers.push(build_server(
            port,
            is_http,
            read_tls(&listener).or_else(|| shared_tls.clone()),
        ));
        for service in listener.get("services").items() {
            let Some(rules) = read_rules(entries, &service, entry.namespace, port) else {
                continue;
            };
            let hosts = service.get("hosts").texts();
            let hosts: Vec<&str> = hosts.into_iter().filter_map(|host| host.split(':').next()).collect();
            let spec = if !is_http {
                json!({"hosts": ["*"], "tcp": [{"match": [{"port": port}], "route": rules.last().map(|it| &it["route"])}]})
            } else if hosts.is_empty() {
                let host = format!("{}.ingress.consul", service.get("name").text().unwrap_or_default());
                service.note(format!("is served only as {host}; list other names in hosts"));
                json!({"hosts": [host], "http": rules})
            } else {
                json!({"hosts": hosts, "http": rules})
            };
            if service.is_clean() {
                add_gateway_routes(output, &service, id, spec);
            }
        }
    }
    add_gateway(output, body, id, &servers);
}

fn read_rules(entries: &ConfigEntries<'_>, service: &Field<'_>, own: &str, port: u16) -> Option<Vec<Value>> {
    let name = service.get("name");
    if name.text() == Some("*") || read_other_partition(service).is_some() {
        return service.fail("is not converted; list each service of this partition by name");
    }
    let id = entries.resolve(&name, read_namespace(service), own)?;
    // The FailoverPolicy that selects the region belongs to the redirected name, which the ingress never calls.
    if let Some(redirect) = entries.find("serviceresolver", &id).map(|it| it.body.get("redirect"))
        && read_regions(entries, &redirect).is_some()
        && entries.resolve_target(&redirect, &id)? != id
    {
        return service.fail("redirects to another service in another region; name that service");
    }
    let mut rules = build_rules(entries, service, &id);
    for rule in &mut rules {
        let mut matches = rule["match"].as_array().cloned().unwrap_or_else(|| vec![json!({})]);
        for conditions in &mut matches {
            conditions["port"] = json!(port);
        }
        rule["match"] = json!(matches);
    }
    Some(rules)
}
