//! SPIFFE trust domains outside the mesh. Deterministic, no I/O.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::ServiceName;
use crate::spiffe::{TrustBundle, TrustDomain};

/// Maximum roots of a region. Releases before 0.5.0 decode no more of a foreign trust domain either.
#[doc(hidden)]
pub const REGION_ROOTS_MAX: usize = 16;
/// Each server of a SPIRE deployment publishes two roots of its own.
pub(crate) const FOREIGN_ROOTS_MAX: usize = 256;

/// A trust domain that is not a region, such as a SPIRE server's. Its own resource kind keeps it away from the
/// registry's trust store, from peers, and from older proxies, which would take it for a region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForeignTrustDomain {
    pub bundle: TrustBundle,
    /// The services that its workloads may connect to. Access policies apply in addition.
    pub may_call: BTreeSet<ServiceName>,
}

impl ForeignTrustDomain {
    #[must_use]
    pub fn name(&self) -> &TrustDomain {
        self.bundle.trust_domain()
    }
}
