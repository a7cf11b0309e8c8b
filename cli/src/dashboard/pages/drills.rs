//! The drills page: a form that starts an evacuation drill, the running drills, and the registry's stored runs.

mod attached;
mod runs;

use std::sync::Arc;

use axum::{
    Form,
    extract::{Path, State},
    http::{StatusCode, header::CONTENT_SECURITY_POLICY},
    response::{Html, IntoResponse, Redirect, Response},
};
use maud::{Markup, html};
use mesh::runtime::clock;
use proto::admin::v1::{DrillGuards, DrillSpec, Evacuation, RunDrillRequest};
use serde::Deserialize;

use super::what_if::ScopeFields;
use crate::{
    args::{parse_duration, parse_percentage},
    cmd::failover::drill,
    dashboard::{
        DashboardState, DashboardStateExtractor,
        frame::{self, PageContext},
        page::{self, PageShell},
        widgets::chart::{TimeRangeQuery, TrafficHistory},
    },
    failure::{CliError, CliExitCode, CliResult},
    render::saturating_millis,
};

pub(in crate::dashboard) use self::attached::AttachedDrills;

/// A report is one file with inline styles. It may load nothing and run no script.
const REPORT_POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; img-src data:; frame-ancestors 'none'";

#[derive(Default, Deserialize)]
pub(super) struct DrillForm {
    #[serde(flatten)]
    scope: ScopeFields,
    percent: u32,
    minutes: u64,
    #[serde(default)]
    reason: String,
    #[serde(default)]
    force: bool,
    #[serde(default)]
    min_success: String,
    #[serde(default)]
    max_p99: String,
    #[serde(default)]
    no_guards: bool,
}

impl DrillForm {
    /// The values that the form shows before the user edits it.
    fn prefilled() -> Self {
        Self {
            percent: 100,
            minutes: 5,
            ..Self::default()
        }
    }

    fn build_request(&self) -> CliResult<RunDrillRequest> {
        let min_success = parse_optional_field("minimum success", &self.min_success, parse_percentage)?;
        let max_p99 = parse_optional_field("maximum p99", &self.max_p99, parse_duration)?;
        if self.no_guards && (min_success.is_some() || max_p99.is_some()) {
            return Err(CliError::usage("fill in guards or tick \"No guards\", not both"));
        }
        let spec = DrillSpec {
            evacuate: Some(Evacuation {
                // The registry rejects a drill without a region.
                scope: Some(self.scope.to_scope("")),
                steps: vec![self.percent],
                drain: false,
            }),
            for_seconds: self.minutes.saturating_mul(60),
            reason: self.reason.clone(),
            force: self.force,
            guards: Some(DrillGuards {
                min_success: min_success.unwrap_or(0.0),
                // Zero would mean no guard.
                max_p99_ms: max_p99.map_or(0, |limit| saturating_millis(limit).max(1)),
                disabled: self.no_guards,
            }),
            ..DrillSpec::default()
        };
        Ok(RunDrillRequest {
            spec: Some(spec),
            attached: true,
            dry_run: false,
        })
    }

    fn render(&self, context: &PageContext) -> Markup {
        html! {
            p.weak { "A drill sends the requests of some endpoints elsewhere, as if they had failed. It ends early when a service \
                violates its ServiceLevelObjective or a guard that you set here, and when you stop this dashboard." }
            form.fields method="post" action="drills" data-keep {
                (self.scope.render(&context.colors))
                label { "Percent" input name="percent" type="number" min="1" max="100" value=(self.percent) required; }
                label { "Minutes" input name="minutes" type="number" min="1" max="1440" value=(self.minutes) required; }
                label { "Minimum success, %" input name="min_success" size="8" placeholder="e.g. 99" value=(self.min_success); }
                label { "Maximum p99" input name="max_p99" size="10" placeholder="e.g. 300ms" value=(self.max_p99); }
                label { "Reason" input name="reason" value=(self.reason); }
                label { "No guards" input name="no_guards" type="checkbox" value="true" checked[self.no_guards]; }
                label { "Force" input name="force" type="checkbox" value="true"; }
                button { "Start" }
            }
        }
    }
}

/// Reads a field that may be left empty.
fn parse_optional_field<T>(name: &str, text: &str, read: fn(&str) -> Result<T, String>) -> CliResult<Option<T>> {
    let read = Some(text.trim()).filter(|text| !text.is_empty()).map(read).transpose();
    read.map_err(|error| CliError::usage(format!("{name}: {error}")))
}

pub(super) async fn render_page(context: PageContext, range: TimeRangeQuery) -> CliResult<Markup> {
    render_drills(context, DrillForm::prefilled(), range).await
}

pub(super) async fn handle_start_drill(State(state): DashboardStateExtractor, Form(form): Form<DrillForm>) -> Response {
    let started = async {
        let request = form.build_request()?;
        let run = state
            .region
            .with_client(|client| async move { drill::start_run(&client, request).await });
        state.drills.attach(run.await?).await;
        Ok(())
    };
    let started = started.await;
    redirect_or_show_error(state, form, started)
}

pub(super) async fn handle_end_drill(State(state): DashboardStateExtractor, Path(id): Path<String>) -> Response {
    let ended = state
        .region
        .with_client(|client| async move { drill::end_drill(&client, id).await })
        .await;
    redirect_or_show_error(state, DrillForm::prefilled(), ended)
}

pub(super) async fn serve_drill_report(State(state): DashboardStateExtractor, Path(id): Path<String>) -> Response {
    match state
        .region
        .with_client(|client| async move { drill::fetch_run(&client, &id).await })
        .await
    {
        Ok(run) => (
            [(CONTENT_SECURITY_POLICY, REPORT_POLICY)],
            Html(drill::html::render_report(&run)),
        )
            .into_response(),
        Err(failure) => {
            let code = match failure.exit {
                CliExitCode::NotFound => StatusCode::NOT_FOUND,
                _ => StatusCode::BAD_GATEWAY,
            };
            (code, page::render_plain_page("No report", &failure.to_string())).into_response()
        }
    }
}

/// Redirects to the drills page on success, or shows the form with the error.
fn redirect_or_show_error(state: Arc<DashboardState>, form: DrillForm, done: CliResult) -> Response {
    let Err(failure) = done else {
        return Redirect::to(&format!("{}drills", state.base)).into_response();
    };
    let shell = PageShell {
        notice: page::render_error(&failure),
        ..PageShell::new("drills")
    };
    frame::stream_page(state, shell, |context| {
        render_drills(context, form, TimeRangeQuery::default())
    })
}

async fn render_drills(context: PageContext, form: DrillForm, range: TimeRangeQuery) -> CliResult<Markup> {
    let history = async {
        match context.drills.is_empty() {
            true => None,
            false => TrafficHistory::fetch(&context.client, &range, "").await.ok(),
        }
    };
    // Ending a drill must work even if the runs or the traffic are unavailable.
    let (list, history) = tokio::join!(drill::fetch_runs(&context.client), history);
    let now_ms = clock::wall().0;
    let stored = list.as_ref().map_or(&[][..], |list| &list.runs);
    Ok(html! {
        h1 { "Drills" }
        @for drill in context.drills.iter().take(page::ROWS_MAX) {
            (runs::render_running(drill, stored.iter().find(|run| run.id == drill.id), context.region(), now_ms))
        }
        @if context.drills.is_empty() { p.weak { "No drills running." } }
        @if let Some(history) = history { (history.render_charts("drills", &context.colors)) }
        @match &list {
            Ok(list) => {
                (page::render_section("Start a drill", &form.render(&context)))
                (page::render_section("Last proven", &runs::render_proofs(&list.proofs, now_ms)))
                (page::render_section("History", &runs::render_history(&list.runs)))
            }
            Err(failure) => (page::render_unavailable("earlier drills or start one", failure)),
        }
    })
}
