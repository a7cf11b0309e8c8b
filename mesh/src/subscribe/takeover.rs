//! Decides when the new process of a hot restart is fit to serve: it lacks nothing that the old one has, and the registry
//! does not refuse it. So a hot restart also works while the registry is down or the application is unhealthy.

use std::{sync::Arc, time::Duration};

use tokio::sync::watch;

use super::{LeaseAttachment, RegistryConnectivity, ViewReader, persist::UnsavedCatalogView};
use crate::{
    model::Cursor,
    runtime::handover::{
        HANDOVER, TakeoverStatus, add_flush, add_takeover_conditions, carry_state, inherited_state,
        list_unmet_conditions,
    },
};

const CURSOR_KEY: &str = "view-cursor";
const UNMET_KEY: &str = "unmet-conditions";
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Longer than a leader election. A registry without a quorum never responds, and gets the registration later.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(5);

/// Keeps a successor from serving by a view that lacks the old process's latest policies. `written` is the number
/// of the last view whose write has ended.
pub(super) fn require_current_view(
    views: ViewReader,
    saves: watch::Receiver<Option<UnsavedCatalogView>>,
    written: watch::Receiver<u64>,
) {
    let latest = saves.clone();
    add_flush(move || {
        let (due, mut written) = (latest.borrow().as_ref().map_or(0, |it| it.number), written.clone());
        Box::pin(async move { drop(written.wait_for(|number| *number >= due).await) })
    });

    let loaded = views.load().cursor();
    let last_change = move || saves.borrow().as_ref().map_or(loaded, |it| it.view.cursor());
    carry_state(CURSOR_KEY, last_change, drop);

    add_takeover_conditions(move || {
        let own = views.load().cursor();
        let missing = inherited_state(CURSOR_KEY).filter(|old| is_behind(own, *old, loaded));
        Vec::from_iter(missing.map(|_| "routing state as recent as the old process's; check the disk".to_owned()))
    });
}

/// Revisions of different incarnations have no order, so there any view will do that the registry has sent.
fn is_behind(own: Cursor, old: Cursor, loaded: Cursor) -> bool {
    match own.incarnation == old.incarnation {
        true => own.revision < old.revision,
        false => own == loaded,
    }
}

/// The last step of a daemon's start. `pending` lists what the daemon waits for. Only a successor waits here.
pub async fn prepare_takeover(
    attachment: &LeaseAttachment,
    contact: Arc<RegistryConnectivity>,
    pending: impl Fn() -> Vec<&'static str> + Send + 'static,
) {
    let registry = Arc::clone(&contact);
    add_takeover_conditions(move || {
        let connection = (!registry.is_connected()).then_some("a connection to the registry");
        // The lease is taken only after all else.
        let unmet = pending().into_iter().filter(|condition| *condition != "registered");
        unmet.chain(connection).map(str::to_owned).collect()
    });
    carry_state(UNMET_KEY, list_unmet_conditions, drop);
    if !HANDOVER.successor.is_triggered() {
        return;
    }

    let report = |status| drop(HANDOVER.status.send_replace(status));
    let list_excused = || inherited_state::<Vec<String>>(UNMET_KEY);
    if list_excused().is_none() {
        let reason = "the old process has not finished starting; try again, or stop and start it";
        return report(TakeoverStatus::Failed(reason.to_owned()));
    }

    let is_required = |condition: &String| list_excused().is_none_or(|it| !it.contains(condition));
    while let Some(unmet) = list_unmet_conditions().into_iter().find(is_required) {
        report(TakeoverStatus::WaitingFor(unmet));
        tokio::time::sleep(CHECK_INTERVAL).await;
    }

    HANDOVER.prepared.trigger();
    if contact.is_connected()
        && let Ok(Some(reason)) = tokio::time::timeout(REGISTRY_TIMEOUT, attachment.wait_for_rejection()).await
    {
        return report(TakeoverStatus::Failed(format!("the registry refused it: {reason}")));
    }
    report(TakeoverStatus::Ready);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Incarnation, Revision};

    #[test]
    fn view_from_a_lagging_node_is_behind_and_one_from_a_restored_registry_is_not() {
        let at = |incarnation, revision| Cursor {
            incarnation: Incarnation(incarnation),
            revision: Revision(revision),
        };
        let (old, loaded) = (at(2, 9), at(1, 20));
        let behind = [loaded, at(2, 8), at(2, 9), at(3, 1)].map(|own| is_behind(own, old, loaded));
        assert_eq!(behind, [true, true, false, false]);
    }
}
