//! Decides when a request gives up a connection that has become unresponsive. Its server may only be paused, and would
//! then process the request as well, so the request leaves only for something better.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use mesh::route::{balance::BalancedEndpoint, eject::MonotonicTime};

use super::{
    endpoint::{LoadBalancer, RouteEndpoint},
    pool_context::ConnectionPoolContext,
};

/// An endpoint that has been silent within this time is no better than one that is silent now.
const RECENT_SILENCE: Duration = Duration::from_secs(10);
/// Waiting requests check for an alternative once per interval, or less often if their endpoint has several batches of
/// them. Thousands would otherwise take the CPU that a starved server on the same machine needs.
const RECHECK_INTERVAL: Duration = Duration::from_millis(50);
const RECHECK_BATCH: u32 = 100;
const RECHECK_BATCHES_MAX: u32 = 5;
/// A server that was only paused responds on its old connections within this time of accepting a new one.
const RESUME_TIME: Duration = Duration::from_millis(100);

/// Where a request can go after the current attempt.
#[derive(Clone, Copy)]
pub(crate) enum Alternatives<'a> {
    /// It is the last attempt.
    None,
    /// The caller has another attempt ready.
    Hedge,
    Route(&'a LoadBalancer),
}

impl Alternatives<'_> {
    /// Whether any other endpoint is not ejected.
    pub(crate) fn exist(self, current: &RouteEndpoint) -> bool {
        self.any(current, |_| true)
    }

    fn any(self, current: &RouteEndpoint, is_better: impl Fn(&RouteEndpoint) -> bool) -> bool {
        match self {
            Self::None => false,
            Self::Hedge => true,
            Self::Route(balancer) => {
                let mut endpoints = balancer.tiers.iter().flat_map(|tier| &tier.endpoints);
                endpoints.any(|other| !other.is_same_endpoint(current) && !other.is_ejected() && is_better(other))
            }
        }
    }
}

/// Returns once another endpoint, or another connection to this one, is more promising. `at` is the worker's index.
pub(super) fn wait_for_alternative<'a>(
    context: &'a Arc<ConnectionPoolContext>,
    at: usize,
    endpoint: &'a RouteEndpoint,
    alternatives: Alternatives<'a>,
) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        tokio::select! {
            biased; // Dials nothing if another endpoint is ready.
            () = wait_for_other_endpoint(context, endpoint, alternatives)=> {}
            () = wait_for_other_path(context, at, endpoint), if endpoint.upstream.gateways.len() > 1 => {}

        }
    })
}

/// The replicas of a tier often pause together, when their node lacks CPU. So one that has requests must respond, or
/// outlast the time in which its own silence would show.
async fn wait_for_other_endpoint(
    context: &ConnectionPoolContext,
    endpoint: &RouteEndpoint,
    alternatives: Alternatives<'_>,
) {
    let (started, keepalive) = (context.dialer.health.started, context.keepalive);
    let pinged_at = started.elapsed().saturating_sub(keepalive.ping_timeout);
    let proven_at = started.elapsed() + keepalive.idle_timeout + keepalive.ping_timeout;
    let is_better = |other: &RouteEndpoint, now: MonotonicTime| {
        let stats = &other.upstream.stats;
        let may_be_paused = other.standing.tier == endpoint.standing.tier
            && stats.load.in_flight() > 0
            && !stats.has_responded_since(pinged_at)
            && now < proven_at;
        !may_be_paused && !stats.was_silent_since(now.saturating_sub(RECENT_SILENCE))
    };
    loop {
        let now = started.elapsed();
        if alternatives.any(endpoint, |other| is_better(other, now)) {
            return;
        }
        let batches = endpoint.upstream.stats.load.in_flight() / RECHECK_BATCH;
        tokio::time::sleep(RECHECK_INTERVAL * batches.clamp(1, RECHECK_BATCHES_MAX)).await;
    }
}

/// Returns once a new connection reaches the endpoint, as when the old one's gateway has died.
async fn wait_for_other_path(context: &Arc<ConnectionPoolContext>, at: usize, endpoint: &RouteEndpoint) {
    let (pool, upstream) = (&endpoint.pools[at], &endpoint.upstream);
    // A connection that is open already may be just as silent.
    let mut since = context.dialer.health.started.elapsed();
    // Twice, because a starved server may complete a handshake and be paused again before it reads the old connection.
    for _ in 0..2 {
        while !upstream.stats.has_responded_since(since) && pool.connect(context, upstream).await.is_err() {
            tokio::time::sleep(context.dialer.timeout(upstream)).await;
        }
        since = context.dialer.health.started.elapsed();
        // In steps, because this proxy may be paused too.
        for _ in 0..10 {
            tokio::time::sleep(RESUME_TIME / 10).await;
        }
    }
}
