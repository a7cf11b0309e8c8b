//! The dashboard pages for services, requests, the region, failover drills, tenants and certificates. Each shows the
//! same data as the corresponding command.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::try_join_all;
use maud::{Markup, html};
use mesh::{
    model::{Labels, ServiceName},
    rules::{Spec, access::ROOT_NAMESPACES},
    runtime::clock,
    traffic::TrafficCaller,
};
use proto::{admin::v1::ListObjectsRequest, registry::v1::Endpoint};

use super::{chart, earlier, failed_requests::FailedRequestTaps, page};
use crate::{
    cmd::{
        doctor::DoctorResults,
        drill::{
            self,
            report::{DrillOutcome, DrillReport},
        },
        events, objects, peer, services, slo,
        status::{self, build_gateway_table, build_node_table, build_subscriber_table},
        tap, tenants,
        top::{
            self, TrafficGrouping,
            gather::{build_traffic_request, fetch_time_series, fetch_traffic},
        },
        why,
    },
    connect::RegistryAdminClient,
    failure::{CliError, CliExitCode, CliResult},
    render::{TextTable, format_millis, pluralize},
};

/// Maximum rows in a list. Users search to find the rest.
const ROWS_MAX: usize = 100;

pub(super) async fn render_services_page(client: &RegistryAdminClient, wanted: &str) -> CliResult<Markup> {
    let list = services::fetch_services(client, client.read_options(), String::new()).await?;
    let (all, mut table) = (list.services.len(), services::build_service_table(&list.services));
    table.retain_matching(wanted, ROWS_MAX);
    Ok(html! {
        h1 { "Services" }
        p.weak { (table.rows().len()) " of " (all) " shown" }
        (page::render_table(&table, "No service name matches."))
    })
}

pub(super) async fn render_service_page(
    client: &RegistryAdminClient,
    name: &str,
    span: Duration,
    failures: &FailedRequestTaps,
) -> CliResult<Markup> {
    // Fetch the endpoints first: for an unknown service, this call's error suggests a similar name.
    let endpoints = services::fetch_endpoints(client, name).await?;
    let own = endpoints.position.clone().unwrap_or_default().region;
    // Do not fail the page on an error here: the operator's role may not permit tapping requests.
    let failures = async { Ok(failures.recent_failures(client, name).await) };
    // Do not fail the page on an error here: older registries do not support SLOs.
    let promises = async { Ok(slo::fetch_slo_report(client).await.map(|all| all.objectives)) };
    let (reply, minute, course, changes, promises, failures, rules) = tokio::try_join!(
        why::explain_route(client, &own, name),
        fetch_traffic(client, build_traffic_request(Duration::from_secs(60), "")),
        fetch_time_series(client, span, name),
        events::fetch_events(client, span, name),
        promises,
        failures,
        fetch_service_rules(client, name, &endpoints.endpoints),
    )?;
    let mut promises = promises.unwrap_or_default();
    promises.retain(|row| row.service() == name);
    let (mut callers, mut callees) = (minute.clone(), minute);
    callers.edges.retain(|edge, _| edge.callee.service.to_string() == name);
    callees.edges.retain(|edge, _| {
        let TrafficCaller::Account(namespace, account) = &edge.caller else {
            return false;
        };
        let path = format!("/ns/{namespace}/sa/{account}");
        endpoints.endpoints.iter().any(|one| one.spiffe_id.ends_with(&path))
    });
    Ok(html! {
        h1 { (name) }
        p { (reply.rule) }
        @for line in reply.verdict.lines() { p { (line) } }
        (chart::render_chart_section(&format!("service/{name}"), &course, changes))
        @if !promises.is_empty() {
            (page::render_section("Objectives", &page::render_table(&slo::build_slo_table(&promises), "None.")))
        }
        (page::render_section("Failed requests", &match failures {
            Ok(Some(failures)) => page::render_table(&failures, "No failed requests retained from the last hour."),
            Ok(None) => html! { p.weak { "Querying the proxies …" } },
            Err(failure) => html! { p.weak { (failure) } },
        }))
        (page::render_section("Versions", &page::render_table(&top::build_traffic_table(&top::build_top_report(callers.clone(), TrafficGrouping::Version)), "No requests in the last minute.")))
        (page::render_section("Callers", &page::render_table(&top::build_traffic_table(&top::build_top_report(callers, TrafficGrouping::Edge)), "No requests in the last minute.")))
        (page::render_section("Calls", &page::render_table(&top::build_traffic_table(&top::build_top_report(callees, TrafficGrouping::Edge)), "No outbound calls in the last minute.")))
        (page::render_section("Rules", &page::render_table(&rules, "None; the defaults apply.")))
        (page::render_section("Where requests go", &page::render_table(&why::build_candidate_table(&reply), "The newest rules lead to no endpoint.")))
        (page::render_section("Endpoints", &page::render_table(&services::build_endpoint_table(&endpoints.endpoints), "None; check that its proxies are running.")))
    })
}

/// The objects in the service's namespace and the root namespaces that apply to it or its workloads.
async fn fetch_service_rules(client: &RegistryAdminClient, name: &str, endpoints: &[Endpoint]) -> CliResult<TextTable> {
    let service = ServiceName::parse(name).map_err(|error| CliError::new(CliExitCode::Usage, error))?;
    let mut namespaces = BTreeSet::from(ROOT_NAMESPACES);
    namespaces.insert(service.namespace().as_str());
    let list = |namespace: &str| {
        let request = ListObjectsRequest {
            namespace: namespace.to_owned(),
            ..ListObjectsRequest::default()
        };
        objects::fetch_objects(client, request)
    };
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
        rule => rule.inbound_selector().is_some_and(selects) || rule.services().contains(&&service),
    };
    let rows = lists.into_iter().flat_map(|list| list.objects);
    let rows = rows.filter(|row| objects::parse_listed_object_spec(row).is_some_and(is_about));
    Ok(objects::tabulate_config_objects(
        &rows.take(ROWS_MAX).collect::<Vec<_>>(),
    ))
}

pub(super) async fn render_request_page(client: &RegistryAdminClient, id: &str) -> CliResult<Markup> {
    let trace = tap::find_trace(client, id.to_owned()).await?;
    Ok(html! {
        h1 { "Request " (id) }
        (page::render_table(&tap::build_request_table(trace.hops.iter()), "None."))
        @for region in &trace.silent { p.warning { (tap::format_unresponsive_region(region, id)) } }
        @if let Some(hop) = trace.hops.iter().find(|hop| !hop.trace_id.is_empty()) { p { "Trace id: " code { (hop.trace_id) } } }
    })
}

pub(super) async fn render_region_page(client: &RegistryAdminClient) -> CliResult<Markup> {
    let status = status::fetch_status(client).await?;
    let own = status.position.clone().unwrap_or_default().region;
    let mut survey = drill::predict_failover(client, &own, 100).await?;
    survey.room.retain_matching("", ROWS_MAX);
    let mut stuck = drill::survey::build_failover_problem_table(&survey.stuck);
    stuck.retain_matching("", ROWS_MAX);
    let mut watching = build_subscriber_table(&status);
    watching.retain_matching("", ROWS_MAX);
    Ok(html! {
        h1 { "Region" }
        @for warning in &status.warnings { p.warning { (warning) } }
        (page::render_section(&format!("If {own} failed now"), &html! {
            @for node in &survey.unanswered { p.warning { (top::format_missing_node(node)) } }
            @if !survey.stuck.is_empty() {
                p { "The others could not take over " (pluralize(survey.stuck.len() as u64, "service")) ":" }
            }
            (page::render_table(&stuck, "The other regions can take over all of its services."))
        }))
        (page::render_section("Load and capacity of the busiest services", &page::render_table(&survey.room, "No requests in the last minute.")))
        (page::render_section("Registry nodes", &page::render_table(&build_node_table(&status), "None.")))
        (page::render_section("Peers", &page::render_table(&peer::build_peer_table(&status.peers), "None; `isthmus peer token` invites one.")))
        (page::render_section("Gateways", &page::render_table(&build_gateway_table(&status), "None; other regions cannot send requests here.")))
        (page::render_section("Subscribers of this node", &page::render_table(&watching, "Nobody.")))
    })
}

/// Renders the tables of running and past failover drills. `held` are the reports of drills started from this
/// dashboard, newest first.
pub(super) async fn render_drill_tables(client: &RegistryAdminClient, held: &[DrillReport]) -> CliResult<Markup> {
    let (list, changes, course) = tokio::join!(
        drill::fetch_drills(client),
        events::fetch_events(client, earlier::LIST_WINDOW, ""),
        fetch_time_series(client, earlier::TRAFFIC_WINDOW, ""),
    );
    // Ending a drill must work even if the history is unavailable.
    let (list, course) = (list?, course.unwrap_or_default());
    let earlier =
        changes.map(|changes| earlier::build_past_drills_table(&changes.events, &course, held, clock::wall().0));
    Ok(html! {
        (page::render_table(&drill::build_drill_table(&list), "No drills running."))
        @for drill in &list.drills {
            form method="post" action={ "drills/" (drill.id) "/end" } {
                button { "End " (drill.id) }
            }
        }
        (page::render_section("Earlier drills", &html! {
            @for report in held {
                @if let DrillOutcome::Failed(cause) = &report.ending { pre.fault { (report.id) ": " (cause.to_cli_error()) } }
            }
            @for node in course.iter().take(1).flat_map(|scale| &scale.unanswered) { p.warning { (top::format_missing_node(node)) } }
            @match &earlier {
                Ok(earlier) => { (page::render_table(earlier, "None recorded on this registry node.")) }
                Err(failure) => { (page::render_error(failure)) }
            }
            p.weak { "For drills started elsewhere, requests are counted in whole minutes after ten minutes, and not shown after six hours." }
        }))
    })
}

pub(super) async fn render_tenants_page(client: &RegistryAdminClient) -> CliResult<Markup> {
    let list = tenants::fetch_tenants(client).await?;
    Ok(html! {
        h1 { "Tenants" }
        (page::render_table(&tenants::build_tenant_table(&list), "None; `isthmus tenants set` adds one."))
    })
}

/// Lists certificates, soonest to expire first.
pub(super) fn render_certificates_page(checkup: Option<&DoctorResults>) -> Markup {
    let mut table = TextTable::new("ENDS IN | ENDS (UTC) | USE | OF | NODE | IF IT ENDS");
    let mut all: Vec<_> = checkup.iter().flat_map(|checkup| &checkup.certificates).collect();
    all.sort_by_key(|(node, certificate)| (certificate.not_after_ms, *node));
    let now = clock::wall().0;
    for (node, certificate) in all {
        let left = u64::try_from(certificate.not_after_ms.saturating_sub(now)).unwrap_or(0);
        let loss = match certificate.r#use.as_str() {
            "node" => "this registry node becomes unreachable",
            "authority" => "all proxies, gateways and nodes of this region lose connectivity",
            _ => "no calls to or from this trust domain",
        };
        let left = match left / 86_400_000 {
            days @ 3.. => pluralize(days, "day"),
            _ => format_millis(left),
        };
        let ends = events::format_utc(certificate.not_after_ms);
        table.add_row(&[&left, &ends, &certificate.r#use, &certificate.subject, node, &loss]);
    }
    let none = checkup.map_or("Checking …", |_| "No node responded.");
    html! {
        h1 { "Certificates" }
        p.weak { "Nodes, proxies and gateways renew automatically. A CA and its trust anchor do not: \
            start with `isthmus ca status`." }
        (page::render_table(&table, none))
    }
}
