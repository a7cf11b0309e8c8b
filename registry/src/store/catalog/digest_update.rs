//! Computes the digests of a state, and updates them with each batch. Deterministic, no I/O.

use std::collections::BTreeSet;

use imbl::OrdMap;
use mesh::model::{ExportAudience, ImportPolicy, RegionId, ServiceName};

use super::{
    CatalogState, ServiceDefinition,
    digest::{CatalogDigests, CategoryDigests, DigestCategory, hash_definition, hash_key_value, hash_record},
    record_key::RecordKey,
};

/// Buffers for the old and the new encoding of a record, reused across records.
type RecordEncodingBuffers = [Vec<u8>; 2];

impl CatalogDigests {
    /// Updates the digests for a batch that turned `before` into `after` by writing the `dirty` records.
    pub(super) fn update(&mut self, before: &CatalogState, after: &CatalogState, dirty: &BTreeSet<RecordKey>) {
        let mut buffers = RecordEncodingBuffers::default();
        for key in dirty {
            let export_changed = |name: &ServiceName| dirty.contains(&RecordKey::Export(name.clone()));
            self.update_record(before, after, key, &export_changed, &mut buffers);
        }
        for key in dirty {
            if let RecordKey::Export(name) = key {
                self.update_export(before, after, name);
            }
        }
    }

    /// Computes all digests from scratch.
    pub(super) fn from_state(state: &CatalogState) -> Self {
        let (nothing, mut digests) = (CatalogState::default(), Self::default());
        let mut buffers = RecordEncodingBuffers::default();
        for key in state.record_keys() {
            digests.update_record(&nothing, state, &key, &|_| true, &mut buffers);
        }
        for export in state.exports() {
            digests.update_export(&nothing, state, &export.service);
        }
        digests
    }

    /// Updates the digests for one record. Services for which `export_changed` is true are left to
    /// [`Self::update_export`].
    fn update_record(
        &mut self,
        before: &CatalogState,
        after: &CatalogState,
        key: &RecordKey,
        export_changed: &dyn Fn(&ServiceName) -> bool,
        buffers: &mut RecordEncodingBuffers,
    ) {
        // Skip the checkpoint, which holds the digest, and obsolete records of release 0.1.0, which differ between
        // nodes depending on when each was upgraded.
        if matches!(key, RecordKey::Checkpoint | RecordKey::Retired(_)) {
            return;
        }
        let was = before.encode_record(std::mem::take(&mut buffers[0]), key);
        let is = after.encode_record(std::mem::take(&mut buffers[1]), key);
        let sums = (was != is).then(|| {
            let encoded = key.encode();
            [&was, &is].map(|value| value.as_ref().map_or(0, |value| hash_key_value(&encoded, value)))
        });
        *buffers = [was, is].map(Option::unwrap_or_default);
        buffers.iter_mut().for_each(Vec::clear);
        let Some([old, new]) = sums else { return };
        self.all = self.all.wrapping_add(new.wrapping_sub(old));
        for (state, sum, is_new) in [(before, old, false), (after, new, true)] {
            let Some((owner, part, sum)) = record_digest_contribution(state, key, sum) else {
                continue;
            };
            let mut delta = CategoryDigests::default();
            delta.add(part, if is_new { sum } else { sum.wrapping_neg() });
            match key {
                _ if !state.is_own_region(&owner) => apply_digest_delta(&mut self.imported, &owner, &delta),
                RecordKey::Definition(name, _) | RecordKey::Endpoint(name, _) => {
                    if after.exports.contains_key(name) && !export_changed(name) {
                        self.apply_export_delta(name, &delta, &after.export_audience(name));
                    }
                }
                _ => self.common.merge(&delta),
            }
        }
    }

    /// Recomputes a service's contribution after its export changed.
    fn update_export(&mut self, before: &CatalogState, after: &CatalogState, name: &ServiceName) {
        if let Some(old) = self.exported.get(name).copied() {
            self.apply_export_delta(name, &old.negated(), &before.export_audience(name));
        }
        if after.exports.contains_key(name) {
            let new = hash_exported_service(after, name);
            self.apply_export_delta(name, &new, &after.export_audience(name));
        }
    }

    fn apply_export_delta(&mut self, name: &ServiceName, delta: &CategoryDigests, to: &ExportAudience) {
        apply_digest_delta(&mut self.exported, name, delta);
        match to {
            ExportAudience::Nobody => {}
            ExportAudience::Everybody => self.to_all.merge(delta),
            ExportAudience::Regions(regions) => {
                for region in regions {
                    apply_digest_delta(&mut self.to_some, region, delta);
                }
            }
        }
    }
}

fn apply_digest_delta<K: Ord + Clone>(map: &mut OrdMap<K, CategoryDigests>, key: &K, delta: &CategoryDigests) {
    if *delta == CategoryDigests::default() {
        return;
    }
    let sum = map.entry(key.clone()).or_default();
    sum.merge(delta);
    if *sum == CategoryDigests::default() {
        map.remove(key);
    }
}

/// A record's owning region, category and contribution to that region's export digest. `None` for kinds that are not
/// exported.
fn record_digest_contribution(
    state: &CatalogState,
    key: &RecordKey,
    sum: u128,
) -> Option<(RegionId, DigestCategory, u128)> {
    Some(match key {
        RecordKey::Endpoint(name, id) => {
            let endpoint = state.endpoint(name, id)?;
            (endpoint.locality.region.clone(), DigestCategory::Endpoints, sum)
        }
        RecordKey::Definition(name, region) => {
            let sum = match state.is_own_region(region) {
                true => hash_own_definition(state, name),
                false => hash_definition(name, region, state.definitions.get(name)?.get(region)?),
            };
            (region.clone(), DigestCategory::Services, sum)
        }
        RecordKey::Gateway(id) => (state.gateways.get(id)?.region.clone(), DigestCategory::Gateways, sum),
        RecordKey::Bundle(domain) => (state.bundles.get(domain)?.region().clone(), DigestCategory::Trust, sum),
        RecordKey::Tenant(id) => (state.tenants.get(id)?.region.clone(), DigestCategory::Tenants, sum),
        _ => return None,
    })
}

/// Hash of a local definition as peers see it; 0 if it is not exported.
fn hash_own_definition(state: &CatalogState, name: &ServiceName) -> u128 {
    let shown = || {
        let (region, own) = (state.region()?, state.own_definition(name)?);
        let mut shown = ServiceDefinition::clone(own);
        shown.created_at = state.exports.get(name)?.created_at;
        Some(hash_definition(name, region, &shown))
    };
    shown().unwrap_or(0)
}

/// Digest of an exported service and its local endpoints.
fn hash_exported_service(state: &CatalogState, name: &ServiceName) -> CategoryDigests {
    let mut parts = CategoryDigests::default();
    parts.add(DigestCategory::Services, hash_own_definition(state, name));
    for endpoint in state
        .endpoints(name)
        .filter(|e| state.is_own_region(&e.locality.region) && !e.is_direct())
    {
        let key = RecordKey::Endpoint(name.clone(), endpoint.id.clone());
        parts.add(DigestCategory::Endpoints, hash_record(&key, endpoint));
    }
    parts
}

impl CatalogState {
    /// The digest of all records. Equal on all nodes that have applied the same entries.
    #[must_use]
    pub fn digest(&self) -> u128 {
        self.digests.all
    }

    /// The digest of what is exported to `peer` and accepted by its import policy.
    #[must_use]
    pub fn export_digest(&self, peer: &RegionId, policy: &ImportPolicy) -> CategoryDigests {
        let mut parts = self.digests.common;
        match policy {
            ImportPolicy::All => {
                parts.merge(&self.digests.to_all);
                parts.merge(&self.digests.to_some.get(peer).copied().unwrap_or_default());
            }
            ImportPolicy::Services(names) => {
                let offers = names.iter().filter(|name| self.export_audience(name).includes(peer));
                for offer in offers.filter_map(|name| self.digests.exported.get(name)) {
                    parts.merge(offer);
                }
            }
        }
        parts
    }

    /// The digest of what was imported from `peer`; `None` if too many of its records were rejected.
    #[must_use]
    pub fn import_digest(&self, peer: &RegionId) -> Option<CategoryDigests> {
        let mut parts = self.digests.imported.get(peer).copied().unwrap_or_default();
        if let Some(refused) = self.refused.get(peer) {
            if refused.too_many {
                return None;
            }
            for (part, sum) in refused.entries.values() {
                parts.add(*part, *sum);
            }
        }
        Some(parts)
    }
}
