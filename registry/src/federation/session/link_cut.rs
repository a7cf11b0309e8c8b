//! Ends a stream when a drill of this region cuts the link.

use std::time::Duration;

use mesh::model::Cursor;
use tokio::sync::watch;

use super::{PeerSession, PeerSessionError, PeerSessionResult};

/// How long the peer has to acknowledge the drill's effect. Its proxies need it to stop their side of the traffic.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(2);

impl PeerSession {
    /// Fails once the link is cut, and the peer has committed the effect or has had time to.
    pub(super) async fn watch_for_link_cut(&self, mut acked: watch::Receiver<Cursor>) -> PeerSessionResult {
        let mut versions = self.shared.hub.watch_versions();
        loop {
            if self.shared.find_own_link_cut(&self.peer).is_some() {
                // Read after the effect, so that this revision includes it.
                let newest = self.shared.hub.latest_version().cursor();
                let has_effect = |acked: &Cursor| acked.revision >= newest.revision;
                // The link is cut whether or not the peer responds.
                let _ = tokio::time::timeout(DELIVERY_TIMEOUT, acked.wait_for(has_effect)).await;
                if let Some(reason) = self.shared.find_own_link_cut(&self.peer) {
                    return Err(PeerSessionError::LinkCut(reason));
                }
            }
            versions.changed().await.map_err(|_| PeerSessionError::Stopped)?;
        }
    }
}
