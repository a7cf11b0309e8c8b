//! The Sidecar that applies to one client, and the addresses that its `REGISTRY_ONLY` allows. Deterministic, no I/O.

use std::{collections::HashSet, net::IpAddr, sync::Arc};

use super::entries::NamespacePrecedence;
use crate::{
    model::ObjectId,
    route::ClientAttributes,
    rules::{ParsedObject, Spec},
    view::View,
};

/// Why a Sidecar applies to a client, in order of precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SidecarScope {
    /// The object is unreadable, and may have been meant to select the client.
    Unreadable,
    Workload,
    Namespace,
    Root,
}

/// The `REGISTRY_ONLY` restriction of one client.
#[derive(Clone, Debug)]
pub(super) struct RegistryOnlyPolicy {
    pub(super) sidecar: ObjectId,
    /// Cluster IPs of Kubernetes Services. Captured connections go to them directly while they have no mesh endpoints.
    service_addresses: HashSet<IpAddr>,
    /// The visible ServiceEntries that have `addresses`.
    entries: Vec<Arc<ParsedObject>>,
}

impl RegistryOnlyPolicy {
    /// Returns the client's restriction, if it has one. `objects` are sorted by age. As in Istio, exactly one Sidecar
    /// applies, and it inherits nothing from wider ones.
    pub(super) fn compile(view: &View, objects: &[&Arc<ParsedObject>], client: &ClientAttributes) -> Option<Self> {
        let candidates = objects.iter().filter_map(|parsed| {
            let Spec::Sidecar(sidecar) = &parsed.rule else {
                return None;
            };
            let scope = match NamespacePrecedence::for_object(parsed, client, None) {
                _ if !client.labels.has_all(&sidecar.selector) => return None,
                NamespacePrecedence::Caller if parsed.fails_closed() => SidecarScope::Unreadable,
                NamespacePrecedence::Caller if sidecar.selector.is_empty() => SidecarScope::Namespace,
                NamespacePrecedence::Caller => SidecarScope::Workload,
                NamespacePrecedence::Root if sidecar.selector.is_empty() => SidecarScope::Root,
                _ => return None,
            };
            Some((scope, &parsed.object.id, sidecar.is_registry_only))
        });
        let (_, sidecar, is_registry_only) = candidates.min_by_key(|(scope, ..)| *scope)?;
        if !is_registry_only {
            return None;
        }
        let entries = objects.iter().copied().filter(|parsed| {
            matches!(&parsed.rule, Spec::Outside(entry)
                if !entry.address_blocks.is_empty() && client.is_in_namespaces(entry.clients.as_ref()))
        });
        Some(Self {
            sidecar: sidecar.clone(),
            service_addresses: view.cluster_ips().collect(),
            entries: entries.cloned().collect(),
        })
    }

    /// Whether `host` is an address of a service or of a ServiceEntry.
    pub(super) fn allows_address(&self, host: &str, port: u16) -> bool {
        let Ok(address) = host.parse::<IpAddr>() else {
            return false;
        };
        let covers = |parsed: &Arc<ParsedObject>| {
            matches!(&parsed.rule, Spec::Outside(entry)
                if entry.has_port(port) && entry.address_blocks.iter().any(|block| block.contains(address)))
        };
        self.service_addresses.contains(&address) || self.entries.iter().any(covers)
    }
}
