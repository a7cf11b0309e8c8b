//! Parses a VirtualService's `hosts`, which may not overlap. Deterministic, no I/O.

use std::collections::HashSet;

use crate::{
    model::Namespace,
    names::host::strip_service_suffix,
    rules::{RouteParent, RuleHost, SpecField, access::is_root_namespace, read_host},
};

/// Top-level domains that are unlikely names of a namespace, unlike `dev` or `shop`.
const PUBLIC_DOMAINS: [&str; 6] = ["com", "edu", "gov", "io", "net", "org"];

/// Returns the hosts that proxies apply the rules to.
pub(super) fn read_hosts(hosts: &SpecField<'_>, own: &Namespace, is_for_mesh: bool) -> Vec<RuleHost> {
    let mut read: Vec<RuleHost> = Vec::new();
    let mut spellings = HashSet::new();
    for field in hosts.items() {
        let Some(host) = read_host(&field, own) else { continue };
        // Gateways tell `pay` from `pay.shop.svc.cluster.local`, and read the hosts as they are written.
        if host.lacks_namespace() || (spellings.insert(field.text()) && read.contains(&host)) {
            continue;
        }
        let overlaps = |other: &&RuleHost| host_covers(other, &host) || host_covers(&host, other);
        if let Some(other) = read.iter().find(overlaps) {
            field.reject(format!("is listed twice: {host} and {other} are for the same calls"));
        }

        if matches!(&host, RuleHost::Wildcard(name) if &**name == "*") && is_for_mesh {
            field.reject("means every host; list each service that the rules apply to, or write *.svc.cluster.local");
        }
        read.push(host);
    }
    read
}

/// Warns about the first host whose rules apply only to the clients in the object's namespace.
pub(super) fn warn_other_namespaces(hosts: &SpecField<'_>, parents: &[RouteParent], own: &Namespace) {
    let is_for_all_clients = |host: &RuleHost, name: &str| match host.is_mesh_wildcard() {
        true => strip_service_suffix(name) == format!("*.{own}"),
        false => is_root_namespace(own),
    };
    // Only the catalog can tell `example.com` from the service `example` in the namespace `com`.
    let has_two_labels = |name: &str| {
        let mut written = hosts.items().into_iter().filter_map(|it| it.text());
        written.any(|it| it.trim_end_matches('.').eq_ignore_ascii_case(name))
    };
    let warning = parents.iter().find_map(|parent| match &parent.host {
        RuleHost::Service(service) if service.namespace() != own && has_two_labels(&service.to_string()) => {
            let other = service.namespace();
            (!PUBLIC_DOMAINS.contains(&other.as_str())).then(|| {
                format!(
                    "names {service}: if that is a service and not an external host, only clients in {own} use these \
                 rules; to apply them to all clients, move them to {other}"
                )
            })
        }
        RuleHost::Service(service) if service.namespace() != own => Some(format!(
            "names {service}, in another namespace: only clients in {own} use these rules; to apply them to all \
             clients, move them to {}",
            service.namespace()
        )),
        host @ RuleHost::Wildcard(name) if !is_for_all_clients(host, name) => Some(format!(
            "has {name}: for hosts outside {own}, only clients in {own} use these rules; write exportTo: [\".\"] if \
             that is intended"
        )),
        _ => None,
    });
    if let Some(text) = warning {
        hosts.warn_keep_checking(text);
    }
}

fn host_covers(one: &RuleHost, other: &RuleHost) -> bool {
    match one {
        RuleHost::Wildcard(pattern) => other.to_string().ends_with(pattern.trim_start_matches('*')),
        _ => one == other,
    }
}

/// Rejects an SNI host that is not among the object's `hosts`.
pub(super) fn check_sni_in_hosts(name: &SpecField<'_>, hosts: &SpecField<'_>, own: &Namespace) {
    let Some(text) = name.text() else { return };
    let is_known = |host: &SpecField<'_>| {
        let end = host.text().and_then(|host| host.strip_prefix('*'));
        let host = read_host(host, own);
        end.is_some_and(|end| text.ends_with(end)) || host.is_some() && host == read_host(name, own)
    };
    if !hosts.items().iter().any(is_known) {
        name.reject(format!("{text} is not among the hosts of this object; add it there"));
    }
}
