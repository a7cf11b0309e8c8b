//! Keeps the registry's own trust bundles in sync with the catalog, so that a peer is trusted exactly while it is
//! peered.

use std::sync::Arc;

use mesh::{
    identity::{LocalIdentity, TrustBundle},
    runtime::Shutdown,
};
use tracing::info;

use crate::store::{catalog::CatalogState, watch::WatchHub};

#[doc(hidden)]
pub use crate::compat::federation_trust::*;

/// Copies the catalog's trust bundles and revocations into `identity` whenever they change, until shutdown.
pub async fn sync_trust_bundles(hub: Arc<WatchHub>, identity: LocalIdentity, stop: Shutdown) {
    let mut moments = hub.watch_versions();
    let mut known: Vec<Arc<TrustBundle>> = Vec::new();
    let mut last: Option<Arc<CatalogState>> = None;
    loop {
        let state = Arc::clone(&moments.borrow_and_update().state);
        if state.region().is_some()
            && last
                .replace(Arc::clone(&state))
                .is_none_or(|last| !last.has_same_revocations(&state))
        {
            identity.replace_revocations(state.revocation_set());
        }
        if let Some(bundles) = find_changed_bundles(&known, &state) {
            known.clone_from(&bundles);
            if identity.replace_bundles(bundles) {
                info!(domains = known.len(), "trust bundles changed");
            }
        }
        tokio::select! {
            () = stop.triggered() => return,
            changed = moments.changed() => if changed.is_err() {
                // The hub was dropped, so the process is shutting down.
                return stop.triggered().await;
            }
        }
    }
}

/// The catalog's bundles if they differ from `known`. `None` before `Init`, so that the identity keeps its own.
fn find_changed_bundles(known: &[Arc<TrustBundle>], state: &CatalogState) -> Option<Vec<Arc<TrustBundle>>> {
    state.own_bundle()?;
    let bundles: Vec<_> = state.bundles().cloned().collect();
    let is_same = known.len() == bundles.len() && known.iter().zip(&bundles).all(|(a, b)| Arc::ptr_eq(a, b));
    (!is_same).then_some(bundles)
}
