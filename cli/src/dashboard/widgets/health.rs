//! Renders the registry's assessment of services: states, problems and shares by region. It makes no assessment of its
//! own. Deterministic, no I/O.

use std::collections::BTreeMap;

use maud::{Markup, html};
use mesh::health::state;
use proto::admin::v1::{Event, HealthProblem, Peer, ServiceHealth, ServiceHealthList};

use crate::{
    dashboard::page,
    render::{
        format_failures, format_latency_ms, format_millis, format_missing_node, format_percent, format_serving_region,
        format_success, format_thousands, join_items,
    },
};

/// The number of `--region-N` colors in the style sheet.
const REGION_COLORS: usize = 6;
/// Maximum regions named in one table cell.
const SHARES_MAX: usize = 3;
const SHARE_BAR_WIDTH: f64 = 80.0;
/// A node that has not heard from the leader for longer may not know the current endpoints.
const CATALOG_AGE_MS_MAX: u64 = 10_000;
/// The kinds of events with which a problem begins, and those with which it ends.
const PROBLEM_EVENTS: [&str; 5] = ["failover", "spill", "ejection", "failing", "degraded"];
const END_EVENTS: [&str; 4] = ["failback", "recovered", "removed", "removed-failing"];

/// Ordered from best known to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum HealthState {
    #[default]
    NoData,
    Healthy,
    Degraded,
    Failing,
}

impl HealthState {
    /// A state that this release does not know counts as no data.
    pub(crate) fn of_service(service: &ServiceHealth) -> Self {
        let known = [Self::Healthy, Self::Degraded, Self::Failing];
        known
            .into_iter()
            .find(|state| state.class() == service.state)
            .unwrap_or_default()
    }

    pub(crate) fn of_problem(problem: &HealthProblem) -> Self {
        if problem.affects_clients {
            Self::Failing
        } else {
            Self::Degraded
        }
    }

    /// The state of the requests that one region's endpoints of a service serve.
    pub(crate) fn of_endpoints(service: &ServiceHealth, region: &str) -> Self {
        let problems = service.problems.iter();
        let problems = problems.filter(|problem| problem.region == region || problem.region.is_empty());
        let otherwise = match region {
            "" => Self::Failing,
            _ => Self::of_service(service).min(Self::Healthy),
        };
        problems.map(Self::of_problem).fold(otherwise, Self::max)
    }

    pub(crate) fn is_problem(self) -> bool {
        self >= Self::Degraded
    }

    /// The CSS class, which is also the registry's word for the state.
    pub(crate) fn class(self) -> &'static str {
        match self {
            Self::NoData => state::NO_DATA,
            Self::Healthy => state::HEALTHY,
            Self::Degraded => state::DEGRADED,
            Self::Failing => state::FAILING,
        }
    }

    pub(crate) fn label(self) -> &'static str {
        if self == Self::NoData { "no data" } else { self.class() }
    }

    pub(crate) fn symbol(self) -> &'static str {
        match self {
            Self::NoData => "○",
            Self::Healthy => "✓",
            Self::Degraded => "▲",
            Self::Failing => "✕",
        }
    }

    pub(crate) fn render_with_text(self, text: &str) -> Markup {
        html! { span class={ "state " (self.class()) } { (self.symbol()) " " (text) } }
    }

    pub(crate) fn render(self) -> Markup {
        self.render_with_text(self.label())
    }
}

/// Gives each region the same color on all pages.
pub(crate) struct RegionColors(Vec<String>);

impl RegionColors {
    pub(crate) fn new(own: &str, peers: &[Peer]) -> Self {
        let peers = peers.iter().map(|peer| peer.region.clone());
        Self([own.to_owned()].into_iter().chain(peers).collect())
    }

    /// This region, then its peers.
    pub(crate) fn regions(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }

    /// The name of a CSS class and of a CSS variable.
    pub(crate) fn color(&self, region: &str) -> String {
        match self.regions().position(|known| known == region) {
            Some(at) => format!("region-{}", at % REGION_COLORS),
            None if region.is_empty() => HealthState::Failing.class().to_owned(),
            None => HealthState::NoData.class().to_owned(),
        }
    }
}

pub(crate) fn format_rate(per_second: f64) -> String {
    match per_second {
        100.0.. => format!("{}/s", format_thousands(per_second.round() as u64)),
        _ => format!("{per_second:.1}/s"),
    }
}

/// Renders a few labeled figures in a row.
pub(crate) fn render_figures(figures: &[(&str, String)]) -> Markup {
    html! { dl.figures { @for (label, value) in figures { div { dt { (label) } dd { (value) } } } } }
}

/// Renders regions' percentages as a bar and as text.
pub(crate) fn render_shares<'a>(shares: impl Iterator<Item = (&'a str, f64)>, colors: &RegionColors) -> Markup {
    let shares: Vec<_> = shares.filter(|(_, percent)| *percent > 0.0).collect();
    let bars = shares.iter().scan(0.0, |end, (region, percent)| {
        let width = percent / 100.0 * SHARE_BAR_WIDTH;
        *end += width;
        Some((colors.color(region), *end - width, width))
    });
    let texts = shares.iter().take(SHARES_MAX);
    let texts =
        texts.map(|(region, percent)| format!("{} {}", format_serving_region(region), format_percent(*percent)));
    html! {
        @if !shares.is_empty() {
            svg width=(SHARE_BAR_WIDTH) height="10" aria-hidden="true" {
                @for (color, x, width) in bars { rect class=(color) x=(format!("{x:.1}")) width=(format!("{width:.1}")) height="10" {} }
            }
            (join_items(texts, ", ")) @if shares.len() > SHARES_MAX { ", …" }
        }
    }
}

/// Why an assessment may have missed a problem.
pub(crate) fn list_data_gaps(health: &ServiceHealthList) -> Vec<String> {
    let age_ms = health.position.as_ref().map_or(0, |position| position.age_ms);
    let outdated = (age_ms > CATALOG_AGE_MS_MAX).then(|| {
        format!(
            "this registry node last heard from the leader {} ago: endpoints may have changed",
            format_millis(age_ms)
        )
    });
    let missing = health.unanswered.iter().map(|node| format_missing_node(node));
    missing.chain(outdated).collect()
}

/// Says what a problem means for clients. It claims only what requests show.
fn describe_impact(service: &ServiceHealth, problem: &HealthProblem) -> &'static str {
    match service.success_percent {
        _ if problem.affects_clients => "Clients are affected",
        Some(percent) if percent > 0.0 => "Clients are served",
        Some(_) => "No request has succeeded",
        None => "It gets no requests",
    }
}

/// Lists at most `most` problems, those that affect clients first. `events` are oldest first.
pub(crate) fn render_problems(services: &[ServiceHealth], events: &[Event], now_ms: i64, most: usize) -> Markup {
    let problems = services.iter();
    let problems = problems.flat_map(|service| service.problems.iter().map(move |problem| (service, problem)));
    let mut problems: Vec<_> = problems.collect();
    problems.sort_by_key(|(_, problem)| !problem.affects_clients);
    let mut began = BTreeMap::new();
    for event in events {
        if PROBLEM_EVENTS.contains(&event.kind.as_str()) {
            began.insert(&event.name, event);
        } else if END_EVENTS.contains(&event.kind.as_str()) {
            began.remove(&event.name);
        }
    }
    html! {
        ul.problems {
            @for (service, problem) in problems.iter().take(most) {
                @let state = HealthState::of_problem(problem);
                li class=(state.class()) data-key={ (service.service) " " (problem.region) " " (problem.cause) } {
                    (page::render_service_link(&service.service))
                    @if !problem.region.is_empty() { " in " b { (problem.region) } }
                    " " span.tag { (state.symbol()) " " (problem.cause) }
                    p { (problem.text) }
                    span.weak {
                        (describe_impact(service, problem))
                        @if let Some(event) = began.get(&service.service) {
                            " · " (event.kind) " " (format_millis(now_ms.abs_diff(event.at_ms))) " ago"
                        }
                    }
                }
            }
        }
        (page::render_omitted(problems.len(), most, "problem"))
    }
}

pub(crate) fn render_service_table<'a>(
    services: impl Iterator<Item = &'a ServiceHealth>,
    colors: &RegionColors,
) -> Markup {
    html! {
        div.wide { table {
            thead { tr {
                th { "Service" } th { "State" }
                @for title in ["Rate", "Success", "p50", "p99"] { th.number { (title) } }
                th { "Served by" } th { "Failed" }
            } }
            tbody {
                @for service in services {
                    tr data-key=(service.service) {
                        td { (page::render_service_link(&service.service)) }
                        td {
                            (HealthState::of_service(service).render())
                            @if let Some(problem) = service.problems.first() { " " span.weak { (problem.cause) } }
                        }
                        td.number { (format_rate(service.requests_per_second)) }
                        td.number { (format_success(service.success_percent)) }
                        td.number { (format_latency_ms(service.p50_ms)) }
                        td.number { (format_latency_ms(service.p99_ms)) }
                        td.shares { (render_shares(service.regions.iter().map(|one| (one.region.as_str(), one.percent)), colors)) }
                        td { (format_failures(service.outcomes.as_ref())) }
                    }
                }
            }
        } }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A service that has a problem in `eu` if its state says so.
    pub(in crate::dashboard) fn build_service_health(name: &str, state: HealthState) -> ServiceHealth {
        let problem = HealthProblem {
            region: "eu".into(),
            cause: "hanging".into(),
            text: "12 requests wait in eu".into(),
            affects_clients: state == HealthState::Failing,
            ..HealthProblem::default()
        };
        ServiceHealth {
            service: name.into(),
            state: state.class().into(),
            problems: state.is_problem().then_some(problem).into_iter().collect(),
            ..ServiceHealth::default()
        }
    }

    #[test]
    fn service_without_data_or_with_unknown_state_is_not_healthy() {
        let idle = build_service_health("pay.shop", HealthState::NoData);
        let newer = ServiceHealth {
            state: "new-state".into(),
            ..idle.clone()
        };
        let shown = render_service_table([idle, newer].iter(), &RegionColors::new("eu", &[])).into_string();
        assert_eq!(shown.matches("○ no data").count(), 2, "{shown}");
        assert!(!shown.contains("healthy") && !shown.contains("100%"), "{shown}");
    }

    #[test]
    fn problem_names_service_region_cause_and_start_and_list_is_bounded() {
        let services = [
            build_service_health("cart.shop", HealthState::Degraded),
            build_service_health("pay.shop", HealthState::Failing),
        ];
        let event = Event {
            kind: "failing".into(),
            name: "pay.shop".into(),
            ..Event::default()
        };
        let shown = render_problems(&services, &[event], 40_000, 1).into_string();
        for part in [
            "pay.shop</a> in <b>eu",
            "✕ hanging",
            "failing 40s ago",
            "and 1 more problem",
        ] {
            assert!(shown.contains(part), "{part} in {shown}");
        }
    }

    #[test]
    fn clients_are_served_only_if_requests_succeed() {
        for (success_percent, expected) in [(None, "It gets no requests"), (Some(100.0), "Clients are served")] {
            let service = ServiceHealth {
                success_percent,
                ..build_service_health("pay.shop", HealthState::Degraded)
            };
            let shown = render_problems(&[service], &[], 0, 1).into_string();
            assert!(shown.contains(expected), "{shown}");
        }
    }
}
