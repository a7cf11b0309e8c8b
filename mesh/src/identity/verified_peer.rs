//! Checks the peer of an open connection again. Every connection does so for every revocation, so signatures are
//! verified only when trust anchors have changed.

use std::time::Duration;

use rustls_pki_types::CertificateDer;
use tokio::sync::watch;

use super::{CertVerifyError, LocalIdentity, PeerSide, leaf_dns_name, leaf_expiry, validate_leaf_cert};
use crate::{model::Timestamp, runtime::clock};

/// A lapse notice is sent by the clock of a registry, which may be this far ahead.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(30);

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

    /// Fails if the peer is revoked, has lost its trust anchors, or has missed a renewal that needs a token.
    pub fn recheck(&mut self) -> Result<(), CertVerifyError> {
        let generation = self.identity.anchors_generation();
        if generation > self.generation {
            self.identity.reverify_peer(&self.chain, self.side, self.since)?;
            self.generation = generation;
        }

        let leaf = self.leaf().ok_or(CertVerifyError::NoCertificate)?;
        let (id, name) = (validate_leaf_cert(leaf)?, leaf_dns_name(leaf));
        if let Some(found) = self.identity.find_revocation(&id, name.as_deref()) {
            return Err(CertVerifyError::RevokedIdentity(found));
        }

        // Expiry alone proves nothing, because a peer shows its renewed certificate only on new connections.
        let has_lapsed = name.is_some_and(|name| self.identity.has_lapse_notice(&id, &name));
        if has_lapsed && leaf_expiry(leaf) <= Some(clock::wall().plus(CLOCK_SKEW_MAX)) {
            return Err(CertVerifyError::Expired(id));
        }
        Ok(())
    }
}
