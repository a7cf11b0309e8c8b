//! The importing side of a stream: commits and acknowledges the peer's updates, and checks the result against its
//! digests.

use futures_util::{StreamExt, TryStreamExt, stream};
use mesh::{
    model::{CatalogUpdate, Cursor, ImportPolicy},
    runtime::clock,
};
use proto::federation::v1::peer_message::Kind;
use tokio::sync::{mpsc, watch};
use tracing::{debug, error, info};

use super::{PeerHandshake, PeerSession, PeerSessionError, PeerSessionResult};
use crate::{
    federation::{
        compare::{self, PeerExportDigest},
        import, revocations,
    },
    store::{
        catalog::{CatalogCommand, DivergenceFinding, DivergenceSubject, ImportSet, OBJECTS_LEVEL, REVOCATION_LEVEL},
        legacy::proxy_counts::ProxyCounts,
    },
};

/// Maximum import commands proposed concurrently, to pipeline Raft writes.
const IMPORT_CONCURRENCY: usize = 8;
/// An empty update is not committed unless it advances the cursor by this many revisions.
const POSITION_LAG_MAX: u64 = 1_000;

impl PeerSession {
    pub(super) async fn import_loop(
        &self,
        handshake: &PeerHandshake,
        mut updates: mpsc::Receiver<(CatalogUpdate, Option<ProxyCounts>)>,
        mut peer_digest: watch::Receiver<Option<PeerExportDigest>>,
    ) -> PeerSessionResult {
        // `position` is the peer's latest cursor; `committed` lags behind it while updates are empty.
        let mut committed = handshake.import_cursor;
        let mut position = committed;
        loop {
            tokio::select! {
                biased;
                update = updates.recv() => {
                    let (update, counts) = update.ok_or(PeerSessionError::Closed)?;
                    if update.region != self.peer {
                        return Err(PeerSessionError::Protocol(format!("an update of region {}", update.region)));
                    }
                    let (held, committed_at, arrived) = (update.held, update.committed_at, clock::now());
                    if !is_skippable_empty_update(&update, committed) {
                        self.commit_update(update, counts, committed).await?;
                        committed = Some(held);
                        self.slot_guard.metrics().record_import(arrived, committed_at, self.now());
                    }
                    position = Some(held);
                    self.send(Kind::Ack(held.into())).await?;
                }
                changed = peer_digest.changed() => changed.map_err(|_| PeerSessionError::Closed)?,
            }
            let newest = peer_digest.borrow_and_update().clone();
            if let Some(peer_digest) = newest.filter(|peer_digest| Some(peer_digest.held) == position) {
                self.check_digest(&peer_digest, &handshake.import_policy).await?;
            }
        }
    }

    async fn commit_update(
        &self,
        update: CatalogUpdate,
        counts: Option<ProxyCounts>,
        committed: Option<Cursor>,
    ) -> PeerSessionResult {
        let (state, peer) = (self.shared.hub.state(), &self.peer);
        let owned = match update.full {
            true => state.imported_keys(peer),
            false => Vec::new(),
        };
        let commit = |set: ImportSet| {
            let (peer, set) = (peer.clone(), Box::new(set));
            self.commit(CatalogCommand::Import { peer, set })
        };
        for command in revocations::import_commands(&state, &update) {
            self.commit(command).await?;
        }
        if state.level() >= OBJECTS_LEVEL {
            let owned = match update.full {
                true => state.imported_objects(peer),
                false => Vec::new(),
            };
            for objects in import::object_import_commands(&self.peer, &update, &owned) {
                self.commit(objects).await?;
            }
        }
        // Proposals commit in order, so each import command can build on the cursor that the previous one stores.
        let mut sets = import::split_into_sets(update, committed, &owned);
        if let Some(last) = sets.last_mut() {
            last.tenant_proxies = counts;
        }
        let commits = stream::iter(sets.into_iter().map(commit)).buffered(IMPORT_CONCURRENCY);
        commits.try_collect::<()>().await?;
        if state.level() < REVOCATION_LEVEL && self.shared.hub.state().level() >= REVOCATION_LEVEL {
            // This update skipped revocations, and may have overwritten the cursor that the new level cleared.
            self.commit(CatalogCommand::RepairPeer(peer.clone())).await?;
            return Err(PeerSessionError::Repair);
        }
        Ok(())
    }

    /// Compares the digest of the local imports with the peer's at the same cursor, and records or clears a mismatch in
    /// the catalog.
    async fn check_digest(&self, peer_digest: &PeerExportDigest, policy: &ImportPolicy) -> PeerSessionResult {
        let state = self.shared.hub.state();
        let peer = state.peer(&self.peer).ok_or(PeerSessionError::PeerRemoved)?;
        if peer.record.import != *policy || peer.held.is_none() {
            // Skip the comparison: the import policy just changed or a repair was requested, so the stream is about to
            // end.
            return Ok(());
        }
        let Some(held) = state.import_digest(&self.peer) else {
            return Ok(());
        };
        let parts = peer_digest.differing_categories(&held);
        let subject = DivergenceSubject::Peer(self.peer.clone());
        let finding = match (parts.is_empty(), state.finding(&subject)) {
            (true, None) => return Ok(()),
            (false, Some(known)) if known.parts == parts => return Ok(()),
            (true, Some(_)) => {
                info!(peer = %self.peer, "imported services match the peer's again");
                None
            }
            (false, _) => {
                let (differ, revision) = (compare::category_names(&parts), peer_digest.held.revision);
                error!(peer = %self.peer, %revision, differ, "imported services differ from the peer's; run: isthmus peer \
                    repair {}", self.peer);
                let at = self.now();
                Some(DivergenceFinding { revision, at, parts })
            }
        };
        if let Err(error) = self.commit(CatalogCommand::PutFinding { subject, finding }).await {
            // Not worth closing the stream: the next comparison retries.
            debug!(peer = %self.peer, %error, "cannot save the result of a comparison");
        }
        Ok(())
    }
}

/// Whether an update is an empty delta close enough to the committed cursor to acknowledge without committing.
fn is_skippable_empty_update(update: &CatalogUpdate, committed: Option<Cursor>) -> bool {
    let is_empty = !update.full && update.upserts.is_empty() && update.removed.is_empty();
    is_empty
        && committed.is_some_and(|held| {
            let ahead = update.held.revision.0.checked_sub(held.revision.0);
            held.incarnation == update.held.incarnation && ahead.is_some_and(|ahead| ahead < POSITION_LAG_MAX)
        })
}
