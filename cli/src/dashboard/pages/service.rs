//! A service's page: its problems and where its requests really went, then the routing plan and the configuration.

use std::{collections::BTreeSet, time::Duration};

use axum::{
    extract::{Path, Query, State},
    response::Response,
};
use futures_util::future::try_join_all;
use maud::{Markup, html};
use mesh::{
    model::{Labels, ServiceName},
    rules::{Spec, access::ROOT_NAMESPACES},
    traffic::{TrafficCaller, success_percent},
};
use proto::{
    admin::v1::{ServiceHealth, ServiceHealthList},
    registry::v1::Endpoint,
};

use crate::{
    cmd::{
        catalog::services,
        monitor::{
            health::fetch_health,
            slo,
            top::{
                self, TrafficGrouping,
                gather::{RegionTraffic, build_traffic_request, fetch_traffic},
            },
            why,
        },
        objects,
    },
    connect::RegistryAdminClient,
    dashboard::{
        DashboardStateExtractor,
        frame::{self, PageContext},
        page::{self, PageShell},
        widgets::{
            chart::{TimeRangeQuery, TrafficHistory},
            health::{self, HealthState, list_data_gaps},
            ingress,
            map::{FLOW_WINDOW, RegionMap},
        },
    },
    failure::{CliError, CliExitCode, CliResult},
    render::{
        TextTable, format_failures, format_latency_ms, format_millis, format_percent, format_serving_region,
        format_success,
    },
};

const PROBLEMS_MAX: usize = 10;

pub(super) async fn serve_service_page(
    State(state): DashboardStateExtractor,
    Path(name): Path<String>,
    Query(range): Query<TimeRangeQuery>,
) -> Response {
    frame::stream_page(state, PageShell::new(&name), |context| {
        render_service(context, name, range)
    })
}

async fn render_service(context: PageContext, name: String, range: TimeRangeQuery) -> CliResult<Markup> {
    let (client, name) = (&context.client, name.as_str());
    // Fetch the endpoints first: for an unknown service, this call's error suggests a similar name.
    let endpoints = match services::fetch_endpoints(client, name).await {
        Ok(list) => list.endpoints,
        Err(failure) => return ingress::render_ingress_page(client, name).await.ok_or(failure),
    };
    let (health, flows, history, plan, minute, objectives, failures, rules) = tokio::join!(
        fetch_health(client, name),
        fetch_traffic(client, build_traffic_request(FLOW_WINDOW, name)),
        TrafficHistory::fetch(client, &range, name),
        why::explain_route(client, context.region(), name),
        fetch_traffic(client, build_traffic_request(Duration::from_secs(60), "")),
        slo::fetch_slo_report(client),
        context.state.failed_requests.recent_failures(client, name),
        fetch_service_rules(client, name, &endpoints),
    );
    let (flows, history, plan, minute, rules) = (flows?, history?, plan?, minute?, rules?);
    // Older registries have no objectives.
    let mut objectives = objectives.map(|report| report.objectives).unwrap_or_default();
    objectives.retain(|row| row.service() == name);
    let services = health.as_ref().map_or(&[][..], |health| &health.services);
    let map = RegionMap {
        own: context.region(),
        peers: &context.status.peers,
        drills: &context.drills,
        services,
        traffic: &flows,
        has_callers: true,
    };
    Ok(html! {
        div.summary data-key="summary" {
            h1 { (name) " " span.when-current { (services.first().map(HealthState::of_service).unwrap_or_default().render()) } }
            p { a href=(page::build_url("graph", &[("focus", name)])) { "Show in the graph" } " · "
                a href=(page::build_url("what-if", &[("region", context.region()), ("service", name)])) { "What if it fails here?" } }
        }
        div.columns data-key="now" {
            (page::render_section("What clients experience", &match &health {
                Ok(health) => render_experience(health, &history),
                Err(failure) => page::render_unavailable("the service's health", failure),
            }))
            (page::render_section("Where requests went", &html! {
                div.wide { (map.render()) }
                @for service in services { (page::render_table(&build_region_table(service), "No endpoints and no requests.")) }
            }))
        }
        (history.render_charts(&format!("service/{name}"), &context.colors))
        (history.render_events())
        (page::render_section("Failed requests", &match failures {
            Ok(Some(failures)) => page::render_table(&failures, "No failed requests retained from the last hour."),
            Ok(None) => html! { p.weak { "Querying the proxies …" } },
            // The operator's role may not permit tapping requests.
            Err(failure) => html! { p.weak { (failure) } },
        }))
        (page::render_section("Routing plan", &html! {
            p.weak { "The plan follows from the rules and the registered endpoints. Proxies depart from it when endpoints fail, hang or are overloaded." }
            p { (plan.rule) }
            @for line in plan.verdict.lines() { p { (line) } }
            (page::render_table(&why::build_candidate_table(&plan), "The newest rules lead to no endpoint."))
        }))
        @if !objectives.is_empty() { (page::render_table_section("Objectives", &slo::build_slo_table(&objectives), "None.")) }
        (render_calls(name, &endpoints, minute))
        (page::render_table_section("Rules", &rules, "None; the defaults apply."))
        (page::render_table_section("Registered endpoints", &services::build_endpoint_table(&endpoints), "None; check that its proxies are running."))
    })
}

fn render_experience(health: &ServiceHealthList, history: &TrafficHistory) -> Markup {
    html! {
        @for gap in list_data_gaps(health) { p.warning { (gap) } }
        (health::render_problems(&health.services, &history.events.events, history.now_ms, PROBLEMS_MAX))
        @for service in &health.services {
            (health::render_figures(&[
                ("Rate", health::format_rate(service.requests_per_second)),
                ("Success", format_success(service.success_percent)),
                ("p50", format_latency_ms(service.p50_ms)),
                ("p99", format_latency_ms(service.p99_ms)),
            ]))
            @let failed = format_failures(service.outcomes.as_ref());
            @if !failed.is_empty() { p { "Failed: " (failed) } }
        }
        p.weak { "Measured by the clients' proxies in the last " (format_millis(health.over_ms)) "." }
    }
}

fn build_region_table(service: &ServiceHealth) -> TextTable {
    let mut table = TextTable::new("REGION | SHARE | SUCCESS | P99 | READY | FAILED");
    for region in &service.regions {
        table.add_row(&[
            &format_serving_region(&region.region),
            &format_percent(region.percent),
            &format_success(region.outcomes.as_ref().and_then(success_percent)),
            &format_latency_ms(region.p99_ms),
            &format!("{} of {}", region.ready, region.endpoints),
            &format_failures(region.outcomes.as_ref()),
        ]);
    }
    table
}

/// The tables of the requests to the service, and of those that its workloads send.
fn render_calls(name: &str, endpoints: &[Endpoint], mut minute: RegionTraffic) -> Markup {
    let identities: BTreeSet<_> = endpoints.iter().map(|endpoint| endpoint.spiffe_id.as_str()).collect();
    let is_own = |caller: &TrafficCaller| {
        let TrafficCaller::Account(namespace, account) = caller else {
            return false;
        };
        let path = format!("/ns/{namespace}/sa/{account}");
        identities.iter().any(|id| id.ends_with(&path))
    };
    minute
        .edges
        .retain(|edge, _| edge.callee.service.to_string() == name || is_own(&edge.caller));
    let (mut inbound, mut outbound) = (minute.clone(), minute);
    inbound.edges.retain(|edge, _| edge.callee.service.to_string() == name);
    outbound.edges.retain(|edge, _| is_own(&edge.caller));
    let table = |traffic, by| top::build_traffic_table(&top::build_top_report(traffic, by));
    let none = "No requests in the last minute.";
    html! {
        (page::render_table_section("Versions", &table(inbound.clone(), TrafficGrouping::Version), none))
        (page::render_table_section("Callers", &table(inbound, TrafficGrouping::Edge), none))
        (page::render_table_section("Calls", &table(outbound, TrafficGrouping::Edge), "No outbound calls in the last minute."))
    }
}

/// The objects in the service's namespace and the root namespaces that apply to it or its workloads.
async fn fetch_service_rules(client: &RegistryAdminClient, name: &str, endpoints: &[Endpoint]) -> CliResult<TextTable> {
    let service = ServiceName::parse(name).map_err(|error| CliError::new(CliExitCode::Usage, error))?;
    let mut namespaces = BTreeSet::from(ROOT_NAMESPACES);
    namespaces.insert(service.namespace().as_str());
    let list = |namespace: &str| objects::fetch_objects(client, objects::select_objects("", namespace, ""));
    let lists: Vec<_> = namespaces.into_iter().map(list).collect();
    let lists = try_join_all(lists).await?;
    let has_all = |endpoint: &Endpoint, selector: &Labels| {
        let mut labels = selector.iter();
        labels.all(|(key, value)| endpoint.labels.get(key).is_some_and(|own| own == value))
    };
    let selects = |selector: &Labels| endpoints.iter().any(|endpoint| has_all(endpoint, selector));
    let is_about = |rule: Spec| match &rule {
        Spec::Telemetry(telemetry) => selects(&telemetry.selector),
        Spec::Failover(policy) => policy.service.as_ref().is_none_or(|name| *name == service),
        rule if !rule.target_services().is_empty() => rule.target_services().contains(&service.name()),
        rule => rule.inbound_selector().is_some_and(selects) || rule.services().contains(&&service),
    };
    let rows = lists.into_iter().flat_map(|list| list.objects);
    let rows = rows.filter(|row| objects::parse_listed_object_spec(row).is_some_and(is_about));
    Ok(objects::tabulate_config_objects(&rows.collect::<Vec<_>>()))
}
