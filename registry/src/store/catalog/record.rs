//! Encodes the catalog as key-value records for disk and snapshots. A key is a kind byte and an ID; a value is a
//! version byte and postcard data. Loading fails on anything unknown instead of starting with a partial catalog.
//! Deterministic, no I/O.

use std::sync::Arc;

use imbl::OrdMap;
use mesh::model::{Endpoint, EndpointId, ServiceName, compute_virtual_ips};
use serde::de::DeserializeOwned;
use thiserror::Error;

use super::{
    CatalogState, DirectEndpointRecord, LEVEL, RELEASE_0_1_LEVEL, WorkloadLeaseRecord,
    digest::CatalogDigests,
    record_key::{RecordKey, VERSION, encode_value},
};
use crate::store::codec::{self, PostcardError};

/// A record is corrupt or was written by a newer version.
#[derive(Debug, Error)]
pub enum RecordError {
    #[error("record key {0:?} has an unknown kind or id; it may have been written by a newer version")]
    Key(Vec<u8>),
    #[error("record {key:?} has layout {found}, this version reads {VERSION}; run the version that wrote it")]
    Version { key: Vec<u8>, found: u8 },
    #[error(
        "the catalog is at feature level {found}, but this binary supports only {LEVEL}; use the version that the \
         region's other nodes run"
    )]
    Level { found: u32 },
    #[error("record {key:?} is damaged")]
    Value { key: Vec<u8>, source: PostcardError },
}

fn decode_value<T: DeserializeOwned>(key: &[u8], bytes: &[u8]) -> Result<T, RecordError> {
    let key = || key.to_vec();
    match bytes.split_first() {
        Some((&VERSION, body)) => codec::decode(body).map_err(|source| RecordError::Value { key: key(), source }),
        found => Err(RecordError::Version {
            key: key(),
            found: found.map_or(0, |(version, _)| *version),
        }),
    }
}

fn decode_into_map<K: Ord + Clone, T: Clone + DeserializeOwned>(
    map: &mut OrdMap<K, T>,
    id: K,
    key: &[u8],
    bytes: &[u8],
) -> Result<(), RecordError> {
    map.insert(id, decode_value(key, bytes)?);
    Ok(())
}

/// An iterator over record keys. Boxed, because a chain of iterators over every kind of record compiles to a lot of
/// code.
type CatalogKeyIterator<'a> = Box<dyn Iterator<Item = RecordKey> + Send + Sync + 'a>;

fn map_record_keys<K: Ord + Clone + Send + Sync, V: Send + Sync>(
    map: &OrdMap<K, V>,
    kind: fn(K) -> RecordKey,
) -> CatalogKeyIterator<'_> {
    Box::new(map.keys().cloned().map(kind))
}

/// Rebuilds a catalog from records read in any order.
#[derive(Default)]
pub struct CatalogLoader(CatalogState);

impl CatalogLoader {
    /// Adds one record. Fails if it is corrupt or was written by a newer version.
    pub fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), RecordError> {
        self.0.read_record(key, value)
    }

    /// Builds the derived indexes and returns the catalog. Fails if its feature level is newer than this binary supports.
    pub fn finish(mut self) -> Result<CatalogState, RecordError> {
        let found = self.0.level();
        if found > LEVEL {
            return Err(RecordError::Level { found });
        }
        self.0.rebuild_indexes();
        Ok(self.0)
    }
}

impl CatalogState {
    /// The encoded value of a record; `None` if it does not exist.
    #[must_use]
    pub fn record(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.stored_value(&RecordKey::decode(key)?)
    }

    /// A record's encoded value, in a layout that every node of the region can read.
    fn stored_value(&self, key: &RecordKey) -> Option<Vec<u8>> {
        let mut value = self.encode_record(Vec::new(), key)?;
        if matches!(key, RecordKey::Region(_)) && self.level() == RELEASE_0_1_LEVEL {
            // Append an empty map, because release 0.1.0 expects proxy counts at the end of this record. Later releases
            // ignore it.
            value.push(0);
        }
        Some(value)
    }

    /// Appends the encoded value to `out`, so that callers can reuse the buffer.
    pub(super) fn encode_record(&self, out: Vec<u8>, key: &RecordKey) -> Option<Vec<u8>> {
        match key {
            RecordKey::Meta => encode_value(out, &self.meta),
            RecordKey::Definition(name, region) => encode_value(out, self.definitions.get(name)?.get(region)?),
            RecordKey::Endpoint(name, id) => encode_value(out, self.endpoint(name, id).filter(|it| !it.is_direct())?),
            RecordKey::DirectEndpoint(name, id) => {
                // Encoded like a `DirectEndpointRecord`.
                let endpoint = self.endpoint(name, id)?;
                encode_value(out, &(endpoint, endpoint.direct_target()?))
            }
            RecordKey::Workload(id) => encode_value(out, self.workloads.get(id)?),
            RecordKey::Gateway(id) => encode_value(out, self.gateways.get(id)?),
            RecordKey::GatewayLease(id) => encode_value(out, self.gateway_leases.get(id)?),
            RecordKey::Export(name) => encode_value(out, self.exports.get(name)?),
            RecordKey::Peer(region) => encode_value(out, self.peers.get(region)?),
            RecordKey::Tenant(id) => encode_value(out, self.tenants.get(id)?),
            RecordKey::Token(digest) => encode_value(out, self.tokens.get(digest)?),
            RecordKey::Bundle(domain) => encode_value(out, self.bundles.get(domain)?),
            RecordKey::ForeignDomain(domain) => encode_value(out, self.foreign_domains.get(domain)?),
            RecordKey::Revocation(id) => encode_value(out, self.revocations.get(id)?),
            RecordKey::Operator(id) => encode_value(out, self.operators.get(id)?),
            RecordKey::TokenCreator(digest) => encode_value(out, self.token_creators.get(digest)?),
            RecordKey::Authority => encode_value(out, self.authority.as_ref()?),
            RecordKey::Drill(id) => encode_value(out, self.drills.get(id)?),
            RecordKey::Override(id) => encode_value(out, self.overrides.get(id)?),
            RecordKey::Region(region) => encode_value(out, self.regions.get(region)?),
            RecordKey::Probe(name) => encode_value(out, self.probes.get(name)?),
            RecordKey::Refused(region) => encode_value(out, self.refused.get(region)?),
            RecordKey::Finding(subject) => encode_value(out, self.findings.get(subject)?),
            RecordKey::Checkpoint => encode_value(out, self.checkpoint.as_ref()?),
            RecordKey::Rotation => encode_value(out, self.rotation.as_ref()?),
            RecordKey::SigningRequest => encode_value(out, self.signing_request.as_ref()?),
            RecordKey::Level => encode_value(out, &self.level).filter(|_| self.level > 0),
            RecordKey::Cutoff(name) => encode_value(out, self.cutoffs.get(name)?),
            RecordKey::OidcIssuer(name) => encode_value(out, self.oidc_issuers.get(name)?),
            RecordKey::OidcBinding(name) => encode_value(out, self.oidc_bindings.get(name)?),
            RecordKey::History(region) => encode_value(out, self.histories.get(region)?),
            RecordKey::Maintenance(id) => encode_value(out, self.maintenance.get(id)?),
            RecordKey::Account(account) => encode_value(out, self.accounts.get(account)?),
            RecordKey::Object(id) => encode_value(out, self.objects.get(id)?),
            RecordKey::UpgradedAt => encode_value(out, self.upgraded_at.as_ref()?),
            RecordKey::DrillRun(id) => encode_value(out, self.drill_runs.get(id)?),
            RecordKey::DrillLease(id) => encode_value(out, self.drill_leases.get(id)?),
            RecordKey::Retired(key) => Some([&out[..], &self.retired.get(key)?[..]].concat()),
        }
    }

    /// All records in key order; obsolete records of release 0.1.0 come last.
    pub fn records(&self) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> + '_ {
        self.record_keys()
            .filter_map(|key| Some((key.encode(), self.stored_value(&key)?)))
    }

    /// The keys of all records. Kinds with at most one record are listed even if it does not exist.
    pub(super) fn record_keys(&self) -> impl Iterator<Item = RecordKey> + '_ {
        let definitions = self.definitions.iter();
        let definitions =
            definitions.flat_map(|(name, set)| set.keys().map(|id| RecordKey::Definition(name.clone(), id.clone())));
        let endpoints = |is_direct: bool| -> CatalogKeyIterator<'_> {
            let of_kind = self.all_endpoints().filter(move |it| it.is_direct() == is_direct);
            Box::new(of_kind.map(|it| RecordKey::for_endpoint(it)))
        };
        let single = |key| -> CatalogKeyIterator<'_> { Box::new(std::iter::once(key)) };
        let kinds = [
            single(RecordKey::Meta),
            Box::new(definitions),
            endpoints(false),
            map_record_keys(&self.workloads, RecordKey::Workload),
            map_record_keys(&self.gateways, RecordKey::Gateway),
            map_record_keys(&self.gateway_leases, RecordKey::GatewayLease),
            map_record_keys(&self.exports, RecordKey::Export),
            map_record_keys(&self.peers, RecordKey::Peer),
            map_record_keys(&self.tenants, RecordKey::Tenant),
            map_record_keys(&self.tokens, RecordKey::Token),
            map_record_keys(&self.bundles, RecordKey::Bundle),
            single(RecordKey::Authority),
            map_record_keys(&self.drills, RecordKey::Drill),
            map_record_keys(&self.overrides, RecordKey::Override),
            map_record_keys(&self.regions, RecordKey::Region),
            map_record_keys(&self.probes, RecordKey::Probe),
            map_record_keys(&self.refused, RecordKey::Refused),
            map_record_keys(&self.findings, RecordKey::Finding),
            single(RecordKey::Checkpoint),
            single(RecordKey::Rotation),
            single(RecordKey::Level),
            map_record_keys(&self.maintenance, RecordKey::Maintenance),
            map_record_keys(&self.accounts, RecordKey::Account),
            map_record_keys(&self.objects, RecordKey::Object),
            single(RecordKey::UpgradedAt),
            map_record_keys(&self.drill_runs, RecordKey::DrillRun),
            map_record_keys(&self.drill_leases, RecordKey::DrillLease),
            endpoints(true),
            map_record_keys(&self.foreign_domains, RecordKey::ForeignDomain),
            map_record_keys(&self.revocations, RecordKey::Revocation),
            map_record_keys(&self.operators, RecordKey::Operator),
            map_record_keys(&self.token_creators, RecordKey::TokenCreator),
            map_record_keys(&self.cutoffs, RecordKey::Cutoff),
            single(RecordKey::SigningRequest),
            map_record_keys(&self.oidc_issuers, RecordKey::OidcIssuer),
            map_record_keys(&self.oidc_bindings, RecordKey::OidcBinding),
            map_record_keys(&self.histories, RecordKey::History),
            map_record_keys(&self.retired, RecordKey::Retired),
        ];
        kinds.into_iter().flatten()
    }

    /// Rebuilds a catalog from records in any order. Fails if a record is corrupt or was written by a newer version.
    pub fn from_records<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        records: impl IntoIterator<Item = (K, V)>,
    ) -> Result<Self, RecordError> {
        let mut loader = CatalogLoader::default();
        for (key, bytes) in records {
            loader.add(key.as_ref(), bytes.as_ref())?;
        }
        loader.finish()
    }

    fn read_record(&mut self, key: &[u8], bytes: &[u8]) -> Result<(), RecordError> {
        match RecordKey::decode(key).ok_or_else(|| RecordError::Key(key.to_vec()))? {
            RecordKey::Meta => self.meta = decode_value(key, bytes)?,
            RecordKey::Definition(mut name, region) => {
                name.intern(&mut self.texts);
                decode_into_map(self.definitions.entry(name).or_default(), region, key, bytes)?;
            }
            RecordKey::Endpoint(name, id) => self.load_endpoint(name, id, decode_value(key, bytes)?),
            RecordKey::DirectEndpoint(name, id) => {
                let record: DirectEndpointRecord = decode_value(key, bytes)?;
                self.load_endpoint(name, id, record.into_endpoint());
            }
            RecordKey::Workload(id) => {
                let mut hold: WorkloadLeaseRecord = decode_value(key, bytes)?;
                // Always succeeds: the lease was just decoded and is not shared yet.
                if let Some(lease) = Arc::get_mut(&mut hold.lease) {
                    if lease.id == id {
                        lease.id = id.clone();
                    }
                    self.intern_lease(lease);
                }
                self.workloads.insert(id, Arc::new(hold));
            }
            RecordKey::Gateway(id) => decode_into_map(&mut self.gateways, id, key, bytes)?,
            RecordKey::GatewayLease(id) => decode_into_map(&mut self.gateway_leases, id, key, bytes)?,
            RecordKey::Export(name) => {
                let name = self.interned_service_name(name);
                decode_into_map(&mut self.exports, name, key, bytes)?;
            }
            RecordKey::Peer(region) => decode_into_map(&mut self.peers, region, key, bytes)?,
            RecordKey::Tenant(id) => decode_into_map(&mut self.tenants, id, key, bytes)?,
            RecordKey::Token(digest) => decode_into_map(&mut self.tokens, digest, key, bytes)?,
            RecordKey::Bundle(domain) => decode_into_map(&mut self.bundles, domain, key, bytes)?,
            RecordKey::ForeignDomain(domain) => decode_into_map(&mut self.foreign_domains, domain, key, bytes)?,
            RecordKey::Revocation(id) => decode_into_map(&mut self.revocations, id, key, bytes)?,
            RecordKey::Operator(id) => decode_into_map(&mut self.operators, id, key, bytes)?,
            RecordKey::TokenCreator(digest) => decode_into_map(&mut self.token_creators, digest, key, bytes)?,
            RecordKey::Authority => self.authority = Some(decode_value(key, bytes)?),
            RecordKey::Drill(id) => decode_into_map(&mut self.drills, id, key, bytes)?,
            RecordKey::Override(id) => decode_into_map(&mut self.overrides, id, key, bytes)?,
            RecordKey::Region(region) => decode_into_map(&mut self.regions, region, key, bytes)?,
            RecordKey::Probe(name) => {
                let name = self.interned_service_name(name);
                self.probes.insert(name, decode_value(key, bytes)?);
            }
            RecordKey::Refused(region) => decode_into_map(&mut self.refused, region, key, bytes)?,
            RecordKey::Finding(subject) => decode_into_map(&mut self.findings, subject, key, bytes)?,
            RecordKey::Checkpoint => self.checkpoint = Some(decode_value(key, bytes)?),
            RecordKey::Rotation => self.rotation = Some(decode_value(key, bytes)?),
            RecordKey::SigningRequest => self.signing_request = Some(decode_value(key, bytes)?),
            RecordKey::Level => self.level = decode_value(key, bytes)?,
            RecordKey::Cutoff(name) => decode_into_map(&mut self.cutoffs, name, key, bytes)?,
            RecordKey::OidcIssuer(name) => decode_into_map(&mut self.oidc_issuers, name, key, bytes)?,
            RecordKey::OidcBinding(name) => decode_into_map(&mut self.oidc_bindings, name, key, bytes)?,
            RecordKey::History(region) => decode_into_map(&mut self.histories, region, key, bytes)?,
            RecordKey::Maintenance(id) => decode_into_map(&mut self.maintenance, id, key, bytes)?,
            RecordKey::Account(account) => decode_into_map(&mut self.accounts, account, key, bytes)?,
            RecordKey::Object(id) => decode_into_map(&mut self.objects, id, key, bytes)?,
            RecordKey::UpgradedAt => self.upgraded_at = Some(decode_value(key, bytes)?),
            RecordKey::DrillRun(id) => decode_into_map(&mut self.drill_runs, id, key, bytes)?,
            RecordKey::DrillLease(id) => decode_into_map(&mut self.drill_leases, id, key, bytes)?,
            RecordKey::Retired(key) => {
                self.retired.insert(key, bytes.into());
            }
        }
        Ok(())
    }

    fn load_endpoint(&mut self, name: ServiceName, id: EndpointId, mut endpoint: Endpoint) {
        if endpoint.id == id {
            endpoint.id = id.clone();
        }
        self.intern_endpoint(&mut endpoint);
        let name = self.interned_service_name(name);
        self.endpoints.entry(name).or_default().insert(id, Arc::new(endpoint));
    }

    /// Rebuilds the indexes and digests, which are not stored.
    fn rebuild_indexes(&mut self) {
        for endpoint in self.endpoints.values().flat_map(|set| set.values()) {
            self.endpoint_counts.insert(endpoint);
        }
        for (name, probe) in &self.probes {
            self.virtual_v4
                .insert(compute_virtual_ips(name, *probe)[0], name.clone());
        }
        for tenant in self.tenants.values() {
            for namespace in &tenant.namespaces {
                self.owners.insert(namespace.clone(), tenant.id.clone());
            }
        }
        self.digests = CatalogDigests::from_state(self);
    }
}
