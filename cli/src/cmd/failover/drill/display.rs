//! The live display of a running drill, on standard error: redrawn on a terminal, and a periodic line otherwise.

use std::{io::IsTerminal, time::Duration};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use mesh::{codes::GuardState, runtime::clock, traffic::count_total};
use proto::admin::v1 as pb;
use tokio::time::Instant;

use super::report::{describe_failures, describe_moved, describe_regions};
use crate::{
    failure::CliError,
    render::{format_duration, format_millis, format_thousands, join_items, print_stderr, sanitize_text},
};

const LINE_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum guards shown, since each service can have objectives.
const GUARDS_MAX: usize = 8;

pub(super) struct LiveDisplay {
    /// Set if standard error is a terminal.
    terminal: Option<ProgressBar>,
    printed: Instant,
}

impl LiveDisplay {
    pub(super) fn new() -> Self {
        let terminal = std::io::stderr().is_terminal().then(|| {
            let style = ProgressStyle::with_template("{msg}").unwrap_or_else(|_| ProgressStyle::default_spinner());
            ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr()).with_style(style)
        });
        Self {
            terminal,
            printed: clock::now(),
        }
    }

    pub(super) fn show_run(&mut self, run: &pb::DrillRun) {
        self.show(&list_figures(run, clock::wall().0));
    }

    /// Replaces the figures, so that stale ones are not taken for current.
    pub(super) fn show_outage(&mut self, length: Duration, error: &CliError) {
        let error = error.to_string();
        let cause = error.lines().next().unwrap_or_default();
        self.show(&[("no data", format!("for {}, retrying: {cause}", format_duration(length)))]);
    }

    fn show(&mut self, figures: &[(&str, String)]) {
        if let Some(terminal) = &self.terminal {
            let lines = figures.iter().map(|(label, value)| format!("  {label:<10} {value}"));
            terminal.set_message(sanitize_text(&join_items(lines, "\n")));
        } else if self.printed.elapsed() >= LINE_INTERVAL {
            let parts = figures.iter().map(|(label, value)| format!("{label} {value}"));
            print_stderr(&sanitize_text(&format!("  {}", join_items(parts, " | "))));
            self.printed = clock::now();
        }
    }
}

impl Drop for LiveDisplay {
    fn drop(&mut self) {
        if let Some(terminal) = &self.terminal {
            terminal.finish_and_clear();
        }
    }
}

fn list_figures(run: &pb::DrillRun, now_ms: i64) -> Vec<(&'static str, String)> {
    let left = match u64::try_from(run.ends_at_ms - now_ms) {
        Ok(left) if run.ended_at_ms == 0 => ("time left", format_millis(left.next_multiple_of(1_000))),
        _ => ("ended;", "waiting for the last measurements".to_owned()),
    };
    let mut figures = vec![left];
    let Some(measured) = &run.measurements else {
        figures.push(("requests", "not measured yet".to_owned()));
        return figures;
    };
    if run.spec.as_ref().is_some_and(|spec| spec.evacuate.is_some()) {
        figures.push(("moved", describe_moved(run, measured)));
    }
    let outcomes = measured.outcomes.unwrap_or_default();
    let finished = pb::RequestOutcomes { waiting: 0, ..outcomes };
    figures.extend([
        ("served by", describe_regions(run, measured)),
        ("requests", format_thousands(count_total(&outcomes))),
        ("failed", describe_failures(&finished)),
        ("waiting", format_thousands(outcomes.waiting)),
    ]);
    let mut guards: Vec<_> = measured.guards.iter().collect();
    guards.sort_by_key(|guard| (guard.state != GuardState::Breached, guard.state == GuardState::Ok));
    let shown = guards.iter().take(GUARDS_MAX);
    figures.extend(shown.map(|guard| ("guard", format!("{}: {}", guard.name, guard.state))));
    if guards.len() > GUARDS_MAX {
        figures.push(("guards", format!("{} more", guards.len() - GUARDS_MAX)));
    }
    if let Some(first) = measured.missing.first() {
        figures.push(("missing", first.clone()));
    }
    figures
}

#[cfg(test)]
mod tests {
    use super::{super::testing::build_failed_run, *};

    #[test]
    fn figures_show_failures_by_class_and_waiting_requests_apart() {
        let mut run = build_failed_run();
        run.ended_at_ms = 0;
        let figures = list_figures(&run, run.ends_at_ms - 42_000).into_iter();
        let lines: Vec<_> = figures.map(|(label, value)| format!("{label} {value}")).collect();
        let expected = [
            "time left 42s",
            "moved 80% (target 100%)",
            "served by us 80.0%, eu 20.0%",
            "requests 105",
            "failed 10 (errors 4, denied 6)",
            "waiting 5",
            "guard --min-success 99: breached",
            "missing the clients of ap",
        ];
        assert_eq!(lines, expected);
        let (label, value) = list_figures(&run, run.ends_at_ms + 1).remove(0);
        assert_eq!(format!("{label} {value}"), "ended; waiting for the last measurements");
    }
}
