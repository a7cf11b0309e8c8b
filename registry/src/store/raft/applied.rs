//! The applied state of a replica, which readers load without a lock.

use std::sync::Arc;

use arc_swap::ArcSwap;
use mesh::model::{Revision, Timestamp};
use tokio::sync::watch;

use super::type_config::{LogId, Membership};
use crate::store::catalog::CatalogState;

/// Immutable view of the applied state, read without locking.
#[derive(Clone)]
pub(crate) struct AppliedState {
    pub(crate) state: Arc<CatalogState>,
    pub(crate) last: Option<LogId>,
    pub(crate) at: Timestamp,
    /// The applied, and therefore committed, membership.
    pub(crate) membership: Membership,
}

impl AppliedState {
    pub(crate) fn revision(&self) -> Revision {
        Revision(self.last.map_or(0, |last| last.index))
    }
}

/// Read handle to the state machine's applied state.
#[derive(Clone)]
pub(crate) struct AppliedStateReader {
    pub(super) current: Arc<ArcSwap<AppliedState>>,
    pub(super) revision: watch::Receiver<Revision>,
}

impl AppliedStateReader {
    pub(crate) fn load(&self) -> Arc<AppliedState> {
        self.current.load_full()
    }

    /// Waits until `revision` is applied. Returns false if the node stops first.
    pub(crate) async fn wait_for_revision(&self, revision: Revision) -> bool {
        let mut watch = self.revision.clone();
        watch.wait_for(|applied| *applied >= revision).await.is_ok()
    }
}
