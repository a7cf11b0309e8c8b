//! Request statistics reported by this node's proxies, and by peer regions for their calls into this region. Not
//! replicated: region-wide queries fan out to all nodes. The caller's identity comes from its certificate, and unknown
//! services are ignored.

mod gauges;
mod history;
mod peer_outbox;
mod questions;
mod recent;
pub(crate) mod taps;
mod unreadable;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
    time::Duration,
};

use mesh::{
    edge::GatewaySelector,
    identity::SpiffeId,
    model::{Namespace, RegionId, ServiceName, Timestamp, WorkloadId},
    runtime::clock,
    traffic::{RequestStats, TrafficBucket, TrafficCallee, TrafficCaller, TrafficEdge, WaitingRequests, decode_report},
};
use parking_lot::Mutex;
use proto::{admin::v1::RecentTraffic, federation::v1::Visits, registry::v1 as pb};
use tokio::time::Instant;
use tracing::debug;

use self::{
    gauges::{GaugeReporter, RequestGauges},
    history::{
        TrafficHistory,
        saved::{CALLERS, VISITORS, load_history, save_history},
    },
    peer_outbox::PeerTrafficOutbox,
    questions::PendingPeerQueries,
    recent::RecentTrafficWindow,
    unreadable::UnreadableReports,
};
pub(crate) use self::{
    recent::{HEALTH_LOOK_BACK, HEALTH_WINDOW},
    taps::ActiveTaps,
};
use super::counts::is_known_region;
use crate::store::catalog::{CatalogState, WorkloadLease};

/// Maximum caller-callee pairs accepted per traffic report. A proxy sends at most half as many.
pub(crate) const REPORT_EDGES_MAX: usize = 1_000;

/// How long a proxy's report of unparsable objects stays valid: several heartbeat intervals.
const REPORT_VALID: Duration = Duration::from_secs(30);

/// How much of the requested time span the data covers, and the counts for each caller-callee pair.
type TrafficWindowTotals = (Duration, Vec<(TrafficEdge, RequestStats)>);

pub(crate) struct TrafficStore {
    /// Monotonic and Unix time at load. Keeps time buckets aligned across restarts, and immune to clock changes in
    /// between.
    loaded_at: (Instant, Duration),
    /// Client-side request counts. This lock is never held across an await.
    history: Mutex<TrafficHistory>,
    /// Server-side counts of plaintext and cross-region callers. Kept separate because the caller's region may report
    /// the same requests, including transit failures and latency.
    external_callers: Mutex<TrafficHistory>,
    /// Waiting and spilled requests, which the histories leave out.
    gauges: Mutex<RequestGauges>,
    /// The input to the health assessment.
    recent: Mutex<RecentTrafficWindow>,
    /// Counts waiting to be sent to peer regions.
    outbox: Mutex<PeerTrafficOutbox>,
    /// Active taps on individual requests.
    pub(crate) taps: ActiveTaps,
    /// Tap queries awaiting a peer region's response.
    pub(crate) pending_queries: PendingPeerQueries,
    /// The objects that each proxy reported it cannot parse.
    unreadable: Mutex<UnreadableReports>,
}

/// The remote region that served a request. If no endpoint was found, the region that first defined the service.
pub(crate) fn remote_serving_region(state: &CatalogState, service: &ServiceName, region: &str) -> Option<RegionId> {
    let is_nowhere = region.is_empty();
    if is_nowhere && state.own_definition(service).is_some() || state.region()?.as_str() == region {
        return None;
    }
    // Never reveal a service's name to a region that does not have it.
    match is_nowhere {
        true => state.service(service)?.origins.into_iter().next(),
        false => state.origins(service).find(|origin| origin.as_str() == region).cloned(),
    }
}

/// Adds the finished requests of a report to a history.
fn record_finished(history: &mut TrafficHistory, edge: TrafficEdge, mut counts: RequestStats, now: Duration) {
    (counts.waiting, counts.spilled) = (WaitingRequests::default(), 0);
    if counts != RequestStats::default() {
        history.record(edge, &counts, now);
    }
}

impl TrafficStore {
    /// Loads the traffic history from a data directory. Blocks.
    pub(crate) fn load(directory: &Path, wall: Timestamp) -> Self {
        let now = Duration::from_millis(wall.0.max(0).unsigned_abs());
        Self {
            loaded_at: (clock::now(), now),
            history: load_history(&directory.join(CALLERS), TrafficHistory::new, now),
            external_callers: load_history(&directory.join(VISITORS), TrafficHistory::for_external_callers, now),
            gauges: Mutex::default(),
            recent: Mutex::default(),
            outbox: Mutex::default(),
            taps: ActiveTaps::default(),
            pending_queries: PendingPeerQueries::default(),
            unreadable: Mutex::default(),
        }
    }

    /// Returns the number of bytes written. Blocks.
    pub(crate) fn save(&self, directory: &Path) -> io::Result<u64> {
        let now = self.now();
        Ok(save_history(directory, CALLERS, &self.history, now)?
            + save_history(directory, VISITORS, &self.external_callers, now)?)
    }

    fn now(&self) -> Duration {
        let (at, wall) = self.loaded_at;
        wall + at.elapsed()
    }

    /// Records a proxy's outbound traffic report. Without `proxy`, it enters only this region's history.
    pub(crate) fn record_outbound(
        &self,
        proxy: Option<&WorkloadId>,
        caller: Option<&SpiffeId>,
        state: &CatalogState,
        reports: &[pb::Traffic],
    ) {
        let Some((namespace, account)) = caller.and_then(SpiffeId::workload).filter(|_| !reports.is_empty()) else {
            return;
        };
        let caller = TrafficCaller::Account(namespace.clone(), account.clone());
        let mut edges = Vec::new();
        for message in reports.iter().take(REPORT_EDGES_MAX) {
            match decode_report(message) {
                Ok((callee, counts)) if state.is_defined(&callee.service) && is_known_region(state, &callee.region) => {
                    let caller = caller.clone();
                    let edge = TrafficEdge { callee, caller };
                    if proxy.is_some()
                        && let Some(region) = remote_serving_region(state, &edge.callee.service, &edge.callee.region)
                    {
                        self.outbox.lock().add(region, &edge, &counts);
                    }
                    edges.push((edge, counts));
                }
                // Not an error: the service or region may have just been removed.
                Ok((callee, _)) => {
                    debug!(%caller, service = %callee.service, "ignoring traffic to an unknown service or region")
                }
                Err(error) => debug!(%caller, %error, "ignoring an invalid traffic report"),
            }
        }
        // Lock only after validation, so other proxies do not wait for it.
        self.record_edges(proxy.cloned().map(GaugeReporter::Proxy), edges);
    }

    /// Moves the responses that an ingress gave without a backend from its `reports` into the history. Anybody can cause
    /// them, so they must reach neither the health assessment nor a drill's guards.
    pub(crate) fn take_ingress_replies(
        &self,
        own: &WorkloadLease,
        caller: Option<&SpiffeId>,
        reports: &mut Vec<pb::Traffic>,
    ) {
        let Some(ingress) = GatewaySelector::from_registration(&own.namespace, &own.labels) else {
            return;
        };
        let service = ingress.local_reply_service().to_string();
        if let Some(at) = reports
            .iter()
            .position(|it| it.service == service && it.region.is_empty())
            && let Ok((callee, counts)) = decode_report(&reports.remove(at))
            && let Some((namespace, account)) = caller.and_then(SpiffeId::workload)
        {
            let caller = TrafficCaller::Account(namespace, account);
            self.record_edges(None, vec![(TrafficEdge { callee, caller }, counts)]);
        }
    }

    /// Records validated client-side counts. Without a reporter, they enter only the history.
    fn record_edges(&self, reporter: Option<GaugeReporter>, mut edges: Vec<(TrafficEdge, RequestStats)>) {
        let now = self.now();
        if let Some(reporter) = reporter {
            for (edge, counts) in &mut edges {
                self.gauges.lock().record(&reporter, edge, counts, now);
                counts.waiting = WaitingRequests::default();
                if *counts != RequestStats::default() {
                    self.recent.lock().record(edge, counts, now);
                }
            }
        }
        let (mut history, now) = (self.history.lock(), self.now());
        for (edge, counts) in edges {
            record_finished(&mut history, edge, counts, now);
        }
    }

    /// Records the endpoint conditions in a proxy's heartbeat. They stay valid until after the next one is due.
    pub(crate) fn record_conditions(&self, entries: &[String], lease_ttl: Duration) {
        if !entries.is_empty() {
            let validity = (lease_ttl / 2).clamp(HEALTH_WINDOW, HEALTH_LOOK_BACK);
            self.recent.lock().record_conditions(entries, validity, self.now());
        }
    }

    /// This node's input to the health assessment.
    pub(crate) fn summarize_recent(&self) -> RecentTraffic {
        let waiting = self.list_waiting(|_| true);
        self.recent.lock().summarize(&waiting, self.now())
    }

    /// The requests that are waiting now on the selected edges, once per reporter and edge.
    pub(crate) fn list_waiting(&self, is_selected: impl Fn(&TrafficEdge) -> bool) -> Vec<(TrafficEdge, RequestStats)> {
        let gauges = self.gauges.lock();
        let waiting = gauges.waiting(self.now()).filter(|(edge, _)| is_selected(edge));
        waiting.map(|(edge, counts)| (edge.clone(), counts)).collect()
    }

    /// Records which objects a proxy cannot read.
    pub(crate) fn record_unreadable(&self, proxy: &WorkloadId, report: &[pb::UnreadableObject]) {
        let now = clock::now().into_std();
        self.unreadable.lock().record(proxy, report, now, REPORT_VALID);
    }

    /// The objects that this node's proxies cannot read.
    pub(crate) fn unreadable_objects(&self) -> Vec<pb::UnreadableObject> {
        self.unreadable.lock().list(clock::now().into_std())
    }

    /// Drains the counts of local callers' requests to a peer's services, and adds those that are waiting now. An edge
    /// can appear more than once.
    pub(crate) fn take_peer_reports(&self, peer: &RegionId, state: &CatalogState) -> Vec<pb::Traffic> {
        let mut edges = self.outbox.lock().take(peer);
        edges.extend(self.list_waiting(|TrafficEdge { callee, caller }| {
            matches!(caller, TrafficCaller::Account(..))
                && remote_serving_region(state, &callee.service, &callee.region).as_ref() == Some(peer)
        }));
        edges.iter().map(|(edge, counts)| edge.to_proto(counts)).collect()
    }

    /// Records a peer's report of its calls to services exported to it. These count like local callers.
    pub(crate) fn record_peer_report(&self, peer: &RegionId, state: &CatalogState, visits: &Visits) {
        let (Some(known), Some(own)) = (state.peer(peer), state.region()) else {
            return;
        };
        let domain = known.record.bundle.trust_domain();
        let mut edges = Vec::new();
        for message in visits.traffic.iter().take(REPORT_EDGES_MAX) {
            let Ok((TrafficEdge { callee, caller }, counts)) = TrafficEdge::from_proto(message) else {
                debug!(%peer, "ignoring an invalid traffic report");
                continue;
            };
            let is_shown = state.own_definition(&callee.service).is_some()
                && state.export_audience(&callee.service).includes(peer);
            let is_here = callee.region.is_empty() || *callee.region == *own.as_str();
            if let (TrafficCaller::Account(namespace, account), true) = (caller, is_shown && is_here) {
                let caller = TrafficCaller::Foreign(domain.workload_id(&namespace, &account));
                edges.push((TrafficEdge { callee, caller }, counts));
            }
        }
        self.record_edges((!visits.delayed).then(|| GaugeReporter::Peer(peer.clone())), edges);
    }

    /// Records a workload's inbound traffic from cross-region, foreign and plaintext callers.
    pub(crate) fn record_inbound(&self, own: &WorkloadLease, state: &CatalogState, reports: &[pb::Traffic]) {
        if reports.is_empty() {
            return;
        }
        let version = own.labels.get("version").unwrap_or_default();
        let region = state.region().map(ToString::to_string).unwrap_or_default();
        let is_external = |caller: &TrafficCaller| match caller {
            TrafficCaller::Account(..) => false,
            // Accept only workload identities and trust domains, whose length is bounded.
            TrafficCaller::Foreign(id) if id.workload().is_some() => state
                .bundles()
                .any(|bundle| *bundle.trust_domain() == id.trust_domain() && Some(bundle.region()) != state.region()),
            TrafficCaller::Foreign(_) => caller
                .aggregated_domain()
                .is_some_and(|it| state.foreign_domain(&it).is_some()),
            TrafficCaller::Plain => true,
        };
        let now = self.now();
        let mut visitors = self.external_callers.lock();
        for message in reports.iter().take(REPORT_EDGES_MAX) {
            let (Ok((callee, counts)), Ok(caller)) =
                (decode_report(message), TrafficCaller::from_wire(&message.caller))
            else {
                debug!(workload = %own.id, "ignoring an invalid traffic report");
                continue;
            };
            let is_served = own.services.iter().any(|service| service.name == callee.service);
            if is_served && is_external(&caller) {
                let callee = TrafficCallee::new(callee.service, version, &region);
                let edge = TrafficEdge { callee, caller };
                // Peers report their own clients. Only the server's proxy reports clients outside the mesh.
                if edge.caller == TrafficCaller::Plain {
                    self.recent.lock().record_plaintext(&edge, message, now);
                }
                record_finished(&mut visitors, edge, counts, now);
            }
        }
    }

    /// Like [`Self::counts_by_edge`], but for cross-region and plaintext callers, as reported by their callees.
    pub(crate) fn external_counts_by_edge(&self, span: Duration, service: Option<&ServiceName>) -> TrafficWindowTotals {
        let within = self.external_callers.lock().copy_time_window(span, service, self.now());
        within.sum()
    }

    /// The requests that finished or spilled within `span`, and those that are waiting now.
    pub(crate) fn counts_by_edge(&self, span: Duration, service: Option<&ServiceName>) -> TrafficWindowTotals {
        let within = self.history.lock().copy_time_window(span, service, self.now());
        self.add_gauges(within.sum(), span, service, Clone::clone)
    }

    /// Like [`Self::counts_by_edge`], but sums all callers of each callee.
    pub(crate) fn counts_by_callee(&self, span: Duration, service: Option<&ServiceName>) -> TrafficWindowTotals {
        let within = self.history.lock().copy_time_window(span, service, self.now());
        self.add_gauges(within.sum_by_callee(), span, service, |edge| edge.callee.clone())
    }

    /// Adds the waiting and spilled requests to the totals that have the same `key`.
    fn add_gauges<K: Ord>(
        &self,
        (over, mut totals): TrafficWindowTotals,
        span: Duration,
        service: Option<&ServiceName>,
        key: fn(&TrafficEdge) -> K,
    ) -> TrafficWindowTotals {
        let mut current = BTreeMap::<K, (TrafficEdge, RequestStats)>::new();
        let (gauges, now) = (self.gauges.lock(), self.now());
        for (edge, counts) in gauges.waiting(now).chain(gauges.spills(span, now)) {
            if service.is_none_or(|service| edge.callee.service == *service) {
                let sum = current.entry(key(edge));
                sum.or_insert_with(|| (edge.clone(), RequestStats::default()))
                    .1
                    .merge(&counts);
            }
        }
        drop(gauges);
        if !current.is_empty() {
            for (edge, counts) in &mut totals {
                if let Some((_, gauges)) = current.remove(&key(edge)) {
                    counts.merge(&gauges);
                }
            }
            totals.extend(current.into_values());
        }
        (over, totals)
    }

    /// The newest counts of a service; see [`TrafficHistory::counts_since`].
    pub(crate) fn counts_since(&self, service: &ServiceName, from: &mut u32) -> Vec<(Duration, RequestStats)> {
        self.history.lock().counts_since(service, from, self.now())
    }

    /// Returns the bucket length and the counts per time bucket, oldest first.
    pub(crate) fn time_series(&self, span: Duration, service: Option<&ServiceName>) -> (Duration, Vec<TrafficBucket>) {
        self.history.lock().time_series(span, service, self.now())
    }

    /// Like [`Self::time_series`], for all services of some namespaces.
    pub(crate) fn time_series_in(
        &self,
        span: Duration,
        namespaces: &BTreeSet<Namespace>,
    ) -> (Duration, Vec<TrafficBucket>) {
        let is_selected = |service: &ServiceName| namespaces.contains(service.namespace());
        self.history.lock().time_series_where(span, is_selected, self.now())
    }
}

#[cfg(test)]
mod tests;
