//! The lead of `isthmus why`: where the last seconds' requests went, and the problems that sent them there.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use mesh::{model::ServiceName, phrases::FALLBACK_SERVES};
use proto::admin::v1::{RegionHealth, ServiceHealth, WhyReply};

use crate::{
    cmd::monitor::health::{fetch_health_or_warn, format_problem_lines},
    connect::RegistryAdminClient,
    render::{format_percent, format_serving_region, join_items},
};

/// Fetches the health of the services that the plan leads to or, if it has no endpoints, of the destination.
pub(super) async fn fetch_destination_health(
    client: &RegistryAdminClient,
    destination: &str,
    reply: &WhyReply,
) -> Vec<ServiceHealth> {
    let endpoints = reply.candidates.iter().filter_map(|it| it.endpoint.as_ref());
    let mut services: BTreeSet<_> = endpoints.map(|it| format!("{}.{}", it.service, it.namespace)).collect();
    if services.is_empty() && !destination.contains("://") {
        let host = destination.split(':').next().unwrap_or_default();
        let name = join_items(host.split('.').chain(["default"]).take(2), ".");
        services.extend(ServiceName::parse(&name).is_ok().then_some(name));
    }
    let lists = join_all(services.iter().map(|service| fetch_health_or_warn(client, service))).await;
    lists.into_iter().flatten().flat_map(|list| list.services).collect()
}

/// Formats the traffic and the problems of each service, and the heading of the plan. Empty without services.
pub(super) fn render_observed_traffic(services: &[ServiceHealth], verdict: &str) -> String {
    if services.is_empty() {
        return String::new();
    }
    // A healthy fallback must not hide the outage. The reply has no field for it.
    let clauses = verdict.lines().flat_map(|line| line.split(": "));
    let outages = clauses.filter(|it| it.contains(FALLBACK_SERVES));
    let lines = outages
        .map(|it| format!("! {it}"))
        .chain(services.iter().map(describe_traffic));
    let lines = join_items(lines, "\n");
    format!("{lines}{}\n\nplan:\n", format_problem_lines(services))
}

fn describe_traffic(service: &ServiceHealth) -> String {
    let name = &service.service;
    let Some(success) = service.success_percent.map(format_percent) else {
        return format!("{name} has no data: no recent requests");
    };
    let share = |it: &RegionHealth| format!("{} {}", format_serving_region(&it.region), format_percent(it.percent));
    let shares = join_items(service.regions.iter().filter(|it| it.percent > 0.0).map(share), ", ");
    format!("{name} is served by {shares}; {success} of recent requests succeeded")
}
