//! Keeps a VirtualService and its delegates together when they are exported. Deterministic, no I/O.

use std::collections::BTreeSet;

use mesh::route::{find_delegation_partners, find_required_exports};

use super::effects::ChangePreview;
use crate::store::catalog::{CatalogCommand, CatalogState, ObjectChange};

/// Sets the exports that each object requires, if it delegates or is a delegate and `commands` change it or one of its
/// partners. Adds a command for each such object that is not changed itself.
pub(super) fn export_together(
    preview: &ChangePreview,
    state: &CatalogState,
    operator: String,
    commands: &mut Vec<CatalogCommand>,
) {
    let mut affected = BTreeSet::new();
    for view in [&preview.before, &preview.after] {
        for parsed in preview.changed.iter().filter_map(|id| view.object(id)) {
            let partners = find_delegation_partners(view, parsed);
            affected.extend((!partners.is_empty()).then_some(&parsed.object.id));
            affected.extend(partners);
        }
    }
    let view = &preview.after;
    for command in commands.iter_mut() {
        if let CatalogCommand::ChangeObject(change) = command
            && affected.remove(&change.id)
            && let Some(parsed) = view.object(&change.id)
        {
            change.about = find_required_exports(view, parsed);
        }
    }
    let updates = affected.into_iter().filter_map(|id| {
        let (history, about) = (state.object_history(id)?, find_required_exports(view, view.object(id)?));
        let change = ObjectChange {
            id: id.clone(),
            body: Some(history.newest().body.clone()?),
            about,
            by: operator.clone(),
            expected: Some(history.newest().number),
        };
        (change.about != history.about).then(|| CatalogCommand::ChangeObject(Box::new(change)))
    });
    commands.extend(updates);
}
