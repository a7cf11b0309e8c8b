//! The ServiceEntries that one caller sees, indexed by host, and the virtual addresses of their hosts.
//! Deterministic, no I/O.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
};

use crate::{
    model::{Namespace, is_virtual_pod},
    route::{ClientAttributes, matcher::may_be_external},
    rules::{ParsedObject, ServiceEntrySpec, Spec, access::is_root_namespace},
    view::View,
};

/// Virtual addresses of ServiceEntry hosts come from the virtual pod ranges, 253.0.0.0/8 and fdf0:f0f1::/64, because
/// traffic capture already redirects those to the proxy.
const V4_PREFIX: u32 = 253 << 24;
const V6_PREFIX: u128 = 0xfdf0_f0f1 << 96;

/// ServiceEntries by host name or wildcard.
#[derive(Clone, Debug, Default)]
pub(super) struct ServiceEntries {
    /// The ServiceEntries of each host, sorted by namespace precedence and then by age.
    by_host: HashMap<Box<str>, Vec<(NamespacePrecedence, Arc<ParsedObject>)>>,
    addresses: HashMap<Box<str>, [IpAddr; 2]>,
    hosts: HashMap<IpAddr, Box<str>>,
}

fn as_service_entry(parsed: &ParsedObject) -> Option<&ServiceEntrySpec> {
    match &parsed.rule {
        Spec::Outside(entry) => Some(entry),
        _ => None,
    }
}

impl ServiceEntries {
    /// Indexes the entries among `objects`, which are sorted by age.
    pub(super) fn compile(view: &View, objects: &[&Arc<ParsedObject>], client: &ClientAttributes) -> Self {
        let visible = objects.iter().filter_map(|parsed| {
            let entry = as_service_entry(parsed).filter(|entry| client.is_in_namespaces(entry.clients.as_ref()))?;
            Some((NamespacePrecedence::for_object(parsed, client, None), *parsed, entry))
        });
        let mut visible: Vec<_> = visible.collect();
        visible.sort_by_key(|(precedence, ..)| *precedence);
        let mut index = Self::default();
        for (precedence, parsed, entry) in visible {
            for host in &entry.hosts {
                let known = index.by_host.entry(host.clone()).or_default();
                // Another namespace cannot add ports to a host that the caller's or the root namespace defines.
                if precedence == NamespacePrecedence::Other
                    && known.first().is_some_and(|(first, _)| *first < precedence)
                {
                    continue;
                }
                known.push((precedence, Arc::clone(parsed)));
                let is_name = !host.starts_with('*') && host.parse::<IpAddr>().is_err();
                // Allocate no virtual address for a name inside the mesh: connections to it would be refused.
                let own = client.namespace.as_ref();
                let is_outside = || own.is_none_or(|own| may_be_external(host, view, own));
                if entry.needs_virtual_address() && is_name && is_outside() {
                    index.allocate_addresses(host);
                }
            }
        }
        index
    }

    /// Derives each host's virtual addresses from its name, so that they survive a restart. After a collision the later
    /// host takes the next free ones.
    pub(super) fn allocate_addresses(&mut self, host: &str) {
        if self.addresses.contains_key(host) {
            return;
        }
        // FNV-1a: stable across versions, unlike the standard hasher.
        let step = |hash: u32, byte: u8| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
        let hash = host.bytes().fold(0x811c_9dc5, step);
        let mut candidates = (0..=u32::MAX).map(|probe| {
            let slot = hash.wrapping_add(probe) % (65_536 * 254);
            // Some systems reject addresses that end in .0 or .255.
            let bits = ((slot / 254) << 8) | (slot % 254 + 1);
            [
                IpAddr::from(Ipv4Addr::from_bits(V4_PREFIX | bits)),
                IpAddr::from(Ipv6Addr::from_bits(V6_PREFIX | u128::from(bits))),
            ]
        });
        if let Some(addresses) = candidates.find(|[v4, _]| !self.hosts.contains_key(v4)) {
            debug_assert!(addresses.into_iter().all(is_virtual_pod));
            self.hosts.extend(addresses.map(|address| (address, Box::from(host))));
            self.addresses.insert(host.into(), addresses);
        }
    }

    /// The best entry for a host that passes `filter`: by precedence, then the most specific name, then age.
    fn best_entry(&self, host: &str, filter: impl Fn(&ServiceEntrySpec) -> bool) -> Option<&ParsedObject> {
        let wildcards = host.match_indices('.').filter(|(at, _)| *at > 0);
        let wildcards = wildcards.filter_map(|(at, _)| self.by_host.get(format!("*{}", &host[at..]).as_str()));
        let candidates = self.by_host.get(host).into_iter().chain(wildcards).flatten();
        let candidates = candidates.filter(|(_, parsed)| as_service_entry(parsed).is_some_and(&filter));
        let (_, parsed) = candidates.min_by_key(|(precedence, _)| *precedence)?;
        Some(parsed)
    }

    /// The entry that applies to a port of a host.
    pub(super) fn find(&self, host: &str, port: u16) -> Option<&ServiceEntrySpec> {
        as_service_entry(self.best_entry(host, |entry| entry.has_port(port))?)
    }

    /// The `subjectAltNames` for the TLS of a rule in `namespace`. Another namespace must not choose whom it trusts.
    pub(super) fn subject_alt_names(&self, host: &str, port: u16, namespace: Option<&Namespace>) -> Vec<Box<str>> {
        let found = self.best_entry(host, |entry| entry.has_port(port));
        let is_own = found.is_some_and(|it| Some(it.object.id.namespace()) == namespace);
        let entry = self.find(host, port).filter(|_| is_own);
        entry.map(|it| it.subject_alt_names.clone()).unwrap_or_default()
    }

    /// Whether the entry that applies to a port of a host is in a root namespace.
    pub(super) fn is_from_root(&self, host: &str, port: u16) -> bool {
        let entry = self.best_entry(host, |entry| entry.has_port(port));
        entry.is_some_and(|it| is_root_namespace(it.object.id.namespace()))
    }

    /// The namespace whose entry defines a host.
    pub(super) fn namespace_of(&self, host: &str) -> Option<&Namespace> {
        Some(self.best_entry(host, |_| true)?.object.id.namespace())
    }

    /// Whether any entry sends connections to this port somewhere other than the address that the application chose.
    pub(super) fn redirects_port(&self, port: u16) -> bool {
        let objects = self.by_host.values().flatten();
        let mut entries = objects.filter_map(|(_, parsed)| as_service_entry(parsed));
        entries.any(|entry| entry.has_port(port) && (!entry.is_passthrough || entry.target_port(port) != port))
    }

    pub(super) fn addresses_of(&self, host: &str) -> Option<[IpAddr; 2]> {
        self.addresses.get(host).copied()
    }

    pub(super) fn host_at(&self, address: IpAddr) -> Option<&str> {
        self.hosts.get(&address).map(AsRef::as_ref)
    }
}

/// Which namespace's object applies when several name the same host. The order is Istio's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::route) enum NamespacePrecedence {
    Caller,
    /// The namespace of the host's ServiceEntry.
    Host,
    Root,
    Other,
}

impl NamespacePrecedence {
    pub(in crate::route) fn for_object(
        parsed: &ParsedObject,
        client: &ClientAttributes,
        host: Option<&Namespace>,
    ) -> Self {
        match parsed.object.id.namespace() {
            namespace if Some(namespace) == client.namespace.as_ref() => Self::Caller,
            namespace if Some(namespace) == host => Self::Host,
            namespace if is_root_namespace(namespace) => Self::Root,
            _ => Self::Other,
        }
    }
}
