//! Bounded tables of request counts, as nodes keep them and as the leader of a drill copies them. Deterministic, no I/O.

use std::collections::BTreeMap;

use mesh::traffic::{RequestStats, TrafficCallee, decode_report, encode_report};
use proto::{federation::v1::ZoneRequests, registry::v1::Traffic};

use crate::store::catalog::CatalogState;

/// Maximum rows in each table of a drill: 2,000 services in four regions or zones.
pub(crate) const ROWS_MAX: usize = 8_192;

/// Requests by service and serving region. The version is empty.
pub(crate) type CalleeCounts = BTreeMap<TrafficCallee, RequestStats>;
/// A service, a cluster and a zone.
type ZoneKey = (String, String, String);

/// The requests of a drill, as counted by clients and by endpoints.
#[derive(Clone, Default)]
pub(crate) struct RequestTables {
    pub(crate) traffic: CalleeCounts,
    /// Inbound requests of mesh callers, and injected faults.
    pub(crate) inbound: BTreeMap<ZoneKey, (u64, u64)>,
}

impl RequestTables {
    /// Returns whether the table had room.
    pub(crate) fn add_traffic(&mut self, callee: &TrafficCallee, counts: &RequestStats) -> bool {
        let row = find_or_add_row(&mut self.traffic, callee.clone(), ROWS_MAX);
        row.map(|sum| sum.merge(counts)).is_some()
    }

    /// Returns whether the table had room.
    pub(crate) fn add_inbound(&mut self, key: ZoneKey, requests: u64, faults: u64) -> bool {
        let add = |sum: &mut (u64, u64)| *sum = (sum.0.saturating_add(requests), sum.1.saturating_add(faults));
        find_or_add_row(&mut self.inbound, key, ROWS_MAX).map(add).is_some()
    }

    pub(crate) fn encode_inbound(&self) -> Vec<ZoneRequests> {
        let rows = self.inbound.clone().into_iter();
        let rows = rows.map(|((service, cluster, zone), (requests, faults_injected))| ZoneRequests {
            service,
            cluster,
            zone,
            requests,
            faults_injected,
        });
        rows.collect()
    }
}

/// A row of a table, or `None` if it is new and the table is full.
pub(crate) fn find_or_add_row<K: Ord, V: Default>(table: &mut BTreeMap<K, V>, key: K, limit: usize) -> Option<&mut V> {
    (table.len() < limit || table.contains_key(&key)).then(|| table.entry(key).or_default())
}

pub(crate) fn encode_callee_counts(counts: &CalleeCounts) -> Vec<Traffic> {
    counts.iter().map(|(callee, it)| encode_report(callee, it)).collect()
}

/// Sums the versions in the first `limit` rows. Skips invalid rows.
pub(crate) fn decode_callee_counts(rows: &[Traffic], limit: usize) -> CalleeCounts {
    let mut table = CalleeCounts::new();
    for (callee, counts) in rows.iter().take(limit).filter_map(|row| decode_report(row).ok()) {
        let callee = TrafficCallee::new(callee.service, "", &callee.region);
        table.entry(callee).or_default().merge(&counts);
    }
    table
}

/// Whether a report may name this serving region: this one, a peer, or none.
pub(crate) fn is_known_region(state: &CatalogState, name: &str) -> bool {
    let peers = state.peers().map(|peer| &peer.record.region);
    name.is_empty() || state.region().into_iter().chain(peers).any(|it| it.as_str() == name)
}
