//! Reads the DrillEffects in the catalog. Deterministic, no I/O.

use std::sync::Arc;

use mesh::{
    model::{ConfigObject, Namespace, ObjectId, RegionId, Timestamp},
    rules::{
        ParsedObject, Spec,
        drill_effect::{self, DrillAction, DrillEffectSpec},
    },
};

use super::CatalogState;

/// Returns `None` for an object of another kind, or one that this release cannot read.
pub(crate) fn parse_drill_effect(object: ConfigObject) -> Option<Arc<DrillEffectSpec>> {
    if object.id.kind() != drill_effect::KIND {
        return None;
    }
    match ParsedObject::parse(object).rule {
        Spec::DrillEffect(effect) => Some(effect),
        _ => None,
    }
}

impl CatalogState {
    /// Returns the ID of the drill with which `origin` has cut its link to `peer`.
    pub(crate) fn find_link_cut(&self, origin: &RegionId, peer: &RegionId, now: Timestamp) -> Option<&str> {
        let namespace = Namespace::parse(drill_effect::NAMESPACE).ok()?;
        // IDs sort by kind, namespace and name, and no name sorts before "0".
        let first = ObjectId::new(drill_effect::KIND, namespace, "0", origin.clone()).ok()?;
        let effects = self.objects.range(first..);
        let mut effects = effects.take_while(|(id, _)| id.kind() == drill_effect::KIND);
        let cuts_link = |effect: Arc<DrillEffectSpec>| {
            effect.is_active(now) && matches!(&effect.action, DrillAction::CutLink { peer: cut, .. } if cut == peer)
        };
        let (id, _) = effects.find(|(id, history)| {
            id.region() == origin && history.object(id).and_then(parse_drill_effect).is_some_and(cuts_link)
        })?;
        Some(id.name())
    }
}
