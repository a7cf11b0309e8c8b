//! Finds policies that are not enforced as written: those that this node or its proxies cannot parse, those that
//! select no workload, and those that treat peers in a way that is probably not intended.

use std::{cell::OnceCell, collections::BTreeMap};

use mesh::{
    model::{Service, View},
    rules::{
        FieldFinding, ParsedObject,
        access::{
            DenyBypass, FailoverDenial, WorkloadIndex, same_mesh_domains,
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

type ServicesByLabel<'a> = BTreeMap<(&'a str, &'a str), Vec<&'a Service>>;

/// The services whose clients can come from a peer that is not the same mesh.
pub(crate) struct ExportedServices<'a> {
    view: &'a View,
    all: Vec<&'a Service>,
    /// By the labels of their local endpoints, so that not every policy is compared with every endpoint.
    by_label: OnceCell<ServicesByLabel<'a>>,
}

impl<'a> ExportedServices<'a> {
    pub(crate) fn new(view: &'a View) -> Self {
        Self::among(
            view,
            view.services().filter_map(|(name, _)| Some(&**view.service(name)?.0)),
        )
    }

    pub(crate) fn among(view: &'a View, services: impl Iterator<Item = &'a Service>) -> Self {
        let same_mesh = same_mesh_domains(view);
        let peers = Vec::from_iter(view.regions().filter(|it| !same_mesh.contains(&it.trust_domain)));
        let exported = services.filter(|it| peers.iter().any(|peer| it.exported_to.includes(&peer.region)));
        Self {
            view,
            all: exported.collect(),
            by_label: OnceCell::new(),
        }
    }

    /// Includes all services whose workloads a policy selects. Lazy, because most policies need none.
    pub(crate) fn candidates(&self, parsed: &'a ParsedObject) -> impl Iterator<Item = &'a Service> {
        parsed.rule.inbound_selector().into_iter().flat_map(|selector| {
            let by_label = self.by_label.get_or_init(|| self.index_labels());
            let lists = selector
                .iter()
                .map(|it| by_label.get(&it).map_or(&[][..], Vec::as_slice));
            lists.min_by_key(|it| it.len()).unwrap_or(&self.all).iter().copied()
        })
    }

    fn index_labels(&self) -> ServicesByLabel<'a> {
        let mut by_label = ServicesByLabel::new();
        for &service in &self.all {
            let entry = self.view.entry_of(&service.name);
            let endpoints = entry.into_iter().flat_map(|it| it.endpoints.values());
            let local = endpoints.filter(|it| Some(&it.locality.region) == self.view.region());
            for label in local.flat_map(|it| it.labels.iter()) {
                let services = by_label.entry(label).or_default();
                if services.last().is_none_or(|last| last.name != service.name) {
                    services.push(service);
                }
            }
        }
        by_label
    }
}

/// Policies that deny the clients that a failover sends to one of `services`, each with the fix.
pub(crate) fn list_failover_denials(services: &ExportedServices<'_>) -> Vec<String> {
    let denials = services.view.objects().filter_map(|parsed| {
        let denial = FailoverDenial::find(services.view, parsed, services.candidates(parsed))?;
        Some(format!("{} {denial}", parsed.object.id))
    });
    denials.take(LISTED_MAX).collect()
}

/// Policies that deny a local client of one of `services`, but not the same workload of a peer, each with the fix.
pub(crate) fn list_deny_bypasses(services: &ExportedServices<'_>) -> Vec<String> {
    let bypasses = services.view.objects().filter_map(|parsed| {
        let bypass = DenyBypass::find(services.view, parsed, services.candidates(parsed))?;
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

    #[test]
    fn a_policy_is_compared_only_with_the_exported_services_that_have_its_label() {
        use mesh::model::{CatalogUpdate, ExportAudience, Labels, ObjectId};

        use crate::store::catalog::{CatalogCommand, testing::*};

        let mut eu = TestCatalog::new("eu");
        eu.apply_command(CatalogCommand::PutPeer(build_peer_record("us")));
        for (id, service, app) in [
            ("pay-1", "pay.shop", "pay"),
            ("pay-2", "pay.shop", "pay"),
            ("cart-1", "cart.shop", "cart"),
            ("own-1", "own.shop", "own"),
        ] {
            let mut lease = build_workload_lease(id, &[service]);
            lease.labels = Labels::from_iter([("app".to_owned(), app.to_owned())]);
            eu.attach(lease);
        }
        eu.apply(
            ["pay.shop", "cart.shop"]
                .map(|it| export_command(it, ExportAudience::Everybody))
                .into(),
        );
        let view = View::default().with_update(CatalogUpdate {
            region: parse_id("eu"),
            held: build_import_set(1, true).held,
            full: true,
            upserts: eu.state.keys().filter_map(|key| eu.state.resource(&key)).collect(),
            removed: Vec::new(),
            committed_at: None,
        });
        for (app, expected) in [(Some("pay"), "pay"), (Some("own"), ""), (None, "cart pay")] {
            let mut body = serde_json::json!({"apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy",
                "metadata": {"name": "one", "namespace": "shop"}, "spec": {}});
            if let Some(app) = app {
                body["spec"]["selector"]["matchLabels"]["app"] = app.into();
            }
            let mut object = build_config_object("one", "eu");
            object.id = ObjectId::new("AuthorizationPolicy", parse_id("shop"), "one", parse_id("eu")).unwrap();
            object.body = body.to_string().into();
            let parsed = ParsedObject::parse(object);
            let names = Vec::from_iter(
                ExportedServices::new(&view)
                    .candidates(&parsed)
                    .map(|it| it.name.name()),
            );
            assert_eq!(names.join(" "), expected);
        }
    }
}
