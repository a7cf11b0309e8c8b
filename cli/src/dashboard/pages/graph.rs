//! The service graph's page: who calls whom, as SVG, colored by health.

mod layout;
mod model;

use std::time::Duration;

use maud::{Markup, html};
use proto::admin::v1::ReadOptions;
use serde::Deserialize;

use self::{
    layout::{GraphLayout, NODE_HEIGHT, NODE_WIDTH, Point},
    model::{GraphNode, ServiceGraph},
};
use crate::{
    cmd::monitor::{
        health::fetch_health,
        top::gather::{build_traffic_request, fetch_traffic},
    },
    connect::rpc,
    dashboard::{
        frame::PageContext,
        page,
        widgets::{
            health::{HealthState, format_rate},
            map::{FLOW_WINDOW, TrafficFlow},
        },
    },
    failure::CliResult,
    render::{format_missing_node, format_success, format_thousands},
};

/// The graph needs the counts of every caller and service, and proxies report no more often.
pub(super) const REFRESH: Duration = Duration::from_secs(5);
/// The characters that fit into a node.
const LABEL_CHARS_MAX: usize = 20;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct GraphQuery {
    /// A service, a namespace, or a client's `namespace/account`.
    focus: String,
}

pub(super) async fn render_page(context: PageContext, query: GraphQuery) -> CliResult<Markup> {
    let (client, focus) = (&context.client, query.focus.trim());
    let (health, traffic, accounts) = tokio::join!(
        fetch_health(client, ""),
        fetch_traffic(client, build_traffic_request(FLOW_WINDOW, "")),
        rpc!(client.list_accounts(ReadOptions { local: true })),
    );
    // Without the accounts, each one is taken to serve only the service of its own name.
    let (traffic, accounts) = (traffic?, accounts.unwrap_or_default().accounts);
    let services = health.as_ref().map_or(&[][..], |health| &health.services);
    let whole = ServiceGraph::build(services, &traffic, &accounts);
    let shown = whole.select(focus);
    let content = html! {
        @if let Err(failure) = &health { (page::render_unavailable("the health of services", failure)) }
        @for node in &traffic.unanswered { p.warning { (format_missing_node(node)) } }
        p.weak {
            (shown.nodes.len()) " of " (format_thousands(whole.nodes.len() as u64)) " services and clients shown"
            @if focus.is_empty() && shown.nodes.len() < whole.nodes.len() { ": those with problems, the busiest, and their neighbors" }
            @for state in [HealthState::Failing, HealthState::Degraded, HealthState::Healthy, HealthState::NoData] { " · " (state.render()) }
        }
        @if !shown.nodes.is_empty() { div.canvas data-key="canvas" { (render_graph(&shown, focus)) } }
        @else if !focus.is_empty() { p { "No service or namespace is named " (focus) "." } }
    };
    Ok(html! {
        h1 { "Service graph" }
        form.fields action="graph" data-key="focus" data-keep {
            label { "Service or namespace" input name="focus" type="search" placeholder="pay.shop, or shop" value=(focus); }
            button { "Focus" }
            @if !focus.is_empty() { a href="graph" { "Clear" } }
        }
        (page::render_section("Callers and services", &content))
    })
}

fn render_graph(graph: &ServiceGraph, focus: &str) -> Markup {
    let ends: Vec<_> = graph.edges.keys().copied().collect();
    let layout = GraphLayout::new(graph.nodes.len(), &ends);
    let busiest = graph.edges.values().map(|flow| flow.rate).fold(1.0, f64::max);
    // Many edges are drawn thinner, so that each can still be followed.
    let width_max = (120.0 / ends.len().max(1) as f64).clamp(1.5, 5.5);
    html! {
        svg.graph width=(layout.width) height=(layout.height) role="group" aria-label="Service graph" {
            @for (((from, to), flow), route) in graph.edges.iter().zip(&layout.routes) {
                (render_edge(&format!("{} → {}", graph.nodes[*from].name, graph.nodes[*to].name), flow, route, width_max * (0.3 + 0.7 * (flow.rate / busiest).sqrt())))
            }
            @for (node, at) in graph.nodes.iter().zip(&layout.nodes) { (render_node(node, *at, focus)) }
        }
    }
}

fn render_edge(name: &str, flow: &TrafficFlow, route: &[Point], width: f64) -> Markup {
    let [(x, y), .., (tip_x, tip_y)] = *route else {
        return html! {};
    };
    let mut path = format!("M{x} {y}");
    for pair in route.windows(2) {
        let ((x, y), (next_x, next_y)) = (pair[0], pair[1]);
        let bend = (x + next_x) / 2;
        path += &match y == next_y {
            true => format!("H{next_x}"),
            false => format!("C{bend} {y} {bend} {next_y} {next_x} {next_y}"),
        };
    }
    // A call that closes a cycle points to the left.
    let back = if tip_x > x { -9 } else { 9 };
    html! {
        g class={ "flow " (flow.state.class()) } data-key=(name) {
            title { (name) ": " (flow.describe()) }
            path.line d=(path) stroke-width=(format!("{width:.1}")) {}
            path.arrow d={ "M" (tip_x) " " (tip_y) "l" (back) " -5v10z" } {}
        }
    }
}

fn render_node(node: &GraphNode, (x, y): Point, focus: &str) -> Markup {
    let service = node.health.as_ref();
    let mut label: String = node.name.chars().take(LABEL_CHARS_MAX).collect();
    if label.len() < node.name.len() {
        label.push('…');
    }
    let detail = match service {
        Some(service) if service.success_percent.is_some() => {
            format!(
                "{} · {}",
                format_rate(service.requests_per_second),
                format_success(service.success_percent)
            )
        }
        _ if node.is_service => "no data".to_owned(),
        _ => "client".to_owned(),
    };
    let problem = service.and_then(|service| service.problems.first());
    let focus_url = page::build_url("graph", &[("focus", &node.name)]);
    let url = if node.is_service {
        format!("service/{}", node.name)
    } else {
        focus_url.clone()
    };
    html! {
        g data-key=(node.name) transform={ "translate(" (x) " " (y) ")" } {
            a href=(url) class={ (node.state().class()) @if node.matches(focus) { " focused" } } {
                title { (node.name) @if let Some(problem) = problem { ": " (problem.text) } }
                rect.box width=(NODE_WIDTH) height=(NODE_HEIGHT) rx=(if node.is_service { 7 } else { 18 }) {}
                text.name x="12" y="19" { (label) }
                text x="12" y="36" { (detail) }
                @if node.is_service {
                    text.state x="12" y="52" {
                        (node.state().symbol()) " "
                        @match problem {
                            Some(problem) => { (problem.cause) @if !problem.region.is_empty() { " in " (problem.region) } }
                            None => (node.state().label()),
                        }
                    }
                }
            }
            a href=(focus_url) aria-label={ "Focus on " (node.name) } {
                title { "Focus on " (node.name) }
                text x=(NODE_WIDTH - 10) y="36" text-anchor="end" { "focus" }
            }
        }
    }
}
