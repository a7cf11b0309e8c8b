//! Commands that change and import configuration objects. Deterministic, no I/O.

use std::{sync::Arc, time::Duration};

use mesh::{
    limits::REGION_OBJECT_BYTES,
    model::{ConfigObject, ObjectId, RegionId, ServiceName},
};

use super::{BatchTransaction, CommandResult, collect_matching_keys, conflict_error, not_found_error, not_owner_error};
use crate::store::catalog::{CommandReply, DELEGATES_LEVEL, ObjectChange, ObjectGeneration, ObjectHistory, SELECTOR};

/// How long a removed configuration object can still be restored.
const REMOVED_RETENTION: Duration = Duration::from_secs(30 * 24 * 3600);

impl BatchTransaction<'_> {
    pub(super) fn change_object(&mut self, change: &ObjectChange) -> CommandResult {
        let (own, id) = (self.own_region()?, &change.id);
        if *id.region() != own {
            return Err(not_owner_error(id.to_string(), id.region()));
        }
        let bytes_max = self.state.object_size_limit().max;
        if change.body.as_ref().is_some_and(|body| body.len() > bytes_max) {
            let text = format!("{id} is larger than {} KiB; write several objects", bytes_max / 1024);
            return Err(conflict_error(text));
        }
        let before = self.state.objects.get(id).cloned();
        let before = before.as_ref();
        let number = before.map_or(0, |hold| hold.newest().number);
        if change.expected.is_some_and(|expected| expected != number) {
            let text = format!("{id} was modified concurrently; read it again and retry");
            return Err(conflict_error(text));
        }
        let held = before.map(|hold| hold.newest().body.clone());
        match (held.flatten(), &change.body) {
            (None, None) => {
                return Err(not_found_error(
                    id.kind(),
                    &format_args!("{}/{}", id.namespace(), id.name()),
                ));
            }
            (Some(held), Some(body)) if held == *body => {
                self.update_required_exports(change);
                return Ok(CommandReply::Done);
            }
            (None, Some(_)) if self.is_at_object_limit(&own, true) => {
                let text = format!("there are {} objects already; delete some", self.state.objects_max());
                return Err(conflict_error(text));
            }
            (Some(_), None) if self.is_at_object_limit(&own, false) => {
                self.set_object(id, None);
                return Ok(CommandReply::Done);
            }
            _ => {}
        }
        let next = match before {
            Some(hold) => hold.with_generation(change, self.at, self.state.history_bytes_max()),
            None => ObjectHistory::new(change.about.clone(), change.to_generation(1, self.at)),
        };
        let existed = before.is_some_and(|before| before.newest().body.is_some());
        self.set_object(id, Some(next));
        if existed && id.kind() == SELECTOR {
            let name = id.name().split('.').next().unwrap_or_default();
            if let Ok(service) = ServiceName::new(name, id.namespace().clone()) {
                self.remove_unselected_endpoints(&service)?;
            }
        }
        Ok(CommandReply::Done)
    }

    /// The exports that a VirtualService requires also depend on its delegates, so they can change while it does not.
    fn update_required_exports(&mut self, change: &ObjectChange) {
        let is_supported = self.state.level() >= DELEGATES_LEVEL && change.id.kind() == "VirtualService";
        let history = self.state.objects.get(&change.id);
        if let Some(history) = history.filter(|history| is_supported && history.about != change.about) {
            let mut history = ObjectHistory::clone(history);
            history.about.clone_from(&change.about);
            self.set_object(&change.id, Some(history));
        }
    }

    /// Applies a peer's added, changed and removed objects.
    pub(super) fn import_objects(
        &mut self,
        peer: &RegionId,
        objects: &[ConfigObject],
        removed: &[ObjectId],
    ) -> CommandResult {
        self.own_region()?;
        self.known_peer(peer)?;
        for id in removed.iter().filter(|id| id.region() == peer) {
            if self.state.objects.contains_key(id) {
                self.set_object(id, None);
            }
        }
        let mut slots_left = self.state.remaining_object_slots(peer);
        let (mut bytes, bytes_max) = (self.state.object_bytes(peer), self.state.object_size_limit().max);
        let is_acceptable = |object: &&ConfigObject| object.id.region() == peer && object.body.len() <= bytes_max;
        for object in objects.iter().filter(is_acceptable) {
            let generation = ObjectGeneration {
                number: object.generation,
                at: object.created_at,
                by: String::new(),
                body: Some(Arc::clone(&object.body)),
            };
            let hold = ObjectHistory::new(Vec::new(), generation);
            let held = self.state.objects.get(&object.id);
            let grown = bytes - held.map_or(0, |held| held.body_bytes()) + object.body.len();
            match held {
                _ if grown > REGION_OBJECT_BYTES.max => continue,
                Some(held) if **held == hold => continue,
                Some(_) => {}
                None if slots_left == 0 => continue,
                None => slots_left -= 1,
            }
            bytes = grown;
            self.set_object(&object.id, Some(hold));
        }
        Ok(CommandReply::Done)
    }

    /// Whether this region has reached its limit of present (or removed) objects. Counts at most once per batch.
    fn is_at_object_limit(&mut self, own: &RegionId, is_present: bool) -> bool {
        let max = self.state.objects_max();
        if self.state.objects.len() < max {
            return false;
        }
        let count = || [false, true].map(|is_present| self.state.object_count(own, is_present));
        self.own_objects.get_or_insert_with(count)[usize::from(is_present)] >= max
    }

    /// Purges removed objects after the retention period.
    pub(super) fn sweep_objects(&mut self) {
        let is_expired =
            |newest: &ObjectGeneration| newest.body.is_none() && self.at.since(newest.at) >= REMOVED_RETENTION;
        for id in collect_matching_keys(&self.state.objects, |history| is_expired(history.newest())) {
            self.set_object(&id, None);
        }
    }
}
