//! Root rotation state: everything that a new leader needs to continue it. The new root's private key is not stored.
//! Deterministic, no I/O.

use mesh::model::{Revision, Timestamp};
use serde::{Deserialize, Serialize};

/// The stage that a root rotation has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RotationStage {
    /// Requested by an operator.
    Ordered,
    /// The new root exists but is not published.
    Made,
    /// The region's bundle contains both the new and the old anchors.
    Published {
        /// Sequence number of the bundle with both anchors.
        sequence: u64,
        /// The catalog revision that published the bundle.
        revision: Revision,
        at: Timestamp,
    },
    /// Certificates are issued under the new root.
    Signing { since: Timestamp },
}

/// The incoming root certificate and its issuing CA.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NextRoot {
    /// The root certificate, in DER.
    pub anchor: Vec<u8>,
    /// The issuing certificate, signed by the new root.
    pub authority: AuthorityRecord,
}

/// A root rotation in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootRotation {
    /// When the rotation was requested.
    pub ordered_at: Timestamp,
    pub stage: RotationStage,
    /// The new root, from stage [`RotationStage::Made`] on.
    pub next: Option<NextRoot>,
}

/// A transition of a root rotation. Each is rejected unless the rotation is at the preceding stage, so it happens once
/// even across a leader change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RotateStep {
    /// Starts a rotation.
    Order,
    /// Stores the new root.
    Make(NextRoot),
    /// Adds the new anchor to the bundle.
    Publish,
    /// Switches to the new root's issuing certificate.
    Sign,
    /// Removes the old anchors, which completes the rotation.
    Withdraw,
    /// Stores a request for an external CA, at any stage. A pending request is kept, unless `replace` is set.
    Request { request: SigningRequest, replace: bool },
    /// Stores an externally signed CA, at any stage. A known anchor makes it a renewal; a new one starts a rotation.
    Import(NextRoot),
    /// Records why the signer has not signed the pending request.
    Fail(String),
    /// Discards the pending request.
    Cancel,
}

/// The issuing certificate of the region's authority.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorityRecord {
    /// The certificate chain in DER, leaf first, without the root.
    pub chain: Vec<Vec<u8>>,
    /// The private key in PKCS#8 DER.
    pub key: Vec<u8>,
    /// Expiry of the issuing certificate.
    pub not_after: Timestamp,
}

impl std::fmt::Debug for AuthorityRecord {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Omit the key so that it never reaches a log.
        f.debug_struct("AuthorityRecord")
            .field("not_after", &self.not_after)
            .finish_non_exhaustive()
    }
}

/// A request that an external CA has yet to sign.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SigningRequest {
    /// The private key in PKCS#8 DER.
    pub key: Vec<u8>,
    pub pem: String,
    pub created_at: Timestamp,
    /// The signer's last error, if any.
    pub error: String,
}

impl std::fmt::Debug for SigningRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Omit the key so that it never reaches a log.
        f.debug_struct("SigningRequest")
            .field("created_at", &self.created_at)
            .finish_non_exhaustive()
    }
}
