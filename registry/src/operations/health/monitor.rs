//! Assesses the services that may have a problem, at an interval on every node, and records events and metrics.

use std::{fmt::Write as _, sync::Arc, time::Duration};

use mesh::{
    health::is_dormant,
    ops::{MetricsRegistry, write_metric_header},
    runtime::clock,
};
use parking_lot::Mutex;
use proto::admin::v1 as pb;

use super::{assess_measurements, evidence::RegionCoverage, measure::measure_region, transitions::IncidentTracker};
use crate::node::{cluster_rpc::NodeClients, context::NodeContext};

const INTERVAL: Duration = Duration::from_secs(2);
/// The interval while the region has no requests and no problems: that of the proxies' reports.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// Limit on the time series of each metric. Those of the worst services come first.
const SERIES_MAX: usize = 1_000;

/// Runs until it is dropped.
pub(crate) async fn monitor_services(context: Arc<NodeContext>, metrics: MetricsRegistry) {
    // Rendered here, because the metrics registry cannot remove the series of a problem that has ended.
    let page = Arc::new(Mutex::new(render_metrics(&[])));
    let scraped = Arc::clone(&page);
    metrics.add_renderer(move |text| text.push_str(&scraped.lock()));

    let (mut nodes, mut incidents) = (NodeClients::default(), IncidentTracker::default());
    let (started, mut assessed_revision, mut is_idle) = (clock::now(), None, true);
    loop {
        tokio::time::sleep(if is_idle { IDLE_INTERVAL } else { INTERVAL }).await;
        if incidents.is_empty() && context.replica.state().service_count() == 0 {
            continue;
        }
        let measurements = measure_region(&context, &mut nodes).await;
        let revision = Some(context.replica.position().revision);
        let has_requests = !measurements.requests.is_empty();
        if has_requests || !incidents.is_empty() || revision != assessed_revision {
            assessed_revision = revision;
            let services = assess_measurements(&context, &measurements, RegionCoverage::Relevant, |source, name| {
                source.may_have_problem(name) || incidents.is_open(&name.to_string())
            });
            for event in incidents.update(&services, started.elapsed()) {
                let events = &context.events;
                events.record_health_event(event.kind, &event.service, event.text, context.now());
            }
            let text = render_metrics(&services);
            *page.lock() = text;
        }
        is_idle = !has_requests && incidents.is_empty();
    }
}

/// Renders one series per problem, except for dormant services. Service and region names need no escaping.
fn render_metrics(services: &[pb::ServiceHealth]) -> String {
    let mut text = String::new();
    for (name, help, only_failing) in [
        (
            "isthmus_service_problem",
            "1 for each current problem of a service, labeled with service, region and cause",
            false,
        ),
        (
            "isthmus_service_failing",
            "1 for each current problem that makes requests fail, labeled with service, region and cause",
            true,
        ),
    ] {
        write_metric_header(&mut text, name, "gauge", help);
        let problems = services
            .iter()
            .filter(|service| !is_dormant(service))
            .flat_map(|service| service.problems.iter().map(move |problem| (&service.service, problem)));
        let problems = problems.filter(|(_, problem)| problem.affects_clients || !only_failing);
        for (service, pb::HealthProblem { region, cause, .. }) in problems.take(SERIES_MAX) {
            let _ = writeln!(
                text,
                "{name}{{service=\"{service}\",region=\"{region}\",cause=\"{cause}\"}} 1"
            );
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_current_problems_have_series() {
        let problem = |region: &str, cause: &str, affects_clients| pb::HealthProblem {
            region: region.into(),
            cause: cause.into(),
            affects_clients,
            ..pb::HealthProblem::default()
        };
        let service = pb::ServiceHealth {
            service: "pay.shop".into(),
            problems: vec![problem("us", "denied", true), problem("eu", "hanging", false)],
            ..pb::ServiceHealth::default()
        };
        let dormant = pb::ServiceHealth {
            problems: vec![problem("eu", "no-endpoints", false)],
            ..pb::ServiceHealth::default()
        };
        let text = render_metrics(&[service, dormant, pb::ServiceHealth::default()]);
        assert_eq!(
            text.lines().filter(|line| !line.starts_with('#')).collect::<Vec<_>>(),
            [
                r#"isthmus_service_problem{service="pay.shop",region="us",cause="denied"} 1"#,
                r#"isthmus_service_problem{service="pay.shop",region="eu",cause="hanging"} 1"#,
                r#"isthmus_service_failing{service="pay.shop",region="us",cause="denied"} 1"#,
            ]
        );
    }
}
