//! Incrementally maintained catalog digests: one over all records, which replicas compare at equal revisions, and one
//! per peer, which compares one region's exports with the other's imports. Pure.
//!
//! A digest is the sum, modulo 2^128, of each record's truncated SHA-256. A sum is order independent and supports
//! removal, and unlike with XOR a record counted twice does not cancel out. Digests detect accidental divergence; they
//! are not meant to resist forgery.

use std::collections::BTreeMap;

use aws_lc_rs::digest::{Context, SHA256};
use imbl::OrdMap;
use mesh::model::{RegionId, ResourceKey, ServiceName};
use serde::{Deserialize, Serialize};

use super::{
    ServiceDefinition,
    record_key::{RecordKey, encode_value},
};

pub use super::part::DigestCategory;

#[doc(hidden)]
pub use crate::compat::catalog_digest::*;

/// Version of the checkpoint digest. Nodes with different versions do not compare. Releases 0.1.0 and 0.2.0 both used
/// 1, although they hash different records.
pub const SCHEME: u32 = 2;
/// Maximum rejected records tracked per peer. Beyond this, the peer's digest is not compared.
const REFUSED_MAX: usize = 1_000;

/// One digest per [`DigestCategory`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CategoryDigests([u128; DigestCategory::ProxyCounts as usize + 1]);

impl CategoryDigests {
    #[must_use]
    pub fn get(&self, part: DigestCategory) -> u128 {
        self.0[part as usize]
    }

    pub(super) fn add(&mut self, part: DigestCategory, sum: u128) {
        let slot = &mut self.0[part as usize];
        *slot = slot.wrapping_add(sum);
    }

    pub(super) fn merge(&mut self, other: &Self) {
        for part in DigestCategory::ALL {
            self.add(part, other.get(part));
        }
    }

    pub(super) fn negated(&self) -> Self {
        Self(self.0.map(u128::wrapping_neg))
    }
}

/// All digests derived from a catalog.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct CatalogDigests {
    /// Digest of all records, except the checkpoint and obsolete records of release 0.1.0.
    pub(super) all: u128,
    /// Digests of the records imported from each peer.
    pub(super) imported: OrdMap<RegionId, CategoryDigests>,
    /// Digests of each exported service with its local endpoints.
    pub(super) exported: OrdMap<ServiceName, CategoryDigests>,
    pub(super) to_all: CategoryDigests,
    pub(super) to_some: OrdMap<RegionId, CategoryDigests>,
    /// Digests of the records that are exported to every peer.
    pub(super) common: CategoryDigests,
}

/// Hashes of records that a peer sent without owning them. They count toward the import digest, because a resync would
/// only reject them again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejectedImports {
    pub(super) entries: BTreeMap<String, (DigestCategory, u128)>,
    /// Too many records were rejected to track them all, so `entries` is incomplete.
    pub(super) too_many: bool,
}

impl RejectedImports {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty() && !self.too_many
    }

    /// Stops tracking a record that was accepted or removed.
    pub(super) fn forget(&mut self, key: &ResourceKey) {
        if !self.entries.is_empty() {
            self.entries.remove(&key.to_string());
        }
    }

    pub(super) fn track(&mut self, key: &ResourceKey, part: DigestCategory, sum: u128) {
        if self.entries.len() < REFUSED_MAX {
            self.entries.insert(key.to_string(), (part, sum));
        } else {
            self.too_many = true;
        }
    }
}

/// One record's contribution to a digest.
pub(super) fn hash_key_value(key: &[u8], value: &[u8]) -> u128 {
    // Every write hashes several records, and `sha2` has no vector code for CPUs without SHA instructions.
    let mut hasher = Context::new(&SHA256);
    hasher.update(&u32::try_from(key.len()).unwrap_or(u32::MAX).to_le_bytes());
    hasher.update(key);
    hasher.update(value);
    let mut half = [0; 16];
    half.copy_from_slice(&hasher.finish().as_ref()[..16]);
    u128::from_be_bytes(half)
}

/// Hashes a record whose exported form equals its stored form.
pub(super) fn hash_record<T: Serialize>(key: &RecordKey, record: &T) -> u128 {
    encode_value(Vec::new(), record).map_or(0, |value| hash_key_value(&key.encode(), &value))
}

/// Hashes a service definition as exported, without `empty_since`.
pub(super) fn hash_definition(name: &ServiceName, region: &RegionId, of_service: &ServiceDefinition) -> u128 {
    let travels = (&of_service.ports, of_service.headless, of_service.created_at);
    hash_record(&RecordKey::Definition(name.clone(), region.clone()), &travels)
}
