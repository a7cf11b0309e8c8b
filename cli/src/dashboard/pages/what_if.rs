//! The what-if page: where traffic would go if some endpoints failed now.

use std::time::Duration;

use maud::{Markup, html};
use mesh::model::Zone;
use proto::admin::v1::{EndpointScope, PredictedLoad, Prediction, ServicePrediction, WhatIfRequest};
use serde::Deserialize;

use crate::{
    cmd::failover::what_if::{explain_skipped_prediction, list_distinct_problems, would_not_fail_over},
    connect::rpc,
    dashboard::{
        frame::PageContext,
        page,
        widgets::health::{self, HealthState, RegionColors, format_rate},
    },
    failure::{CliExitCode, CliResult},
    render::{join_items, non_empty_or, pluralize},
};

/// A prediction queries all nodes and peers.
pub(super) const REFRESH: Duration = Duration::from_secs(10);
/// Maximum services on this page and on the region's page.
const SERVICES_MAX: usize = 50;
const REGION_PAGE_SERVICES_MAX: usize = 10;

/// The form fields that select endpoints.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ScopeFields {
    region: String,
    cluster: String,
    zone: String,
    service: String,
}

impl ScopeFields {
    pub(super) fn to_scope(&self, default_region: &str) -> EndpointScope {
        EndpointScope {
            region: non_empty_or(self.region.trim(), default_region).to_owned(),
            cluster: self.cluster.trim().to_owned(),
            zone: Zone::normalize(self.zone.trim()),
            service: self.service.trim().to_owned(),
        }
    }

    pub(super) fn render(&self, colors: &RegionColors) -> Markup {
        html! {
            label { "Region" select name="region" {
                @for region in colors.regions() { option selected[region == self.region] { (region) } }
            } }
            label { "Cluster" input name="cluster" size="12" placeholder="all" value=(self.cluster); }
            label { "Zone" input name="zone" size="12" placeholder="all" value=(self.zone); }
            label { "Service" input name="service" placeholder="all, or name.namespace" value=(self.service); }
        }
    }
}

pub(super) async fn render_page(context: PageContext, query: ScopeFields) -> CliResult<Markup> {
    let prediction = render_prediction_section(&context, &query, SERVICES_MAX).await;
    Ok(html! {
        h1 { "What if it failed now?" }
        form.fields action="what-if" data-key="scope" data-keep {
            (query.render(&context.colors))
            button { "Predict" }
        }
        (prediction)
    })
}

/// A short prediction for the failure of this whole region.
pub(super) async fn render_region_takeover(context: &PageContext) -> Markup {
    render_prediction_section(context, &ScopeFields::default(), REGION_PAGE_SERVICES_MAX).await
}

async fn render_prediction_section(context: &PageContext, query: &ScopeFields, most: usize) -> Markup {
    let scope = query.to_scope(context.region());
    let parts = [
        ("", &scope.service),
        ("zone ", &scope.zone),
        ("cluster ", &scope.cluster),
        ("", &scope.region),
    ];
    let parts = parts.iter().filter(|(_, name)| !name.is_empty());
    let title = join_items(parts.map(|(kind, name)| format!("{kind}{name}")), " in ");
    let title = format!("If {title} failed now");
    if let Some(reason) = explain_skipped_prediction(&context.status).filter(|_| scope.service.is_empty()) {
        return page::render_section(&title, &html! { p.weak { (reason) } });
    }
    let request = WhatIfRequest {
        scope: Some(scope),
        percent: 0,
    };
    let client = &context.client;
    let content = match rpc!(client.what_if(request)).await {
        Ok(prediction) => render_prediction(&prediction, &context.colors, most),
        Err(failure) if failure.exit == CliExitCode::Failed => page::render_unavailable("a prediction", &failure),
        Err(failure) => page::render_error(&failure),
    };
    page::render_section(&title, &content)
}

/// A service without load is not proven by a prediction, so it has no data.
fn assess_service(service: &ServicePrediction) -> HealthState {
    match service.problems.first() {
        _ if would_not_fail_over(service) => HealthState::Failing,
        Some(_) => HealthState::Degraded,
        None if service.requests_per_second > 0.0 => HealthState::Healthy,
        None => HealthState::NoData,
    }
}

fn summarize_prediction(prediction: &Prediction) -> (HealthState, String) {
    let states = || prediction.services.iter().map(assess_service);
    let worst = states().max().unwrap_or_default();
    let services = pluralize(states().filter(|state| *state == worst).count() as u64, "service");
    match worst {
        HealthState::Failing => (worst, format!("{services} would fail")),
        HealthState::Degraded => (worst, format!("{services} would be at risk")),
        _ if !prediction.missing.is_empty() => (HealthState::NoData, "the prediction is incomplete".to_owned()),
        HealthState::Healthy => (
            worst,
            format!("the remaining endpoints could take over the load of {services}"),
        ),
        HealthState::NoData if prediction.services.is_empty() => (worst, "no service has endpoints there".to_owned()),
        HealthState::NoData => (worst, "no load is measured".to_owned()),
    }
}

fn render_prediction(prediction: &Prediction, colors: &RegionColors, most: usize) -> Markup {
    let (state, summary) = summarize_prediction(prediction);
    html! {
        p { (state.render_with_text(&summary)) }
        @for gap in &prediction.missing { p.warning { (gap) } }
        @if !prediction.services.is_empty() {
            div.wide { table {
                thead { tr {
                    th { "Service" } th.number { "Rate" } th.number { "Would move" }
                    th { "Would be served by" } th { "Load and capacity" } th { "Problems" }
                } }
                tbody {
                    @for service in prediction.services.iter().take(most) {
                        tr data-key=(service.service) {
                            td { (page::render_service_link(&service.service)) }
                            td.number { (format_rate(service.requests_per_second)) }
                            td.number { (format_rate(service.affected_requests_per_second)) }
                            td.shares { (health::render_shares(service.regions.iter().map(|load| (load.region.as_str(), load.percent)), colors)) }
                            td { @for load in service.regions.iter().filter(|load| !load.region.is_empty()) { div { (format_load(load)) } } }
                            td {
                                @for problem in list_distinct_problems(service) {
                                    @let state = if problem.blocks { HealthState::Failing } else { HealthState::Degraded };
                                    div { (state.render_with_text(&problem.cause)) " " (problem.text) }
                                }
                            }
                        }
                    }
                }
            } }
            (page::render_omitted(prediction.services.len(), most, "service"))
        }
    }
}

fn format_load(load: &PredictedLoad) -> String {
    let capacity = match load.capacity_rps {
        Some(capacity) => format!(" of {} ({})", format_rate(capacity), load.capacity_source),
        None => ", capacity unknown".to_owned(),
    };
    format!("{}: {}{capacity}", load.region, format_rate(load.requests_per_second))
}

#[cfg(test)]
mod tests {
    use proto::admin::v1::PredictedProblem;

    use super::*;

    #[test]
    fn prediction_is_healthy_only_with_load_and_without_gaps_or_problems() {
        let summarize = |rate: f64, blocks: &[bool], missing: &[&str]| {
            let problem = |blocks: &bool| PredictedProblem {
                blocks: *blocks,
                ..PredictedProblem::default()
            };
            let service = ServicePrediction {
                requests_per_second: rate,
                problems: blocks.iter().map(problem).collect(),
                ..ServicePrediction::default()
            };
            let prediction = Prediction {
                services: vec![service],
                missing: missing.iter().map(ToString::to_string).collect(),
                ..Prediction::default()
            };
            summarize_prediction(&prediction).0
        };
        assert_eq!(summarize(5.0, &[], &[]), HealthState::Healthy);
        assert_eq!(summarize(0.0, &[], &[]), HealthState::NoData);
        assert_eq!(summarize(5.0, &[], &["us did not respond"]), HealthState::NoData);
        assert_eq!(summarize(5.0, &[false], &[]), HealthState::Degraded);
        assert_eq!(
            summarize(5.0, &[false, true], &["us did not respond"]),
            HealthState::Failing
        );
    }
}
