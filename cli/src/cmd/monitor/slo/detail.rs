//! `isthmus slo SERVICE`: shows one service's SLOs per time window, and the callers whose requests missed them.

use std::time::Duration;

use mesh::traffic::{RequestStats, TrafficEdge};
use proto::admin::v1::SilentPeer;
use serde::Serialize;

use super::{SloReport, SloRow, format_slo_target};
use crate::{
    cmd::monitor::top::{
        format_disconnected_peer,
        gather::{RegionTraffic, build_traffic_request, fetch_traffic},
    },
    connect::RegistryAdminClient,
    failure::{CliError, CliResult},
    render::{
        TextTable, format_millis, format_missing_nodes, format_named_counts, format_percent, format_serving_region,
        saturating_millis,
    },
};

/// Window for the per-caller breakdown. A longer one would let old failures hide current ones.
const BREAKDOWN_WINDOW: Duration = Duration::from_secs(6 * 3_600);
/// Maximum number of caller and callee pairs listed per SLO.
const EDGES_MAX: usize = 10;

/// The output of `isthmus slo SERVICE`.
#[derive(Debug, Serialize)]
pub(super) struct ServiceSloReport {
    promises: Vec<SloBreakdown>,
    /// The window that the per-caller breakdown covers.
    over_ms: u64,
    unanswered: Vec<String>,
    silent: Vec<SilentPeer>,
}

#[derive(Debug, Serialize)]
struct SloBreakdown {
    #[serde(flatten)]
    row: SloRow,
    /// The callers whose requests missed the SLO, most misses first.
    missed_by: Vec<CallerSloViolations>,
}

/// Requests from one caller to one version in one region that missed the SLO.
#[derive(Debug, Serialize)]
struct CallerSloViolations {
    caller: String,
    version: String,
    region: String,
    missed: u64,
    requests: u64,
    why: String,
}

pub(super) async fn fetch_service_report(
    client: &RegistryAdminClient,
    objectives: SloReport,
    service: &str,
) -> CliResult<ServiceSloReport> {
    let mut rows = objectives.objectives;
    rows.retain(|row| row.service() == service);
    if rows.is_empty() {
        let text = format!("{service} has no objectives; `isthmus slo` lists all objectives");
        return Err(CliError::failed(text));
    }
    let traffic = fetch_traffic(client, build_traffic_request(BREAKDOWN_WINDOW, service)).await?;
    Ok(ServiceSloReport::new(rows, &traffic))
}

impl ServiceSloReport {
    fn new(rows: Vec<SloRow>, traffic: &RegionTraffic) -> Self {
        let promise = |row: SloRow| {
            let limit = row.objective.limit_ms;
            let edges = traffic.edges.iter();
            let mut missed_by: Vec<_> = edges
                .filter_map(|(edge, measured)| CallerSloViolations::from_edge(edge, &measured.counts, limit))
                .collect();
            missed_by.sort_by_key(|missed| std::cmp::Reverse(missed.missed));
            missed_by.truncate(EDGES_MAX);
            SloBreakdown { row, missed_by }
        };
        Self {
            promises: rows.into_iter().map(promise).collect(),
            over_ms: saturating_millis(traffic.window),
            unanswered: traffic.unanswered.clone(),
            silent: traffic.silent.clone(),
        }
    }
}

impl CallerSloViolations {
    /// Counts the requests from one caller to one callee that missed the SLO. Returns `None` if there are none.
    fn from_edge(edge: &TrafficEdge, counts: &RequestStats, limit_ms: u64) -> Option<Self> {
        let limit = (limit_ms > 0).then(|| Duration::from_millis(limit_ms));
        let missed = counts.slo_misses(limit);
        let why = match limit {
            None => format_named_counts(&counts.failed),
            Some(_) => format!("longer than {}", format_millis(limit_ms)),
        };
        (missed > 0).then(|| Self {
            caller: edge.caller.to_string(),
            version: edge.callee.version.to_string(),
            region: edge.callee.region.to_string(),
            missed,
            requests: counts.requests(),
            why,
        })
    }
}

pub(super) fn render_service_report(detail: &ServiceSloReport) -> String {
    let mut text = String::new();
    for SloBreakdown { row, missed_by } in &detail.promises {
        let (objective, left) = (&row.objective, row.budget_left_percent);
        let (service, promise, days) = (row.service(), format_slo_target(objective), objective.days);
        let state = &row.state;
        text += &format!("{service}: {promise} over {days} days; {left:.0}% of the budget left, {state}\n\n");
        let mut spans = TextTable::new("WINDOW | REQUESTS | MISSED | MET | BURN RATE");
        let (mut covered, whole) = (0, objective.spans.last().map_or(0, |span| span.over_ms));
        for span in &objective.spans {
            // Windows longer than the recorded history would all show the same requests.
            let over = span.over_ms.min(objective.known_ms.max(1));
            if over == covered {
                continue;
            }
            covered = over;
            let part = span.missed as f64 / span.requests.max(1) as f64;
            let window = match over == whole {
                true => format!("{days} days"),
                false => format_millis(over),
            };
            let kept = format_percent((1.0 - part) * 100.0);
            let pace = format!("{:.1}x", part / (1.0 - objective.percent / 100.0));
            spans.add_row(&[&window, &span.requests, &span.missed, &kept, &pace]);
        }
        let mut edges = TextTable::new("CALLER | VERSION | SERVED BY | MISSED | REQUESTS | REASON");
        for one in missed_by {
            let region = format_serving_region(&one.region);
            edges.add_row(&[&one.caller, &one.version, &region, &one.missed, &one.requests, &one.why]);
        }
        let (spans, edges) = (spans.render_or(""), edges.render_or("none\n"));
        let over = format_millis(detail.over_ms);
        text += &format!("{spans}\nmissed in the last {over}:\n{edges}\n");
        if !missed_by.is_empty() {
            let which = match objective.limit_ms {
                0 => "--failed".to_owned(),
                limit => format!("--slower {}", format_millis(limit)),
            };
            text += &format!("next: isthmus tap {service} {which} --last 1h\n\n");
        }
    }
    text += &format_missing_nodes(&detail.unanswered);
    for peer in &detail.silent {
        text += &format!("! {}\n", format_disconnected_peer(peer));
    }
    text
}

#[cfg(test)]
mod tests {
    use mesh::traffic::{TrafficCallee, TrafficCaller, bucket_index};
    use proto::admin::v1;

    use super::*;
    use crate::cmd::monitor::top::gather::TrafficStats;

    fn build_slo_row(limit_ms: u64) -> SloRow {
        SloRow::from(v1::Objective {
            name: "shop/pay".into(),
            service: "pay.shop".into(),
            percent: 99.0,
            limit_ms,
            days: 30,
            known_ms: u64::MAX,
            spans: vec![v1::Span {
                over_ms: 3_600_000,
                requests: 1_000,
                missed: 50,
            }],
        })
    }

    #[test]
    fn callers_are_sorted_by_missed_requests() {
        let mut traffic = RegionTraffic {
            window: BREAKDOWN_WINDOW,
            ..RegionTraffic::default()
        };
        for (account, slow, failed) in [("web", 0, 10), ("app", 7, 40), ("job", 0, 0)] {
            let mut counts = RequestStats::default();
            counts.times.add_to_bucket(bucket_index(1_000), 500);
            counts.times.add_to_bucket(bucket_index(900_000), slow);
            counts.failed.insert("503".into(), failed);
            let caller = TrafficCaller::Account("shop".parse().unwrap(), account.parse().unwrap());
            let callee = TrafficCallee::new("pay.shop".parse().unwrap(), "v2", "us");
            traffic
                .edges
                .insert(TrafficEdge { callee, caller }, TrafficStats { counts, rate: 0.0 });
        }
        let text = render_service_report(&ServiceSloReport::new(
            vec![build_slo_row(0), build_slo_row(300)],
            &traffic,
        ));
        let found: Vec<_> = text.lines().filter(|line| line.starts_with("shop/")).collect();
        let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        assert_eq!(words(found[0]), "shop/app v2 us 40 507 503 40", "{text}");
        assert_eq!(words(found[1]), "shop/web v2 us 10 500 503 10");
        assert!(
            found[2].contains("shop/app") && found[2].contains("longer than 300ms"),
            "{text}"
        );
        assert_eq!(found.len(), 3);
        assert!(text.contains("5.0x"), "{text}");
    }
}
