//! `isthmus slo`: shows each ServiceLevelObjective's status and how long its error budget will last.

mod detail;

use std::time::Duration;

use mesh::traffic::budget::{BudgetStatus, BudgetWindow, BurnSeverity};
use proto::admin::v1::{ListObjectivesRequest, Objective};
use serde::Serialize;

use crate::{
    cmd::CommandContext,
    connect::{RegistryAdminClient, rpc},
    failure::CliResult,
    render::{TextTable, format_millis, format_missing_nodes, format_success, suggest_next},
};

/// The output of `isthmus slo`.
#[derive(Debug, Serialize)]
pub(crate) struct SloReport {
    region: String,
    pub(crate) objectives: Vec<SloRow>,
    /// Registry nodes that did not respond, so their proxies' requests are not counted.
    unanswered: Vec<String>,
}

/// One SLO target and its error budget status.
#[derive(Debug, Serialize)]
pub(crate) struct SloRow {
    #[serde(flatten)]
    objective: Objective,
    /// Remaining error budget; negative if overspent.
    budget_left_percent: f64,
    /// Burn rate. At 1, the budget lasts exactly the SLO window.
    burn: f64,
    /// Status text, shared by all commands that show it.
    pub(crate) state: String,
    #[serde(skip)]
    budget: BudgetStatus,
}

impl From<Objective> for SloRow {
    fn from(objective: Objective) -> Self {
        let spans: Vec<_> = objective.spans.iter().map(BudgetWindow::from).collect();
        let known = Duration::from_millis(objective.known_ms);
        let budget = BudgetStatus::evaluate(objective.percent / 100.0, &spans, known);
        Self {
            budget_left_percent: budget.left * 100.0,
            burn: budget.burn,
            state: match spans.iter().any(|span| span.requests > 0) {
                true => format_budget_status(&budget, Duration::from_secs(86_400) * objective.days),
                false => "no requests".to_owned(),
            },
            budget,
            objective,
        }
    }
}

pub(crate) async fn run(context: &CommandContext, service: Option<&str>) -> CliResult {
    let client = context.connect_client().await?;
    let objectives = fetch_slo_report(&client).await?;
    let Some(service) = service else {
        return context.print_output(&objectives, render_slo_report);
    };
    let report = detail::fetch_service_report(&client, objectives, service).await?;
    context.print_output(&report, |report| {
        suggest_next(detail::render_service_report(report), &format!("top {service}"))
    })
}

pub(crate) async fn fetch_slo_report(client: &RegistryAdminClient) -> CliResult<SloReport> {
    let list = rpc!(client.list_objectives(ListObjectivesRequest { whole_region: true })).await?;
    Ok(SloReport {
        region: list.position.unwrap_or_default().region,
        objectives: list.objectives.into_iter().map(SloRow::from).collect(),
        unanswered: list.unanswered,
    })
}

/// Formats an objective's target: `99.9% succeed` or `99% within 300ms`.
fn format_slo_target(objective: &Objective) -> String {
    // Round off floating-point noise.
    let part = (objective.percent * 1e4).round() / 1e4;
    match objective.limit_ms {
        0 => format!("{part}% succeed"),
        limit => format!("{part}% within {}", format_millis(limit)),
    }
}

/// Formats the budget status. `window` is the length of the SLO window.
fn format_budget_status(budget: &BudgetStatus, window: Duration) -> String {
    match budget.pace {
        BurnSeverity::Steady => "kept".to_owned(),
        BurnSeverity::Unsure => "not enough data".to_owned(),
        BurnSeverity::Slow | BurnSeverity::Fast if budget.left <= 0.0 => "missed".to_owned(),
        BurnSeverity::Slow | BurnSeverity::Fast => match budget.time_to_exhaustion(window) {
            Some(ends) => format!("exhausted in {}", format_millis(ends.as_millis() as u64)),
            None => "running out".to_owned(),
        },
    }
}

impl SloRow {
    pub(crate) fn service(&self) -> &str {
        &self.objective.service
    }

    /// If the error budget burns too fast, returns whether the alert is urgent, and its message.
    pub(crate) fn burn_alert(&self) -> Option<(bool, String)> {
        let urgent = match self.budget.pace {
            BurnSeverity::Steady | BurnSeverity::Unsure => return None,
            BurnSeverity::Slow => false,
            BurnSeverity::Fast => true,
        };
        let (service, target, state) = (self.service(), format_slo_target(&self.objective), &self.state);
        let text = if self.budget.left <= 0.0 {
            let days = self.objective.days;
            format!("{service} missed its objective: {target} over {days} days")
        } else {
            let burn = self.budget.burn;
            format!("{service} uses its error budget {burn:.1} times as fast as allowed ({target}); {state}")
        };
        Some((urgent, text))
    }

    /// The `isthmus slo` command line that shows this SLO in detail.
    pub(crate) fn detail_command(&self) -> String {
        format!("isthmus slo {}", self.service())
    }
}

pub(crate) fn build_slo_table(rows: &[SloRow]) -> TextTable {
    let mut table = TextTable::new("OBJECTIVE | SERVICE | TARGET | LAST HOUR | BUDGET LEFT | BURN RATE | STATE");
    for row in rows {
        let hour = row.objective.spans.iter().find(|span| span.over_ms == 3_600_000);
        let hour = hour.filter(|span| span.requests > 0);
        let kept = |requests: u64, missed: u64| (1.0 - missed as f64 / requests as f64) * 100.0;
        table.add_row(&[
            &row.objective.name,
            &row.objective.service,
            &format_slo_target(&row.objective),
            &format_success(hour.map(|span| kept(span.requests, span.missed))),
            &match row.objective.spans.last() {
                Some(whole) if whole.requests > 0 => format!("{:.0}%", row.budget_left_percent),
                _ => String::new(),
            },
            &format!("{:.1}x", row.burn),
            &row.state,
        ]);
    }
    table
}

fn render_slo_report(objectives: &SloReport) -> String {
    let none = "no objectives; write one: docs/guides/objectives.md shows how";
    let mut text = build_slo_table(&objectives.objectives).render_or(none);
    for row in &objectives.objectives {
        if let Some((_, trouble)) = row.burn_alert() {
            text += &format!("\n! {trouble}\n  next: {}\n", row.detail_command());
        }
    }
    suggest_next(text + "\n" + &format_missing_nodes(&objectives.unanswered), "top")
}

#[cfg(test)]
mod tests {
    use proto::admin::v1;

    use super::*;

    fn build_slo_row(limit_ms: u64, missed: u64) -> SloRow {
        let spans = [300, 1_800, 3_600, 21_600, 259_200, 2_592_000].map(|seconds: u64| v1::Span {
            over_ms: seconds * 1_000,
            requests: seconds * 10,
            missed: missed.min(seconds * 10),
        });
        SloRow::from(Objective {
            name: "shop/pay".into(),
            service: "pay.shop".into(),
            percent: 99.9,
            limit_ms,
            days: 30,
            known_ms: u64::MAX,
            spans: spans.into(),
        })
    }

    #[test]
    fn slo_shows_remaining_budget_and_time_to_exhaustion() {
        let text = render_slo_report(&SloReport {
            region: "eu".into(),
            objectives: vec![build_slo_row(0, 2_592), build_slo_row(300, 0)],
            unanswered: Vec::new(),
        });
        let lines: Vec<_> = text.lines().collect();
        for part in ["shop/pay", "99.9% succeed", "92.8%", "90%", "72.0x", "8h"] {
            assert!(lines[1].contains(part), "{part} in {}", lines[1]);
        }
        assert!(
            lines[2].contains("99.9% within 300ms") && lines[2].contains("100%"),
            "{}",
            lines[2]
        );
        assert!(
            text.contains("! pay.shop uses its error budget 72.0 times as fast"),
            "{text}"
        );
        assert_eq!(text.matches('!').count(), 1);
    }

    #[test]
    fn idle_objective_keeps_its_json_state() {
        let mut objective = build_slo_row(0, 0).objective;
        objective.spans.iter_mut().for_each(|span| span.requests = 0);
        assert_eq!(
            serde_json::to_value(SloRow::from(objective)).unwrap()["state"],
            "no requests"
        );
    }
}
