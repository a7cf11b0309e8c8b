//! Divides a proxy's traffic statistics into reports, each tagged with the drills that were in effect while it was
//! counted. Keeps doing so while the registry is unreachable, and queues the reports for the lease stream.

use std::{
    collections::{BTreeSet, VecDeque},
    future::pending,
    time::Duration,
};

use metrics::Counter;
use parking_lot::Mutex;
use proto::registry::v1 as pb;
use tokio::{sync::Notify, time::Instant};

use super::TrafficSource;
use crate::{
    model::Timestamp,
    ops::MetricsRegistry,
    runtime::{WallClock, clock},
};

const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Shorter, so that a drill's guards react within seconds.
const DRILL_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How often to check for the expiry of a drill that ends before the next report.
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The registry dates a report by its arrival, so a late one is dropped. A drill needs all its requests, and its
/// reports are kept through a change of leader.
const REPORT_AGE_MAX: Duration = Duration::from_secs(5);
const DRILL_REPORT_AGE_MAX: Duration = Duration::from_secs(30);
/// Maximum traffic entries per message, to stay well below `limits.message_bytes`.
const CALLEES_MAX: usize = 100;
const QUEUED_MAX: usize = 256;

/// One message of a traffic report.
#[derive(Debug, Default)]
pub(super) struct TrafficReportPart {
    traffic: Vec<pb::Traffic>,
    load: Vec<pb::InboundLoad>,
    drills: Vec<String>,
}

impl TrafficReportPart {
    /// Inbound traffic goes in a separate field, because an older registry would count it as outbound.
    pub(super) fn add_to(self, heartbeat: pb::Heartbeat) -> pb::Heartbeat {
        let (traffic, received) = self.traffic.into_iter().partition(|sent| sent.caller.is_empty());
        pb::Heartbeat {
            traffic,
            received,
            load: self.load,
            drills: self.drills,
            tags_drills: true,
            ..heartbeat
        }
    }
}

/// Takes reports from a [`TrafficSource`] and holds them until they are sent.
pub(super) struct TrafficReporter {
    source: Option<TrafficSource>,
    wall_clock: WallClock,
    /// When the current report began, and the drills in effect since then. A leaf lock.
    period: Mutex<(Instant, BTreeSet<String>)>,
    /// Unsent messages with the time when they become stale, oldest first. A leaf lock.
    queue: Mutex<VecDeque<(Instant, TrafficReportPart)>>,
    queued: Notify,
    dropped: Counter,
}

impl TrafficReporter {
    pub(super) fn new(source: Option<TrafficSource>, wall_clock: WallClock, metrics: &MetricsRegistry) -> Self {
        let help = "traffic reports dropped because the registry was unreachable";
        Self {
            source,
            wall_clock,
            period: Mutex::new((clock::now(), BTreeSet::new())),
            queue: Mutex::default(),
            queued: Notify::new(),
            dropped: metrics.counter("isthmus_traffic_reports_dropped_total", help, &[]),
        }
    }

    /// Queues a report at every interval and whenever the set of drills changes. Never returns.
    pub(super) async fn run(&self) {
        let Some(source) = &self.source else {
            return pending().await;
        };
        let mut views = source.views.clone();
        loop {
            let (began, tagged) = self.period.lock().clone();
            let interval = if tagged.is_empty() {
                REPORT_INTERVAL
            } else {
                DRILL_REPORT_INTERVAL
            };
            let (due, drills) = (began + interval, self.drills_after(Duration::ZERO));
            if drills != tagged || clock::now() >= due {
                self.end_period(drills);
                continue;
            }
            let expires_soon = !tagged.is_empty() && self.drills_after(interval) != tagged;
            let wake_at = if expires_soon {
                due.min(clock::now() + EXPIRY_POLL_INTERVAL)
            } else {
                due
            };
            let view_changed = async { views.as_mut()?.changed().await.ok() };
            tokio::select! {
                () = tokio::time::sleep_until(wake_at) => {}
                Some(_) = view_changed => {}
            }
        }
    }

    /// The drills that will be in effect after `delay`, if the view does not change.
    fn drills_after(&self, delay: Duration) -> BTreeSet<String> {
        let delay_ms = i64::try_from(delay.as_millis()).unwrap_or(i64::MAX);
        let at = Timestamp(self.wall_clock.wall().0.saturating_add(delay_ms));
        let views = self.source.as_ref().and_then(|source| source.views.as_ref());
        views.map(|views| views.load().measured_drills(at)).unwrap_or_default()
    }

    /// Queues the report of the current period, and begins one in which `next_drills` are in effect.
    fn end_period(&self, next_drills: BTreeSet<String>) {
        let Some(source) = &self.source else { return };
        let now = clock::now();
        let (began, drills) = std::mem::replace(&mut *self.period.lock(), (now, next_drills));
        let (mut traffic, mut load) = ((source.take_traffic)(), (source.take_load)());
        let over_ms = u32::try_from((now - began).as_millis()).unwrap_or(u32::MAX).max(1);
        load.iter_mut().for_each(|load| load.over_ms = over_ms);
        // An empty report with a tag tells the registry that this proxy knows the drill.
        if traffic.is_empty() && load.is_empty() && drills.is_empty() {
            return;
        }
        let stale_at = now
            + if drills.is_empty() {
                REPORT_AGE_MAX
            } else {
                DRILL_REPORT_AGE_MAX
            };
        let mut queue = self.queue.lock();
        loop {
            let part = TrafficReportPart {
                traffic: traffic.split_off(traffic.len().saturating_sub(CALLEES_MAX)),
                load: std::mem::take(&mut load),
                drills: drills.iter().cloned().collect(),
            };
            queue.push_back((stale_at, part));
            if traffic.is_empty() {
                break;
            }
        }
        self.drop_stale(&mut queue, now);
        self.queued.notify_one();
    }

    fn drop_stale(&self, queue: &mut VecDeque<(Instant, TrafficReportPart)>, now: Instant) {
        let before = queue.len();
        queue.retain(|(stale_at, _)| now <= *stale_at);
        queue.drain(..queue.len().saturating_sub(QUEUED_MAX));
        self.dropped.increment((before - queue.len()) as u64);
    }

    fn pop(&self) -> Option<TrafficReportPart> {
        let mut queue = self.queue.lock();
        self.drop_stale(&mut queue, clock::now());
        queue.pop_front().map(|(_, part)| part)
    }

    /// Waits for the next message to send. Cancel safe.
    pub(super) async fn next_part(&self) -> TrafficReportPart {
        loop {
            if let Some(part) = self.pop() {
                return part;
            }
            self.queued.notified().await;
        }
    }

    /// Ends the current report early, and returns all unsent messages.
    pub(super) fn flush(&self) -> Vec<TrafficReportPart> {
        self.end_period(self.drills_after(Duration::ZERO));
        std::iter::from_fn(|| self.pop()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::{CatalogResource, OverrideId, RegionId, TrafficOverride, View},
        subscribe::{ViewPublisher, samples::build_test_update},
    };

    fn build_drill_view(expires_at_ms: i64) -> View {
        let mut update = build_test_update(7, 11, true, &[]);
        update.upserts.push(CatalogResource::Override(TrafficOverride {
            id: OverrideId::parse("drill-1").unwrap(),
            region: RegionId::parse("eu").unwrap(),
            percent: 100,
            expires_at: Timestamp(expires_at_ms),
            origin: RegionId::parse("eu").unwrap(),
            reason: String::new(),
        }));
        View::default().with_update(update)
    }

    fn build_reporter(callees: usize, view: View) -> (TrafficReporter, ViewPublisher) {
        let (publisher, views) = ViewPublisher::new(view);
        let source = TrafficSource::new(move || vec![pb::Traffic::default(); callees])
            .with_load(|| vec![pb::InboundLoad::default()])
            .with_drills(views);
        let wall_clock = WallClock::simulated(clock::now(), Timestamp(0));
        let reporter = TrafficReporter::new(Some(source), wall_clock, &MetricsRegistry::default());
        (reporter, publisher)
    }

    #[tokio::test(start_paused = true)]
    async fn reports_end_when_a_drill_starts_or_expires() {
        let (reporter, publisher) = build_reporter(1, View::default());
        let start_drill = async {
            tokio::time::sleep(Duration::from_millis(5_700)).await;
            publisher.publish(build_drill_view(8_200));
            tokio::time::sleep(Duration::from_secs(9)).await;
        };
        let mut reports = Vec::new();
        let collect = async {
            loop {
                let part = reporter.next_part().await;
                reports.push((part.load[0].over_ms, part.drills.concat()));
            }
        };
        tokio::select! {
            () = reporter.run() => {}
            () = collect => {}
            () = start_drill => {}
        }
        let expected = [
            (5_000, ""),
            (700, ""),
            (1_000, "drill-1"),
            (1_000, "drill-1"),
            (500, "drill-1"),
            (5_000, ""),
        ];
        assert_eq!(reports.len(), expected.len(), "{reports:?}");
        for ((over_ms, drills), (expected_ms, expected_drills)) in reports.iter().zip(expected) {
            assert!(
                over_ms.abs_diff(expected_ms) <= 25 && drills == expected_drills,
                "{reports:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_reports_of_a_drill_outlast_a_registry_outage() {
        let (reporter, _publisher) = build_reporter(CALLEES_MAX + 1, build_drill_view(1_500));
        let _ = tokio::time::timeout(Duration::from_secs(18), reporter.run()).await;
        let parts = reporter.flush();
        let describe = |part: &TrafficReportPart| (part.traffic.len(), part.load.len(), part.drills.len());
        let (tagged, untagged) = ([(CALLEES_MAX, 1, 1), (1, 0, 1)], [(CALLEES_MAX, 1, 0), (1, 0, 0)]);
        let expected = [tagged, tagged, untagged, untagged].concat();
        assert_eq!(parts.iter().map(describe).collect::<Vec<_>>(), expected);
    }
}
