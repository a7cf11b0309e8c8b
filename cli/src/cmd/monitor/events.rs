//! `isthmus events`: a region's changes, failovers and outages on one timeline, to show what preceded a failure.

use std::time::Duration;

use mesh::{
    health::{has_failing_share, is_failing},
    runtime::clock,
    traffic::{RequestStats, TrafficBucket},
};
use proto::admin::v1::{Event, ListEventsRequest};
use serde::Serialize;

use super::top::gather::{RegionTraffic, fetch_time_series};
use crate::{
    args::EventsArgs,
    cmd::CommandContext,
    connect::{RegistryAdminClient, rpc},
    failure::CliResult,
    render::{
        TextTable, abbreviate, format_duration, format_missing_nodes, format_named_counts, format_percent, format_utc,
        saturating_millis, suggest_next,
    },
};

/// Maximum services named in one event.
const SERVICES_MAX: usize = 3;

#[derive(Debug, Serialize)]
struct EventTimeline {
    region: String,
    /// The earliest time that the queried registry node's change history covers.
    since_ms: i64,
    /// The changes and outages, oldest first.
    events: Vec<Event>,
    /// Registry nodes that did not respond. Their proxies' failures are missing.
    unanswered: Vec<String>,
}

pub(crate) async fn run(context: &CommandContext, args: EventsArgs) -> CliResult {
    let client = context.connect_client().await?;
    let (changes, mut series) = tokio::try_join!(
        fetch_events(&client, args.last, &args.service),
        fetch_time_series(&client, args.last, &args.service)
    )?;
    let mut events = changes.events;
    events.extend(find_outages(&series, clock::wall().0));
    events.sort_by_key(|event| event.at_ms);
    let events = EventTimeline {
        region: changes.position.unwrap_or_default().region,
        since_ms: changes.since_ms,
        events,
        unanswered: series.swap_remove(0).unanswered,
    };
    context.print_output(&events, render_timeline)
}

pub(crate) async fn fetch_events(
    client: &RegistryAdminClient,
    last: Duration,
    service: &str,
) -> CliResult<proto::admin::v1::EventList> {
    let request = ListEventsRequest {
        within_ms: saturating_millis(last),
        service: service.to_owned(),
    };
    rpc!(client.list_events(request)).await
}

/// Formats the failure rate and its reasons: `4.2% failed: 503 40, timed-out 2`.
pub(crate) fn describe_failures(counts: &RequestStats) -> String {
    let mut failed: Vec<_> = counts.failed.iter().collect();
    failed.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
    let share = format_percent((1.0 - counts.success_rate()) * 100.0);
    format!("{share} failed: {}", format_named_counts(failed))
}

/// One event for each continuous period that the health assessment would call failing.
pub(crate) fn find_outages(series: &[RegionTraffic], now: i64) -> Vec<Event> {
    // Combine the time series of all resolutions. Each finer one starts where a bucket of the coarser one ends, so no
    // request is counted twice.
    let (mut slots, mut until) = (Vec::new(), Duration::MAX);
    for (at, gathered) in series.iter().enumerate().rev() {
        let finer = at.checked_sub(1).map_or(Duration::ZERO, |finer| series[finer].window);
        let slack = gathered.step / 2;
        let own = gathered.time_series.values();
        let own = own.filter(|slot| slot.age >= finer && slot.age.saturating_sub(slack) < until);
        slots.extend(own.map(|slot| (slot, gathered.step)));
        if let Some((slot, step)) = slots.iter().min_by_key(|(slot, _)| slot.age) {
            until = slot.age.saturating_sub(*step);
        }
    }
    slots.sort_by_key(|(slot, _)| std::cmp::Reverse(slot.age));
    let mut runs: Vec<(Duration, TrafficBucket)> = Vec::new();
    for (slot, step) in slots {
        let is_bad = has_failing_share(&slot.counts);
        let end = slot.age.saturating_sub(step);
        match runs.last_mut().filter(|(last, _)| *last < slot.age + step) {
            _ if !is_bad => {}
            Some((last, sum)) => {
                *last = end;
                sum.merge(slot);
            }
            None => runs.push((end, slot.clone())),
        }
    }
    runs.retain(|(_, sum)| is_failing(&sum.counts));
    let event = |(end, sum): (Duration, TrafficBucket)| Event {
        at_ms: now.saturating_sub_unsigned(sum.age.as_millis() as u64),
        kind: "requests".to_owned(),
        name: format_failing_services(&sum),
        text: format!(
            "{}, for {}",
            describe_failures(&sum.counts),
            format_duration(sum.age - end)
        ),
        by: String::new(),
    };
    runs.into_iter().map(event).collect()
}

/// Names the services with the most failed requests.
fn format_failing_services(slot: &TrafficBucket) -> String {
    let mut services: Vec<_> = slot.failing.iter().collect();
    services.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
    let names = services.iter().map(|(name, _)| name.to_string());
    abbreviate(names, SERVICES_MAX, |more| format!("{more} more")).join(", ")
}

pub(crate) fn build_event_table(events: &[Event]) -> TextTable {
    let mut table = TextTable::new("TIME (UTC) | KIND | NAME | WHAT | BY");
    for event in events {
        let time = format_utc(event.at_ms);
        table.add_row(&[&time, &event.kind, &event.name, &event.text, &event.by]);
    }
    table
}

fn render_timeline(events: &EventTimeline) -> String {
    let (region, since) = (&events.region, format_utc(events.since_ms));
    let rows = build_event_table(&events.events).render_or("no changes, and no failed requests\n");
    let missing = format_missing_nodes(&events.unanswered);
    let text = format!("{rows}\nregion {region}; this node has recorded changes since {since}\n{missing}");
    suggest_next(text, "doctor")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cmd::monitor::top::gather::RegionTraffic;

    /// A time series with `step`-second buckets, each given as age, successes and failures.
    fn build_time_series(step: u64, slots: &[(u64, u32, u32)]) -> RegionTraffic {
        let slot = |(age, good, failed): &(u64, u32, u32)| {
            let mut slot = TrafficBucket {
                age: Duration::from_secs(*age),
                ..TrafficBucket::default()
            };
            slot.counts.times.add_to_bucket(10, good + failed);
            slot.counts.failed.insert("503".into(), *failed);
            slot.failing.insert("pay.shop".into(), (*failed).into());
            (age / step, slot)
        };
        RegionTraffic {
            time_series: slots.iter().map(slot).collect(),
            step: Duration::from_secs(step),
            window: Duration::from_secs(step * 120),
            ..RegionTraffic::default()
        }
    }

    #[test]
    fn consecutive_failing_buckets_form_one_event() {
        let series = [
            build_time_series(5, &[(62, 10, 0), (57, 5, 5), (52, 0, 10), (42, 10, 0), (12, 2, 1)]),
            build_time_series(60, &[(1_830, 0, 9), (1_770, 0, 9), (90, 15, 15)]),
        ];
        let events = find_outages(&series, 3_600_000);
        let summaries = events
            .iter()
            .map(|event| (event.at_ms / 1_000, event.name.as_str(), event.text.as_str()));
        assert_eq!(
            summaries.collect::<Vec<_>>(),
            [
                (1_770, "pay.shop", "100% failed: 503 18, for 2min"),
                (3_543, "pay.shop", "75.0% failed: 503 15, for 10s"),
            ]
        );
    }

    #[test]
    fn event_row_shows_time_kind_and_author() {
        let event = |at_ms, kind: &str, by: &str| Event {
            at_ms,
            kind: kind.into(),
            name: "VirtualService shop/pay".into(),
            text: "changed".into(),
            by: by.into(),
        };
        let text = render_timeline(&EventTimeline {
            region: "eu".into(),
            since_ms: 0,
            events: vec![event(1_700_000_000_000, "object", "ada")],
            unanswered: Vec::new(),
        });
        let row = text.lines().nth(1).unwrap();
        assert!(
            row.starts_with("2023-11-14 22:13:20  object") && row.ends_with("ada"),
            "{row}"
        );
    }

    #[test]
    fn outage_has_the_thresholds_of_the_health_assessment() {
        let count = |slots: &[(u64, u32, u32)]| find_outages(&[build_time_series(5, slots)], 0).len();
        assert_eq!(count(&[(10, 985, 15)]), 0);
        assert_eq!(count(&[(10, 980, 20)]), 1);
        assert_eq!(count(&[(20, 0, 1), (15, 0, 1), (10, 0, 1)]), 1);
    }
}
