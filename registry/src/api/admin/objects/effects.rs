//! Previews the routing effects of an object change by comparing route tables before and after it.
//! Deterministic, no I/O.

use std::{collections::BTreeSet, sync::Arc};

use mesh::{
    model::{
        CatalogResource, CatalogUpdate, Namespace, ObjectId, Port, RegionId, ResourceKey, Service, ServiceName,
        Timestamp, View,
    },
    route::{ClientAttributes, RouteTable, RouteTarget, find_indirectly_routed_services},
    rules::{MatchScope, ParsedObject, RouteMatch, Spec, TrafficKind},
};
use proto::admin::v1 as pb;

use super::ApplyStep;
use crate::store::catalog::CatalogState;

/// The most services that a preview shows for wildcard hosts and delegates. A wildcard can match all of them.
const INDIRECT_SERVICES_MAX: usize = 100;

/// The catalog view that proxies have before and after a proposed configuration change.
pub(super) struct ChangePreview {
    pub(super) before: View,
    pub(super) after: View,
    pub(super) changed: Vec<ObjectId>,
}

impl ChangePreview {
    /// Applying an older copy of a guardrail's file turns it into an ordinary policy.
    pub(super) fn warn_about_lifted_guardrails(&self, steps: &mut [ApplyStep]) {
        for step in steps {
            let Some(object) = &step.object else { continue };
            let is_guardrail = |view: &View| view.object(&object.id).is_some_and(|it| it.guardrail().is_some());
            if is_guardrail(&self.before) && !is_guardrail(&self.after) {
                let text =
                    "no longer mark a guardrail, so namespaces can override it; to keep it, add isthmus.dev/guardrail";
                step.warn("metadata.annotations", text);
            }
        }
    }

    /// `view` may lag behind `state`, so objects and the services that they reference are refreshed from `state`.
    /// Guardrail exceptions apply as at `now`.
    pub(super) fn new(
        region: &RegionId,
        view: &View,
        state: &CatalogState,
        steps: &[ApplyStep],
        now: Timestamp,
    ) -> Self {
        let update = |upserts, removed| CatalogUpdate {
            region: region.clone(),
            held: view.cursor(),
            full: false,
            upserts,
            removed,
            committed_at: None,
        };
        let is_news =
            |object: &mesh::model::ConfigObject| view.object(&object.id).is_none_or(|parsed| parsed.object != *object);
        // Both are sorted, so finding them equal is much cheaper than looking up each object.
        let before = if view.objects().map(|parsed| parsed.object.clone()).eq(state.objects()) {
            view.with_update(update(Vec::new(), Vec::new()))
        } else {
            let news = state.objects().filter(is_news).map(CatalogResource::Object).collect();
            let gone = view.objects().map(|parsed| &parsed.object.id);
            let gone = gone.filter(|id| state.object_body(id).is_none());
            view.with_update(update(news, gone.cloned().map(ResourceKey::Object).collect()))
        };
        let removed: Vec<_> = steps.iter().filter_map(ApplyStep::removed_id).cloned().collect();
        let objects = steps.iter().filter_map(|step| step.object.clone());
        let after = before.with_update(update(
            objects.clone().map(CatalogResource::Object).collect(),
            removed.iter().cloned().map(ResourceKey::Object).collect(),
        ));
        let changed: Vec<_> = objects.map(|object| object.id).chain(removed).collect();
        let mut preview = Self { before, after, changed };
        let names = preview.referenced_services();
        let named = names.iter().filter_map(|name| state.service(name));
        let services: Vec<_> = named.map(CatalogResource::Service).collect();
        preview.before = preview
            .before
            .with_update(update(services.clone(), Vec::new()))
            .at_time(now);
        preview.after = preview.after.with_update(update(services, Vec::new())).at_time(now);
        preview
    }

    /// The old and new versions of the changed objects.
    pub(super) fn changed_objects(&self) -> impl Iterator<Item = &Arc<ParsedObject>> {
        let both = |id| [self.before.object(id), self.after.object(id)];
        self.changed.iter().flat_map(both).flatten()
    }

    /// The services that the changed objects reference.
    fn referenced_services(&self) -> BTreeSet<ServiceName> {
        let rules = self.changed_objects().map(|parsed| &parsed.rule);
        let named = rules.filter_map(|rule| rule.required_exports()).flatten();
        let mut indirect = BTreeSet::new();
        for view in [&self.before, &self.after] {
            let objects = self.changed.iter().filter_map(|id| view.object(id));
            indirect.extend(objects.flat_map(|parsed| find_indirectly_routed_services(view, parsed)));
        }
        let indirect = indirect.into_iter().take(INDIRECT_SERVICES_MAX);
        named.chain(indirect.cloned()).collect()
    }

    /// The route outline before and after, for each service port whose routing changes.
    pub(super) fn routing_effects(&self) -> Vec<pb::Effect> {
        let mut effects: Vec<pb::Effect> = Vec::new();
        let (callers, names) = (self.affected_caller_groups(), self.referenced_services());
        for (service, port) in names.iter().flat_map(|name| list_service_ports(&self.after, name)) {
            let mut of_port: Vec<pb::Effect> = Vec::new();
            for caller in &callers {
                let outline = |view: &View| build_route_outline(view, service, port, caller);
                let (before, after) = (outline(&self.before), outline(&self.after));
                // Most callers see the same change; report it once.
                let is_reported = of_port.iter().any(|it| it.before == before && it.after == after);
                if before != after && !is_reported {
                    let what = TrafficKind::for_protocol(port.protocol);
                    let about = format!("{what} to {}:{} from {caller}", service.name, port.number);
                    of_port.push(pb::Effect { about, before, after });
                }
            }
            effects.extend(of_port);
        }
        effects
    }

    /// The groups of callers, by namespace and labels, that the changed objects match separately.
    fn affected_caller_groups(&self) -> Vec<MatchScope> {
        let mut callers: Vec<MatchScope> = Vec::new();
        let mut add = |namespace: &Namespace, scope: &MatchScope| {
            let caller = MatchScope {
                namespace: Some(scope.namespace.as_ref().unwrap_or(namespace).clone()),
                labels: scope.labels.clone(),
                ..MatchScope::default()
            };
            if !callers.contains(&caller) {
                callers.push(caller);
            }
        };
        for parsed in self.changed_objects() {
            let namespace = parsed.object.id.namespace();
            add(namespace, &MatchScope::default());
            let Spec::Routes(routes) = &parsed.rule else { continue };
            let matches = routes.rules.iter().flat_map(|rule| &rule.matches);
            matches.for_each(|RouteMatch { scope, .. }| add(namespace, scope));
        }
        callers
    }
}

fn list_service_ports<'a>(view: &'a View, name: &ServiceName) -> impl Iterator<Item = (&'a Service, &'a Port)> {
    let service = view.service(name).map(|(service, _)| service.as_ref()).into_iter();
    service.flat_map(|service| service.ports.iter().map(move |port| (service, port)))
}

fn build_route_outline(view: &View, service: &Service, port: &Port, caller: &MatchScope) -> Vec<String> {
    let target = RouteTarget {
        service: service.name.clone(),
        port: port.number,
        protocol: port.protocol,
        region: None,
        subset: None,
        routed_from: None,
    };
    let client = ClientAttributes {
        namespace: caller.namespace.clone(),
        labels: caller.labels.clone(),
    };
    let Some((_, entry)) = view.service(&service.name) else {
        return Vec::new();
    };
    RouteTable::compile(view, entry, &target, &client).describe_rules(port.protocol)
}
