//! Datacenters, peers, partitions and sameness groups, which all become regions. Deterministic, no I/O.

use std::collections::BTreeSet;

use serde_json::json;

use super::entries::{ConfigEntries, ConfigEntry, is_crd, read_namespace};
use crate::{
    names::{ROOT_NAMESPACE, is_dns_label},
    output::Output,
    source::Field,
};

pub(super) const FAILOVER_NOTE: &str = "these regions come first, and must export the service; others that export it follow, unless you set allowedRegions";

pub(super) fn resolve_region(entries: &ConfigEntries<'_>, field: &Field<'_>) -> Option<String> {
    let name = field.text()?;
    if let Some(region) = entries.input.options.regions.get(name) {
        return Some(region.clone());
    }
    let region = name.to_lowercase();
    // An export to `all` would reach every peer.
    if !is_dns_label(&region) || region == "all" {
        return field.fail(format!("is not a valid region name; pass --peer {name}=REGION"));
    }
    field.note(format!(
        "is taken as the peer region {region}; pass --peer {name}=REGION to change that"
    ));
    Some(region)
}

/// Returns `partition` unless it is the entry's own, which only JSON states.
pub(super) fn read_other_partition<'a>(parent: &Field<'a>) -> Option<Field<'a>> {
    let field = parent.get("partition").nonzero()?;
    let own = || {
        parent
            .source
            .root()
            .get("partition")
            .nonempty_text()
            .unwrap_or("default")
    };
    (is_crd(parent) || field.text() != Some(own())).then_some(field)
}

fn read_place<'a>(parent: &Field<'a>) -> Option<Field<'a>> {
    let partition = read_other_partition(parent);
    parent
        .get("peer")
        .nonzero()
        .or_else(|| parent.get("datacenter").nonzero())
        .or(partition)
}

fn read_members(entries: &ConfigEntries<'_>, group: &Field<'_>) -> Vec<String> {
    group
        .get("members")
        .read_items(|it| resolve_region(entries, &read_place(it)?))
}

/// Reads `peer`, `datacenter`, `partition` or `samenessGroup`. Returns `None` if there is none, and leaves out invalid
/// names.
pub(super) fn read_regions(entries: &ConfigEntries<'_>, parent: &Field<'_>) -> Option<Vec<String>> {
    match parent.get("samenessGroup").nonzero() {
        Some(name) => {
            let group = entries.follow("samenessgroup", &name);
            Some(group.map(|group| read_members(entries, group)).unwrap_or_default())
        }
        None => Some(Vec::from_iter(resolve_region(entries, &read_place(parent)?))),
    }
}

pub(super) fn convert_sameness_group(entries: &ConfigEntries<'_>, body: &Field<'_>, output: &mut Output) {
    // The local region always comes first. Intentions read the field themselves.
    body.get("includeLocal").ignore();
    let (members, default) = (read_members(entries, body), body.get("defaultForFailover"));
    if default.is_true() && !members.is_empty() {
        default.note(FAILOVER_NOTE);
        output.add(
            &default,
            "FailoverPolicy",
            ROOT_NAMESPACE,
            body.source.name(),
            json!({"order": members}),
        );
    }
}

pub(super) fn convert_exports(entries: &ConfigEntries<'_>, entry: &ConfigEntry<'_>, output: &mut Output) {
    for item in entry.body.get("services").items() {
        let (name, written) = (item.get("name"), read_namespace(&item));
        let services: Vec<_> = if name.text() == Some("*") {
            let namespace = written.unwrap_or(entry.namespace);
            name.note(format!(
                "exports only the services of the namespace {namespace} that are in the input"
            ));
            let configured = entries.all.iter().filter_map(|it| it.service.as_ref());
            let all = entries.input.services.iter().map(|it| &it.id).chain(configured);
            all.filter(|id| namespace == "*" || id.namespace == namespace)
                .cloned()
                .collect()
        } else {
            Vec::from_iter(entries.resolve(&name, written, entry.namespace))
        };
        let regions = BTreeSet::from_iter(
            item.get("consumers")
                .read_items(|it| read_regions(entries, it))
                .concat(),
        );
        // An export without regions would reach every peer.
        if item.is_clean() && !regions.is_empty() {
            for service in services.iter().filter(|it| entries.require_meshed(&name, it).is_some()) {
                output.configure(&item, "ServiceExport", service, json!({"to": regions}));
            }
        }
    }
}
