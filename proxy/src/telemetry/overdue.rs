//! Summarizes the waiting requests by destination, for traffic reports and for `/metrics`, and finds the overdue ones.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt::{Display, Write},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use mesh::{
    model::ServiceName,
    ops::write_metric_header,
    traffic::{ResponseStartHistory, TrafficCallee, WaitingRequests},
};
use parking_lot::Mutex;

use super::{EdgeMetrics, waiting::WaitingTable};

/// The age at which a stalled TCP connection is reported. It takes about this long to detect one.
const STALLED_CONNECTION_AGE: Duration = Duration::from_secs(2);

/// The streams to evacuated endpoints, by destination.
pub(crate) type StreamGauges = BTreeMap<TrafficCallee, WaitingRequests>;

/// The waiting requests of a proxy, and what is usual for the services that it calls.
#[derive(Default)]
pub(super) struct WaitingMonitor {
    pub(super) table: WaitingTable,
    /// Only for services that have an edge. Like `reported`, never locked by a request.
    histories: Mutex<BTreeMap<ServiceName, ResponseStartHistory>>,
    /// The destinations that had waiting requests in the last report.
    reported: Mutex<BTreeSet<TrafficCallee>>,
    /// Those of the current evacuations, and those that an ended one left for its last report.
    pub(super) streams: Mutex<(StreamGauges, StreamGauges)>,
}

impl WaitingMonitor {
    /// Adds the latest responses to the histories, and returns the overdue limit of each service.
    fn update_limits(&self, edges: &[Arc<EdgeMetrics>], now: Duration) -> BTreeMap<ServiceName, Duration> {
        let mut histories = self.histories.lock();
        let mut before = std::mem::take(&mut *histories);
        for edge in edges {
            let Some(TrafficCallee { service, .. }) = edge.outbound_callee() else {
                continue;
            };
            let history = histories.entry(service.clone());
            let history = history.or_insert_with(|| before.remove(service).unwrap_or_default());
            if let Some(slowest) = edge.take_slowest_response_start() {
                history.record(slowest, now);
            }
        }
        let limits = histories
            .iter()
            .map(|(service, history)| (service.clone(), history.overdue_after()));
        let limits: BTreeMap<_, _> = limits.collect();
        for edge in edges {
            if let Some(limit) = edge.outbound_callee().and_then(|callee| limits.get(&callee.service)) {
                edge.usual.set_overdue_limit(*limit);
            }
        }
        limits
    }

    /// The destinations that have waiting requests now.
    fn summarize(&self, edges: &[Arc<EdgeMetrics>]) -> BTreeMap<TrafficCallee, WaitingRequests> {
        let now = self.table.now();
        let limits = self.update_limits(edges, now);
        let callees = edges.iter().filter_map(|edge| Some((edge.id, edge.outbound_callee()?)));
        let callees: HashMap<_, _> = callees.collect();
        let mut waiting: BTreeMap<&TrafficCallee, WaitingRequests> = BTreeMap::new();
        for (id, age) in self.table.scan(now) {
            let Some(&callee) = callees.get(&id) else { continue };
            let requests = waiting.entry(callee).or_default();
            requests.ages.record(age);
            requests.overdue += u32::from(limits.get(&callee.service).is_some_and(|limit| age > *limit));
        }
        for edge in edges {
            let Some(callee) = edge.outbound_callee() else { continue };
            for _ in 0..edge.stalled_connections.load(Ordering::Relaxed) {
                let requests = waiting.entry(callee).or_default();
                requests.ages.record(STALLED_CONNECTION_AGE);
                requests.overdue += 1;
            }
        }
        waiting
            .into_iter()
            .map(|(callee, requests)| (callee.clone(), requests))
            .collect()
    }

    /// The waiting requests for a traffic report. A destination that no longer has any is listed once more.
    pub(super) fn take_report(&self, edges: &[Arc<EdgeMetrics>]) -> BTreeMap<TrafficCallee, WaitingRequests> {
        let mut waiting = self.summarize(edges);
        let streams = {
            let (current, ended) = &mut *self.streams.lock();
            ended.extend(current.clone());
            std::mem::take(ended)
        };
        for (callee, gauge) in streams {
            waiting.entry(callee).or_default().merge(&gauge);
        }
        let before = std::mem::replace(&mut *self.reported.lock(), waiting.keys().cloned().collect());
        for callee in before {
            waiting.entry(callee).or_default();
        }
        waiting
    }

    /// Appends the gauges in the Prometheus text format.
    pub(super) fn render(&self, edges: &[Arc<EdgeMetrics>], text: &mut String) {
        let waiting = self.summarize(edges);
        let callees = edges.iter().filter_map(|edge| edge.outbound_callee());
        let mut totals: BTreeMap<_, _> = callees.map(|callee| (&callee.service, [0_u64; 2])).collect();
        for (callee, requests) in &waiting {
            let [all, overdue] = totals.entry(&callee.service).or_default();
            *all += requests.ages.count();
            *overdue += u64::from(requests.overdue);
        }
        let gauges = [
            (
                "isthmus_outbound_waiting_requests",
                "requests that have had no response headers for at least 100 ms",
            ),
            (
                "isthmus_outbound_overdue_requests",
                "requests that have waited much longer than usual, and TCP connections that are stalled or unanswered",
            ),
        ];
        render_service_gauges(gauges, &totals, text);
    }
}

/// Appends gauges in the Prometheus text format. Each has a name and a help text, and a value for every service.
pub(crate) fn render_service_gauges<const N: usize>(
    gauges: [(&str, &str); N],
    totals: &BTreeMap<&ServiceName, [impl Display; N]>,
    text: &mut String,
) {
    for (at, (name, help)) in gauges.into_iter().enumerate() {
        write_metric_header(text, name, "gauge", help);
        for (service, counts) in totals {
            let _ = writeln!(text, "{name}{{service=\"{service}\"}} {}", counts[at]);
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh::runtime::clock;

    use super::*;
    use crate::http::call::ProxyRequest;

    #[tokio::test(start_paused = true)]
    async fn request_is_overdue_by_what_is_usual_for_its_service() {
        let build_edge = |id, service: &str, region| {
            let callee = TrafficCallee::new(service.parse().unwrap(), "", region);
            Arc::new(EdgeMetrics::new(id, String::new(), Some((callee, None))))
        };
        let edges = [
            build_edge(1, "fast.shop", "us"),
            build_edge(2, "new.shop", "eu"),
            build_edge(3, "poll.shop", "eu"),
            build_edge(4, "fast.shop", "eu"),
        ];
        edges[3].record_response_start(Duration::ZERO, || true);
        edges[3].record_response_start(Duration::from_secs(60), || false);
        edges[2].record_response_start(Duration::from_secs(30), || true);
        let monitor = WaitingMonitor::default();
        let call = ProxyRequest::new(http::Request::new(()).into_parts().0, None);
        let begin = |edge: &Arc<EdgeMetrics>| monitor.table.begin(0, clock::now(), &call, edge);
        let guards: Vec<_> = edges[..3].iter().map(begin).collect();
        let report = || {
            let waiting = monitor.take_report(&edges).into_values();
            Vec::from_iter(waiting.map(|requests| (requests.ages.count(), requests.overdue)))
        };
        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!(report(), [(1, 1), (1, 0), (1, 0)]);
        tokio::time::advance(Duration::from_secs(9)).await;
        assert_eq!(report(), [(1, 1), (1, 1), (1, 0)]);
        let mut text = String::new();
        monitor.render(&edges, &mut text);
        for line in [
            "waiting_requests{service=\"poll.shop\"} 1",
            "overdue_requests{service=\"poll.shop\"} 0",
        ] {
            assert!(text.contains(line), "{line} in {text}");
        }
        drop(guards);
        assert_eq!(report(), [(0, 0); 3]);
        assert_eq!(report(), []);
    }
}
