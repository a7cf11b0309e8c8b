//! Revocations, and the record of which operator issued which credentials. Deterministic, no I/O.

use std::collections::BTreeMap;

use mesh::{
    identity::RevocationId,
    model::{Incarnation, Revision, Timestamp},
};
use serde::{Deserialize, Serialize};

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
