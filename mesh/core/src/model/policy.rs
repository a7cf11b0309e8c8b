//! Inputs that adjust routing: the traffic overrides of failover drills, and the status of peer regions.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{OverrideId, RegionId, Timestamp};
use crate::spiffe::TrustDomain;

/// A failover drill's instruction to shift traffic away from a region. Applies until it expires.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficOverride {
    pub id: OverrideId,
    /// The region to evacuate.
    pub region: RegionId,
    /// Share of the region's traffic to move, 1 to 100.
    pub percent: u8,
    /// When the override expires. Each process checks this against its own clock.
    pub expires_at: Timestamp,
    /// The region that started the failover drill. Only that region may change the override.
    pub origin: RegionId,
    /// Human-readable reason for the failover drill.
    pub reason: String,
}

impl TrafficOverride {
    /// How the ID of an evacuation begins. The ID is the mark because every release stores and forwards it.
    pub const EVACUATION_PREFIX: &str = "evacuation";

    /// Whether this is no drill, but an evacuation that holds until an operator undoes it.
    #[must_use]
    pub fn is_evacuation(&self) -> bool {
        self.id.as_str().starts_with(Self::EVACUATION_PREFIX)
    }

    /// Whether the override has not expired yet.
    #[must_use]
    pub fn is_active(&self, now: Timestamp) -> bool {
        now < self.expires_at
    }
}

/// The status of a peer region, as seen from this one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionStatus {
    pub region: RegionId,
    /// The peer region's trust domain.
    pub trust_domain: TrustDomain,
    /// Round-trip time of the federation stream, if measured.
    pub round_trip: Option<Duration>,
    /// When the last message from the peer region arrived. For display only: silence never removes the region's
    /// endpoints.
    pub heard_at: Timestamp,
    /// Whether the federation stream is connected.
    pub connected: bool,
}
