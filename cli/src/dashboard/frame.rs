//! What all pages share: the shell is sent before any query, and the content follows below the banners of running
//! drills.

use std::{convert::Infallible, future::ready, sync::Arc};

use axum::{
    Extension,
    body::Body,
    extract::{Query, State},
    response::{Html, IntoResponse, Response},
    routing::{MethodRouter, get},
};
use futures_util::{StreamExt, stream};
use maud::{Markup, html};
use mesh::{codes::EVACUATION_KIND, runtime::clock};
use proto::admin::v1::{Drill, Status};
use serde::de::DeserializeOwned;

use super::{
    DashboardState,
    page::{self, PageShell},
    region::{DOCTOR_VALID_MS, DoctorRun},
    widgets::health::RegionColors,
};
use crate::{
    cmd::{failover::drill, monitor::status},
    connect::RegistryAdminClient,
    failure::CliResult,
    render::format_millis,
};

const BANNERS_MAX: usize = 10;

/// The connection and the data that every page has.
pub(super) struct PageContext {
    pub(super) state: Arc<DashboardState>,
    pub(super) client: RegistryAdminClient,
    pub(super) status: Status,
    pub(super) drills: Vec<Drill>,
    pub(super) colors: RegionColors,
}

impl PageContext {
    pub(super) fn region(&self) -> &str {
        &self.state.region.name
    }
}

/// The route of a page that depends only on its URL's query.
pub(super) fn route_page<Q, F>(shell: PageShell, render: fn(PageContext, Q) -> F) -> MethodRouter<Arc<DashboardState>>
where
    Q: DeserializeOwned + Send + 'static,
    F: Future<Output = CliResult<Markup>> + Send + 'static,
{
    get(move |State(state), Query(query)| ready(stream_page(state, shell, move |context| render(context, query))))
}

/// Responds with the shell at once, and then with the content or its error. The status is therefore always 200.
pub(super) fn stream_page<F>(
    state: Arc<DashboardState>,
    shell: PageShell,
    render: impl FnOnce(PageContext) -> F + Send + 'static,
) -> Response
where
    F: Future<Output = CliResult<Markup>> + Send + 'static,
{
    let (before, after) = shell.render(&state.base, &state.region.name);
    let refresh = shell.refresh.map(Extension);
    let live = async move {
        let at_ms = clock::wall().0;
        let shared = Arc::clone(&state);
        let content = state.region.with_client(|client| async move {
            let (status, drills) = tokio::try_join!(status::fetch_status(&client), drill::fetch_drills(&client))?;
            let banners = render_drill_banners(&drills.drills, &shared.region.name, at_ms);
            let context = PageContext {
                colors: RegionColors::new(&shared.region.name, &status.peers),
                state: shared,
                client,
                status,
                drills: drills.drills,
            };
            let content = Box::pin(render(context)).await?;
            Ok(html! { (banners) (content) })
        });
        let live = match content.await {
            Ok(content) => shell.render_snapshot(at_ms, &content),
            Err(failure) => page::render_error(&failure),
        };
        live.into_string() + &after
    };
    let parts = stream::once(ready(before)).chain(stream::once(live));
    (refresh, Html(Body::from_stream(parts.map(Ok::<_, Infallible>)))).into_response()
}

/// Whether this is an evacuation that holds until it is undone, and not a drill.
pub(super) fn is_standing_evacuation(drill: &Drill) -> bool {
    drill.kind == EVACUATION_KIND
}

fn render_drill_banners(drills: &[Drill], own: &str, now_ms: i64) -> Markup {
    html! {
        @for drill in drills.iter().take(BANNERS_MAX) {
            div.banner.drill data-key=(drill.id) {
                span.state { @if is_standing_evacuation(drill) { "◆ Evacuation" } @else { "◆ Drill" } }
                b {
                    // Older registries send no summary, and know only evacuations.
                    @if drill.summary.is_empty() { "evacuate " (drill.percent) " % of " (drill.region) } @else { (drill.summary) }
                }
                span.weak {
                    @if is_standing_evacuation(drill) { "until it is undone" }
                    @else {
                        // For another region's drill, only the end of the current lease is known.
                        @if drill.origin == own { "ends in " } @else { "lasts at least " }
                        (format_millis(u64::try_from(drill.ends_at_ms - now_ms).unwrap_or(0)))
                    }
                    @if !drill.origin.is_empty() { " · started in " (drill.origin) }
                    @if !drill.reason.is_empty() { " · " (drill.reason) }
                }
                a href="drills" { "Details" }
            }
        }
    }
}

/// A section that shows the age of a doctor run instead of that of the page.
pub(super) fn render_doctor_section(title: &str, run: Option<&DoctorRun>, content: &Markup) -> Markup {
    html! {
        div data-key=(title) data-at-ms=[run.map(|run| run.finished_at_ms)] data-stale-ms=[run.map(|_| DOCTOR_VALID_MS)] {
            (page::render_section(title, content))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn banner_describes_evacuations_and_drills_of_older_registries() {
        let old = Drill {
            region: "eu".into(),
            percent: 50,
            ends_at_ms: 30_000,
            ..Drill::default()
        };
        let standing = Drill {
            kind: "evacuation".into(),
            summary: "evacuate us".into(),
            ..Drill::default()
        };
        let shown = render_drill_banners(&[old, standing], "eu", 0).into_string();
        for part in [
            "evacuate 50 % of eu",
            "at least 30s",
            "Evacuation",
            "evacuate us",
            "until it is undone",
        ] {
            assert!(shown.contains(part), "{part} in {shown}");
        }
    }
}
