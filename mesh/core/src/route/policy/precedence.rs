//! Which region's objects apply to a service that several regions define. Deterministic, no I/O.

use crate::{
    model::RegionId,
    route::export::PARTIAL_ANNOTATION,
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

/// Whether this region's clients follow other routes or DestinationRules for a service than a peer has sent for it.
#[must_use]
pub fn has_local_override(view: &View, entry: &ServiceEntry) -> bool {
    let (Some(own), Some(service)) = (view.region(), &entry.service) else {
        return false;
    };
    let is_defined_here = service.origins.contains(own);
    let peers = service
        .origins
        .iter()
        .filter(|it| *it != own)
        .take(if is_defined_here { usize::MAX } else { 1 });
    let kinds: [fn(&Spec) -> bool; 2] = [
        |it| matches!(it, Spec::Routes(_)),
        |it| matches!(it, Spec::Destinations(_)),
    ];
    peers
        .flat_map(|peer| kinds.map(|is_kind| (peer, is_kind)))
        .any(|(peer, is_kind)| {
            let [ours, theirs] = [own, peer].map(|region| {
                Vec::from_iter(
                    entry
                        .rulings
                        .values()
                        .filter(|it| it.object.id.region() == region && is_kind(&it.rule)),
                )
            });
            let is_comparable =
                !theirs.is_empty() && !theirs.iter().any(|it| it.object.body.contains(PARTIAL_ANNOTATION));
            // A region that only imports the service follows the peer's rules of each kind that it lacks.
            is_comparable
                && (is_defined_here || !ours.is_empty())
                && !ours.iter().map(|it| &it.rule).eq(theirs.iter().map(|it| &it.rule))
        })
}
