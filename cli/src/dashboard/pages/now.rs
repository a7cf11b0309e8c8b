//! The front page: what is wrong, where the traffic is now, and why.

use maud::{Markup, html};
use proto::admin::v1::{Peer, ServiceHealthList};

use super::service_list;
use crate::{
    cmd::{
        doctor::{DoctorFinding, FindingSeverity},
        monitor::{
            health::fetch_health,
            top::{
                self,
                gather::{build_per_callee_query, build_traffic_request, fetch_traffic},
            },
        },
    },
    dashboard::{
        frame::{self, PageContext},
        page,
        region::DoctorRun,
        widgets::{
            chart::{TimeRangeQuery, TrafficHistory},
            health::{self, HealthState, list_data_gaps},
            ingress,
            map::{FLOW_WINDOW, RegionMap},
        },
    },
    failure::CliResult,
    render::{format_millis, format_thousands, pluralize},
};

const PROBLEMS_MAX: usize = 6;
const FINDINGS_MAX: usize = 10;
const SERVICES_MAX: usize = 15;
/// With more services, the map does not tell the clients' regions apart, which takes a count per caller.
const CALLERS_UP_TO_SERVICES: u64 = 500;

pub(super) async fn render_page(context: PageContext, range: TimeRangeQuery) -> CliResult<Markup> {
    let (client, status) = (&context.client, &context.status);
    let doctor = context.state.region.current_doctor_run();
    let has_callers = status.services <= CALLERS_UP_TO_SERVICES;
    let flows = match has_callers {
        true => build_traffic_request(FLOW_WINDOW, ""),
        false => build_per_callee_query(FLOW_WINDOW),
    };
    let (health, traffic, history) = tokio::join!(
        fetch_health(client, ""),
        fetch_traffic(client, flows),
        TrafficHistory::fetch(client, &range, ""),
    );
    let (mut traffic, history) = (traffic?, history?);
    let ingress_replies = ingress::render_ingress_replies(&mut traffic);
    let services = health.as_ref().map_or(&[][..], |health| &health.services);
    let findings = doctor.as_deref().map(select_findings);
    let (state, verdict) = summarize_region(health.as_ref().ok(), &status.peers, findings.as_deref());
    let map = RegionMap {
        own: context.region(),
        peers: &status.peers,
        drills: &context.drills,
        services,
        traffic: &traffic,
        has_callers,
    };
    let map = map.render();
    let problems = html! {
        @match &health {
            Ok(health) => {
                @for gap in list_data_gaps(health) { p.warning { (gap) } }
                @if services.iter().all(|service| service.problems.is_empty()) { p.weak { (describe_absent_problems(health)) } }
                (health::render_problems(services, &history.events.events, history.now_ms, PROBLEMS_MAX))
            }
            Err(failure) => (page::render_unavailable("the health of services", failure)),
        }
        @for peer in &traffic.silent { p.warning { (top::format_disconnected_peer(peer)) } }
    };
    let list = match &health {
        Ok(health) => service_list::render_health_page(
            health,
            &service_list::ServiceListQuery::default(),
            SERVICES_MAX,
            &context.colors,
        ),
        Err(_) => {
            let table = top::build_traffic_table(&top::build_top_report(traffic, top::TrafficGrouping::Service));
            page::render_table(&table, "No requests.")
        }
    };
    Ok(html! {
        div.summary data-key="summary" {
            h1 {
                (context.region()) ": "
                span.when-current { (state.render_with_text(&verdict)) }
                span.when-outdated { "current state unknown" }
            }
            p.weak {
                (pluralize(status.services, "service"))
                @for state in [HealthState::Failing, HealthState::Degraded, HealthState::Healthy, HealthState::NoData] {
                    @let count = health.as_ref().map_or(0, |health| count_services(health, state));
                    @if count > 0 { " · " (state.render()) " " (format_thousands(count)) }
                }
                " · " (pluralize(status.endpoints, "endpoint")) " · " (pluralize(status.nodes.len() as u64, "registry node"))
            }
        }
        div.columns data-key="now" {
            (page::render_section("Problems", &problems))
            (page::render_section("Where the traffic is", &html! { div.wide { (map) } }))
        }
        @if findings.as_ref().is_some_and(|findings| !findings.is_empty()) {
            (frame::render_doctor_section("Findings of isthmus doctor", doctor.as_deref(), &render_findings(findings.as_deref().unwrap_or_default())))
        }
        (history.render_charts(".", &context.colors))
        (page::render_section("Services, worst first", &list))
        (ingress_replies.unwrap_or_default())
        (history.render_events())
    })
}

/// The doctor's warnings and faults, worst first. Those about services' health are left out: the page has newer data.
fn select_findings(run: &DoctorRun) -> Vec<&DoctorFinding> {
    let mut findings: Vec<_> = run.results.findings.iter().collect();
    findings.retain(|finding| finding.level >= FindingSeverity::Warning && finding.check != "services");
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.level));
    findings
}

fn count_services(health: &ServiceHealthList, state: HealthState) -> u64 {
    let services = health.services.iter();
    services
        .filter(|service| HealthState::of_service(service) == state)
        .count() as u64
}

fn describe_absent_problems(health: &ServiceHealthList) -> String {
    let period = format_millis(health.over_ms);
    match count_services(health, HealthState::Healthy) {
        0 => format!("No requests were measured in the last {period}."),
        healthy => format!(
            "{} served requests without a problem in the last {period}.",
            pluralize(healthy, "service")
        ),
    }
}

/// The headline. It is "no problems found" only if requests were measured and no source of problems is missing.
fn summarize_region(
    health: Option<&ServiceHealthList>,
    peers: &[Peer],
    findings: Option<&[&DoctorFinding]>,
) -> (HealthState, String) {
    let services = |state| health.map_or(0, |health| count_services(health, state));
    let found = |level| {
        findings
            .unwrap_or_default()
            .iter()
            .filter(|finding| finding.level == level)
            .count() as u64
    };
    let disconnected = peers.iter().filter(|peer| !peer.connected).count() as u64;
    let problems = [
        (
            HealthState::Failing,
            services(HealthState::Failing),
            "service",
            " with failing requests",
        ),
        (HealthState::Failing, found(FindingSeverity::Fault), "fault", ""),
        (
            HealthState::Degraded,
            services(HealthState::Degraded),
            "service",
            " degraded",
        ),
        (HealthState::Degraded, disconnected, "region", " disconnected"),
        (HealthState::Degraded, found(FindingSeverity::Warning), "warning", ""),
    ];
    let problems: Vec<_> = problems.into_iter().filter(|(_, count, ..)| *count > 0).collect();
    if let Some((worst, ..)) = problems.first() {
        let texts = problems
            .iter()
            .map(|(_, count, noun, rest)| pluralize(*count, noun) + rest);
        return (*worst, texts.collect::<Vec<_>>().join(", "));
    }
    let unknown = match health {
        None => "health of services unknown",
        Some(health) if !list_data_gaps(health).is_empty() => "data is incomplete",
        Some(_) if services(HealthState::Healthy) == 0 => "no requests measured",
        Some(_) if findings.is_none() => "requests succeed; checking the region …",
        Some(_) => return (HealthState::Healthy, "no problems found".to_owned()),
    };
    (HealthState::NoData, unknown.to_owned())
}

fn render_findings(findings: &[&DoctorFinding]) -> Markup {
    html! {
        ul.problems {
            @for finding in findings.iter().take(FINDINGS_MAX) {
                @let state = if finding.level == FindingSeverity::Fault { HealthState::Failing } else { HealthState::Degraded };
                li class=(state.class()) {
                    span.tag { (state.symbol()) " " (finding.name) } " " (finding.seen)
                    @if !finding.next.is_empty() { p.weak { "next: " code { (finding.next) } } }
                }
            }
        }
        (page::render_omitted(findings.len(), FINDINGS_MAX, "finding"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dashboard::widgets::health::tests::build_service_health;

    fn build_health(states: &[HealthState]) -> ServiceHealthList {
        ServiceHealthList {
            services: states
                .iter()
                .map(|state| build_service_health("pay.shop", *state))
                .collect(),
            ..ServiceHealthList::default()
        }
    }

    #[test]
    fn no_problems_found_needs_complete_and_current_data() {
        let healthy = build_health(&[HealthState::Healthy, HealthState::NoData]);
        let summary = summarize_region(Some(&healthy), &[], Some(&[]));
        assert_eq!(summary, (HealthState::Healthy, "no problems found".to_owned()));
        let partial = ServiceHealthList {
            unanswered: vec!["10.0.0.2:15012".into()],
            ..healthy.clone()
        };
        for (state, text) in [
            summarize_region(None, &[], Some(&[])),
            summarize_region(Some(&healthy), &[], None),
            summarize_region(Some(&partial), &[], Some(&[])),
            summarize_region(Some(&build_health(&[HealthState::NoData])), &[], Some(&[])),
        ] {
            assert_eq!(state, HealthState::NoData, "{text}");
        }
    }

    #[test]
    fn headline_counts_failing_services_first_without_waiting_for_doctor() {
        let health = build_health(&[HealthState::Failing, HealthState::Failing, HealthState::Degraded]);
        let text = "2 services with failing requests, 1 service degraded, 1 region disconnected";
        let summary = summarize_region(Some(&health), &[Peer::default()], None);
        assert_eq!(summary, (HealthState::Failing, text.to_owned()));
    }
}
