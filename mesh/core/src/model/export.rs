//! Service visibility between regions. Each service is exported explicitly, and the peer's import policy must accept
//! it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{RegionId, ServiceName, Timestamp};

/// The peer regions to which an exported service is visible.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExportAudience {
    /// Not visible outside the region. The default.
    #[default]
    Nobody,
    /// The named peers.
    Regions(BTreeSet<RegionId>),
    /// Every peer, also those that join later.
    Everybody,
}

impl ExportAudience {
    fn from_regions(regions: BTreeSet<RegionId>) -> Self {
        match regions.is_empty() {
            true => Self::Nobody,
            false => Self::Regions(regions),
        }
    }

    /// Whether the audience includes `peer`.
    #[must_use]
    pub fn includes(&self, peer: &RegionId) -> bool {
        match self {
            Self::Nobody => false,
            Self::Regions(regions) => regions.contains(peer),
            Self::Everybody => true,
        }
    }

    /// Returns the union of both audiences.
    #[must_use]
    pub fn union(self, other: &Self) -> Self {
        match (self, other) {
            (Self::Everybody, _) | (_, Self::Everybody) => Self::Everybody,
            (Self::Nobody, other) => other.clone(),
            (before, Self::Nobody) => before,
            (Self::Regions(mut regions), Self::Regions(more)) => {
                regions.extend(more.iter().cloned());
                Self::Regions(regions)
            }
        }
    }

    /// Returns the intersection of both audiences.
    #[must_use]
    pub fn intersection(self, other: Self) -> Self {
        match (self, other) {
            (Self::Everybody, other) | (other, Self::Everybody) => other,
            (Self::Nobody, _) | (_, Self::Nobody) => Self::Nobody,
            (Self::Regions(one), Self::Regions(other)) => Self::from_regions(&one & &other),
        }
    }

    /// Removes regions. `Everybody` becomes an explicit list of the remaining `peers`, which excludes peers that join
    /// later.
    #[must_use]
    pub fn without_regions(self, removed: &BTreeSet<RegionId>, peers: impl Iterator<Item = RegionId>) -> Self {
        if removed.is_empty() {
            return self;
        }
        let regions = match self {
            Self::Nobody => BTreeSet::new(),
            Self::Regions(regions) => regions,
            Self::Everybody => peers.collect(),
        };
        Self::from_regions(&regions - removed)
    }
}

/// A service that a region offers to peers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Export {
    /// The exported service, which need not exist yet.
    pub service: ServiceName,
    /// The peers that may see the service.
    pub to: ExportAudience,
    /// When the export was created. If peers define a service differently, the oldest export wins, as in the
    /// Kubernetes MCS API.
    pub created_at: Timestamp,
}

/// Which services a region imports from one peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImportPolicy {
    /// Everything that the peer exports: the default when peering.
    #[default]
    All,
    /// Only these services.
    Services(BTreeSet<ServiceName>),
}

impl ImportPolicy {
    /// Whether `service` is imported.
    #[must_use]
    pub fn accepts(&self, service: &ServiceName) -> bool {
        match self {
            Self::All => true,
            Self::Services(services) => services.contains(service),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_regions(names: &[&str]) -> BTreeSet<RegionId> {
        names.iter().map(|name| RegionId::parse(name).unwrap()).collect()
    }

    fn build_audience(regions: &[&str]) -> ExportAudience {
        ExportAudience::Regions(parse_regions(regions))
    }

    #[test]
    fn audience_adds_and_removes_regions() {
        assert_eq!(
            ExportAudience::Nobody.union(&build_audience(&["us"])),
            build_audience(&["us"])
        );
        assert_eq!(
            build_audience(&["us"]).union(&build_audience(&["ap"])),
            build_audience(&["ap", "us"])
        );
        assert_eq!(
            build_audience(&["us"]).union(&ExportAudience::Everybody),
            ExportAudience::Everybody
        );
        assert_eq!(
            ExportAudience::Everybody.union(&build_audience(&["us"])),
            ExportAudience::Everybody
        );
        let peers = || parse_regions(&["ap", "us"]).into_iter();
        for (before, removed, after) in [
            (build_audience(&["ap", "us"]), &["us"][..], build_audience(&["ap"])),
            (build_audience(&["us"]), &["us"], ExportAudience::Nobody),
            (build_audience(&["us"]), &["ap"], build_audience(&["us"])),
            (ExportAudience::Everybody, &["us"], build_audience(&["ap"])),
            (ExportAudience::Everybody, &[], ExportAudience::Everybody),
        ] {
            assert_eq!(
                before.clone().without_regions(&parse_regions(removed), peers()),
                after,
                "{before:?} - {removed:?}"
            );
        }
    }
}
