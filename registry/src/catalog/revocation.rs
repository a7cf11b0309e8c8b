//! Revocations, and the record of which operator issued which credentials. Deterministic, no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesh::{
    identity::{RevocationId, RevocationSet, SpiffeId},
    model::{Incarnation, RegionId, Revision, Timestamp},
};
use serde::{Deserialize, Serialize};

use super::{CatalogCommand, CatalogState, TokenDigest};

/// A revocation of this region or of a peer. It never expires, because a token could get the name a new certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RevocationRecord {
    pub(crate) at: Timestamp,
    pub(crate) revision: Revision,
    /// Empty for a peer's, like `reason`.
    pub(crate) by: String,
    pub(crate) reason: String,
    /// The incarnation of the peer that last sent it; `None` for this region's own.
    pub(crate) imported_from: Option<Incarnation>,
}

/// An operator name with unexpired certificates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OperatorRecord {
    pub(crate) expires_at: Timestamp,
    /// The named operators who added it, and when the certificate from each expires.
    pub(crate) added_by: BTreeMap<RevocationId, Timestamp>,
}

/// A change of revocations, or of what a later revocation must know. Operators are named by the ID that would revoke them.
#[derive(Clone, Debug)]
pub enum RevocationChange {
    /// Also ends the leases that it covers, and deletes the tokens that a revoked operator created.
    Revoke {
        id: RevocationId,
        by: String,
        reason: String,
        /// Whether the operators that this one added stay valid.
        keep_added: bool,
    },
    Undo(RevocationId),
    /// Applies a peer's changes. IDs of other trust domains are ignored.
    Import {
        peer: RegionId,
        incarnation: Incarnation,
        added: Vec<RevocationId>,
        removed: Vec<RevocationId>,
    },
    /// Must commit before an operator's certificate is handed out. Rejected if either operator is revoked.
    RecordOperator {
        id: RevocationId,
        by: Option<RevocationId>,
        expires_at: Timestamp,
    },
    /// Rejected if the token's creator is revoked.
    RecordToken {
        digest: TokenDigest,
        by: RevocationId,
    },
}

impl From<RevocationChange> for CatalogCommand {
    fn from(change: RevocationChange) -> Self {
        Self::ChangeRevocations(Box::new(change))
    }
}

impl CatalogState {
    /// The revocations of this region and its peers.
    pub(crate) fn revocations(&self) -> impl Iterator<Item = (&RevocationId, &Arc<RevocationRecord>)> {
        self.revocations.iter()
    }

    pub(crate) fn revocation(&self, id: &RevocationId) -> Option<&Arc<RevocationRecord>> {
        self.revocations.get(id)
    }

    pub(crate) fn revocation_set(&self) -> RevocationSet {
        self.revocations.keys().cloned().collect()
    }

    /// Compares pointers, so false negatives are possible.
    pub(crate) fn has_same_revocations(&self, other: &Self) -> bool {
        self.revocations.ptr_eq(&other.revocations)
    }

    /// The revocation that covers a certificate with this SPIFFE ID and name.
    pub(crate) fn find_revocation(&self, id: &SpiffeId, name: Option<&str>) -> Option<RevocationId> {
        if self.revocations.is_empty() {
            return None;
        }
        RevocationId::covering(id, name).find(|it| self.revocations.contains_key(it))
    }

    /// A peer's revocations, each with the incarnation that last sent it.
    pub(crate) fn imported_revocations(&self, peer: &RegionId) -> Vec<(RevocationId, Incarnation)> {
        let Some(peer) = self.peer(peer) else { return Vec::new() };
        let domain = peer.record.bundle.trust_domain();
        let theirs = self.revocations().filter(|(id, _)| id.belongs_to(domain));
        theirs
            .filter_map(|(id, record)| Some((id.clone(), record.imported_from?)))
            .collect()
    }

    /// The operators that were added since the region reached `REVOCATION_LEVEL`.
    pub(crate) fn recorded_operators(&self) -> impl Iterator<Item = &RevocationId> {
        self.operators.keys()
    }

    /// The other operators with an unexpired certificate that `root` issued, directly or through others.
    pub(crate) fn operators_added_by(&self, root: &RevocationId, now: Timestamp) -> BTreeSet<RevocationId> {
        let mut added: BTreeMap<&RevocationId, Vec<&RevocationId>> = BTreeMap::new();
        for (id, record) in &self.operators {
            for (by, _) in record.added_by.iter().filter(|(_, expiry)| **expiry > now) {
                added.entry(by).or_default().push(id);
            }
        }
        let (mut found, mut pending) = (BTreeSet::new(), vec![root]);
        while let Some(id) = pending.pop() {
            found.insert(id.clone());
            pending.extend(added.remove(id).unwrap_or_default());
        }
        found.remove(root);
        found
    }
}
