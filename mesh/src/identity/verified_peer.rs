//! Checks the peer of an open connection again. Every connection does so for every revocation, so signatures are
//! verified only when trust anchors have changed.

use rustls_pki_types::CertificateDer;
use tokio::sync::watch;

use super::{CertVerifyError, LocalIdentity, PeerSide, leaf_dns_name, validate_leaf_cert};
use crate::{model::Timestamp, runtime::clock};

/// A certificate chain that a handshake has accepted.
#[derive(Debug)]
pub struct VerifiedPeer {
    identity: LocalIdentity,
    side: PeerSide,
    chain: Vec<CertificateDer<'static>>,
    since: Timestamp,
    /// The chain is valid under the anchors of this generation.
    generation: u64,
}

impl VerifiedPeer {
    /// `changes` must have been subscribed before the handshake, and not been awaited since.
    #[must_use]
    pub fn new(
        identity: LocalIdentity,
        side: PeerSide,
        chain: Vec<CertificateDer<'static>>,
        changes: &watch::Receiver<u64>,
    ) -> Self {
        let current = changes.borrow();
        let generation = if current.has_changed() { 0 } else { *current };
        Self {
            identity,
            side,
            chain,
            since: clock::wall(),
            generation,
        }
    }

    pub(crate) fn leaf(&self) -> Option<&CertificateDer<'static>> {
        self.chain.first()
    }

    /// Fails if the peer is revoked or has lost its trust anchors.
    pub fn recheck(&mut self) -> Result<(), CertVerifyError> {
        let generation = self.identity.anchors_generation();
        if generation > self.generation {
            self.identity.reverify_peer(&self.chain, self.side, self.since)?;
            self.generation = generation;
            return Ok(());
        }
        let leaf = self.leaf().ok_or(CertVerifyError::NoCertificate)?;
        let found = self
            .identity
            .find_revocation(&validate_leaf_cert(leaf)?, leaf_dns_name(leaf).as_deref());
        found.map_or(Ok(()), |found| Err(CertVerifyError::RevokedIdentity(found)))
    }
}
