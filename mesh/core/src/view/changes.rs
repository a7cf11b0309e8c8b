//! Finds a view's objects by kind, and what differs between two views. Deterministic, no I/O.

use std::{cmp::Ordering, collections::BTreeSet, sync::Arc};

use imbl::OrdMap;

use super::{EndpointCoverage, ServiceEntry, View};
use crate::{
    model::{Namespace, ObjectId, ServiceName},
    rules::{ParsedObject, RouteSet, Spec},
};

/// Sorts before every other namespace, object name and region.
const FIRST_NAME: &str = "0";
/// Sorts after nearly every namespace.
const LATE_NAME: &str = "zzzz";

impl View {
    /// Looks up an object of this region.
    pub(crate) fn local_object(&self, kind: &str, namespace: &Namespace, name: &str) -> Option<&Arc<ParsedObject>> {
        let id = ObjectId::new(kind, namespace.clone(), name, self.region()?.clone());
        self.object(&id.ok()?)
    }

    /// Iterates over the kinds of the objects, without visiting each object.
    pub(super) fn kinds(&self) -> impl Iterator<Item = &str> {
        let firsts = std::iter::successors(self.objects.keys().next(), |first| {
            let near_end = LATE_NAME
                .parse()
                .and_then(|late| ObjectId::new(first.kind(), late, FIRST_NAME, first.region().clone()));
            let rest = self
                .objects
                .range::<_, ObjectId>(near_end.unwrap_or_else(|_| ObjectId::clone(first))..);
            rest.map(|(id, _)| id).find(|id| id.kind() != first.kind())
        });
        firsts.map(ObjectId::kind)
    }

    /// Iterates over this region's objects of one kind.
    pub(crate) fn local_objects_of(&self, kind: &'static str) -> impl Iterator<Item = &Arc<ParsedObject>> {
        self.local_objects_from(kind, FIRST_NAME.parse().ok())
    }

    /// Iterates over this region's objects of one kind in one namespace.
    pub(crate) fn local_objects_in(
        &self,
        kind: &str,
        namespace: &Namespace,
    ) -> impl Iterator<Item = &Arc<ParsedObject>> {
        let objects = self.local_objects_from(kind, Some(namespace.clone()));
        objects.take_while(move |parsed| parsed.object.id.namespace() == namespace)
    }

    fn local_objects_from(&self, kind: &str, namespace: Option<Namespace>) -> impl Iterator<Item = &Arc<ParsedObject>> {
        let first = namespace.and_then(|it| ObjectId::new(kind, it, FIRST_NAME, FIRST_NAME.parse().ok()?).ok());
        let ranges = first.map(|first| self.objects.range::<_, ObjectId>(first..));
        let objects = ranges
            .into_iter()
            .flatten()
            .take_while(move |(id, _)| id.kind() == kind);
        objects.filter_map(|(id, parsed)| (Some(id.region()) == self.region()).then_some(parsed))
    }

    /// Returns the old and the new version of each object that differs from `before`.
    pub(crate) fn changed_objects<'a>(&'a self, before: &'a Self) -> Vec<&'a Arc<ParsedObject>> {
        let changes = list_changes(&before.objects, &self.objects).into_iter();
        let changes = changes.filter(|(_, old, new)| old != new);
        changes.flat_map(|(_, old, new)| old.into_iter().chain(new)).collect()
    }

    /// Like [`Self::has_same_objects`], but ignores the routes that only ingresses use. There can be thousands, and a
    /// change to one must not make every proxy compile its policies again.
    #[must_use]
    pub fn has_same_mesh_objects(&self, other: &Self) -> bool {
        let is_same_version = Arc::ptr_eq(&self.mesh_objects_version, &other.mesh_objects_version);
        is_same_version && self.next_exception_expiry == other.next_exception_expiry || self.has_same_objects(other)
    }

    pub(crate) fn has_same_tenants(&self, other: &Self) -> bool {
        self.tenants.ptr_eq(&other.tenants) || self.tenants.values().eq(other.tenants.values())
    }

    /// Call it for the old and for the new version of an object.
    pub(super) fn record_object_change(&mut self, parsed: &ParsedObject) {
        let is_for_ingress = |routes: &RouteSet| {
            routes.is_only_for_gateways() && !routes.is_indirect() && routes.entry_parents.is_empty()
        };
        let is_ignored =
            matches!(parsed.rule, Spec::DrillEffect(_)) || parsed.rule.routes().is_some_and(is_for_ingress);
        // Proxies report unreadable objects when they compile their policies.
        if !is_ignored || parsed.unreadable().is_some() {
            self.mesh_objects_version = Arc::default();
        }
    }

    /// Returns the services whose definition or objects differ from `before`. Endpoints do not count.
    pub(crate) fn changed_services<'a>(&'a self, before: &'a Self) -> BTreeSet<&'a ServiceName> {
        let is_same = |old: &ServiceEntry, new: &ServiceEntry| old.service == new.service && old.rulings == new.rulings;
        let changes = list_changes(&before.services, &self.services).into_iter();
        let changes = changes.filter(|(_, old, new)| !old.zip(*new).is_some_and(|(old, new)| is_same(old, new)));
        changes.map(|(name, ..)| name).collect()
    }

    /// Returns the services whose entry or ServiceSelector differs from `before`, or whose endpoints were loaded or
    /// unloaded. Returns `None` after a change that can affect the usable endpoints of any service.
    #[must_use]
    pub fn services_with_changed_endpoints<'a>(&'a self, before: &'a Self) -> Option<BTreeSet<&'a ServiceName>> {
        let mut names: BTreeSet<&ServiceName> = match (&before.coverage, &self.coverage) {
            (old, new) if old.ptr_eq(new) => BTreeSet::new(),
            (EndpointCoverage::Of(old), EndpointCoverage::Of(new)) => old.symmetric_difference(new).collect(),
            _ => return None,
        };
        names.extend(
            list_changes(&before.services, &self.services)
                .into_iter()
                .map(|(name, ..)| name),
        );
        names.extend(
            self.packed
                .difference(&before.packed)
                .chain(before.packed.difference(&self.packed)),
        );
        for parsed in self.changed_objects(before) {
            match &parsed.rule {
                Spec::Failover(_) => return None,
                Spec::Selector(selector) => _ = names.insert(&selector.service),
                _ => {}
            }
        }
        self.regions.keys().eq(before.regions.keys()).then_some(names)
    }
}

/// A key with its old and new value.
type Change<'a, K, V> = (&'a K, Option<&'a Arc<V>>, Option<&'a Arc<V>>);

/// Returns the entries that two maps do not share. Compares pointers, so equal values may be among them.
fn list_changes<'a, K: Ord, V>(before: &'a OrdMap<K, Arc<V>>, after: &'a OrdMap<K, Arc<V>>) -> Vec<Change<'a, K, V>> {
    let mut changes = Vec::new();
    if before.ptr_eq(after) {
        return changes;
    }
    let (mut before, mut after) = (before.iter().peekable(), after.iter().peekable());
    loop {
        let (key, order) = match (before.peek().copied(), after.peek().copied()) {
            (None, None) => return changes,
            (Some((_, old)), Some((_, new))) if Arc::ptr_eq(old, new) => {
                before.next();
                after.next();
                continue;
            }
            (Some((old, _)), Some((new, _))) => (old.min(new), old.cmp(new)),
            (Some((old, _)), None) => (old, Ordering::Less),
            (None, Some((new, _))) => (new, Ordering::Greater),
        };
        let (old, new) = (before.next_if(|_| order.is_le()), after.next_if(|_| order.is_ge()));
        changes.push((key, old.map(|(_, value)| value), new.map(|(_, value)| value)));
    }
}
