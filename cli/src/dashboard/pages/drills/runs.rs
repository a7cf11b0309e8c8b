//! Renders running and finished drills. Deterministic, no I/O.

use maud::{Markup, html};
use mesh::{
    codes::GuardState,
    rules::drill::describe_drill,
    traffic::{
        count_total, success_percent,
        verdict::{FAILED, INCONCLUSIVE, RUNNING, SUCCEEDED},
    },
};
use proto::admin::v1::{Drill, DrillMeasurements, DrillRun, RegionProof};

use crate::{
    dashboard::{
        frame::is_standing_evacuation,
        page,
        widgets::health::{self, HealthState},
    },
    render::{
        format_failures, format_latency_ms, format_millis, format_success, format_thousands, format_utc, pluralize,
    },
};

const HISTORY_MAX: usize = 50;
const TIMELINE_MAX: usize = 8;
const GUARDS_MAX: usize = 20;

/// `run` is missing for an evacuation, and for a drill that another region or an older client runs.
pub(super) fn render_running(drill: &Drill, run: Option<&DrillRun>, own: &str, now_ms: i64) -> Markup {
    let content = html! {
        @if let Some(run) = run {
            @let planned = run.ends_at_ms.abs_diff(run.started_at_ms);
            @let elapsed = u64::try_from(now_ms - run.started_at_ms).unwrap_or(0).min(planned);
            p { b { (describe_run(run)) } " " span.weak { (format_millis(elapsed)) " of " (format_millis(planned)) } }
            progress max=(planned) value=(elapsed) aria-label="Elapsed time" {}
            @match &run.measurements {
                Some(measured) => (render_measurements(measured)),
                None => p.weak { "No measurements yet." },
            }
            @for event in &run.timeline[run.timeline.len().saturating_sub(TIMELINE_MAX)..] {
                p { span.weak { (format_utc(event.at_ms)) } " " (event.text) }
            }
            p { (render_report_link(&run.id, "Report so far")) }
        }
        @if is_standing_evacuation(drill) {
            p { "End it with " code { "isthmus evacuate --undo " (drill.region) } }
        } @else if drill.origin.is_empty() || drill.origin == own {
            form.fields method="post" action={ "drills/" (drill.id) "/end" } data-key="end" { button { "End " (drill.id) } }
        } @else {
            p { "Region " (drill.origin) " runs this drill and has its measurements." }
        }
    };
    page::render_section(&format!("Running: {}", drill.id), &content)
}

fn render_measurements(measured: &DrillMeasurements) -> Markup {
    let outcomes = measured.outcomes.as_ref();
    let moved = measured
        .moved_percent
        .map(|percent| ("Traffic moved", format_success(Some(percent))));
    let shift = measured.shift_ms.map(|ms| ("Time to shift", format_millis(ms)));
    let figures = moved.into_iter().chain(shift).chain([
        ("Requests", format_thousands(outcomes.map_or(0, count_total))),
        ("Success", format_success(outcomes.and_then(success_percent))),
        ("p99", format_latency_ms(measured.p99_ms)),
    ]);
    let failed = format_failures(outcomes);
    html! {
        (health::render_figures(&figures.collect::<Vec<_>>()))
        @if !failed.is_empty() { p { "Failed: " (failed) } }
        @for guard in measured.guards.iter().take(GUARDS_MAX) {
            @let state = match GuardState::from_code(&guard.state) {
                GuardState::Ok => HealthState::Healthy,
                GuardState::Breached => HealthState::Failing,
                _ => HealthState::NoData,
            };
            p { (state.render_with_text(&guard.state)) " " code { (guard.name) } " " (guard.text) }
        }
        (page::render_omitted(measured.guards.len(), GUARDS_MAX, "guard"))
        @for gap in &measured.missing { p.warning { (gap) } }
    }
}

fn describe_run(run: &DrillRun) -> String {
    run.spec.as_ref().map(describe_drill).unwrap_or_default()
}

fn render_report_link(id: &str, text: &str) -> Markup {
    html! { a href={ "drills/" (id) "/report" } { (text) } }
}

pub(super) fn render_proofs(proofs: &[RegionProof], now_ms: i64) -> Markup {
    html! {
        p.weak { "When a full evacuation of each region last succeeded in a drill that this region ran." }
        dl.figures {
            @for proof in proofs.iter().take(page::ROWS_MAX) {
                div { dt { (proof.region) } dd {
                    @if proof.proven_at_ms == 0 { (HealthState::NoData.render_with_text("never")) }
                    @else {
                        @let age_ms = now_ms.abs_diff(proof.proven_at_ms);
                        @let age = match age_ms / 86_400_000 { days @ 2.. => pluralize(days, "day"), _ => format_millis(age_ms) };
                        (render_report_link(&proof.drill, &format!("{age} ago")))
                    }
                } }
            }
        }
    }
}

pub(super) fn render_history(runs: &[DrillRun]) -> Markup {
    let finished: Vec<_> = runs.iter().filter(|run| run.outcome != RUNNING).collect();
    if finished.is_empty() {
        return html! { p.weak { "No finished drills." } };
    }
    html! {
        div.wide { table {
            thead { tr { @for title in ["Report", "Started (UTC)", "Lasted", "Drill", "By", "Verdict", "Why"] { th { (title) } } } }
            tbody {
                @for run in finished.iter().take(HISTORY_MAX) {
                    @let state = match run.outcome.as_str() {
                        SUCCEEDED => HealthState::Healthy,
                        FAILED => HealthState::Failing,
                        INCONCLUSIVE => HealthState::Degraded,
                        _ => HealthState::NoData,
                    };
                    tr data-key=(run.id) {
                        td { (render_report_link(&run.id, &run.id)) }
                        td { (format_utc(run.started_at_ms)) }
                        td { (format_millis(u64::try_from(run.ended_at_ms - run.started_at_ms).unwrap_or(0))) }
                        td { (describe_run(run)) }
                        td { @if run.schedule.is_empty() { (run.by) } @else { "schedule " (run.schedule) } }
                        td { (state.render_with_text(&run.outcome)) }
                        td { @if let Some(verdict) = &run.verdict { (verdict.text) } }
                    }
                }
            }
        } }
        (page::render_omitted(finished.len(), HISTORY_MAX, "drill"))
    }
}
