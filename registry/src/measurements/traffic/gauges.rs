//! Waiting and spilled requests by caller and callee. They describe the present, so they expire and never enter the
//! history. Deterministic, no I/O.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use mesh::{
    model::{RegionId, WorkloadId},
    traffic::{RequestStats, TrafficEdge, WaitingRequests},
};

use crate::measurements::counts::find_or_add_row;

/// How long a proxy's count of waiting requests stays valid: two reports, and some delay.
const PROXY_VALIDITY: Duration = Duration::from_secs(12);
/// The same for a peer, which reports every ten seconds.
const PEER_VALIDITY: Duration = Duration::from_secs(15);
const SPILL_RETENTION: Duration = Duration::from_secs(60);
/// Limits on the edges with waiting requests of one reporter, and on all edges with spills. Further ones are ignored.
const WAITING_EDGES_MAX: usize = 1_000;
const SPILL_EDGES_MAX: usize = 10_000;

/// Who counted waiting requests. There are at most as many as leases and peers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum GaugeReporter {
    Proxy(WorkloadId),
    Peer(RegionId),
}

/// The latest waiting requests of each reporter, and the last minute's spills.
#[derive(Default)]
pub(super) struct RequestGauges {
    /// With the time at which each entry expires.
    waiting: BTreeMap<GaugeReporter, BTreeMap<TrafficEdge, (Duration, WaitingRequests)>>,
    /// At most one count per second, oldest first.
    spills: BTreeMap<TrafficEdge, VecDeque<(Duration, u32)>>,
    expired_at: Duration,
}

impl RequestGauges {
    /// Replaces the reporter's waiting requests on this edge, and adds the spills.
    pub(super) fn record(
        &mut self,
        reporter: &GaugeReporter,
        edge: &TrafficEdge,
        counts: &RequestStats,
        now: Duration,
    ) {
        self.remove_expired(now);
        if counts.waiting == WaitingRequests::default() {
            if let Some(edges) = self.waiting.get_mut(reporter) {
                edges.remove(edge);
            }
        } else {
            let validity = match reporter {
                GaugeReporter::Proxy(_) => PROXY_VALIDITY,
                GaugeReporter::Peer(_) => PEER_VALIDITY,
            };
            let edges = self.waiting.entry(reporter.clone()).or_default();
            if let Some(gauge) = find_or_add_row(edges, edge.clone(), WAITING_EDGES_MAX) {
                *gauge = (now + validity, counts.waiting.clone());
            }
        }
        if counts.spilled > 0
            && let Some(spills) = find_or_add_row(&mut self.spills, edge.clone(), SPILL_EDGES_MAX)
        {
            match spills.back_mut().filter(|(at, _)| at.as_secs() == now.as_secs()) {
                Some((_, count)) => *count = count.saturating_add(counts.spilled),
                None => spills.push_back((now, counts.spilled)),
            }
        }
    }

    /// The requests that are waiting now, once per reporter and edge.
    pub(super) fn waiting(&self, now: Duration) -> impl Iterator<Item = (&TrafficEdge, RequestStats)> {
        let valid = self.waiting.values().flatten();
        let valid = valid.filter(move |(_, (expires_at, _))| *expires_at > now);
        valid.map(|(edge, (_, waiting))| {
            let counts = RequestStats {
                waiting: waiting.clone(),
                ..RequestStats::default()
            };
            (edge, counts)
        })
    }

    /// The requests that spilled within `span`, or within a minute if that is shorter.
    pub(super) fn spills(&self, span: Duration, now: Duration) -> impl Iterator<Item = (&TrafficEdge, RequestStats)> {
        self.spills.iter().filter_map(move |(edge, spills)| {
            let recent = spills.iter().filter(|(at, _)| *at + span.min(SPILL_RETENTION) > now);
            let counts = RequestStats {
                spilled: recent.map(|(_, count)| *count).reduce(u32::saturating_add)?,
                ..RequestStats::default()
            };
            Some((edge, counts))
        })
    }

    fn remove_expired(&mut self, now: Duration) {
        if now.as_secs() == self.expired_at.as_secs() {
            return;
        }
        self.expired_at = now;
        self.waiting.retain(|_, edges| {
            edges.retain(|_, (expires_at, _)| *expires_at > now);
            !edges.is_empty()
        });
        self.spills.retain(|_, spills| {
            spills.retain(|(at, _)| *at + SPILL_RETENTION > now);
            !spills.is_empty()
        });
    }
}
