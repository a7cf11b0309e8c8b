//! Locality tiers and the failover order of peer regions. Deterministic, no I/O.

use std::{collections::BTreeSet, fmt, time::Duration};

use serde::{Serialize, Serializer};

use crate::{
    model::{Locality, RegionId},
    view::View,
};

/// An endpoint's locality relative to the client, in order of preference. Peers are ordered by [`sort_peer_regions`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TierKey {
    /// The client's zone.
    Zone,
    /// Another zone of the client's region.
    Region,
    /// Another region.
    Peer(RegionId),
}

impl TierKey {
    /// Whether the tier is in another region than the client.
    #[must_use]
    pub fn is_remote(&self) -> bool {
        matches!(self, Self::Peer(_))
    }

    /// Whether both tiers are in the same region.
    pub(super) fn is_in_region_of(&self, other: &Self) -> bool {
        self == other || !self.is_remote() && !other.is_remote()
    }

    /// Returns the tier of an endpoint at `locality` for a client at `source`.
    #[must_use]
    pub fn for_localities(locality: &Locality, source: &Locality) -> Self {
        if locality.region != source.region {
            Self::Peer(locality.region.clone())
        } else if locality.zone == source.zone {
            Self::Zone
        } else {
            Self::Region
        }
    }
}

impl fmt::Display for TierKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Zone => f.write_str("same zone"),
            Self::Region => f.write_str("same region"),
            Self::Peer(region) => write!(f, "region {region}"),
        }
    }
}

impl Serialize for TierKey {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// Sorts peer regions for failover: those in `prefer` in that order, then by round-trip time (unmeasured last), then by
/// name so that all proxies agree.
#[must_use]
pub fn sort_peer_regions(view: &View, prefer: &[RegionId], peers: BTreeSet<RegionId>) -> Vec<RegionId> {
    let mut order: Vec<_> = peers.into_iter().collect();
    order.sort_by_cached_key(|region| rank_peer_region(view, prefer, region));
    order
}

/// Returns the key by which [`sort_peer_regions`] sorts a region.
#[must_use]
pub fn rank_peer_region(view: &View, prefer: &[RegionId], region: &RegionId) -> (usize, Duration, RegionId) {
    let named = prefer.iter().position(|other| other == region).unwrap_or(usize::MAX);
    let round_trip = view.region_status(region).and_then(|status| status.round_trip);
    (named, round_trip.unwrap_or(Duration::MAX), region.clone())
}
