//! Indexes the catalog's objects by the sidecars that get them, and summarizes each namespace's for the others.
//! Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use mesh::{
    model::{CatalogResource, ConfigObject, Namespace, ObjectId, ResourceKey, ServiceName},
    route::{Recipients, RuleDelivery, RuleFact, RuleSummary},
    rules::ParsedObject,
};

use super::first_calls::{FirstCallInput, needs_full_rules};
use crate::store::catalog::{CatalogState, ResourceChange};

type PlannedDelivery = (RuleDelivery, Option<(ServiceName, FirstCallInput)>);

/// The objects that a commit changed, each with its new delivery. That of a removed object is empty.
pub(super) struct RuleChanges {
    deliveries: BTreeMap<ObjectId, PlannedDelivery>,
    /// The services that were added or removed, which changes who needs their routes.
    services: Vec<ServiceName>,
    has_cluster_ips: bool,
}

impl RuleChanges {
    pub(super) fn plan(before: &CatalogState, after: &CatalogState, changes: Option<&[ResourceChange]>) -> Self {
        let changed = changes.into_iter().flatten().filter_map(|change| match &change.key {
            ResourceKey::Object(id) => Some(id),
            _ => None,
        });
        let mut ids: BTreeSet<_> = changed.collect();

        if changes.is_none() || !ids.is_empty() && has_selectors(before) != has_selectors(after) {
            ids.extend(
                before
                    .object_histories()
                    .chain(after.object_histories())
                    .map(|(id, _)| id),
            );
        }
        let has_cluster_ips = !ids.is_empty() && has_selectors(after);
        let services = changes.into_iter().flatten().filter_map(|change| match &change.key {
            ResourceKey::Service(name) if before.service(name).is_some() != after.service(name).is_some() => {
                Some(name.clone())
            }
            _ => None,
        });
        Self {
            deliveries: ids
                .into_iter()
                .map(|id| (id.clone(), plan_delivery(after, id, has_cluster_ips)))
                .collect(),
            services: services.collect(),
            has_cluster_ips,
        }
    }
}

fn has_selectors(state: &CatalogState) -> bool {
    state.objects_of_kind("ServiceSelector").next().is_some()
}

fn plan_delivery(state: &CatalogState, id: &ObjectId, has_cluster_ips: bool) -> PlannedDelivery {
    match state.resource(&ResourceKey::Object(id.clone())) {
        Some(CatalogResource::Object(object)) => {
            let is_local = Some(id.region()) == state.region();
            let parsed = ParsedObject::parse(object);
            let mut delivery = RuleDelivery::plan(&parsed, has_cluster_ips && is_local);
            delivery.cover_unregistered_hosts(&parsed, |name| !is_local || state.service(name).is_some());
            delivery.fact = delivery.fact.filter(|_| is_local);
            let first_call =
                FirstCallInput::extract(&parsed.rule, &delivery).filter(|_| !delivery.recipients.is_empty());
            (delivery, first_call)
        }
        _ => Default::default(),
    }
}

#[derive(Debug, Default)]
pub(super) struct RuleIndex {
    objects: BTreeMap<ObjectId, IndexedObject>,
    by_recipients: CountedSets<Recipients, ObjectId>,
    /// The groups that need a service's rules because they have a routing rule that names it.
    routed_by: CountedSets<ServiceName, Recipients>,
    facts: CountedSets<Namespace, RuleFact>,
    first_calls: CountedSets<ServiceName, FirstCallInput>,
    summaries: BTreeMap<ObjectId, ConfigObject>,
}

#[derive(Debug, Default)]
struct IndexedObject {
    delivery: RuleDelivery,
    first_call: Option<(ServiceName, FirstCallInput)>,
    /// Those of `delivery`, and those from [`RuleIndex::routed_by`].
    recipients: Vec<Recipients>,
}

impl RuleIndex {
    pub(super) fn objects_for(&self, group: &Recipients) -> impl Iterator<Item = &ObjectId> {
        self.by_recipients.get(group)
    }

    /// The object as a member of `groups` gets it, if it does.
    pub(super) fn find(
        &self,
        id: &ObjectId,
        groups: &BTreeSet<Recipients>,
        state: &CatalogState,
    ) -> Option<CatalogResource> {
        self.objects.get(id)?.recipients.iter().find(|it| groups.contains(it))?;
        let summary = self.summaries.get(id).cloned().map(CatalogResource::Object);
        summary.or_else(|| state.resource(&ResourceKey::Object(id.clone())))
    }

    /// Returns each object that a group must now get again, or drop.
    pub(super) fn apply(&mut self, mut changes: RuleChanges, state: &CatalogState) -> Vec<(ResourceKey, Recipients)> {
        let mut changed: BTreeSet<_> = changes.deliveries.keys().cloned().collect();
        for service in changes.services {
            for id in self.by_recipients.get(&Recipients::CallersOf(service)) {
                changes.has_cluster_ips = has_selectors(state);
                changes
                    .deliveries
                    .entry(id.clone())
                    .or_insert_with(|| plan_delivery(state, id, changes.has_cluster_ips));
            }
        }
        let (mut services, mut namespaces) = (BTreeSet::new(), BTreeSet::new());
        for (id, (new, first_call)) in changes.deliveries {
            let object = self.objects.entry(id.clone()).or_default();
            let old = std::mem::replace(&mut object.first_call, first_call);
            for (first_call, count) in [(&object.first_call, 1), (&old, -1)] {
                if let Some((service, input)) = first_call {
                    self.first_calls.add(service, input, count);
                    services.insert(Recipients::CallersOf(service.clone()));
                }
            }

            let old = std::mem::replace(&mut object.delivery, new);
            for (delivery, count) in [(&object.delivery, 1), (&old, -1)] {
                for service in &delivery.services {
                    delivery
                        .recipients
                        .iter()
                        .for_each(|group| self.routed_by.add(service, group, count));
                    services.insert(Recipients::CallersOf(service.clone()));
                }
                if let Some(fact) = &delivery.fact {
                    self.facts.add(id.namespace(), fact, count);
                    namespaces.insert(id.namespace().clone());
                }
            }
        }
        let summaries = namespaces
            .iter()
            .filter_map(|it| Some(RuleSummary::object_id(it, state.region()?)));
        changed.extend(summaries.filter(|id| self.update_summary(id, changes.has_cluster_ips)));

        let neighbors = services.iter().flat_map(|callers| self.by_recipients.get(callers));
        let affected: BTreeSet<_> = neighbors.chain(&changed).cloned().collect();
        let mut addressed = Vec::new();
        for id in affected {
            let (old, new) = self.update_recipients(&id);
            let groups = if changed.contains(&id) {
                &old | &new
            } else {
                &old ^ &new
            };
            addressed.extend(groups.into_iter().map(|to| (ResourceKey::Object(id.clone()), to)));
        }
        addressed
    }

    /// Returns whether the summary or its recipients changed.
    fn update_summary(&mut self, id: &ObjectId, has_cluster_ips: bool) -> bool {
        let summary = RuleSummary(self.facts.get(id.namespace()).cloned().collect());
        let recipients = &mut self.objects.entry(id.clone()).or_default().delivery.recipients;
        let old = (std::mem::take(recipients), self.summaries.remove(id));
        if summary.0.is_empty() {
            return true;
        }
        recipients.push(match has_cluster_ips {
            true => Recipients::All,
            false => Recipients::CallersInto(id.namespace().clone()),
        });
        self.summaries.insert(id.clone(), summary.to_object(id.clone()));
        old.0 != *recipients || old.1.as_ref() != self.summaries.get(id)
    }

    /// Returns an object's old and new recipients.
    fn update_recipients(&mut self, id: &ObjectId) -> (BTreeSet<Recipients>, BTreeSet<Recipients>) {
        let object = self.objects.remove(id).unwrap_or_default();
        let (old, mut new) = (BTreeSet::from_iter(object.recipients), BTreeSet::new());
        for group in &object.delivery.recipients {
            new.insert(group.clone());
            if let Recipients::CallersOf(service) = group {
                new.extend(self.routed_by.get(service).cloned());
                if needs_full_rules(&Vec::from_iter(self.first_calls.get(service))) {
                    new.insert(Recipients::All);
                }
            }
        }
        old.difference(&new)
            .for_each(|group| self.by_recipients.add(group, id, -1));
        new.difference(&old)
            .for_each(|group| self.by_recipients.add(group, id, 1));
        if !new.is_empty() {
            let recipients = new.iter().cloned().collect();
            self.objects.insert(id.clone(), IndexedObject { recipients, ..object });
        }
        (old, new)
    }
}

/// A set of values for each key. A value stays until it has been removed as often as it was added.
#[derive(Debug)]
struct CountedSets<K, V>(BTreeMap<K, BTreeMap<V, i32>>);

impl<K, V> Default for CountedSets<K, V> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Clone + Ord, V: Clone + Ord> CountedSets<K, V> {
    fn get(&self, key: &K) -> impl Iterator<Item = &V> {
        self.0.get(key).into_iter().flat_map(BTreeMap::keys)
    }

    fn add(&mut self, key: &K, value: &V, count: i32) {
        let values = self.0.entry(key.clone()).or_default();
        let total = values.remove(value).unwrap_or(0) + count;
        if total > 0 {
            values.insert(value.clone(), total);
        } else if values.is_empty() {
            self.0.remove(key);
        }
    }
}
