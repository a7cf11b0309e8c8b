//! Finds policies that are not enforced as written: those that this node or its proxies cannot parse, those that
//! select no workload, and those that treat peers in a way that is probably not intended.

use std::collections::BTreeMap;

use mesh::{
    model::{ExportAudience, Service, View},
    rules::{
        FieldFinding, ParsedObject,
        access::{
            DenyBypass, FailoverDenial, WorkloadIndex,
            unreadable::{UnreadableFallback, describe_unreadable},
        },
    },
};
use proto::{admin::v1::TrafficRequest, registry::v1 as pb};

use crate::{
    api::admin::ingresses::{list_ingresses, selects_ingress},
    node::{cluster_rpc::NodeClients, context::NodeContext},
    operations::monitor::legacy_gaps,
    store::{catalog::CatalogState, raft::NodeStatus},
};

/// Maximum number of objects listed.
const LISTED_MAX: usize = 100;
/// Maximum proxies listed per object.
const PROXIES_MAX: usize = 5;

/// Objects that this node or any of its proxies cannot parse.
pub(crate) fn list_unreadable_objects(context: &NodeContext) -> Vec<pb::UnreadableObject> {
    let view = context.views.load();
    merge_unreadable_reports(list_node_unreadable_objects(&view).chain(context.traffic.unreadable_objects()))
}

fn list_node_unreadable_objects(view: &View) -> impl Iterator<Item = pb::UnreadableObject> {
    view.objects().filter_map(|parsed| {
        let unreadable = parsed.unreadable()?;
        Some(pb::UnreadableObject {
            object: parsed.object.id.to_string(),
            reason: unreadable.reason.clone(),
            fallback: unreadable.fallback.as_str().to_owned(),
            proxies: Vec::new(),
        })
    })
}

/// Merges reports of unparsable objects into one row per object, listing first those that now deny requests. A row that
/// names no proxies applies to all of them.
fn merge_unreadable_reports(rows: impl Iterator<Item = pb::UnreadableObject>) -> Vec<pb::UnreadableObject> {
    let mut merged: BTreeMap<String, pb::UnreadableObject> = BTreeMap::new();
    for row in rows {
        match merged.get_mut(&row.object) {
            Some(known) if known.proxies.is_empty() => {}
            Some(known) if !row.proxies.is_empty() => {
                known.proxies.extend(row.proxies);
                known.proxies.truncate(PROXIES_MAX);
            }
            _ => drop(merged.insert(row.object.clone(), row)),
        }
    }
    let mut rows: Vec<_> = merged.into_values().collect();
    rows.sort_by_key(|row| UnreadableFallback::parse(&row.fallback));
    rows.truncate(LISTED_MAX);
    rows
}

/// Policy warnings for the whole region. Each node knows only its own proxies, so all reachable nodes are queried.
pub(super) async fn collect_policy_warnings(context: &NodeContext, nodes: &[NodeStatus]) -> Vec<String> {
    let mut others = NodeClients::default();
    let down = nodes.iter().filter(|node| node.reachable == Some(false));
    let down = down.map(|node| node.node.api_address.clone());
    others.unresponsive.extend(down);
    let request = TrafficRequest {
        unreadable_only: true,
        within_ms: 1,
        ..TrafficRequest::default()
    };
    let replies = others.query_traffic(context, &request).await;
    let theirs = replies.into_iter().flat_map(|reply| reply.unreadable);
    let rows = merge_unreadable_reports(list_unreadable_objects(context).into_iter().chain(theirs));
    let warning = |row: &pb::UnreadableObject| {
        let (seen, next) = describe_unreadable(row);
        format!("{seen}; {next}")
    };
    let view = context.views.load();
    let has_policies = view.objects().any(|parsed| parsed.rule.inbound_selector().is_some());
    let old_proxies = legacy_gaps::legacy_proxy_warning(context).filter(|_| has_policies);
    rows.iter().map(warning).chain(old_proxies).collect()
}

/// Policies whose selector matches no workload, each with its labels.
pub(crate) fn list_unmatched_selectors(context: &NodeContext, state: &CatalogState) -> Vec<String> {
    let view = context.views.load();
    let (index, ingresses) = (WorkloadIndex::new(&view), list_ingresses(state));
    let unmatched = view.objects().filter_map(|parsed| {
        let finding = index.check_selector(parsed);
        let finding = finding.filter(|_| !selects_ingress(parsed, &ingresses))?;
        Some(format!("{}: {} {}", parsed.object.id, finding.path, finding.text))
    });
    unmatched.take(LISTED_MAX).collect()
}

/// The services whose clients can come from a peer.
pub(crate) fn list_exported_services(view: &View) -> Vec<&Service> {
    let services = view.services().filter_map(|(name, _)| Some(&**view.service(name)?.0));
    services
        .filter(|service| service.exported_to != ExportAudience::Nobody)
        .collect()
}

/// Policies that deny the clients that a failover sends to one of `services`, each with the fix.
pub(crate) fn list_failover_denials(view: &View, services: &[&Service]) -> Vec<String> {
    let denials = view.objects().filter_map(|parsed| {
        let denial = FailoverDenial::find(view, parsed, services.iter().copied())?;
        Some(format!("{} {denial}", parsed.object.id))
    });
    denials.take(LISTED_MAX).collect()
}

/// Policies that deny a local client of one of `services`, but not the same workload of a peer, each with the fix.
pub(crate) fn list_deny_bypasses(view: &View, services: &[&Service]) -> Vec<String> {
    let bypasses = view.objects().filter_map(|parsed| {
        let bypass = DenyBypass::find(view, parsed, services.iter().copied())?;
        Some(format!("{} {bypass}", parsed.object.id))
    });
    bypasses.take(LISTED_MAX).collect()
}

/// The findings of `check` for all objects, each with its object and field.
pub(crate) fn list_field_findings(view: &View, check: fn(&View, &ParsedObject) -> Vec<FieldFinding>) -> Vec<String> {
    let findings = view.objects().flat_map(|parsed| {
        let describe = move |finding: FieldFinding| format!("{}: {}: {}", parsed.object.id, finding.path, finding.text);
        check(view, parsed).into_iter().map(describe)
    });
    findings.take(LISTED_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxies_are_named_only_for_objects_that_the_registry_can_read() {
        let row = |object: &str, proxies: &[&str]| pb::UnreadableObject {
            object: object.into(),
            proxies: proxies.iter().map(|proxy| (*proxy).to_owned()).collect(),
            ..pb::UnreadableObject::default()
        };
        let rows = [
            row("a", &["p"]),
            row("a", &[]),
            row("a", &["q"]),
            row("b", &["p"]),
            row("b", &["q"]),
        ];
        assert_eq!(
            merge_unreadable_reports(rows.into_iter()),
            [row("a", &[]), row("b", &["p", "q"])]
        );
    }
}
