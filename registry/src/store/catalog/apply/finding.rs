//! Commands for consistency checks: checkpoints, divergence findings and peer repair. Deterministic, no I/O.

use mesh::model::RegionId;

use super::{BatchTransaction, CommandResult};
use crate::store::catalog::{CommandReply, DigestCheckpoint, DivergenceFinding, DivergenceSubject};

impl BatchTransaction<'_> {
    pub(super) fn put_checkpoint(&mut self, checkpoint: Option<DigestCheckpoint>) -> CommandResult {
        self.own_region()?;
        self.set_checkpoint(checkpoint);
        Ok(CommandReply::Done)
    }

    pub(super) fn record_divergence(
        &mut self,
        subject: &DivergenceSubject,
        finding: Option<DivergenceFinding>,
    ) -> CommandResult {
        self.own_region()?;
        if let DivergenceSubject::Peer(region) = subject {
            self.known_peer(region)?;
        }
        self.set_divergence(subject, finding);
        Ok(CommandReply::Done)
    }

    /// Clears the peer's cursor to force a snapshot. Existing imports stay in use until it arrives.
    pub(super) fn repair_peer(&mut self, region: &RegionId) -> CommandResult {
        let mut peer = self.known_peer(region)?.clone();
        peer.held = None;
        self.set_peer(region, Some(peer));
        Ok(CommandReply::Done)
    }
}
