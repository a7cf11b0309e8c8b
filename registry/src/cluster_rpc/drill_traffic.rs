//! Collects a drill's counters from all nodes of this region. A slow node never delays the reports of the others
//! beyond the caller's timeout.

use std::time::Duration;

use futures_util::future::join_all;
use proto::federation::v1::{DrillTrafficAnswer, DrillTrafficQuery, DrillTrafficReport};
use tracing::debug;

use super::admin::connect_to_node;
use crate::context::NodeContext;

/// Returns an empty answer if no node knows the drill.
pub(crate) async fn region_drill_traffic(
    parts: &NodeContext,
    query: &DrillTrafficQuery,
    timeout: Duration,
) -> DrillTrafficAnswer {
    let mut nodes = parts.replica.nodes();
    nodes.retain(|status| status.id != parts.node);
    let is_member = |address: &String| nodes.iter().any(|status| status.node.api_address == *address);
    parts.drill_connections.lock().retain(|address, _| is_member(address));
    let reports = join_all(nodes.iter().map(async |status| {
        let address = &status.node.api_address;
        let report = tokio::time::timeout(timeout, query_node(parts, address, query)).await;
        let report = report.unwrap_or_else(|_| Err("request timed out".to_owned()));
        let report = report.unwrap_or_else(|error| {
            debug!(%address, error, "cannot fetch a drill's measurements from node");
            parts.drill_connections.lock().remove(address);
            DrillTrafficReport::default()
        });
        (status.id, report)
    }));
    let mut reports = reports.await;
    reports.push((parts.node, parts.report_drill_traffic(query)));
    let (mut answer, state) = (DrillTrafficAnswer::default(), parts.replica.state());
    for (node, report) in reports {
        if report.source != 0 {
            answer.reports.push(report);
        } else if state.leases_held_by(node) > 0 {
            answer.silent_nodes += 1;
        }
    }
    answer
}

async fn query_node(
    parts: &NodeContext,
    address: &str,
    query: &DrillTrafficQuery,
) -> Result<DrillTrafficReport, String> {
    /// Longer than any caller waits.
    const CALL_TIMEOUT: Duration = Duration::from_secs(2);
    let known = parts.drill_connections.lock().get(address).cloned();
    let mut client = match known {
        Some(client) => client,
        None => connect_to_node(parts, address, CALL_TIMEOUT).await?,
    };
    parts
        .drill_connections
        .lock()
        .insert(address.to_owned(), client.clone());
    let response = client.get_drill_traffic(query.clone()).await;
    Ok(response.map_err(|status| status.message().to_owned())?.into_inner())
}
