//! The router: sends one request to the endpoints of a route until one responds, and applies the traffic policies around each attempt.

mod attempts;

use std::{net::IpAddr, sync::Arc};

use mesh::{
    quota::RetryBudget,
    route::{PlanAvailability, eject::MonotonicTime},
    rules::{LbAlgorithm, RouteRetryPolicy, RouteRule},
};

use self::attempts::ActiveRequest;
use super::{
    context::RequestContext, fallback::find_fallback, route::OutboundRoute, route_action::SelectedBackend,
    state::OutboundWorker, switchover::wait_for_promotion,
};
use crate::{
    http::{
        body::{ReadBody, ResponseWriter},
        call::ProxyRequest,
    },
    outbound::{
        local_reply::OutboundRequestError,
        policy::{
            hash::{self, AffinityKey},
            retry::RetryState,
            traffic_policy::TrafficPolicyState,
        },
        upstream::{endpoint::RouteEndpoint, outcome::AttemptError, request, timeout::RequestDeadline},
    },
    telemetry::WaitingGuard,
};

/// Forwards requests over one route.
pub(crate) struct Router<'a> {
    pub(crate) local: &'a OutboundWorker,
    pub(crate) budget: &'a RetryBudget,
    pub(crate) route: &'a OutboundRoute,
    /// The matched rule and its backend. Without one, the proxy's configuration decides.
    pub(crate) backend: Option<&'a SelectedBackend<'a>>,
    pub(crate) waiting: &'a WaitingGuard<'a>,
}

impl Router<'_> {
    fn rule(&self) -> Option<&RouteRule> {
        Some(&self.backend?.entry.rule)
    }

    fn retry_policy(&self) -> Option<&RouteRetryPolicy> {
        self.rule()?.retry.as_ref()
    }

    /// Sends a request, with retries and hedging, and forwards the response to the client.
    pub(crate) async fn deliver(
        &self,
        call: &mut ProxyRequest,
        body: impl ReadBody,
        respond: &mut impl ResponseWriter,
        context: &mut RequestContext,
    ) -> Result<(), OutboundRequestError> {
        // Not for the proxy's own requests: an authorization check would take a maintenance page for a permission.
        let may_fall_back = !self.route.fallbacks.is_empty() && context.arrival.is_some();
        let mut fallback = None;
        if may_fall_back && self.route.is_down {
            fallback = Box::pin(find_fallback(self.local, self.route)).await;
        }
        if fallback.is_some() {
            // An endpoint picker chose among the endpoints that are down.
            context.attempts.picked = Box::default();
        }
        let route = fallback.as_deref().unwrap_or(self.route);
        let default_timeout = self.local.shared.settings.load().request_timeout;
        let timeout = self.rule().and_then(|rule| rule.timeout).unwrap_or(default_timeout);
        let mut deadline = RequestDeadline::new(timeout, &call.head.headers);
        // The circuit breaker permit is held until the response ends.
        let permit = match &route.traffic_policy {
            Some(state) => {
                let deadline = RequestDeadline::new(timeout, &call.head.headers);
                Some(Box::pin(state.acquire_permit(&route.label, route.target.protocol, deadline, respond)).await?)
            }
            None => None,
        };
        let promoted = match route.level {
            PlanAvailability::Nobody => Box::pin(wait_for_promotion(self.local, route, &mut deadline, respond)).await?,
            _ => None,
        };
        let route = promoted.as_deref().unwrap_or(route);
        let router = Router { route, ..*self };
        let AffinityKey { hash, cookie } = router.hash_key(call, context.caller);
        let body = self.waiting.watch_body(body);
        let now = self.local.shared.health.started.elapsed();
        let (late_fallback, late_router);
        let _late_permit;
        let mut active = ActiveRequest::new(&router, call, body, deadline, hash, now, context);
        active.attempt_with_retries(call, now, respond).await?;
        // These requests discover that the service is down.
        if may_fall_back
            && !self.route.is_down
            && active.is_undelivered()
            && let Some(found) = Box::pin(find_fallback(self.local, route)).await
        {
            late_fallback = found;
            drop(permit);
            if let Some(state) = &late_fallback.traffic_policy {
                let (protocol, deadline) = (late_fallback.target.protocol, active.deadline.duplicate());
                _late_permit =
                    Box::pin(state.acquire_permit(&late_fallback.label, protocol, deadline, respond)).await?;
            }
            late_router = Router {
                route: &late_fallback,
                ..*self
            };
            Box::pin(active.attempt_fallback(&late_router, call, respond)).await?;
        }
        let response = active.take_response(call, cookie)?;
        let Some(endpoint) = active.attempts.sequence.tried.last() else {
            return Err(active.build_error(None).into());
        };
        let (client, body) = (&self.local.upstream, &mut active.body);
        let result = request::forward_to_client(client, endpoint, self.waiting, call, response, body, respond).await;
        drop(active);
        context.is_body_abandoned = self.waiting.is_body_abandoned();
        result
    }

    /// Waits until the application behind `endpoint` turns out to hang, and the request can go elsewhere.
    async fn wait_for_stall(
        &self,
        endpoint: &Arc<RouteEndpoint>,
        call: &ProxyRequest,
        began: MonotonicTime,
        attempts: &mut RetryState,
    ) -> Option<AttemptError> {
        let stall = &endpoint.sampler.stall;
        loop {
            stall
                .timed_out(|| call.kind(), self.local.shared.health.started + began)
                .await;
            if attempts
                .sequence
                .choose_alternative(&self.route.balancer, endpoint, began)
            {
                break;
            }
        }
        let reason = format!(
            "endpoint {}: application does not respond",
            endpoint.upstream.endpoint.id
        );
        Some(AttemptError::Unresponsive(reason))
    }

    fn hash_key(&self, call: &ProxyRequest, caller: Option<IpAddr>) -> AffinityKey {
        match self
            .route
            .traffic_policy
            .as_deref()
            .map(TrafficPolicyState::lb_algorithm)
        {
            Some(LbAlgorithm::Hash(by)) => {
                hash::compute_affinity_key(by, call, caller, self.local.shared.routes.builder.seed)
            }
            _ => AffinityKey::default(),
        }
    }
}
