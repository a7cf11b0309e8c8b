//! Checks that a gateway's address leads to the gateway. A TCP connection does not show that, because a load balancer
//! accepts it whatever its backends do.

use std::time::Duration;

use futures_util::future::join_all;
use mesh::{
    model::Gateway,
    net::probe::{ProbeError, ProbeRequest, send_gateway_probe},
};
use tokio::time::timeout;

use super::context::NodeContext;

/// A round-robin load balancer sends them to different backends.
const PROBES: usize = 3;

/// Sends a few health probes at once, over mutual TLS, and returns within `limit`.
pub(crate) async fn probe_gateway(
    context: &NodeContext,
    gateway: &Gateway,
    limit: Duration,
) -> Vec<Result<(), ProbeError>> {
    let (state, request) = (context.replica.state(), ProbeRequest::default());
    let peer = state.peer(&gateway.region);
    let domain = peer.map_or(&context.trust_domain, |it| it.record.bundle.trust_domain());
    let Gateway { address, cluster, .. } = gateway;

    // Shorter, so that a connection that is not accepted has its own error.
    let step_limit = limit.mul_f64(0.85);
    let probes = [(); PROBES].map(|()| {
        timeout(
            limit,
            send_gateway_probe(address, &context.identity, cluster, domain, &request, step_limit),
        )
    });
    let timed_out = |_| ProbeError::TimedOut {
        address: address.clone(),
        waited: limit,
    };
    let results = join_all(probes).await.into_iter();
    results.map(|result| result.map_err(timed_out)?.map(drop)).collect()
}
