//! Formats measurements the same way for commands, reports and the dashboard. Deterministic, no I/O.

use std::time::{Duration, UNIX_EPOCH};

use proto::admin::v1::RequestOutcomes;

use super::{format_millis, format_named_counts, format_thousands};

/// A class of failed requests: its name, the heading of its column, and its count.
type FailureColumn = (&'static str, &'static str, fn(&RequestOutcomes) -> u64);

pub(crate) const FAILURE_COLUMNS: [FailureColumn; 6] = [
    ("errors", "ERRORS", |outcomes| outcomes.errors),
    ("denied", "DENIED", |outcomes| outcomes.denied),
    ("rate-limited", "RATE-LIMITED", |outcomes| outcomes.rate_limited),
    ("unavailable", "UNAVAILABLE", |outcomes| outcomes.unavailable),
    ("abandoned", "ABANDONED", |outcomes| outcomes.abandoned),
    ("waiting", "WAITING", |outcomes| outcomes.waiting),
];

/// Formats a success rate, or says that there is none.
pub(crate) fn format_success(percent: Option<f64>) -> String {
    percent.map_or_else(|| "no data".to_owned(), format_percent)
}

/// Formats a percentage, with more digits near 100% so that it is not rounded up to it.
pub(crate) fn format_percent(value: f64) -> String {
    match value {
        100.0.. => "100%".to_owned(),
        99.9.. => format!("{:.3}%", (value * 1e3).floor() / 1e3),
        99.0.. => format!("{value:.2}%"),
        _ => format!("{value:.1}%"),
    }
}

pub(crate) fn format_latency_ms(ms: Option<f64>) -> String {
    match ms {
        None => "-".to_owned(),
        Some(ms @ ..10.0) => format!("{ms:.1}ms"),
        Some(ms) => format_millis(ms.round() as u64),
    }
}

/// Formats the warning for a registry node that did not respond.
pub(crate) fn format_missing_node(node: &str) -> String {
    format!("registry node {node} did not respond: requests of its proxies are missing")
}

/// Formats one warning line for each registry node that did not respond.
pub(crate) fn format_missing_nodes(nodes: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let lines = nodes.into_iter().map(|node| format_missing_node(node.as_ref()));
    lines.map(|line| format!("! {line}\n")).collect()
}

/// Formats Unix milliseconds as UTC: `2026-12-22 17:31:02`.
pub(crate) fn format_utc(ms: i64) -> String {
    let at = UNIX_EPOCH + Duration::from_millis(u64::try_from(ms).unwrap_or(0));
    let text = humantime::format_rfc3339_seconds(at).to_string();
    text.replace('T', " ").trim_end_matches('Z').to_owned()
}

/// Formats the failed requests as `errors 40, waiting 3`.
pub(crate) fn format_failures(outcomes: Option<&RequestOutcomes>) -> String {
    let classes = FAILURE_COLUMNS.map(|(name, _, count)| (name, outcomes.map_or(0, count)));
    let classes = classes.into_iter().filter(|(_, count)| *count > 0);
    format_named_counts(classes.map(|(name, count)| (name, format_thousands(count))))
}
