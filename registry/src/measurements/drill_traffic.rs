//! What this node's proxies count during each drill. The counters only grow, so a collector that misses a report, or a
//! new leader, gets everything again.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mesh::{
    model::{RegionId, ServiceName, WorkloadId},
    traffic::{TrafficCallee, WaitingRequests, guard::BASELINE_WINDOWS},
};
use parking_lot::Mutex;
use proto::{
    federation::v1::{DrillTrafficQuery, DrillTrafficReport, TrafficWindow},
    registry::v1 as pb,
};
use tokio::time::Instant;

use super::{
    counts::{
        CalleeCounts, ROWS_MAX, RequestTables, decode_callee_counts, encode_callee_counts, find_or_add_row,
        is_known_region,
    },
    traffic::REPORT_EDGES_MAX,
};
use crate::store::catalog::{CatalogState, WorkloadLease};

/// Maximum pairs of a proxy and a callee with waiting requests.
const GAUGES_MAX: usize = 32_768;
/// Maximum drills of one region. Finished ones are evicted first.
const DRILLS_PER_ORIGIN_MAX: usize = 8;
/// How long a finished drill is kept: for its last reports, and to keep it out of the next drill's baseline.
const RETENTION: Duration = BASELINE_WINDOWS[0];
/// How often heartbeats make the store look for drills in the catalog.
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);
/// How long proxies take to report what they counted before a drill.
const FLUSH_DELAY: Duration = Duration::from_millis(750);
/// A little more than the interval of reports outside drills.
const UNTAGGED_INTERVAL: Duration = Duration::from_secs(6);
/// A gauge that is not refreshed for this long belongs to a proxy that has stopped or moved to another node.
const GAUGE_TTL: Duration = Duration::from_secs(4);

/// The counters of each drill that the catalog has, or recently had. The lock is a leaf.
#[derive(Default)]
pub(crate) struct DrillTrafficStore(Mutex<KnownDrills>);

#[derive(Default)]
struct KnownDrills {
    refreshed_at: Option<Instant>,
    records: BTreeMap<(RegionId, String), DrillCounters>,
}

struct DrillCounters {
    source: u64,
    created_at: Instant,
    /// When the catalog last had the drill.
    active_at: Instant,
    cursor: u64,
    total: RequestTables,
    /// The part of `total` since the report with `cursor`.
    unsent: RequestTables,
    waiting: BTreeMap<(WorkloadId, TrafficCallee), (Instant, WaitingRequests)>,
    baseline: Option<Vec<TrafficWindow>>,
    is_baseline_sent: bool,
    untagged: BTreeSet<ServiceName>,
    is_truncated: bool,
    has_heartbeats: bool,
}

impl DrillTrafficStore {
    pub(crate) fn is_refresh_due(&self, now: Instant) -> bool {
        self.0.lock().refreshed_at.is_none_or(|at| now >= at + REFRESH_INTERVAL)
    }

    /// Starts counting for new drills, and forgets those that ended long ago. `active` lists origins and ids. Returns
    /// the number of drills that found no room.
    pub(crate) fn refresh(&self, active: Vec<(RegionId, String)>, now: Instant) -> u64 {
        let mut known = self.0.lock();
        known.refreshed_at = Some(now);
        let records = &mut known.records;
        for key in &active {
            if let Some(record) = records.get_mut(key) {
                record.active_at = now;
            }
        }
        records.retain(|_, record| now < record.active_at + RETENTION);
        let mut dropped = 0;
        for key in active {
            if records.contains_key(&key) {
                continue;
            }
            let siblings = || records.iter().filter(|(other, _)| other.0 == key.0);
            if siblings().count() >= DRILLS_PER_ORIGIN_MAX {
                let finished = siblings().filter(|(_, record)| record.active_at < now);
                let oldest = finished.min_by_key(|(_, record)| record.active_at);
                let Some(oldest) = oldest.map(|(key, _)| key.clone()) else {
                    dropped += 1;
                    continue;
                };
                records.remove(&oldest);
            }
            records.insert(key, DrillCounters::new(now));
        }
        dropped
    }

    /// Takes the baseline of new drills, once the proxies have reported what came before, and at the latest before
    /// traffic with one of the `tags` is recorded. `measure` returns the requests of the given last period.
    pub(crate) fn take_baselines(&self, tags: &[String], now: Instant, measure: impl Fn(Duration) -> CalleeCounts) {
        loop {
            let known = self.0.lock();
            let mut pending = known.records.iter().filter(|(_, record)| record.baseline.is_none());
            let due = pending.find(|(key, record)| tags.contains(&key.1) || now >= record.created_at + FLUSH_DELAY);
            let Some(key) = due.map(|(key, _)| key.clone()) else {
                return;
            };
            // Traffic during an earlier drill is no baseline. If too little came after it, use what came before it.
            let earlier = known.records.values().filter(|record| record.baseline.is_some());
            let earlier = earlier.max_by_key(|record| record.active_at);
            let quiet = earlier.map_or(RETENTION, |it| {
                now.saturating_duration_since(it.active_at + FLUSH_DELAY)
            });
            let reused = earlier.filter(|_| quiet < UNTAGGED_INTERVAL);
            let reused = reused.and_then(|record| record.baseline.clone());
            drop(known);
            let baseline = reused.unwrap_or_else(|| {
                let windows = BASELINE_WINDOWS.map(|span| encode_callee_counts(&measure(span.min(quiet))));
                windows.map(|traffic| TrafficWindow { traffic }).into()
            });
            if let Some(record) = self.0.lock().records.get_mut(&key) {
                record.baseline.get_or_insert(baseline);
            }
        }
    }

    /// Adds a workload's heartbeat to the drills that it belongs to.
    pub(crate) fn record(&self, lease: &WorkloadLease, state: &CatalogState, heartbeat: &pb::Heartbeat, now: Instant) {
        if self.0.lock().records.is_empty() {
            return;
        }
        let mut traffic = decode_callee_counts(&heartbeat.traffic, REPORT_EDGES_MAX);
        traffic.retain(|callee, _| state.is_defined(&callee.service) && is_known_region(state, &callee.region));
        let mut known = self.0.lock();
        let refreshed_at = known.refreshed_at;
        for ((_, id), record) in &mut known.records {
            record.has_heartbeats = true;
            if heartbeat.drills.contains(id) {
                record.add_traffic(&lease.id, &traffic, now);
                record.add_inbound(lease, &heartbeat.load);
                if lease.is_edge_gateway() && is_gateway_drill(state, id) {
                    record.add_edge_gateway(lease, &traffic, &heartbeat.load);
                }
                continue;
            }
            let age = now.saturating_duration_since(record.created_at);
            let is_during_drill = match heartbeat.tags_drills {
                // The proxy should have known the drill by now, so its view is stale.
                true => age > UNTAGGED_INTERVAL && Some(record.active_at) == refreshed_at,
                false => age > FLUSH_DELAY && now < record.active_at + UNTAGGED_INTERVAL,
            };
            if is_during_drill {
                record.add_traffic(&lease.id, &traffic, now);
                let services = traffic.keys().map(|callee| callee.service.clone());
                let room = ROWS_MAX.saturating_sub(record.untagged.len());
                record.untagged.extend(services.take(room));
            }
        }
    }

    /// Returns an empty report unless the query's origin runs, or recently ran, the drill.
    pub(crate) fn report(&self, query: &DrillTrafficQuery, now: Instant) -> DrillTrafficReport {
        let mut known = self.0.lock();
        let mut records = known.records.iter_mut();
        let found = records.find(|((origin, id), _)| origin.as_str() == query.origin && *id == query.drill);
        found.map_or_else(DrillTrafficReport::default, |(_, record)| record.report(query, now))
    }
}

fn is_gateway_drill(state: &CatalogState, id: &str) -> bool {
    let record = id.parse().ok().and_then(|id| state.drill_run(&id));
    record
        .and_then(|it| it.run.decode_report().spec)
        .is_some_and(|spec| spec.gateway.is_some())
}

impl DrillCounters {
    fn new(now: Instant) -> Self {
        Self {
            source: fastrand::u64(1..),
            created_at: now,
            active_at: now,
            cursor: 0,
            total: RequestTables::default(),
            unsent: RequestTables::default(),
            waiting: BTreeMap::new(),
            baseline: None,
            is_baseline_sent: false,
            untagged: BTreeSet::new(),
            is_truncated: false,
            has_heartbeats: false,
        }
    }

    fn add_traffic(&mut self, proxy: &WorkloadId, traffic: &CalleeCounts, now: Instant) {
        for (callee, counts) in traffic {
            let mut finished = counts.clone();
            finished.waiting.tcp = mesh::traffic::TcpLoad::default();
            let waiting = std::mem::take(&mut finished.waiting);
            let key = (proxy.clone(), callee.clone());
            if waiting == WaitingRequests::default() {
                self.waiting.remove(&key);
            } else if self.waiting.len() < GAUGES_MAX || self.waiting.contains_key(&key) {
                self.waiting.insert(key, (now, waiting));
            } else {
                self.is_truncated = true;
            }
            if finished.requests() > 0 {
                let fits = self.total.add_traffic(callee, &finished) && self.unsent.add_traffic(callee, &finished);
                self.is_truncated |= !fits;
            }
        }
    }

    fn add_inbound(&mut self, lease: &WorkloadLease, loads: &[pb::InboundLoad]) {
        for service in lease.services.iter().map(|service| service.name.to_string()) {
            let Some(load) = loads.iter().find(|load| load.service == service) else {
                continue;
            };
            let requests = load.requests.saturating_sub(load.plaintext_requests);
            self.add_inbound_row(service, lease, requests, load.faults_injected);
        }
    }

    /// Counts the requests of an ingress, or the connections of an egress gateway, in a row that is named after the workload.
    fn add_edge_gateway(&mut self, lease: &WorkloadLease, traffic: &CalleeCounts, loads: &[pb::InboundLoad]) {
        let requests = match lease.egress_service() {
            Some(_) => loads.iter().map(|it| it.requests).fold(0, u64::saturating_add),
            None => traffic.values().map(|it| it.requests()).sum(),
        };
        self.add_inbound_row(lease.id.to_string(), lease, requests, 0);
    }

    fn add_inbound_row(&mut self, name: String, lease: &WorkloadLease, requests: u64, faults: u64) {
        let key = (name, lease.cluster.to_string(), lease.zone.to_string());
        let fits =
            self.total.add_inbound(key.clone(), requests, faults) && self.unsent.add_inbound(key, requests, faults);
        self.is_truncated |= !fits;
    }

    fn report(&mut self, query: &DrillTrafficQuery, now: Instant) -> DrillTrafficReport {
        let is_full = query.cursors.get(&self.source) != Some(&self.cursor);
        self.cursor += 1;
        let unsent = std::mem::take(&mut self.unsent);
        let tables = if is_full { &self.total } else { &unsent };
        // Gauges expire only while the drill is active, so the last ones remain for the verdict.
        self.waiting.retain(|_, (at, _)| self.active_at < *at + GAUGE_TTL);
        let mut waiting = CalleeCounts::new();
        for ((_, callee), (_, gauge)) in &self.waiting {
            match find_or_add_row(&mut waiting, callee.clone(), ROWS_MAX) {
                Some(sum) => sum.waiting.merge(gauge),
                None => self.is_truncated = true,
            }
        }
        let baseline = self.baseline.as_ref().filter(|_| is_full || !self.is_baseline_sent);
        self.is_baseline_sent = self.baseline.is_some();
        DrillTrafficReport {
            source: self.source,
            cursor: self.cursor,
            is_full,
            age_ms: now.saturating_duration_since(self.created_at).as_millis() as u64,
            traffic: encode_callee_counts(&tables.traffic),
            waiting: encode_callee_counts(&waiting),
            inbound: tables.encode_inbound(),
            baseline: baseline.cloned().unwrap_or_default(),
            untagged: self.untagged.iter().map(ToString::to_string).collect(),
            is_truncated: self.is_truncated,
            has_heartbeats: std::mem::take(&mut self.has_heartbeats),
        }
    }
}

#[cfg(test)]
mod tests;
