//! Traffic exchange between region leaders: client-side counts, so a service's owner sees what remote callers
//! experience, and tap queries. A peer receives only requests that concern it, and is trusted only about its own
//! callers.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use mesh::{
    model::RegionId,
    traffic::{
        RequestStats, TrafficEdge,
        sight::{self, sanitize_to_string},
    },
};
use proto::{
    admin::v1::{TakeVisitsRequest, TapReply, admin_client::AdminClient},
    federation::v1::{Question, Visits, peer_message::Kind},
    registry::v1::{Sighting, Tap, Traffic},
};
use tracing::debug;

use crate::{
    measurements::traffic::REPORT_EDGES_MAX,
    node::{cluster_rpc::NodeClients, context::NodeContext, environment::delayed_interval},
};

/// How often client-side counts are sent to each peer.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
const PEER_QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum tapped requests per response.
pub(crate) const SIGHTINGS_MAX: usize = 200;

/// On the leader, periodically sends each peer the counts of local calls to its services.
pub(crate) async fn send_peer_reports(context: Arc<NodeContext>) {
    let (mut others, mut tick) = (NodeClients::default(), delayed_interval(REPORT_INTERVAL));
    // The peers whose counts have been held back. Every node tracks them, because it may become the leader.
    let mut delayed_peers = BTreeSet::new();
    loop {
        tick.tick().await;
        let state = context.replica.state();
        let disconnected = state
            .region_statuses()
            .filter(|status| !status.connected && status.round_trip.is_some());
        let were_delayed = std::mem::replace(&mut delayed_peers, disconnected.map(|it| it.region.clone()).collect());
        if !context.replica.position().is_leader {
            continue;
        }
        others.retry_unresponsive_nodes();
        for peer in state.peers().map(|peer| &peer.record.region) {
            // Counts stay queued until the peer reconnects.
            if !context.federation.status(peer).connected {
                continue;
            }
            let ask = |mut admin: AdminClient<_>| {
                let region = peer.to_string();
                async move { admin.take_visits(TakeVisitsRequest { region }).await }
            };
            let told = others.query_all(&context, ask).await;
            let mut traffic = context.traffic.take_peer_reports(peer, &state);
            traffic.extend(told.into_iter().flat_map(|reply| reply.traffic));
            for part in sum_by_edge(&traffic).chunks(REPORT_EDGES_MAX) {
                let report = Kind::Visits(Visits {
                    traffic: part.to_vec(),
                    delayed: were_delayed.contains(peer),
                });
                if !context.federation.send_to_peer(peer, report).await {
                    debug!(%peer, "cannot send the traffic report to the peer");
                }
            }
        }
    }
}

/// Merges the nodes' reports, because the peer keeps only the last count of waiting requests for each edge.
fn sum_by_edge(reports: &[Traffic]) -> Vec<Traffic> {
    let mut sums = BTreeMap::<TrafficEdge, RequestStats>::new();
    for (edge, counts) in reports.iter().filter_map(|report| TrafficEdge::from_proto(report).ok()) {
        sums.entry(edge).or_default().merge(&counts);
    }
    sums.iter().map(|(edge, counts)| edge.to_proto(counts)).collect()
}

/// Sends a tap query from the leader to all peers. The reply lists those that did not respond.
pub(crate) async fn tap_all_peers(context: &NodeContext, tap: &Tap) -> TapReply {
    let state = context.replica.state();
    let peers: Vec<_> = state.peers().map(|peer| &peer.record.region).collect();
    let query = Question {
        tap: Some(tap.clone()),
        ..Question::default()
    };
    let ask = |peer| context.query_peer(peer, query.clone(), PEER_QUERY_TIMEOUT);
    let answers = join_all(peers.iter().copied().map(ask));
    let mut reply = TapReply::default();
    for (peer, answer) in peers.iter().zip(answers.await) {
        let Some(answer) = answer else {
            reply.silent.push(peer.to_string());
            continue;
        };
        reply.partial |= answer.partial;
        let ahead = context.federation.status(peer).clock_ahead_ms.unwrap_or(0);
        let sightings = sanitize_peer_tap_results(peer, tap, ahead, answer.sightings);
        reply.sightings.extend(sightings);
    }
    reply
}

/// Validates and sanitizes a peer's tap results, converting their timestamps to the local clock.
fn sanitize_peer_tap_results(
    peer: &RegionId,
    tap: &Tap,
    ahead_ms: i64,
    told: Vec<Sighting>,
) -> impl Iterator<Item = Sighting> {
    let is_good = |seen: &Sighting| sight::validate_tapped_request(seen).is_ok() && sight::matches_tap(tap, seen);
    let by_own_clock = move |seen: Sighting| Sighting {
        taps: Vec::new(),
        at_ms: seen.at_ms.saturating_sub(ahead_ms),
        proxy: sanitize_to_string(&seen.proxy),
        proxy_region: peer.to_string(),
        ..seen
    };
    // Validate last, because the clock offset also comes from the peer.
    told.into_iter().take(SIGHTINGS_MAX).map(by_own_clock).filter(is_good)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::catalog::testing::parse_region;

    fn sample_tapped_request(service: &str, region: &str) -> Sighting {
        Sighting {
            service: service.into(),
            region: region.into(),
            request_id: "r1".into(),
            ..Sighting::default()
        }
    }

    #[test]
    fn peer_tap_results_are_filtered_and_labeled_with_its_region() {
        let tap = Tap {
            request: "r1".into(),
            ..Tap::default()
        };
        let good = Sighting {
            at_ms: 5_000,
            proxy: "pay-1\u{1b}[2J".into(),
            proxy_region: "eu".into(),
            ..sample_tapped_request("pay.shop", "us")
        };
        let other = Sighting {
            request_id: "r2".into(),
            ..good.clone()
        };
        let steers = Sighting {
            path: "/\u{1b}[2J".into(),
            ..good.clone()
        };
        let told = vec![other, steers, good];
        let found: Vec<_> = sanitize_peer_tap_results(&parse_region("us"), &tap, 1_000, told).collect();
        assert_eq!(found.len(), 1);
        assert_eq!((found[0].at_ms, found[0].proxy_region.as_str()), (4_000, "us"));
        assert_eq!(found[0].proxy, "pay-1[2J");
        let late = vec![sample_tapped_request("pay.shop", "us")];
        assert_eq!(
            sanitize_peer_tap_results(&parse_region("us"), &tap, i64::MIN, late).count(),
            0
        );
        let many = vec![sample_tapped_request("pay.shop", "us"); 10_000];
        assert_eq!(
            sanitize_peer_tap_results(&parse_region("us"), &tap, 0, many).count(),
            SIGHTINGS_MAX
        );
    }
}
