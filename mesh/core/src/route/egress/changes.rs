//! Finds the external hosts that clients lose through a change of rules. Deterministic, no I/O.

use std::collections::{BTreeSet, HashSet};

use super::{EgressRoutes, list_policies};
use crate::{
    model::{EndpointState, Labels, Namespace, Timestamp},
    route::ClientAttributes,
    rules::Spec,
    view::View,
};

/// Stands for the hosts that no rule names, as port 0 does for ports.
const UNLISTED: &str = "unlisted hosts";

/// Describes the egress that may stop working for workloads with these namespaces and labels.
pub fn list_egress_risks<'a>(
    before: &View,
    after: &View,
    workloads: impl Iterator<Item = (&'a Namespace, &'a Labels)>,
    now: Timestamp,
) -> BTreeSet<String> {
    let selectors = before
        .local_objects()
        .chain(after.local_objects())
        .filter_map(|it| match &it.rule {
            Spec::Sidecar(sidecar) => Some(&sidecar.selector),
            Spec::Destinations(rule) => Some(&rule.workloads),
            _ => None,
        });
    let selected: HashSet<_> = selectors.flat_map(|it| it.iter()).collect();
    let (mut seen, mut risks) = (HashSet::new(), BTreeSet::new());
    for (namespace, labels) in workloads {
        let client = ClientAttributes {
            namespace: Some(namespace.clone()),
            labels: labels.iter().filter(|it| selected.contains(it)).collect(),
        };
        if seen.insert(client.clone()) {
            for loss in list_losses(before, after, &client, now) {
                risks.insert(format!(
                    "egress is not recorded, so calls from namespace {namespace} may fail: {loss}"
                ));
            }
        }
    }
    risks
}

fn list_losses(before: &View, after: &View, client: &ClientAttributes, now: Timestamp) -> Vec<String> {
    let [old, new] = [before, after].map(|view| EgressRoutes::compile(view, client));
    let mut losses = Vec::new();
    if let Some(gateway) = new.gateway().filter(|it| old.gateway() != Some(*it)) {
        let mut endpoints = after.entry_of(gateway).into_iter().flat_map(|it| it.endpoints.values());
        if !endpoints.any(|it| it.state == EndpointState::Ready) {
            losses.push(format!("the egress gateway {gateway} has no ready endpoint"));
        }
    }
    let destinations = list_named_destinations(before, &old);
    let ports: BTreeSet<u16> = destinations.iter().map(|it| it.1).collect();
    for (host, named) in &destinations {
        // A guardrail may allow only some ports of a host for which a policy allows all.
        let mut candidates = ports.iter().copied().filter(|port| *named == 0 || port == named);
        losses.extend(candidates.find_map(|port| {
            let earlier = old.route(host, None, port, now).ok()?;
            let name = if port == 0 {
                host.clone()
            } else {
                format!("{host}:{port}")
            };
            match new.route(host, None, port, now) {
                Err(denier) => Some(format!("{denier} denies {name}")),
                Ok(route) if route.tls != earlier.tls => Some(format!("{name} gets other TLS settings")),
                Ok(route) if earlier.endpoints.iter().any(|it| route.endpoints.contains(it)) => None,
                Ok(route) => {
                    (route.endpoints != earlier.endpoints).then(|| format!("{name} keeps none of its endpoints"))
                }
            }
        }));
    }
    losses
}

/// Lists the hosts and ports in the client's policies and ServiceEntries.
fn list_named_destinations(view: &View, routes: &EgressRoutes) -> BTreeSet<(String, u16)> {
    let mut all = BTreeSet::from([(UNLISTED.to_owned(), 0)]);
    for (_, policy) in list_policies(&routes.policies).chain(list_policies(&routes.guardrails.policies)) {
        all.extend(policy.allowed.iter().flat_map(|it| it.boundary_destinations()));
    }
    for parsed in view.local_objects_of("ServiceEntry") {
        if let Spec::Outside(entry) = &parsed.rule
            && routes.client.is_in_namespaces(entry.clients.as_ref())
        {
            let addresses = entry
                .address_blocks
                .iter()
                .flat_map(|it| it.bounds())
                .map(|it| it.to_string());
            for host in entry.hosts.iter().map(ToString::to_string).chain(addresses) {
                let ports = entry
                    .ports
                    .iter()
                    .map(|it| it.number)
                    .chain(entry.ports.is_empty().then_some(0));
                all.extend(ports.map(|port| (host.clone(), port)));
            }
        }
    }
    all
}
