//! The dashboard's routes, and the small pages that show the same data as a command.

pub(super) mod drills;
mod graph;
mod now;
mod service;
mod service_list;
mod what_if;

use std::{sync::Arc, time::Duration};

use axum::{
    Router,
    extract::{Path, State},
    response::Response,
    routing::get,
};
use maud::{Markup, html};
use mesh::runtime::clock;

use super::{
    DashboardState, DashboardStateExtractor, assets,
    frame::{self, PageContext, route_page},
    page::{self, PageShell},
    region::DoctorRun,
};
use crate::{
    cmd::{
        catalog::{peer, tenants},
        monitor::{
            status::{build_gateway_table, build_node_table, build_subscriber_table},
            tap,
        },
    },
    render::{TextTable, format_millis, format_utc, pluralize},
};

/// This page does not refresh: a finished request cannot change, and each lookup queries every proxy.
async fn serve_request_page(State(state): DashboardStateExtractor, Path(id): Path<String>) -> Response {
    let shell = PageShell {
        refresh: None,
        ..PageShell::new(&id)
    };
    frame::stream_page(state, shell, |context| async move {
        let trace = tap::find_trace(&context.client, id.clone()).await?;
        Ok(html! {
            h1 { "Request " (id) }
            (page::render_section("Hops", &html! {
                (page::render_table(&tap::build_request_table(trace.hops.iter()), "None."))
                @for region in &trace.silent { p.warning { (tap::format_unresponsive_region(region, &id)) } }
                @if let Some(hop) = trace.hops.iter().find(|hop| !hop.trace_id.is_empty()) { p { "Trace id: " code { (hop.trace_id) } } }
            }))
        })
    })
}

async fn serve_region_page(State(state): DashboardStateExtractor) -> Response {
    let shell = PageShell::with_refresh("region", Duration::from_secs(5));
    frame::stream_page(state, shell, |context| async move { Ok(render_region(&context).await) })
}

async fn render_region(context: &PageContext) -> Markup {
    let takeover = what_if::render_region_takeover(context).await;
    let status = &context.status;
    html! {
        h1 { "Region " (context.region()) }
        @for warning in status.warnings.iter().take(page::ROWS_MAX) { p.warning { (warning) } }
        (takeover)
        (page::render_table_section("Registry nodes", &build_node_table(status), "None."))
        (page::render_table_section("Peers", &peer::build_peer_table(&status.peers), "None; `isthmus peer token` invites one."))
        (page::render_table_section("Gateways", &build_gateway_table(status), "None; other regions cannot send requests here."))
        (page::render_table_section("Subscribers of this node", &build_subscriber_table(status), "None."))
    }
}

async fn serve_tenants_page(State(state): DashboardStateExtractor) -> Response {
    frame::stream_page(state, PageShell::new("tenants"), |context| async move {
        let table = tenants::build_tenant_table(&tenants::fetch_tenants(&context.client).await?);
        Ok(html! {
            h1 { "Tenants" }
            (page::render_table_section("Usage and limits", &table, "None; `isthmus tenants set` adds one."))
        })
    })
}

async fn serve_certificates_page(State(state): DashboardStateExtractor) -> Response {
    frame::stream_page(state, PageShell::new("certificates"), |context| async move {
        Ok(render_certificates(
            context.state.region.current_doctor_run().as_deref(),
        ))
    })
}

/// Lists certificates, soonest to expire first.
fn render_certificates(doctor: Option<&DoctorRun>) -> Markup {
    let mut table = TextTable::new("EXPIRES IN | EXPIRES (UTC) | USE | SUBJECT | NODE | IF IT EXPIRES");
    let mut all: Vec<_> = doctor.iter().flat_map(|run| &run.results.certificates).collect();
    all.sort_by_key(|(node, certificate)| (certificate.not_after_ms, *node));
    let now = clock::wall().0;
    for (node, certificate) in all {
        let left = u64::try_from(certificate.not_after_ms.saturating_sub(now)).unwrap_or(0);
        let loss = match certificate.r#use.as_str() {
            "node" => "this registry node becomes unreachable",
            "workload" => "calls fail; this is the earliest expiry if the registry stops now",
            "authority" => "all proxies, gateways and nodes of this region lose connectivity",
            _ => "no calls to or from this trust domain",
        };
        let left = match left / 86_400_000 {
            days @ 3.. => pluralize(days, "day"),
            _ => format_millis(left),
        };
        let ends = format_utc(certificate.not_after_ms);
        table.add_row(&[&left, &ends, &certificate.r#use, &certificate.subject, node, &loss]);
    }
    let none = doctor.map_or("Checking …", |_| "No node responded.");
    html! {
        h1 { "Certificates" }
        p.weak { "Nodes, proxies and gateways renew automatically. A CA and its trust anchor do not: \
            start with `isthmus ca status`." }
        (frame::render_doctor_section("Next to expire", doctor, &page::render_table(&table, none)))
    }
}

pub(super) fn build_routes(state: Arc<DashboardState>) -> Router {
    let graph_shell = PageShell::with_refresh("graph", graph::REFRESH);
    let what_if_shell = PageShell::with_refresh("what-if", what_if::REFRESH);
    let services = route_page(PageShell::new("services"), service_list::render_page);
    let drills = route_page(PageShell::new("drills"), drills::render_page);
    let pages = [
        ("", route_page(PageShell::new("."), now::render_page)),
        ("graph", route_page(graph_shell, graph::render_page)),
        ("services", services),
        ("service/{name}", get(service::serve_service_page)),
        ("request/{id}", get(serve_request_page)),
        ("region", get(serve_region_page)),
        ("what-if", route_page(what_if_shell, what_if::render_page)),
        ("drills", drills.clone().post(drills::handle_start_drill)),
        ("drills/{id}/end", drills.post(drills::handle_end_drill)),
        ("drills/{id}/report", get(drills::serve_drill_report)),
        ("tenants", get(serve_tenants_page)),
        ("certificates", get(serve_certificates_page)),
    ];
    let mut router = Router::new();
    for (path, handler) in pages.into_iter().chain(assets::build_routes()) {
        router = router.route(&format!("{}{path}", state.base), handler);
    }
    router.with_state(state)
}
