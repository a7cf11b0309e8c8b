//! Which region's objects apply to a service that several regions define. Deterministic, no I/O.

use std::{collections::HashSet, mem::discriminant};

use crate::{
    model::RegionId,
    rules::{ParsedObject, Spec},
    view::{ServiceEntry, View},
};

/// Returns the objects of one kind that apply to a service, oldest first. The local region's are used if it has any or
/// defines the service; otherwise those of the region that defined it first.
pub(crate) fn find_effective_objects<'a, T>(
    entry: &'a ServiceEntry,
    own: Option<&RegionId>,
    pick: impl Fn(&'a Spec) -> Option<&'a T>,
    is_for: impl Fn(&ParsedObject, &T) -> bool,
) -> Vec<(&'a ParsedObject, &'a T)> {
    let objects = entry.rulings.values();
    let picked = objects.filter_map(|parsed| Some((parsed.as_ref(), pick(&parsed.rule)?)));
    keep_effective_region(
        picked.filter(|(parsed, rule)| is_for(parsed, rule)).collect(),
        entry,
        own,
    )
}

/// Keeps those objects for a service that are of the region whose objects apply, oldest first.
pub(crate) fn keep_effective_region<'a, T>(
    mut found: Vec<(&'a ParsedObject, T)>,
    entry: &ServiceEntry,
    own: Option<&RegionId>,
) -> Vec<(&'a ParsedObject, T)> {
    found.sort_by_key(|(parsed, _)| parsed.creation_order());
    let has_own = found.iter().any(|(parsed, _)| Some(parsed.object.id.region()) == own);
    let origins = entry.service.as_ref().map_or(&[][..], |service| &service.origins);
    let is_own = has_own || own.is_some_and(|own| origins.contains(own));
    let region = if is_own { own } else { origins.first() };
    found.retain(|(parsed, _)| Some(parsed.object.id.region()) == region);
    found
}

/// Whether this region's rules for an imported service replace different ones of the region that defined it first. A
/// region that defines the service too never uses another's rules, so it overrides nothing.
#[must_use]
pub fn has_local_override(view: &View, entry: &ServiceEntry) -> bool {
    let origins = entry.service.as_ref().map_or(&[][..], |service| &service.origins);
    let (Some(own), Some(owner)) = (view.region().filter(|own| !origins.contains(own)), origins.first()) else {
        return false;
    };
    // SLOs do not affect routing, and each region has its own rollouts, failover policies and selectors.
    let is_compared = |rule: &&Spec| {
        !matches!(
            rule,
            Spec::Objective(_) | Spec::Rollout(_) | Spec::Split(_) | Spec::Failover(_) | Spec::Selector(_)
        )
    };
    let of = |region: &RegionId| -> Vec<&Spec> {
        let objects = entry
            .rulings
            .values()
            .filter(|parsed| parsed.object.id.region() == region);
        objects.map(|parsed| &parsed.rule).filter(is_compared).collect()
    };
    let (ours, theirs) = (of(own), of(owner));
    // Compare only the kinds that this region defines: rules of one kind always come from a single region.
    let kinds: HashSet<_> = ours.iter().map(|rule| discriminant(*rule)).collect();
    kinds.into_iter().any(|kind| {
        let is_like = |other: &&&Spec| discriminant(**other) == kind;
        theirs.iter().any(|it| is_like(&it)) && !ours.iter().filter(is_like).eq(theirs.iter().filter(is_like))
    })
}
