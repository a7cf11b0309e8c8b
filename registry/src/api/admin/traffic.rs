//! Reports traffic statistics from this node's proxies or, on request, the whole region's.

use std::{collections::BTreeSet, iter, time::Duration};

use mesh::{
    model::Namespace,
    traffic::{RequestStats, TrafficBucket, TrafficEdge, encode_report},
};
use prost::Message;
use proto::{
    admin::v1::{self as pb},
    federation::v1::{DrillTrafficQuery, DrillTrafficReport},
    registry::v1::Traffic,
};

use super::{AdminHandler, saturate_to_u64, status::policies};
use crate::{
    api::fields::{parse_optional, parse_set},
    error::check_parsed_field,
    node::{cluster_rpc::NodeClients, context::ApiResult},
    operations::health::summarize_node,
};

/// Used when the request specifies no time window.
const DEFAULT_WINDOW: Duration = Duration::from_secs(60);

/// Size limit for one node's traffic statistics, so that five nodes fit in a client's 16 MiB message limit. The least
/// busy caller-callee pairs are dropped first.
const RESPONSE_BYTES_MAX: usize = 3 << 20;

impl AdminHandler {
    pub(crate) async fn get_traffic(&self, mut request: pb::TrafficRequest) -> ApiResult<pb::TrafficReply> {
        let reading = self.read_local().await?;
        let service = parse_optional("service", &request.service)?;
        let namespaces: BTreeSet<Namespace> = parse_set("namespaces", &request.namespaces)?;
        let is_by_namespace = request.service.is_empty() && !namespaces.is_empty();
        let span = match request.within_ms {
            0 => DEFAULT_WINDOW,
            ms => Duration::from_millis(ms),
        };
        let mut reply = pb::TrafficReply {
            position: Some(reading.position),
            ..pb::TrafficReply::default()
        };
        if request.unreadable_only {
            reply.unreadable = policies::list_unreadable_objects(&self.context);
            return Ok(reply);
        }
        let traffic = &self.context.traffic;
        if request.recent_only {
            reply.recent = Some(summarize_node(&self.context));
            return Ok(reply);
        }
        if request.course {
            let (step, course) = match is_by_namespace {
                true => traffic.time_series_in(span, &namespaces),
                false => traffic.time_series(span, service.as_ref()),
            };
            reply.step_ms = saturate_to_u64(step.as_millis());
            reply.course = course.iter().map(TrafficBucket::to_proto).collect();
        } else {
            let (mut over, edges) = match request.callees {
                true => traffic.counts_by_callee(span, service.as_ref()),
                false => traffic.counts_by_edge(span, service.as_ref()),
            };
            let mut edges: Vec<_> = edges.into_iter().map(|edge| (edge, false)).collect();
            if request.visitors {
                let (known, visits) = traffic.external_counts_by_edge(span, service.as_ref());
                over = over.min(known);
                edges.extend(visits.into_iter().map(|edge| (edge, true)));
            }
            reply.over_ms = saturate_to_u64(over.as_millis());
            edges.retain(|((edge, _), _)| !is_by_namespace || namespaces.contains(edge.callee.service.namespace()));
            if !self.wants_client_errors {
                for ((_, counts), _) in &mut edges {
                    (counts.client_errors, counts.redirects, counts.waiting.tcp) = Default::default();
                }
            }
            reply.traffic = encode_busiest_edges(edges);
        }
        if request.whole_region {
            let mut others = NodeClients::default();
            request.whole_region = false;
            reply.nodes = match self.wants_client_errors {
                true => others.query_traffic_with_client_errors(&self.context, &request).await,
                false => others.query_traffic(&self.context, &request).await,
            };
            reply.unanswered = others.unresponsive.into_iter().collect();
            let peers = self.peer_statuses(&reading.state).into_iter();
            let silent = peers.filter(|peer| !peer.connected).map(|peer| pb::SilentPeer {
                region: peer.region,
                age_ms: peer.age_ms.unwrap_or(u64::MAX),
            });
            reply.silent = silent.collect();
        }
        if request.visitors {
            drop_server_side_duplicates(&mut reply);
        }
        Ok(reply)
    }

    pub(crate) async fn get_drill_traffic(&self, query: DrillTrafficQuery) -> ApiResult<DrillTrafficReport> {
        Ok(self.context.report_drill_traffic(&query))
    }

    pub(crate) async fn take_visits(&self, request: pb::TakeVisitsRequest) -> ApiResult<pb::TrafficReply> {
        let region = check_parsed_field("region", request.region.parse())?;
        Ok(pb::TrafficReply {
            traffic: self
                .context
                .traffic
                .take_peer_reports(&region, &self.context.replica.state()),
            ..pb::TrafficReply::default()
        })
    }
}

/// Encodes as many edges as fit in a response. The flag says whether the callee counted the edge.
fn encode_busiest_edges(mut edges: Vec<((TrafficEdge, RequestStats), bool)>) -> Vec<Traffic> {
    edges.sort_by_cached_key(|((_, counts), _)| std::cmp::Reverse(counts.slo_total(None)));
    let mut bytes_left = RESPONSE_BYTES_MAX;
    let shown = edges.iter().map(|((edge, counts), by_callee)| Traffic {
        by_callee: *by_callee,
        caller: edge.caller.to_string(),
        ..encode_report(&edge.callee, counts)
    });
    let fits = |message: &Traffic| {
        bytes_left = bytes_left.saturating_sub(message.encoded_len());
        bytes_left > 0
    };
    shown.take_while(fits).collect()
}

/// Drops the server-side counts of caller-callee pairs that the client side also reports, so that no request counts
/// twice.
fn drop_server_side_duplicates(reply: &mut pb::TrafficReply) {
    let edge = |message: &Traffic| (message.service.clone(), message.caller.clone());
    let own = iter::once(&reply.traffic);
    let all = own.chain(reply.nodes.iter().map(|node| &node.traffic)).flatten();
    let caller_reported: BTreeSet<_> = all.filter(|message| !message.by_callee).map(edge).collect();
    let own = iter::once(&mut reply.traffic);
    for traffic in own.chain(reply.nodes.iter_mut().map(|node| &mut node.traffic)) {
        traffic.retain(|message| !message.by_callee || !caller_reported.contains(&edge(message)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_reported_by_both_sides_counts_once() {
        let report = |caller: &str, by_callee| Traffic {
            service: "pay.shop".into(),
            caller: caller.into(),
            by_callee,
            ..Traffic::default()
        };
        let (eu, us) = ("spiffe://eu/ns/shop/sa/web", "spiffe://us/ns/shop/sa/web");
        let node = pb::TrafficReply {
            traffic: vec![report(eu, false)],
            ..pb::TrafficReply::default()
        };
        let mut reply = pb::TrafficReply {
            traffic: vec![
                report(eu, true),
                report(us, true),
                report("none", true),
                report("shop/web", false),
            ],
            nodes: vec![node],
            ..pb::TrafficReply::default()
        };
        drop_server_side_duplicates(&mut reply);
        let callers: Vec<_> = reply.traffic.iter().map(|message| message.caller.as_str()).collect();
        assert_eq!(callers, [us, "none", "shop/web"]);
        assert_eq!(reply.nodes[0].traffic.len(), 1);
    }
}
