//! Compares the last minute's actual traffic split with the planned one. Best effort, with a short timeout.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::future::try_join_all;
use mesh::traffic::{RequestStats, TrafficCallee, TrafficCaller};
use proto::admin::v1::{ReadOptions, WhyReply};
use serde::Serialize;

use crate::{
    cmd::monitor::top::gather::{RegionTraffic, build_traffic_request, fetch_traffic},
    connect::{RegistryAdminClient, rpc},
    failure::CliResult,
    render::{TextTable, format_missing_nodes, format_serving_region, format_thousands},
};

const MINUTE: Duration = Duration::from_secs(60);
/// Query timeout, longer than the one second that a registry node waits for an unreachable node.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// The actual traffic split over all callers in the region.
#[derive(Debug, Default, Serialize)]
pub(super) struct LiveTrafficSplit {
    /// The planned and actual share of each destination; empty if there were no requests.
    shares: Vec<CalleeTrafficShare>,
    unanswered: BTreeSet<String>,
}

#[derive(Debug, Serialize)]
struct CalleeTrafficShare {
    #[serde(flatten)]
    callee: TrafficCallee,
    planned_percent: f64,
    live_percent: f64,
    requests: u64,
    failed: u64,
    client_errors: u32,
}

/// Whether the source is a peer region. Returns `None` if the query fails or times out.
pub(super) async fn is_peer_source(client: &RegistryAdminClient, source: &str, reply: &WhyReply) -> Option<bool> {
    let from = source.split_once('/').map_or(source, |(region, _)| region);
    if reply.position.as_ref().is_some_and(|position| position.region == from) {
        return Some(false);
    }
    let listed = tokio::time::timeout(FETCH_TIMEOUT, rpc!(client.list_peers(ReadOptions { local: true }))).await;
    Some(listed.ok()?.ok()?.peers.iter().any(|peer| peer.region == from))
}

/// Returns `None` if the query fails or times out.
pub(super) async fn fetch_live_split(client: &RegistryAdminClient, reply: &WhyReply) -> Option<LiveTrafficSplit> {
    let measured = tokio::time::timeout(FETCH_TIMEOUT, measure_live_split(client, reply)).await;
    measured.ok()?.ok()
}

async fn measure_live_split(client: &RegistryAdminClient, reply: &WhyReply) -> CliResult<LiveTrafficSplit> {
    let planned = collect_planned_shares(reply);
    let services: BTreeSet<_> = planned.iter().map(|(callee, _)| callee.service.to_string()).collect();
    let fetch = |service: &String| fetch_traffic(client, build_traffic_request(MINUTE, service));
    Ok(compare_traffic_shares(
        planned,
        &try_join_all(services.iter().map(fetch)).await?,
    ))
}

/// Returns the planned percentage for each endpoint.
fn collect_planned_shares(reply: &WhyReply) -> Vec<(TrafficCallee, f64)> {
    let planned = reply.candidates.iter().filter_map(|candidate| {
        let endpoint = candidate.endpoint.as_ref()?;
        let service = format!("{}.{}", endpoint.service, endpoint.namespace).parse().ok()?;
        let version = endpoint.labels.get("version").map_or("", String::as_str);
        let callee = TrafficCallee::new(service, version, &endpoint.region);
        Some((callee, candidate.percent))
    });
    planned.collect()
}

fn compare_traffic_shares(planned: Vec<(TrafficCallee, f64)>, measured: &[RegionTraffic]) -> LiveTrafficSplit {
    let mut both = BTreeMap::<TrafficCallee, (f64, RequestStats)>::new();
    for (callee, percent) in planned {
        both.entry(callee).or_default().0 += percent;
    }
    for (edge, measured) in measured.iter().flat_map(|one| &one.edges) {
        if matches!(edge.caller, TrafficCaller::Account(..)) {
            both.entry(edge.callee.clone()).or_default().1.merge(&measured.counts);
        }
    }
    let all: u64 = both.values().map(|(_, counts)| counts.requests()).sum();
    both.retain(|_, (planned, counts)| all > 0 && (*planned > 0.0 || counts.requests() > 0));
    let share = |(callee, (planned_percent, counts)): (_, (f64, RequestStats))| CalleeTrafficShare {
        callee,
        planned_percent,
        live_percent: counts.requests() as f64 / all as f64 * 100.0,
        requests: counts.requests(),
        failed: counts.failures(),
        client_errors: counts.client_errors,
    };
    LiveTrafficSplit {
        shares: both.into_iter().map(share).collect(),
        unanswered: measured.iter().flat_map(|one| one.unanswered.clone()).collect(),
    }
}

/// Formats the comparison; empty if there were no requests.
pub(super) fn render_live_split(live: Option<&LiveTrafficSplit>, region: &str) -> String {
    let Some(live) = live else {
        return "! no live shares: the registry did not report the requests; try `isthmus top`\n".to_owned();
    };
    if live.shares.is_empty() {
        return String::new();
    }
    let mut table = TextTable::new("PLANNED | LIVE | REQUESTS | FAILED | 4XX | SERVICE | VERSION | SERVED BY");
    for share in &live.shares {
        let [planned, live] = [share.planned_percent, share.live_percent].map(|percent| format!("{percent:.1}%"));
        let [requests, failed, client_errors] =
            [share.requests, share.failed, share.client_errors.into()].map(format_thousands);
        let callee = &share.callee;
        let region = format_serving_region(&callee.region);
        table.add_row(&[
            &planned,
            &live,
            &requests,
            &failed,
            &client_errors,
            &callee.service,
            &callee.version,
            &region,
        ]);
    }
    let mut text = format!("all requests of callers in {region}, last minute:\n");
    text += &table.render_or("");
    text += &format_missing_nodes(&live.unanswered);
    text + "\n"
}

#[cfg(test)]
mod tests {
    use mesh::traffic::TrafficEdge;

    use super::*;

    #[test]
    fn live_split_includes_unplanned_traffic_and_excludes_remote_callers() {
        let at = |region| TrafficCallee::new("pay.shop".parse().unwrap(), "v1", region);
        let mut minute = RegionTraffic::default();
        for (caller, region, requests) in [
            ("shop/web", "eu", 30),
            ("shop/web", "us", 10),
            ("spiffe://us/ns/shop/sa/web", "eu", 500),
        ] {
            let (callee, caller) = (at(region), caller.parse().unwrap());
            let measured = minute.edges.entry(TrafficEdge { callee, caller }).or_default();
            measured.counts.times.add_to_bucket(1, requests);
        }
        let planned = vec![(at("eu"), 50.0), (at("eu"), 50.0), (at("ap"), 0.0)];
        assert!(compare_traffic_shares(planned.clone(), &[]).shares.is_empty());
        let shares = compare_traffic_shares(planned, &[minute]).shares;
        let shares: Vec<_> = shares
            .iter()
            .map(|share| (share.planned_percent, share.live_percent))
            .collect();
        assert_eq!(shares, [(100.0, 75.0), (0.0, 25.0)]);
    }
}
