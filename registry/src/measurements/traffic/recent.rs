//! The last seconds' requests by service and serving region, and the endpoint conditions that proxies reported in that
//! time: this node's input to the health assessment. Deterministic, no I/O.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use mesh::{
    health::QUIET_REQUESTS_MAX,
    model::ServiceName,
    route::report::TierFigures,
    traffic::{RequestStats, TrafficCallee, TrafficCaller, TrafficEdge, WaitingRequests, decode_report, encode_report},
};
use proto::{admin::v1 as pb, registry::v1::Traffic};

use crate::store::transient::ejections::{ID_BYTES_MAX, IDS_MAX};

/// The period that an assessment covers: two reports of each proxy.
pub(crate) const HEALTH_WINDOW: Duration = Duration::from_secs(10);
/// The same for a service with very little traffic.
pub(crate) const HEALTH_LOOK_BACK: Duration = Duration::from_secs(60);
/// Peers report every ten seconds. The margin avoids a gap between two reports.
const REMOTE_WINDOW: Duration = Duration::from_secs(11);
/// Reports within this time share a slot.
const SLOT: Duration = Duration::from_secs(1);
/// Limit on the distinct conditions of all proxies. Further ones are ignored.
const CONDITIONS_MAX: usize = 20_000;

/// Request counts by serving region and by whether the client is in a peer region.
type RegionCounts = BTreeMap<(Box<str>, bool), RequestStats>;

struct TrafficSlot {
    opened_at: Duration,
    /// Whether it is kept for the look-back.
    is_quiet: bool,
    counts: RegionCounts,
}

/// Holds only services and regions of the catalog, and at most one slot per service and second.
#[derive(Default)]
pub(super) struct RecentTrafficWindow {
    services: BTreeMap<ServiceName, VecDeque<TrafficSlot>>,
    /// Entries of health reports, with the time at which each expires.
    conditions: BTreeMap<String, Duration>,
    expired_at: Duration,
}

fn counts_key(edge: &TrafficEdge) -> (Box<str>, bool) {
    let is_remote = matches!(edge.caller, TrafficCaller::Foreign(_));
    (edge.callee.region.clone(), is_remote)
}

impl RecentTrafficWindow {
    /// Adds finished and spilled requests.
    pub(super) fn record(&mut self, edge: &TrafficEdge, counts: &RequestStats, now: Duration) {
        self.remove_expired(now);
        let slots = self.services.entry(edge.callee.service.clone()).or_default();
        if slots.back().is_none_or(|slot| slot.opened_at + SLOT <= now) {
            slots.push_back(TrafficSlot {
                opened_at: now,
                is_quiet: true,
                counts: RegionCounts::new(),
            });
        }
        if let Some(slot) = slots.back_mut() {
            slot.counts.entry(counts_key(edge)).or_default().merge(counts);
        }
        let all = slots.iter().flat_map(|slot| slot.counts.values());
        let is_busy = slots.iter().any(|slot| !slot.is_quiet && slot.opened_at + SLOT > now)
            || all.map(RequestStats::requests).sum::<u64>() > QUIET_REQUESTS_MAX;
        if is_busy {
            slots.iter_mut().for_each(|slot| slot.is_quiet = false);
        }
    }

    /// Adds a report about clients outside the mesh, without the denied requests: to reject strangers is no problem.
    pub(super) fn record_plaintext(&mut self, edge: &TrafficEdge, report: &Traffic, now: Duration) {
        let Ok((_, mut counts)) = decode_report(report) else {
            return;
        };
        counts.take_failures(|reason| reason == "denied");
        if counts.requests() > 0 {
            (counts.waiting, counts.spilled) = (WaitingRequests::default(), 0);
            self.record(edge, &counts, now);
        }
    }

    /// Keeps the entries of a proxy's health report for `validity`. An endpoint that flaps thus stays reported, and
    /// the report of a dead proxy ends.
    pub(super) fn record_conditions(&mut self, entries: &[String], validity: Duration, now: Duration) {
        self.remove_expired(now);
        let entries = entries.iter().filter(|it| it.len() <= ID_BYTES_MAX).take(IDS_MAX);
        // Figures differ in every report, and would fill the table.
        for entry in entries.filter(|it| TierFigures::decode(it).is_none()) {
            if let Some(expires_at) = self.conditions.get_mut(entry) {
                *expires_at = now + validity;
            } else if self.conditions.len() < CONDITIONS_MAX {
                self.conditions.insert(entry.clone(), now + validity);
            }
        }
    }

    /// Sums the window, and adds the requests that are `waiting`.
    pub(super) fn summarize(&mut self, waiting: &[(TrafficEdge, RequestStats)], now: Duration) -> pb::RecentTraffic {
        self.remove_expired(now);
        let mut recent = BTreeMap::<&ServiceName, RegionCounts>::new();
        let mut earlier = recent.clone();
        for (service, slots) in &self.services {
            for slot in slots {
                let age = now.saturating_sub(slot.opened_at);
                for (key @ (_, is_remote), counts) in &slot.counts {
                    let sums = match is_remote {
                        true if age < REMOTE_WINDOW => &mut recent,
                        false if age < HEALTH_WINDOW => &mut recent,
                        false if slot.is_quiet => &mut earlier,
                        _ => continue,
                    };
                    let sum = sums.entry(service).or_default().entry(key.clone());
                    sum.or_default().merge(counts);
                }
            }
        }
        for (edge, counts) in waiting {
            let sum = recent.entry(&edge.callee.service).or_default().entry(counts_key(edge));
            sum.or_default().merge(counts);
        }
        let encode = |sums: &BTreeMap<&ServiceName, RegionCounts>, remote: bool| {
            let mut messages = Vec::new();
            for (service, regions) in sums {
                for ((region, _), counts) in regions.iter().filter(|((_, is_remote), _)| *is_remote == remote) {
                    let callee = TrafficCallee::new((*service).clone(), "", region);
                    messages.push(encode_report(&callee, counts));
                }
            }
            messages
        };
        pb::RecentTraffic {
            local: encode(&recent, false),
            remote: encode(&recent, true),
            earlier: encode(&earlier, false),
            conditions: self.conditions.keys().cloned().collect(),
        }
    }

    fn remove_expired(&mut self, now: Duration) {
        if now.as_secs() == self.expired_at.as_secs() {
            return;
        }
        self.expired_at = now;
        self.conditions.retain(|_, expires_at| *expires_at > now);
        self.services.retain(|_, slots| {
            slots.retain(|slot| slot.opened_at + if slot.is_quiet { HEALTH_LOOK_BACK } else { REMOTE_WINDOW } > now);
            !slots.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Records `count` requests every five seconds for a minute, and returns the recent and earlier ones at `at`.
    fn count_requests(count: u32, at: u32) -> [u32; 2] {
        let edge = TrafficEdge {
            callee: TrafficCallee::new("pay.shop".parse().unwrap(), "v1", "eu"),
            caller: "shop/web".parse().unwrap(),
        };
        let (mut window, mut counts) = (RecentTrafficWindow::default(), RequestStats::default());
        counts.times.add_to_bucket(100, count);
        (1..=12).for_each(|report| window.record(&edge, &counts, SECOND * 5 * report));
        let summary = window.summarize(&[], SECOND * at);
        [summary.local, summary.earlier].map(|messages| messages.iter().flat_map(|it| &it.counts).sum())
    }

    #[test]
    fn only_quiet_services_keep_earlier_requests() {
        assert_eq!(count_requests(500, 61), [1_000, 0]);
        assert_eq!(count_requests(500, 70), [0, 0]);
        assert_eq!(count_requests(1, 61), [2, 10]);
        assert_eq!(count_requests(1, 120), [0, 0]);
    }

    #[test]
    fn conditions_expire_unless_they_are_reported_again() {
        let mut window = RecentTrafficWindow::default();
        window.record_conditions(&["ep-1".into(), "gw-1".into()], HEALTH_WINDOW, SECOND);
        window.record_conditions(&["gw-1".into()], HEALTH_WINDOW, SECOND * 5);
        assert_eq!(window.summarize(&[], SECOND * 10).conditions, ["ep-1", "gw-1"]);
        assert_eq!(window.summarize(&[], SECOND * 11).conditions, ["gw-1"]);
    }

    #[test]
    fn plaintext_clients_count_unless_they_are_denied() {
        let edge = TrafficEdge {
            callee: TrafficCallee::new("web.shop".parse().unwrap(), "v1", "eu"),
            caller: TrafficCaller::Plain,
        };
        let report = Traffic {
            service: "web.shop".into(),
            classes: vec![50, 100],
            counts: vec![20, 10],
            failed: [("denied".to_owned(), 22), ("500".to_owned(), 6)].into(),
            ..Traffic::default()
        };
        let mut window = RecentTrafficWindow::default();
        window.record_plaintext(&edge, &report, SECOND);
        let (_, counts) = decode_report(&window.summarize(&[], SECOND).local[0]).unwrap();
        assert_eq!((counts.requests(), counts.failures()), (8, 6));
    }
}
