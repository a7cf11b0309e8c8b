//! The data of the traffic charts, which `assets/charts.js` draws, and the list of events below them.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use maud::{Markup, html};
use mesh::{runtime::clock, traffic::TrafficBucket};
use proto::admin::v1::{Event, EventList};
use serde::{Deserialize, Serialize};

use super::health::RegionColors;
use crate::{
    cmd::monitor::{
        events,
        top::{
            gather::{RegionTraffic, fetch_time_series},
            latency_percentile_ms,
        },
    },
    connect::RegistryAdminClient,
    dashboard::page,
    failure::CliResult,
    render::{FAILURE_COLUMNS, chart::ChartSeries, format_serving_region, format_utc},
};

const HOUR: Duration = Duration::from_secs(3_600);
/// Selectable time ranges. The first is the default.
const RANGES: [(&str, Duration); 6] = [
    ("5m", Duration::from_secs(300)),
    ("30m", Duration::from_secs(1_800)),
    ("1h", HOUR),
    ("6h", Duration::from_secs(6 * 3_600)),
    ("1d", Duration::from_secs(86_400)),
    ("7d", Duration::from_secs(7 * 86_400)),
];
/// An interval that began more recently lacks the reports of many proxies, and is left out.
const INTERVAL_AGE_MIN: Duration = Duration::from_secs(10);
/// Maximum intervals of a chart: six hours in minutes.
const INTERVALS_MAX: u64 = 360;
const REGIONS_MAX: usize = 12;
/// Maximum events in the list, markers in a chart, and events per marker.
const EVENTS_MAX: usize = 12;
const MARKERS_MAX: usize = 30;
const MARKER_EVENTS_MAX: usize = 4;
/// In the order of `FAILURE_COLUMNS`. Waiting requests have no history.
const FAILURE_COLORS: [&str; 5] = ["failing", "drill", "region-3", "degraded", "no-data"];

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct TimeRangeQuery {
    last: String,
}

impl TimeRangeQuery {
    fn span(&self) -> Duration {
        RANGES
            .iter()
            .find(|(name, _)| *name == self.last)
            .unwrap_or(&RANGES[0])
            .1
    }
}

/// The traffic and events of a time range.
pub(crate) struct TrafficHistory {
    span: Duration,
    /// Finest first.
    series: Vec<RegionTraffic>,
    /// Covers at least an hour, to show when the current problems began.
    pub(crate) events: EventList,
    pub(crate) now_ms: i64,
}

/// The types are described in `assets/charts.js`.
#[derive(Serialize)]
struct ChartGroup {
    times: Vec<i64>,
    step: u64,
    events: BTreeMap<usize, Vec<String>>,
    charts: [Chart; 3],
}

#[derive(Serialize)]
struct Chart {
    title: &'static str,
    kind: &'static str,
    empty: &'static str,
    series: Vec<ChartSeries>,
}

impl TrafficHistory {
    /// An empty `service` selects all services.
    pub(crate) async fn fetch(client: &RegistryAdminClient, range: &TimeRangeQuery, service: &str) -> CliResult<Self> {
        let span = range.span();
        let (series, events) = tokio::try_join!(
            fetch_time_series(client, span, service),
            events::fetch_events(client, span.max(HOUR), service)
        )?;
        Ok(Self {
            span,
            series,
            events,
            now_ms: clock::wall().0,
        })
    }

    /// `path` is the page's relative URL.
    pub(crate) fn render_charts(&self, path: &str, colors: &RegionColors) -> Markup {
        let group = self
            .series
            .last()
            .map(|traffic| build_charts(traffic, &self.events.events, colors, self.now_ms));
        let content = html! {
            nav aria-label="Time range" {
                @for (name, span) in RANGES {
                    a href={ (path) "?last=" (name) } aria-current=[(span == self.span).then_some("true")] { (name) }
                }
                span.weak { "UTC · ▼ marks events" }
            }
            @if let Some(group) = group {
                div.charts data-keep data-charts=(serde_json::json!(group)) {
                    @for chart in &group.charts { figure aria-label=(chart.title) {} }
                }
            }
        };
        page::render_section("Traffic", &content)
    }

    /// Lists the range's events and outages, newest first.
    pub(crate) fn render_events(&self) -> Markup {
        let start_ms = self.now_ms - self.span.as_millis() as i64;
        let events = self
            .events
            .events
            .iter()
            .filter(|event| event.at_ms >= start_ms)
            .cloned();
        let mut events: Vec<_> = events.chain(events::find_outages(&self.series, self.now_ms)).collect();
        events.sort_by_key(|event| std::cmp::Reverse(event.at_ms));
        let content = html! {
            (page::render_table(&events::build_event_table(&events[..events.len().min(EVENTS_MAX)]), "No events in this time range."))
            (page::render_omitted(events.len(), EVENTS_MAX, "event"))
            @if self.events.since_ms > start_ms {
                p.weak { "Events from before " (format_utc(self.events.since_ms)) " may be missing." }
            }
        };
        page::render_section("Events", &content)
    }
}

/// Divides the range into equal intervals. One without requests has no values, so that it never looks like a success.
fn build_charts(traffic: &RegionTraffic, events: &[Event], colors: &RegionColors, now_ms: i64) -> ChartGroup {
    let step = traffic.step.max(Duration::from_secs(1));
    let step_ms = step.as_millis() as i64;
    let count = (traffic.window.as_secs() / step.as_secs()).clamp(2, INTERVALS_MAX);
    let buckets = (0..count).rev().map(|ago| traffic.time_series.get(&ago));
    let buckets = buckets.map(|bucket| bucket.filter(|bucket| bucket.age >= INTERVAL_AGE_MIN.min(step)));
    let buckets: Vec<_> = buckets.collect();
    // How long ago the newest interval began.
    let phase_ms = traffic
        .time_series
        .values()
        .next()
        .map_or(0, |bucket| bucket.age.as_millis() as i64 % step_ms);
    let start_ms = now_ms - phase_ms - (count as i64 - 1) * step_ms;
    let series = |label: &str, color: &str, value: &dyn Fn(&TrafficBucket) -> Option<f64>| {
        let values = buckets.iter().map(|bucket| bucket.and_then(value));
        ChartSeries::new(label, color, values.map(|value| Some((value? * 1e3).round() / 1e3)))
    };
    let rate = |bucket: &TrafficBucket, requests: u64| Some(requests as f64 / bucket.age.min(step).as_secs_f64());
    let regions: BTreeSet<_> = buckets
        .iter()
        .flatten()
        .flat_map(|bucket| bucket.regions.keys())
        .collect();
    let mut regions: Vec<_> = regions.into_iter().collect();
    regions.sort_by_key(|region| {
        colors
            .regions()
            .position(|known| known == &***region)
            .unwrap_or(usize::MAX)
    });
    let served = regions.into_iter().take(REGIONS_MAX).map(|region| {
        let value = |bucket: &TrafficBucket| rate(bucket, bucket.regions.get(region).copied().unwrap_or(0));
        series(format_serving_region(region), &colors.color(region), &value)
    });
    let classes = FAILURE_COLUMNS.into_iter().zip(FAILURE_COLORS);
    let failed = classes.map(|((class, _, count), color)| {
        series(class, color, &|bucket| rate(bucket, count(&bucket.counts.outcomes())))
    });
    let latencies = [("p99", "text", 0.99), ("p50", "link", 0.5)];
    let latencies = latencies.map(|(label, color, quantile)| {
        series(label, color, &|bucket| latency_percentile_ms(&bucket.counts, quantile))
    });
    let no_requests = "No finished requests in this time range";
    let no_failures = match buckets.iter().any(Option::is_some) {
        true => "No finished request failed in this time range",
        false => no_requests,
    };
    let chart = |title, kind, empty, mut series: Vec<ChartSeries>| {
        series.retain(|one| one.values.iter().flatten().any(|value| *value > 0.0));
        Chart {
            title,
            kind,
            empty,
            series,
        }
    };
    ChartGroup {
        times: (0..count as i64)
            .map(|at| (start_ms + at * step_ms + step_ms / 2) / 1_000)
            .collect(),
        step: step.as_secs(),
        events: group_events(events, start_ms, step_ms, buckets.len()),
        charts: [
            chart(
                "Requests by the region that served",
                "rate",
                no_requests,
                served.collect(),
            ),
            chart("Failures by class", "rate", no_failures, failed.collect()),
            chart("Latency", "latency", no_requests, latencies.into()),
        ],
    }
}

/// Groups the newest events by the index of their interval. `events` are oldest first.
fn group_events(events: &[Event], start_ms: i64, step_ms: i64, intervals: usize) -> BTreeMap<usize, Vec<String>> {
    let mut markers = BTreeMap::<usize, Vec<String>>::new();
    for event in events.iter().filter(|event| event.at_ms >= start_ms) {
        let at = ((event.at_ms - start_ms) / step_ms) as usize;
        let texts = markers.entry(at.min(intervals - 1)).or_default();
        match texts.len() {
            0..MARKER_EVENTS_MAX => texts.push(format!("{} {}: {}", event.kind, event.name, event.text)),
            MARKER_EVENTS_MAX => texts.push("and more".to_owned()),
            _ => {}
        }
    }
    markers.into_iter().rev().take(MARKERS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn charts_have_rates_by_region_and_class_with_gaps_and_events() {
        let build_bucket = |age| {
            let mut bucket = TrafficBucket {
                age: Duration::from_secs(age),
                regions: [("us".into(), 75), ("eu".into(), 25)].into(),
                ..TrafficBucket::default()
            };
            bucket
                .counts
                .times
                .add_to_bucket(mesh::traffic::bucket_index(30_000), 100);
            bucket.counts.failed.insert("denied".into(), 50);
            bucket
        };
        let traffic = RegionTraffic {
            window: Duration::from_secs(15),
            step: Duration::from_secs(5),
            time_series: [(0, build_bucket(2)), (1, build_bucket(7))].into(),
            ..RegionTraffic::default()
        };
        let events = [1_000, 96_000].map(|at_ms| Event {
            at_ms,
            kind: "failover".into(),
            name: "pay.shop".into(),
            text: "to us".into(),
            ..Event::default()
        });
        let group = json!(build_charts(&traffic, &events, &RegionColors::new("eu", &[]), 102_000));
        assert_eq!(group["times"], json!([92, 97, 102]));
        assert_eq!(group["events"], json!({"1": ["failover pay.shop: to us"]}));
        let [served, failed] = [0, 1].map(|at| &group["charts"][at]["series"]);
        assert_eq!(
            served[0],
            json!({"label": "eu", "color": "region-0", "values": [null, 5.0, null]})
        );
        assert_eq!(served[1]["values"], json!([null, 15.0, null]));
        assert_eq!(
            *failed,
            json!([{"label": "denied", "color": "drill", "values": [null, 10.0, null]}])
        );
    }
}
