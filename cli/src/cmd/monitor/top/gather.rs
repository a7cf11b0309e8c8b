//! Fetches a region's traffic metrics and sums them across registry nodes. Nodes that do not respond are listed, and
//! their proxies are not counted.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::future::try_join_all;
use mesh::{
    edge::GatewaySelector,
    net::grpc::ask_for_client_errors,
    traffic::{RequestStats, TrafficBucket, TrafficCallee, TrafficCaller, TrafficEdge},
};
use proto::admin::v1::{SilentPeer, TrafficReply, TrafficRequest};

use crate::{
    connect::{RegistryAdminClient, rpc},
    failure::{CliResult, OrFail},
    render::saturating_millis,
};

/// How long the registry keeps metrics at 5 s and at 1 min resolution. Older metrics are hourly.
const RESOLUTION_WINDOWS: [Duration; 2] = [Duration::from_secs(600), Duration::from_secs(6 * 3_600)];

/// Traffic metrics summed over all proxies of a region.
#[derive(Clone, Debug, Default)]
pub(crate) struct RegionTraffic {
    pub(crate) region: String,
    /// The longest window that any node's counts cover.
    pub(crate) window: Duration,
    /// The window that every node's counts cover.
    pub(crate) complete_window: Duration,
    pub(crate) edges: BTreeMap<TrafficEdge, TrafficStats>,
    /// The same requests as a time series, keyed by how many time steps ago they happened. Empty unless requested.
    pub(crate) time_series: BTreeMap<u64, TrafficBucket>,
    pub(crate) step: Duration,
    /// Nodes that did not respond.
    pub(crate) unanswered: Vec<String>,
    /// Disconnected peer regions, whose recent client-side metrics are missing.
    pub(crate) silent: Vec<SilentPeer>,
    /// Trust domains that report no client-side metrics. Their requests were counted on the server side.
    pub(crate) unreported_domains: BTreeSet<String>,
}

/// Request counts and the corresponding rate per second.
#[derive(Clone, Debug, Default)]
pub(crate) struct TrafficStats {
    pub(crate) counts: RequestStats,
    pub(crate) rate: f64,
}

impl TrafficStats {
    pub(crate) fn add(&mut self, other: &Self) {
        self.counts.merge(&other.counts);
        self.rate += other.rate;
    }
}

impl RegionTraffic {
    /// Removes and returns what ingresses have answered without a backend, if there is any.
    pub(crate) fn take_ingress_replies(&mut self) -> Option<Self> {
        let mut replies = Self::default();
        (replies.edges, self.edges) = std::mem::take(&mut self.edges).into_iter().partition(|(edge, _)| {
            edge.callee.region.is_empty() && GatewaySelector::is_local_reply_service(&edge.callee.service)
        });
        (!replies.edges.is_empty()).then_some(replies)
    }

    /// Sums the traffic to each service over all callers.
    pub(crate) fn by_service(&self) -> BTreeMap<String, TrafficStats> {
        self.sum_by(|callee| callee.service.to_string())
    }

    /// Sums the traffic over all callers, grouped by the callee's `key`.
    pub(crate) fn sum_by(&self, key: fn(&TrafficCallee) -> String) -> BTreeMap<String, TrafficStats> {
        let mut sums = BTreeMap::<_, TrafficStats>::new();
        for (edge, measured) in &self.edges {
            sums.entry(key(&edge.callee)).or_default().add(measured);
        }
        sums
    }

    /// Adds the metrics from one node's reply.
    pub(super) fn add_reply(&mut self, reply: &TrafficReply) -> CliResult {
        let over = Duration::from_millis(reply.over_ms);
        self.step = Duration::from_millis(reply.step_ms);
        self.window = self.window.max(over);
        for message in &reply.traffic {
            let (edge, counts) = TrafficEdge::from_proto(message).or_fail()?;
            if let (TrafficCaller::Foreign(id), true) = (&edge.caller, message.by_callee)
                && edge.caller.aggregated_domain().is_none()
            {
                self.unreported_domains.insert(id.trust_domain().to_string());
            }
            // A rate over less than a second is not meaningful.
            let rate = counts.requests() as f64 / over.as_secs_f64().max(1.0);
            self.edges.entry(edge).or_default().add(&TrafficStats { counts, rate });
        }
        for message in &reply.course {
            let slot = TrafficBucket::from_proto(message).or_fail()?;
            // Time bucket boundaries differ between registry nodes, so align the buckets by age.
            let ago = message.age_ms / reply.step_ms.max(1);
            let sum = self.time_series.entry(ago).or_default();
            sum.age = sum.age.max(slot.age);
            sum.merge(&slot);
        }
        Ok(())
    }
}

/// Builds a request for the traffic of the last `within`. An empty `service` selects all services.
pub(crate) fn build_traffic_request(within: Duration, service: &str) -> TrafficRequest {
    TrafficRequest {
        within_ms: saturating_millis(within),
        service: service.to_owned(),
        whole_region: true,
        ..TrafficRequest::default()
    }
}

/// Like `build_traffic_request`, but aggregated by callee, which is much smaller in a large mesh.
pub(crate) fn build_per_callee_query(within: Duration) -> TrafficRequest {
    TrafficRequest {
        callees: true,
        ..build_traffic_request(within, "")
    }
}

/// Fetches traffic as time series at each available resolution, finest first. The first shows the order of recent
/// events; the last covers all of `within`.
pub(crate) async fn fetch_time_series(
    client: &RegistryAdminClient,
    within: Duration,
    service: &str,
) -> CliResult<Vec<RegionTraffic>> {
    let finer = RESOLUTION_WINDOWS.into_iter().filter(|kept| *kept < within);
    let fetches = finer.chain([within]).map(async |window| {
        let request = TrafficRequest {
            course: true,
            ..build_traffic_request(window, service)
        };
        let traffic = fetch_traffic(client, request).await?;
        Ok(RegionTraffic { window, ..traffic })
    });
    try_join_all(fetches).await
}

/// Fetches traffic metrics and sums them across the region's nodes.
pub(crate) async fn fetch_traffic(client: &RegistryAdminClient, request: TrafficRequest) -> CliResult<RegionTraffic> {
    let reply = rpc!(client.get_traffic(ask_for_client_errors(request))).await?;
    let mut traffic = RegionTraffic {
        region: reply.position.clone().unwrap_or_default().region,
        unanswered: reply.unanswered.clone(),
        silent: reply.silent.clone(),
        ..RegionTraffic::default()
    };
    for node in std::iter::once(&reply).chain(&reply.nodes) {
        traffic.add_reply(node)?;
    }
    let over = std::iter::once(&reply).chain(&reply.nodes).map(|node| node.over_ms);
    traffic.complete_window = Duration::from_millis(over.min().unwrap_or_default());
    Ok(traffic)
}
