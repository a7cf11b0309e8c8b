//! `isthmus top`: request rate, success rate and latency as measured by client-side proxies, busiest first.

pub(crate) mod gather;

use std::{
    collections::{BTreeMap, BTreeSet},
    io::IsTerminal,
    time::Duration,
};

use mesh::traffic::{RequestStats, TrafficEdge};
use proto::admin::v1::{RequestOutcomes, ServiceHealthList, SilentPeer, TrafficRequest};
use serde::Serialize;

use self::gather::{RegionTraffic, TrafficStats, build_traffic_request, fetch_traffic};
use super::health;
use crate::{
    args::TopArgs,
    cmd::{CommandContext, run_until_ctrl_c},
    failure::CliResult,
    render::{
        FAILURE_COLUMNS, TextTable, abbreviate, format_latency_ms, format_millis, format_missing_nodes,
        format_named_counts, format_percent, format_serving_region, format_success, non_empty_or, print_stderr,
        redraw_terminal, saturating_millis, suggest_next,
    },
};

const REFRESH: Duration = Duration::from_secs(2);
/// Maximum number of versions or regions listed per row.
const PARTS_MAX: usize = 5;

/// How traffic is grouped into rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TrafficGrouping {
    Service,
    /// One row per version of each service.
    Version,
    /// One row per serving region.
    Region,
    Edge,
}

/// The output of `isthmus top`.
#[derive(Debug, Serialize)]
pub(crate) struct TopReport {
    region: String,
    over_ms: u64,
    pub(crate) rows: Vec<TrafficRow>,
    /// Registry nodes that did not respond, so their proxies' traffic is not counted.
    unanswered: Vec<String>,
    silent: Vec<SilentPeer>,
    untold: BTreeSet<String>,
    /// The assessment of the last seconds; `None` if the registry has none.
    health: Option<ServiceHealthList>,
    /// The selected service, if the registry does not know it.
    #[serde(skip)]
    unknown_service: Option<String>,
}

/// Aggregated traffic of one group.
#[derive(Debug, Default, Serialize)]
pub(crate) struct TrafficRow {
    /// Empty if the row covers several services.
    service: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    caller: Option<String>,
    requests: u64,
    requests_per_second: f64,
    /// The number of retries: attempts after each request's first.
    retries: u32,
    /// `None` if no request has ended or is overdue.
    success_percent: Option<f64>,
    outcomes: RequestOutcomes,
    /// The responses with a 4xx status, which count as successes.
    client_errors: u32,
    /// The TCP connections that are open now, and their bytes in both directions.
    connections: u32,
    bytes_per_second: u32,
    p50_ms: Option<f64>,
    p95_ms: Option<f64>,
    p99_ms: Option<f64>,
    /// Requests by the version and by the region of the endpoints that served them.
    versions: BTreeMap<String, u64>,
    #[serde(serialize_with = "crate::render::serialize_regions")]
    regions: BTreeMap<String, u64>,
    /// Failures by reason.
    failed: BTreeMap<String, u32>,
}

pub(crate) async fn run(context: &CommandContext, args: TopArgs) -> CliResult {
    if !args.watch {
        let top = fetch_top_report(context, &args).await?;
        return context.print_output(&top, render_top_report);
    }
    run_until_ctrl_c(Box::pin(watch_traffic(context, &args))).await
}

async fn watch_traffic(context: &CommandContext, args: &TopArgs) -> CliResult {
    let redraws = std::io::stdout().is_terminal() && !context.printer.is_json();
    loop {
        match fetch_top_report(context, args).await {
            Ok(top) if redraws => redraw_terminal(&context.printer.hints.add_to_hints(&render_top_report(&top)))?,
            Ok(top) => context.print_output(&top, render_top_report)?,
            // Keep watching: the registry may recover.
            Err(failure) => print_stderr(&format!("isthmus: {failure}")),
        }
        tokio::time::sleep(REFRESH).await;
    }
}

async fn fetch_top_report(context: &CommandContext, args: &TopArgs) -> CliResult<TopReport> {
    let by = if args.regions {
        TrafficGrouping::Region
    } else if args.edges && !args.services {
        TrafficGrouping::Edge
    } else {
        TrafficGrouping::Service
    };
    let by_edge = by == TrafficGrouping::Edge;
    let request = TrafficRequest {
        // Include callers that only the server side counted just when listing by caller, since only that table shows
        // which side measured the traffic.
        visitors: by_edge,
        callees: !by_edge,
        ..build_traffic_request(args.last, &args.service)
    };
    let client = context.connect_client().await?;
    let report = build_top_report(fetch_traffic(&client, request).await?, by);
    let health = health::fetch_health_or_warn(&client, &args.service).await;
    // The responses of an ingress itself have a row, but no service.
    let is_unknown =
        !args.service.is_empty() && report.rows.is_empty() && health.as_ref().is_some_and(|it| it.services.is_empty());
    Ok(TopReport {
        health,
        unknown_service: is_unknown.then(|| args.service.clone()),
        ..report
    })
}

pub(crate) fn build_top_report(gathered: RegionTraffic, by: TrafficGrouping) -> TopReport {
    let mut groups: BTreeMap<_, Vec<(TrafficEdge, TrafficStats)>> = BTreeMap::new();
    for (edge, measured) in gathered.edges {
        let key = (
            (by != TrafficGrouping::Region).then(|| edge.callee.service.clone()),
            (by == TrafficGrouping::Region).then(|| edge.callee.region.clone()),
            (by == TrafficGrouping::Version).then(|| edge.callee.version.clone()),
            (by == TrafficGrouping::Edge).then(|| edge.clone()),
        );
        groups.entry(key).or_default().push((edge, measured));
    }
    let by_edge = by == TrafficGrouping::Edge;
    let mut rows: Vec<_> = groups
        .values()
        .map(|edges| aggregate_traffic_row(edges, by_edge))
        .collect();
    // The sort is stable, so ties stay in name order.
    rows.sort_by(|one, other| other.requests_per_second.total_cmp(&one.requests_per_second));
    TopReport {
        region: gathered.region,
        over_ms: saturating_millis(gathered.window),
        rows,
        unanswered: gathered.unanswered,
        silent: gathered.silent,
        untold: gathered.unreported_domains,
        health: None,
        unknown_service: None,
    }
}

fn aggregate_traffic_row(edges: &[(TrafficEdge, TrafficStats)], by_edge: bool) -> TrafficRow {
    let mut row = TrafficRow::default();
    let mut sum = TrafficStats::default();
    for (TrafficEdge { callee, caller }, measured) in edges {
        row.service = callee.service.to_string();
        row.caller = by_edge.then(|| caller.to_string());
        let requests = measured.counts.requests();
        let version = non_empty_or(&callee.version, "-");
        *row.versions.entry(version.to_owned()).or_default() += requests;
        *row.regions.entry(callee.region.to_string()).or_default() += requests;
        sum.add(measured);
    }
    let differ = |pair: &[(TrafficEdge, _)]| pair[0].0.callee.service != pair[1].0.callee.service;
    if edges.windows(2).any(differ) {
        row.service.clear();
    }
    let percentile = |quantile| latency_percentile_ms(&sum.counts, quantile);
    let failed = sum.counts.failed.iter();
    TrafficRow {
        requests: sum.counts.requests(),
        requests_per_second: sum.rate,
        retries: sum.counts.retries,
        client_errors: sum.counts.client_errors,
        connections: sum.counts.waiting.tcp.connections,
        bytes_per_second: sum.counts.waiting.tcp.bytes_per_second,
        success_percent: sum.counts.success_percent(),
        outcomes: sum.counts.outcomes(),
        p50_ms: percentile(0.5),
        p95_ms: percentile(0.95),
        p99_ms: percentile(0.99),
        failed: failed.map(|(reason, count)| (reason.to_string(), *count)).collect(),
        ..row
    }
}

pub(crate) fn build_traffic_table(top: &TopReport) -> TextTable {
    let by_edge = top.rows.iter().any(|row| row.caller.is_some());
    let mut table = TextTable::new(match by_edge {
        true => "CALLER | SERVICE | VERSION | SERVED BY | RATE | SUCCESS | P50 | P95 | P99 | RETRIES | FAILED",
        false => "SERVICE | RATE | SUCCESS | P50 | P95 | P99 | VERSIONS | SERVED BY",
    });
    for row in &top.rows {
        let rate = format!("{:.1}/s", row.requests_per_second);
        let [p50, p95, p99] = [row.p50_ms, row.p95_ms, row.p99_ms].map(format_latency_ms);
        let service = non_empty_or(&row.service, "several");
        let success = format_success(row.success_percent);
        let [versions, regions] = [&row.versions, &row.regions].map(|parts| format_shares(parts, row.requests));
        if by_edge {
            let caller = row.caller.as_deref().unwrap_or_default();

            let (retries, failed) = (format_retries(row), format_named_counts(&row.failed));
            table.add_row(&[
                &caller, &service, &versions, &regions, &rate, &success, &p50, &p95, &p99, &retries, &failed,
            ]);
        } else {
            table.add_row(&[&service, &rate, &success, &p50, &p95, &p99, &versions, &regions]);
        }
    }
    let after_success = table.headings().iter().take_while(|it| **it != "SUCCESS").count() + 1;
    if top.rows.iter().any(|row| row.client_errors > 0) {
        table.insert_column(
            after_success,
            "4XX",
            top.rows.iter().map(|row| u64::from(row.client_errors)),
        );
    }
    if top
        .rows
        .iter()
        .any(|row| row.connections > 0 || row.bytes_per_second > 0)
    {
        table.insert_column(
            after_success,
            "BYTES/S",
            top.rows.iter().map(|row| u64::from(row.bytes_per_second)),
        );
        table.insert_column(
            after_success,
            "CONNECTIONS",
            top.rows.iter().map(|row| u64::from(row.connections)),
        );
    }
    for (_, heading, count) in FAILURE_COLUMNS.into_iter().rev() {
        let counts = top.rows.iter().map(|row| count(&row.outcomes));
        if counts.clone().any(|count| count > 0) {
            table.insert_column(after_success, heading, counts);
        }
    }
    table
}

/// Formats the retry count and the load that it adds: `40 (+20%)`.
fn format_retries(row: &TrafficRow) -> String {
    let percent = f64::from(row.retries) / row.requests.max(1) as f64 * 100.0;
    match row.retries {
        0 => String::new(),
        retries => format!("{retries} (+{percent:.0}%)"),
    }
}

fn render_top_report(top: &TopReport) -> String {
    let window = format_millis(top.over_ms);
    let mut text = format!("region {}, last {window}\n\n", top.region);
    text +=
        &build_traffic_table(top).render_or("no requests; proxies report their applications' calls every 5 seconds");
    if let Some(service) = &top.unknown_service {
        text += &format!("\n! no service {service} is known in this region; `isthmus services` lists them");
    }
    let problems = health::format_problem_lines(top.health.iter().flat_map(|health| &health.services));
    if !problems.is_empty() {
        text += &format!("{problems}\n");
    }
    // Metrics do not record request paths, so suggest `isthmus tap`: proxies keep their most recent failed requests.
    let failures = |row: &&TrafficRow| row.failed.values().map(|count| u64::from(*count)).sum::<u64>();
    if let Some(row) = top.rows.iter().max_by_key(failures).filter(|row| failures(row) > 0) {
        text += &format!("\nnext: isthmus tap {} --failed --last {window}\n", row.service);
    }
    text += format!("\n{}", format_missing_nodes(&top.unanswered)).trim_end();
    for peer in &top.silent {
        text += &format!("\n! {}", format_disconnected_peer(peer));
    }
    for domain in &top.untold {
        text += &format!(
            "\n! spiffe://{domain} has not reported client-side metrics: only requests that reached this region \
             are counted"
        );
    }
    let troubled = top
        .health
        .iter()
        .flat_map(|it| &it.services)
        .filter(|it| !it.problems.is_empty());
    let mut services = troubled
        .map(|it| &it.service)
        .chain(top.rows.iter().map(|row| &row.service));
    match services.find(|it| !it.is_empty()) {
        Some(service) => suggest_next(text, &format!("why {service}")),
        None => suggest_next(text, "services"),
    }
}

/// Formats the warning for a disconnected peer region.
pub(crate) fn format_disconnected_peer(SilentPeer { region, age_ms }: &SilentPeer) -> String {
    let last = match *age_ms {
        u64::MAX => "has never reported".to_owned(),
        age => format!("last reported {} ago", format_millis(age)),
    };
    format!("region {region} {last}: its newer client-side metrics are missing")
}

/// Returns the latency at `quantile` (0 to 1) in milliseconds, or `None` if there were no requests.
pub(crate) fn latency_percentile_ms(counts: &RequestStats, quantile: f64) -> Option<f64> {
    Some(counts.times.percentile(quantile)?.as_secs_f64() * 1e3)
}

/// Formats shares as `v1 90%, v2 10%`, or just the name if there is only one.
pub(crate) fn format_shares(parts: &BTreeMap<String, u64>, all: u64) -> String {
    if let (1, Some((name, _))) = (parts.len(), parts.first_key_value()) {
        return format_serving_region(name).to_owned();
    }
    let mut parts: Vec<_> = parts.iter().collect();
    parts.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
    let share = |count: u64| format_percent(count as f64 / all.max(1) as f64 * 100.0);
    let shown = parts.into_iter();
    let shown = shown.map(|(name, count)| format!("{} {}", format_serving_region(name), share(*count)));
    abbreviate(shown, PARTS_MAX, |more| format!("{more} more")).join(", ")
}

#[cfg(test)]
mod tests {
    use mesh::traffic::{TrafficCallee, TrafficCaller};
    use proto::admin::v1::{Position, TrafficReply};

    use super::*;

    fn build_node_reply(over_ms: u64, traffic: &[(&str, &str, &str, u32, u32)]) -> TrafficReply {
        let message = |(caller, version, region, good, failed): &(&str, &str, &str, u32, u32)| {
            let mut counts = RequestStats::default();
            counts
                .times
                .add_to_bucket(mesh::traffic::bucket_index(20_000), good + failed);
            if *failed > 0 {
                counts.failed.insert("503".into(), *failed);
            }
            let edge = TrafficEdge {
                callee: TrafficCallee::new("pay.shop".parse().unwrap(), version, region),
                caller: TrafficCaller::Account("shop".parse().unwrap(), caller.parse().unwrap()),
            };
            edge.to_proto(&counts)
        };
        TrafficReply {
            position: Some(Position::default()),
            over_ms,
            traffic: traffic.iter().map(message).collect(),
            ..TrafficReply::default()
        }
    }

    fn build_sample_traffic() -> RegionTraffic {
        let mut gathered = RegionTraffic::default();
        gathered
            .add_reply(&build_node_reply(
                60_000,
                &[("web", "v1", "eu", 900, 0), ("web", "v2", "us", 45, 5)],
            ))
            .unwrap();
        gathered
            .add_reply(&build_node_reply(10_000, &[("app", "v1", "eu", 50, 0)]))
            .unwrap();
        gathered.unanswered.push("10.0.0.3:15012".to_owned());
        gathered
    }

    #[test]
    fn region_rows_account_for_every_request() {
        let [regions, services] = [TrafficGrouping::Region, TrafficGrouping::Service]
            .map(|by| build_top_report(build_sample_traffic(), by).rows);
        let names: BTreeSet<_> = services.iter().flat_map(|row| row.regions.keys()).collect();
        assert!(regions.len() == names.len() && regions.iter().all(|row| row.regions.len() == 1));
        let sum = |rows: &[TrafficRow]| rows.iter().map(|row| row.requests).sum::<u64>();
        assert_eq!(sum(&regions), sum(&services));
    }

    #[test]
    fn traffic_is_summed_across_nodes_and_missing_node_is_reported() {
        let top = build_top_report(build_sample_traffic(), TrafficGrouping::Service);
        assert_eq!((top.rows.len(), top.rows[0].requests), (1, 1_000));
        // The rate is 950 requests in a minute plus 50 in ten seconds.
        assert!((top.rows[0].requests_per_second - 20.83).abs() < 0.01);
        let text = render_top_report(&top);
        let row = text.lines().find(|line| line.starts_with("pay.shop")).unwrap();
        for part in ["20.8/s", "99.50%", "20ms", "v1 95.0%, v2 5.0%", "eu 95.0%, us 5.0%"] {
            assert!(row.contains(part), "{part} in {row}");
        }
        assert!(text.contains("10.0.0.3:15012 did not respond"), "{text}");
    }

    #[test]
    fn per_caller_table_separates_callers_and_failure_reasons() {
        let top = build_top_report(build_sample_traffic(), TrafficGrouping::Edge);
        let callers: Vec<_> = top.rows.iter().filter_map(|row| row.caller.as_deref()).collect();
        assert_eq!(callers, ["shop/web", "shop/app", "shop/web"]);
        let text = render_top_report(&top);
        let row = text.lines().find(|line| line.contains("v2")).unwrap();
        assert!(row.contains("90.0%") && row.ends_with("503 5"), "{row}");
    }

    #[test]
    fn kinds_of_failures_have_columns_and_problems_follow_the_table() {
        let mut traffic = build_sample_traffic();
        let counts = &mut traffic.edges.values_mut().next().unwrap().counts;
        counts.failed.insert("over-quota".into(), 45);
        counts.waiting.overdue = 1_000;
        let mut top = build_top_report(traffic, TrafficGrouping::Service);
        top.health = Some(health::build_hanging_service());
        let table = build_traffic_table(&top);
        assert_eq!(
            table.headings()[2..7],
            ["SUCCESS", "ERRORS", "RATE-LIMITED", "WAITING", "P50"]
        );
        assert_eq!(table.rows()[0][2..6], ["47.5%", "5", "45", "1000"]);
        let text = render_top_report(&top);
        assert!(text.contains("\n! pay.shop  hanging in eu: "), "{text}");
    }

    #[test]
    fn row_without_finished_requests_has_no_success_rate() {
        let mut traffic = RegionTraffic::default();
        traffic
            .add_reply(&build_node_reply(60_000, &[("web", "v1", "eu", 0, 0)]))
            .unwrap();
        let table = build_traffic_table(&build_top_report(traffic, TrafficGrouping::Service));
        assert_eq!(table.rows()[0][2], "no data");
    }

    #[test]
    fn percent_near_100_is_not_rounded_up() {
        for (value, shown) in [
            (100.0, "100%"),
            (99.999_9, "99.999%"),
            (99.5, "99.50%"),
            (95.04, "95.0%"),
            (0.0, "0.0%"),
        ] {
            assert_eq!(format_percent(value), shown);
        }
    }

    #[test]
    fn requests_without_an_endpoint_keep_their_json_name() {
        let mut traffic = RegionTraffic::default();
        let reply = build_node_reply(60_000, &[("web", "v1", "", 0, 7)]);
        traffic.add_reply(&reply).unwrap();
        let top = build_top_report(traffic, TrafficGrouping::Service);
        assert!(render_top_report(&top).contains("no endpoint"));
        assert_eq!(serde_json::json!(top)["rows"][0]["regions"]["nobody"], 7);
    }
}
