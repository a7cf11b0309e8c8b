//! The descriptor with which a region introduces itself to a peer. The `ExportedTo` watch scope decides which records
//! the peer sees. Deterministic, no I/O.

use mesh::{
    identity::TrustBundle,
    input::split_host_port,
    model::{Incarnation, RegionId, WireError},
};
use proto::federation::v1 as pb;

use crate::store::catalog::CatalogState;

#[doc(hidden)]
pub use crate::compat::federation_export::*;

/// Maximum addresses per region, more than a Raft group has nodes.
const ADDRESSES_MAX: usize = 32;

/// A region's name, trust bundle and addresses, as exchanged with peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegionDescriptor {
    pub region: RegionId,
    pub bundle: TrustBundle,
    /// `host:port` of the region's federation listeners.
    pub addresses: Vec<String>,
    /// The incarnation of the region's catalog.
    pub incarnation: Incarnation,
}

/// This region's descriptor; `None` before `Init`.
#[must_use]
pub fn local_descriptor(state: &CatalogState, addresses: Vec<String>) -> Option<RegionDescriptor> {
    Some(RegionDescriptor {
        region: state.region()?.clone(),
        bundle: TrustBundle::clone(state.own_bundle()?),
        addresses,
        incarnation: state.incarnation(),
    })
}

impl From<RegionDescriptor> for pb::PeerCard {
    fn from(card: RegionDescriptor) -> Self {
        Self {
            region: card.region.to_string(),
            bundle: Some(card.bundle.into()),
            addresses: card.addresses,
            incarnation: card.incarnation.0,
        }
    }
}

impl TryFrom<pb::PeerCard> for RegionDescriptor {
    type Error = WireError;
    fn try_from(card: pb::PeerCard) -> Result<Self, WireError> {
        let region = RegionId::parse(&card.region).map_err(|error| WireError::new("card.region", error))?;
        let bundle = card.bundle.ok_or_else(|| WireError::new("card.bundle", "is missing"))?;
        let bundle = TrustBundle::try_from(bundle)?;
        if *bundle.region() != region {
            let error = format!("belongs to region {}, but the card is for {region}", bundle.region());
            return Err(WireError::new("card.bundle", error));
        }
        check_entry_count("card.addresses", card.addresses.len(), ADDRESSES_MAX)?;
        if let Some(address) = card.addresses.iter().find(|it| split_host_port(it).is_none()) {
            let reason = format!("{address:?} is not host:port");
            return Err(WireError::new("card.addresses", reason));
        }
        Ok(Self {
            region,
            bundle,
            addresses: card.addresses,
            incarnation: Incarnation(card.incarnation),
        })
    }
}

pub(super) fn check_entry_count(field: &'static str, count: usize, max: usize) -> Result<(), WireError> {
    if count > max {
        return Err(WireError::new(field, format!("has more than {max} entries")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::catalog::testing::TestCatalog;

    #[test]
    fn descriptor_round_trips_and_errors_name_the_field() {
        let card = local_descriptor(&TestCatalog::new("eu").state, vec!["registry.eu:15016".into()]).unwrap();
        let sent = pb::PeerCard::from(card.clone());
        assert_eq!(RegionDescriptor::try_from(sent.clone()).unwrap(), card);
        type CorruptFn = fn(&mut pb::PeerCard);
        let cases: [(&str, CorruptFn); 4] = [
            ("card.region", |card| card.region = "EU".into()),
            ("card.bundle", |card| card.bundle = None),
            ("card.bundle", |card| card.region = "us".into()),
            ("card.addresses", |card| card.addresses = vec!["nowhere".into()]),
        ];
        for (name, spoil) in cases {
            let mut bad = sent.clone();
            spoil(&mut bad);
            let text = RegionDescriptor::try_from(bad).unwrap_err().to_string();
            assert!(text.starts_with(name), "{text}");
        }
    }
}
