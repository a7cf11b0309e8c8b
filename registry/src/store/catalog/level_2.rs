//! Commands as release 0.1.0 encodes them, at feature level 2. Pure.
//!
//! That release has one more field in `Import`, and uses tags 32 to 37 for quota leases, which no longer exist. Lease commands
//! are applied as `Noop`, but kept with their batch: a follower of 0.1.0 must receive each entry byte for byte.

use std::collections::BTreeMap;

use mesh::{
    identity::TrustBundle,
    model::{Cursor, Endpoint, Gateway, NodeId, RegionId, Service, Tenant, TenantId, Timestamp, TrafficOverride},
};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::SeqAccess};

use crate::store::tags::{self, TaggedEnum, read_variant_field, tags};

const IMPORT_TAG: u32 = 18;
const FIRST_LEASE_TAG: u32 = 32;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Level2Batch {
    pub(super) at: Timestamp,
    pub(super) commands: Vec<Level2Command>,
}

#[derive(Clone, Debug)]
pub(crate) enum Level2Command {
    /// A command with the same encoding at every feature level.
    Unchanged(Box<super::CatalogCommand>),
    Import(Box<Level2Import>),
    Lease(Box<QuotaLeaseCommand>),
}

impl Level2Command {
    /// Returns `None` for a command of a later feature level.
    pub(crate) fn from_current(command: &super::CatalogCommand) -> Option<Self> {
        match command {
            super::CatalogCommand::Import { peer, set } => Some(Self::Import(Box::new(Level2Import::new(peer, set)))),
            _ => (command.level() <= super::RELEASE_0_1_LEVEL).then(|| Self::Unchanged(Box::new(command.clone()))),
        }
    }

    pub(crate) fn into_current(self) -> super::CatalogCommand {
        match self {
            Self::Unchanged(command) => *command,
            Self::Import(import) => import.into_current(),
            Self::Lease(_) => super::CatalogCommand::Noop,
        }
    }
}

impl Serialize for Level2Command {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Unchanged(command) => command.serialize(to),
            Self::Import(import) => (IMPORT_TAG, import).serialize(to),
            Self::Lease(command) => command.serialize(to),
        }
    }
}

impl TaggedEnum for Level2Command {
    fn read_variant<'de, A: SeqAccess<'de>>(tag: u32, fields: &mut A) -> Result<Self, A::Error> {
        Ok(match tag {
            IMPORT_TAG => Self::Import(read_variant_field(fields)?),
            FIRST_LEASE_TAG.. => Self::Lease(Box::new(TaggedEnum::read_variant(tag, fields)?)),
            _ => Self::Unchanged(Box::new(TaggedEnum::read_variant(tag, fields)?)),
        })
    }
}

impl<'de> Deserialize<'de> for Level2Command {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        tags::deserialize_tagged(from)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Level2Import {
    peer: RegionId,
    held: Cursor,
    full: bool,
    services: Vec<Service>,
    endpoints: Vec<Endpoint>,
    gateways: Vec<Gateway>,
    bundles: Vec<TrustBundle>,
    tenants: Vec<Tenant>,
    overrides: Vec<TrafficOverride>,
    /// The peer's proxy counts per tenant; `None` if unchanged.
    tenant_proxies: Option<BTreeMap<TenantId, u32>>,
    removed: Vec<String>,
    base: Option<Cursor>,
}

impl Level2Import {
    fn new(peer: &RegionId, set: &super::ImportSet) -> Self {
        let set = set.clone();
        Self {
            peer: peer.clone(),
            held: set.held,
            full: set.full,
            services: set.services,
            endpoints: set.endpoints,
            gateways: set.gateways,
            bundles: set.bundles,
            tenants: set.tenants,
            overrides: set.overrides,
            tenant_proxies: set.tenant_proxies,
            removed: set.removed,
            base: set.base,
        }
    }

    fn into_current(self) -> super::CatalogCommand {
        let set = Box::new(super::ImportSet {
            held: self.held,
            full: self.full,
            services: self.services,
            endpoints: self.endpoints,
            gateways: self.gateways,
            bundles: self.bundles,
            tenants: self.tenants,
            overrides: self.overrides,
            removed: self.removed,
            base: self.base,
            // Nodes that need the proxy counts read them from the batch's original, level 2 form.
            tenant_proxies: None,
        });
        super::CatalogCommand::Import { peer: self.peer, set }
    }
}

/// A quota lease command of release 0.1.0. Only decoded and re-encoded, never applied.
#[derive(Clone, Debug)]
pub(crate) enum QuotaLeaseCommand {
    Grant(Vec<QuotaLeaseTerms>),
    Import {
        peer: RegionId,
        set: QuotaLeaseSet,
    },
    End {
        tenant: TenantId,
        epoch: u64,
        expires_at: Timestamp,
    },
    Settle {
        tenant: TenantId,
        epoch: u64,
    },
    OpenQuotas,
    PutDemand {
        node: NodeId,
        usage: Vec<(TenantId, Level2QuotaUsage)>,
    },
}

tags!(QuotaLeaseCommand {
    32 => Grant(terms),
    33 => Import { peer, set },
    34 => End { tenant, epoch, expires_at },
    35 => Settle { tenant, epoch },
    36 => OpenQuotas,
    37 => PutDemand { node, usage },
});

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct QuotaLeaseTerms {
    tenant: TenantId,
    region: RegionId,
    rate: f64,
    floor: f64,
    base: u64,
    renews: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct QuotaLeaseSet {
    full: bool,
    leases: Vec<QuotaLease>,
    reports: Vec<(QuotaLease, Level2QuotaUsage)>,
    removed: Vec<TenantId>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct QuotaLease {
    tenant: TenantId,
    region: RegionId,
    epoch: u64,
    rate: f64,
    floor: f64,
    expires_at: Timestamp,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Level2QuotaUsage {
    used: f64,
    refused: f64,
}
