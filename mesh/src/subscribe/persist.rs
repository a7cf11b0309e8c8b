//! Writes the catalog view to disk at most once per interval, and once more on shutdown. Retries failed writes.

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use proto::registry::v1 as pb;
use tokio::sync::watch;
use tracing::warn;

use super::{WatchInterest, cache};
use crate::{
    model::{RegionStatus, View},
    ops::{format_error_chain, retry_save},
    runtime::{Shutdown, clock, handover::HANDOVER},
};

/// Encoding a large view takes tens of milliseconds. Applying the change, in every proxy of the machine, comes first.
const WRITE_DELAY: Duration = Duration::from_millis(100);

/// A catalog view waiting to be written to disk.
#[derive(Clone)]
pub(super) struct UnsavedCatalogView {
    /// Counts from 1. The cursor would not do, because a new interest changes the view but not its revision.
    pub(super) number: u64,
    pub(super) view: Arc<View>,
    /// The watch interest for which the catalog view is complete.
    pub(super) interest: Option<WatchInterest>,
    /// Whether the catalog view may be missing resources, so that it cannot be updated by a delta.
    pub(super) is_partial: bool,
}

/// Writes the latest view at most once per `interval`, and once more on shutdown.
///
/// Reports the end of each write in `written`, even a failure, so that a full disk does not delay a hot restart.
pub(super) async fn persist_views(
    path: PathBuf,
    interval: Duration,
    mut saves: watch::Receiver<Option<UnsavedCatalogView>>,
    written: watch::Sender<u64>,
    stop: Shutdown,
) {
    // Until the takeover, a delayed write of the old process could replace a newer view.
    if HANDOVER.successor.is_triggered() && stop.run_until_triggered(HANDOVER.serving.triggered()).await.is_none() {
        return;
    }

    let mut delay = Duration::ZERO;
    loop {
        let stopping = tokio::select! {
            () = stop.triggered() => true,
            changed = saves.changed() => changed.is_err(),
        };
        if !stopping && !delay.is_zero() {
            stop.run_until_triggered(tokio::time::sleep(delay)).await;
        }
        // The sender is dropped on shutdown, but its last value must still be written.
        if !stopping || saves.has_changed().unwrap_or(true) {
            let save = || write_view(path.clone(), saves.borrow_and_update().clone(), &written, &stop);
            retry_save("routing state", save).await;
        }
        if stopping {
            return stop.triggered().await;
        }
        delay = WRITE_DELAY.min(interval);
        stop.run_until_triggered(tokio::time::sleep(interval - delay)).await;
    }
}

/// Fails only if the write should be repeated. One that starts during shutdown is the last.
async fn write_view(
    path: PathBuf,
    save: Option<UnsavedCatalogView>,
    written: &watch::Sender<u64>,
    stop: &Shutdown,
) -> io::Result<()> {
    let Some(save) = save else { return Ok(()) };
    let (now, is_last, number) = (clock::wall(), stop.is_triggered(), save.number);
    let write = move || cache::write_view_file(&path, &save.view, save.interest.as_ref(), now, save.is_partial);
    let result = tokio::task::spawn_blocking(write).await?;
    written.send_replace(number);
    match result {
        Err(error) if is_last => warn!(error = %format_error_chain(&error), "routing state could not be saved"),
        result => result.map_err(io::Error::other)?,
    }
    Ok(())
}

/// Whether `update` changes anything in `view` that is needed after a restart. The time of a peer's last message is not.
pub(super) fn is_worth_saving(update: &pb::Update, view: &View) -> bool {
    let is_known = |resource: &pb::Resource| match &resource.kind {
        Some(pb::resource::Kind::RegionStatus(new)) => view.regions().any(|old| {
            *new == pb::RegionStatus {
                heard_at_ms: new.heard_at_ms,
                ..RegionStatus::clone(old).into()
            }
        }),
        _ => false,
    };
    update.full || !update.removed.is_empty() || !update.upserts.iter().all(is_known)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_of_a_peers_last_message_is_not_worth_saving() {
        let build = |heard_at_ms, connected| {
            let status = pb::RegionStatus {
                region: "us".into(),
                trust_domain: "us".into(),
                heard_at_ms,
                connected,
                ..pb::RegionStatus::default()
            };
            let upserts = vec![pb::Resource {
                kind: Some(pb::resource::Kind::RegionStatus(status)),
            }];
            pb::Update {
                upserts,
                ..crate::subscribe::samples::build_test_update(7, 1, false, &[]).into()
            }
        };
        let view = View::default().with_update(build(1, true).try_into().unwrap());
        assert!(!is_worth_saving(&build(2, true), &view));
        assert!(is_worth_saving(&build(2, false), &view));
    }
}
