//! What ingresses have answered without a backend. It has a name in the traffic statistics, but is no service.

use std::time::Duration;

use maud::{Markup, html};
use mesh::edge::GatewaySelector;

use crate::{
    cmd::monitor::top::{
        TrafficGrouping, build_top_report, build_traffic_table,
        gather::{RegionTraffic, build_traffic_request, fetch_traffic},
    },
    connect::RegistryAdminClient,
    dashboard::page,
};

/// Moves these responses out of `traffic` into a section. Returns `None` if there are none.
pub(crate) fn render_ingress_replies(traffic: &mut RegionTraffic) -> Option<Markup> {
    let report = build_top_report(traffic.take_ingress_replies()?, TrafficGrouping::Service);
    let table = build_traffic_table(&report);
    Some(page::render_table_section("Answered by an ingress", &table, "None."))
}

/// The page that links to `name` lead to. Returns `None` unless an ingress has reported under it in the last minute.
pub(crate) async fn render_ingress_page(client: &RegistryAdminClient, name: &str) -> Option<Markup> {
    name.parse().ok().filter(GatewaySelector::is_local_reply_service)?;
    let request = build_traffic_request(Duration::from_secs(60), name);
    let replies = render_ingress_replies(&mut fetch_traffic(client, request).await.ok()?)?;
    Some(html! {
        div.summary data-key="summary" {
            h1 { (name) }
            p.weak { "The last minute's requests that reached no backend. To list the failures, run isthmus tap " (name) " --failed --last 1m" }
        }
        (replies)
    })
}
