//! The attempts of one request: picks each endpoint, sends or hedges, and decides whether to retry.

use std::{sync::Arc, time::Duration};

use http::{HeaderValue, header::SET_COOKIE};
use mesh::{
    route::{balance::RetryEndpointExclusion, eject::MonotonicTime, outcome::AttemptOutcome},
    traffic::RequestResult,
};
use metrics::Counter;
use tracing::debug;

use super::Router;
use crate::{
    http::{
        body::{ReadBody, ResponseWriter},
        call::ProxyRequest,
        headers::{GUEST, SPILLOVER, SUSPECT},
        mux::UNREAD_BYTES_MAX,
    },
    outbound::{
        local_reply::{OutboundError, OutboundRequestError},
        policy::{
            fault, hedge,
            retry::RetryState,
            retry_limiter::{RetryDecision, RetryLimiter},
        },
        routing::{context::RequestContext, route_action::SelectedBackend},
        upstream::{
            endpoint::RouteEndpoint,
            outcome::{self, AttemptError},
            replay::ReplayBody,
            request::{self, AttemptLimits, UpstreamResponse},
            silence::Alternatives,
            timeout::RequestDeadline,
        },
    },
    telemetry::RequestTrace,
};

/// The state of one request across its attempts.
pub(super) struct ActiveRequest<'a, B> {
    router: &'a Router<'a>,
    limiter: RetryLimiter<'a>,
    pub(super) attempts: &'a mut RetryState,
    trace: Option<&'a mut RequestTrace>,
    pub(super) deadline: RequestDeadline,
    pub(super) body: ReplayBody<B>,
    /// The latest response, returned if no retry produces another.
    last_response: Option<UpstreamResponse>,
}

impl<'a, B: ReadBody> ActiveRequest<'a, B> {
    pub(super) fn new(
        router: &'a Router<'a>,
        call: &ProxyRequest,
        body: B,
        deadline: RequestDeadline,
        hash: Option<u64>,
        now: MonotonicTime,
        context: &'a mut RequestContext,
    ) -> Self {
        let breaker = router.route.traffic_policy.as_ref().map(|state| &state.breaker);
        if let Some(trace) = &mut context.trace {
            trace.has_personal_data = context.rule_has_personal_data || router.route.has_personal_data;
        }
        let limiter = RetryLimiter::new(call, router.retry_policy(), router.budget, breaker, now);
        context.attempts.sequence.max = limiter.attempts_max(router.local.shared.settings.load().tries_max);
        context.attempts.sequence.key = hash;
        Self {
            router,
            limiter,
            attempts: &mut context.attempts,
            trace: context.trace.as_deref_mut(),
            deadline,
            body: ReplayBody::new(body),

            last_response: None,
        }
    }

    /// Makes attempts until the retry policy stops. The best response is left in `last_response`.
    pub(super) async fn attempt_with_retries(
        &mut self,
        call: &mut ProxyRequest,
        mut began: MonotonicTime,
        respond: &mut impl ResponseWriter,
    ) -> Result<(), OutboundRequestError> {
        let Router { local, route, .. } = self.router;
        if !self.attempts.picked.is_empty() {
            self.attempts.sequence.max = self.attempts.sequence.max.min(self.attempts.picked.len());
        } else if route.can_spill {
            self.attempts.offer_spillover(call, self.body.is_end_stream());
            if call.is_grpc {
                self.body.set_limit(UNREAD_BYTES_MAX);
            }
        }
        if local.shared.telemetry.serves_guest() {
            call.head.headers.insert(GUEST, HeaderValue::from_static("1"));
        }
        let mut next = self.attempts.next_picked();
        next = next.or_else(|| self.attempts.sequence.first_endpoint(&route.balancer, || call.kind()));
        while let Some(mut endpoint) = next {
            if let Some(trace) = &mut self.trace {
                if let Some(previous) = self.attempts.sequence.tried.last() {
                    let error = self.attempts.last_error.as_deref();
                    trace.end_failed_attempt(&call.head.method, &previous.upstream.endpoint, error);
                }
                trace.start_span(&mut call.head.headers);
            }
            self.router.waiting.set_edge(&endpoint.edge, call);
            if self.attempts.has_shed(&endpoint) {
                self.router.waiting.pause();
            }
            self.log_attempt(&endpoint);
            self.announce_deadline(call);
            self.attempts.announce_attempt(&route.balancer, &endpoint, call);
            // A hedge needs no return, and would take the header to another endpoint.
            let is_suspect =
                self.attempts.may_return_if_frozen(&route.balancer, &endpoint) && self.hedge_delay(call).is_none();
            if is_suspect {
                call.head.headers.insert(SUSPECT, HeaderValue::from_static("1"));
                self.body.set_limit(UNREAD_BYTES_MAX);
            }
            let result = self.attempt(&mut endpoint, call, began, respond).await;
            if is_suspect {
                call.head.headers.remove(SUSPECT);
            }
            let Some(retries) = self.on_result(endpoint, result, began)? else {
                break;
            };
            next = self.attempts.next_picked();
            next = next.or_else(|| self.attempts.sequence.next_endpoint(&route.balancer));
            if next.is_none() {
                debug!(
                    service = route.label,
                    reason = "no other endpoint may take it",
                    "not retrying"
                );
                break;
            }
            if self.router.retry_policy().is_some() && !self.attempts.sequence.was_shed {
                let (attempts, is_uploaded) = (self.attempts.sequence.tried.len(), self.body.is_end_stream());
                let (limiter, timed_out) = (&self.limiter, |waited| OutboundError::timed_out(&route.label, waited));
                Box::pin(limiter.wait_backoff(attempts, &mut self.deadline, is_uploaded, respond, timed_out)).await?;
            }
            self.body.rewind();
            retries.increment(1);
            began = local.shared.health.started.elapsed();
        }
        Ok(())
    }

    /// Whether no endpoint could be reached, and the request can still go elsewhere.
    pub(super) fn is_undelivered(&self) -> bool {
        let attempts = &self.attempts;
        attempts.unprocessed_attempts == attempts.sequence.tried.len()
            && attempts.shed_attempts == 0
            && !attempts.sequence.was_redirected
            && self.body.can_replay()
    }

    /// Starts over on another route.
    pub(super) async fn attempt_fallback(
        &mut self,
        router: &'a Router<'a>,
        call: &mut ProxyRequest,
        respond: &mut impl ResponseWriter,
    ) -> Result<(), OutboundRequestError> {
        let failed = std::mem::take(self.attempts);
        (self.attempts.sequence.max, self.attempts.is_delayed) = (failed.sequence.max, failed.is_delayed);
        (self.router, self.last_response) = (router, None);
        let breaker = router.route.traffic_policy.as_ref().map(|state| &state.breaker);
        self.limiter.replace_breaker(breaker);
        self.body.rewind();
        call.head.headers.remove(SPILLOVER);
        self.attempt_with_retries(call, router.local.shared.health.started.elapsed(), respond)
            .await
    }

    fn log_attempt(&self, endpoint: &RouteEndpoint) {
        debug!(
            service = self.router.route.label,
            rule = self.router.backend.map(|it| tracing::field::display(&it.entry.name)),
            attempt = self.attempts.sequence.tried.len() + 1,
            endpoint = %endpoint.upstream.endpoint.id,
            tier = %endpoint.standing.tier,
            "endpoint picked"
        );
    }

    /// Admits the retry that the policy asks for, or says why there is none.
    fn admit_retry(&mut self, decision: RetryDecision) -> Result<(), &'static str> {
        if !self.body.can_replay() {
            Err("the body cannot be replayed")
        } else if !self.attempts.sequence.can_retry() {
            Err("no attempt is left, or the request has broken two endpoints")
        } else if !self
            .limiter
            .try_acquire(decision, self.router.local.shared.health.started)
        {
            Err("the retry budget is used up")
        } else {
            Ok(())
        }
    }

    /// Only a rule's timeout becomes a gRPC deadline, which also ends a stream. `outbound.request_timeout` does not.
    fn announce_deadline(&self, call: &mut ProxyRequest) {
        let timeout = self.router.rule().and_then(|rule| rule.timeout);
        let per_try = self.limiter.per_try_timeout();
        let has_rule = per_try.is_some() || timeout.is_some_and(|timeout| !timeout.is_zero());
        // Earlier attempts have used up a part of the client's own deadline.
        let has_limit = self.deadline.has_limit();
        if has_rule || has_limit || !self.attempts.sequence.tried.is_empty() {
            let is_grpc = call.is_grpc && (has_rule || !has_limit);
            self.deadline.announce(per_try, is_grpc, &mut call.head.headers);
        }
    }

    /// Makes one attempt, with fault injection and hedging. If a hedge wins, its endpoint replaces `endpoint`.
    async fn attempt(
        &mut self,
        endpoint: &mut Arc<RouteEndpoint>,
        call: &ProxyRequest,
        began: MonotonicTime,
        respond: &mut impl ResponseWriter,
    ) -> Result<UpstreamResponse, AttemptError> {
        let mut per_try = self.limiter.per_try_timeout();
        if let Some(SelectedBackend { entry, .. }) = self.router.backend
            && let Some(fault) = entry.rule.fault.as_ref().filter(|fault| fault.is_behind_retries)
        {
            let on_delay = || {
                self.attempts.is_delayed = true;
                self.router.waiting.finish();
            };
            let inject =
                fault::inject_attempt_fault(fault, &entry.name, &mut self.deadline, per_try, on_delay, respond);
            per_try = Box::pin(inject).await?;
        }
        if let Some(delay) = self.hedge_delay(call) {
            return Box::pin(self.attempt_hedged(endpoint, delay, per_try, call, respond)).await;
        }
        let (balancer, has_retry) = (&self.router.route.balancer, self.attempts.sequence.attempts_left() > 1);
        let alternatives = match has_retry {
            true => Alternatives::Route(balancer),
            false => Alternatives::None,
        };
        let limits = AttemptLimits {
            deadline: &mut self.deadline,
            per_try,
            alternatives,
            may_redial: per_try.is_none() && self.router.route.fallbacks.is_empty() && self.attempts.sequence.max > 1,
        };
        let client = &self.router.local.upstream;
        let sampling = self.attempts.sampling();
        let may_leave = self.body.is_end_stream() && self.limiter.is_read && has_retry;
        tokio::select! {
            biased; // A response wins over a stall.
            result = request::send_attempt(client, endpoint, sampling, call, &mut self.body, limits, respond) => result,
            Some(error) = self.router.wait_for_stall(endpoint, call, began, self.attempts), if may_leave => Err(error),
        }
    }

    /// Only the first attempt is hedged.
    fn hedge_delay(&self, call: &ProxyRequest) -> Option<Duration> {
        let state = self.router.route.traffic_policy.as_ref();
        let state = state.filter(|_| self.attempts.sequence.tried.is_empty() && self.attempts.picked.is_empty())?;
        state.hedge_delay(call, &self.body)
    }

    async fn attempt_hedged(
        &mut self,
        endpoint: &mut Arc<RouteEndpoint>,
        delay: Duration,
        per_try: Option<Duration>,
        call: &ProxyRequest,
        respond: &mut impl ResponseWriter,
    ) -> Result<UpstreamResponse, AttemptError> {
        let Router { local, route, .. } = self.router;
        let second = || {
            let tried = std::slice::from_ref(endpoint);
            let avoid = self
                .attempts
                .sequence
                .avoidance(&route.balancer, endpoint, RetryEndpointExclusion::Nothing);
            let other = route.balancer.pick(self.attempts.sequence.key, tried, avoid);
            let started = local.shared.health.started;
            let other = other.filter(|_| self.limiter.try_acquire(RetryDecision::Charged, started))?;
            local.shared.metrics.hedges.increment(1);
            Some(Arc::clone(other))
        };
        let (first, timeouts) = ((Arc::clone(endpoint), delay), (&mut self.deadline, per_try));
        let hedged = hedge::send_hedged(&local.upstream, first, second, call, &mut self.body, timeouts, respond).await;
        self.attempts.sequence.tried.extend(hedged.other);
        *endpoint = hedged.endpoint;
        hedged.result
    }

    /// Records the result of an attempt. If a retry follows, returns the metric that counts it.
    fn on_result(
        &mut self,
        endpoint: Arc<RouteEndpoint>,
        result: Result<UpstreamResponse, AttemptError>,
        began: MonotonicTime,
    ) -> Result<Option<&'a Counter>, OutboundRequestError> {
        let (shared, route) = (&self.router.local.shared, self.router.route);
        match &result {
            // A short wait is no reason to leave the region.
            Ok(response) if response.is_redirect() => self.attempts.sequence.was_redirected = true,
            Ok(response) => {
                if let Some(state) = &route.traffic_policy {
                    state.record_latency(shared.health.started.elapsed().saturating_sub(began));
                }
                if let Some(trace) = &mut self.trace
                    && let Some(gateway) = response.gateway()
                {
                    trace.set_gateway(gateway);
                }
                self.record_response_head(&endpoint, response.result, began);
            }
            Err(failed) => outcome::record_failed_attempt(&shared.health, &endpoint, failed),
        }
        let status = result.as_ref().ok().map(|response| response.head.status);
        let retries = shared.metrics.retries.for_error(result.as_ref().err());
        let is_unprocessed = result
            .as_ref()
            .map_or_else(AttemptError::is_unprocessed, |it| it.result.is_unprocessed());
        self.attempts.unprocessed_attempts += usize::from(is_unprocessed);
        if route.keeps_retries_in_region && result.is_ok() && !is_unprocessed {
            self.attempts.sequence.stay_in_region();
        }
        self.attempts.sequence.tried.push(endpoint);
        let mut decision = self.limiter.decide(result.as_ref().map(|it| (&it.head, it.result)));
        match result {
            Ok(response) => {
                self.attempts.record_response(&response);
                if self
                    .attempts
                    .sequence
                    .take_back(&route.balancer, response.result, self.limiter.is_read)
                {
                    decision = RetryDecision::Free;
                }
                let may_retry =
                    decision != RetryDecision::Stop && self.body.can_replay() && self.attempts.sequence.can_retry();
                // The response stays as a fallback, but the next attempt needs the rest of the request body.
                self.last_response = Some(if may_retry { response.without_upload() } else { response });
            }
            Err(error) => self.attempts.record_error(error, &route.label, began)?,
        }

        debug!(
            service = route.label,
            status = status.map(|it| it.as_u16()),
            error = self.attempts.last_error.as_ref().filter(|_| status.is_none()),
            retry = ?decision,
            "attempt ended"
        );
        if decision == RetryDecision::Stop {
            return Ok(None);
        }
        if let Err(reason) = self.admit_retry(decision) {
            debug!(service = route.label, reason, "not retrying");
            return Ok(None);
        }
        self.trace.iter_mut().for_each(|trace| trace.mark_failed(status));
        Ok(Some(retries))
    }

    /// Records how long the response took to start, or that the endpoint had no capacity.
    fn record_response_head(&mut self, endpoint: &RouteEndpoint, result: RequestResult, began: MonotonicTime) {
        if result.outcome() == AttemptOutcome::Shed {
            self.attempts.mark_shed(self.attempts.sequence.tried.len());
        }
        // A successful response has just set this time, which saves reading the clock.
        let headers_at = endpoint.upstream.stats.last_response_at();
        self.attempts.headers_at = Some(headers_at);
        let waited = headers_at.saturating_sub(began);
        let is_success = || result.outcome() == AttemptOutcome::Succeeded;
        endpoint.edge.record_response_start(waited, is_success);
    }

    /// Returns the response for the client, with the route's response headers and the affinity `cookie`, or the error to reply with.
    pub(super) fn take_response(
        &mut self,
        call: &ProxyRequest,
        cookie: Option<Box<HeaderValue>>,
    ) -> Result<UpstreamResponse, OutboundError> {
        let Some(mut response) = self.last_response.take() else {
            return Err(self.build_error(None));
        };
        if let Some(reason) = proxy_refusal_reason(&response, call) {
            if response.result.is_bad_response() {
                let target = self.router.route.label.to_string();
                return Err(OutboundError::BadResponse { target, reason });
            }
            return Err(self.build_error(Some(reason)));
        }
        if let Some(backend) = self.router.backend {
            let endpoint = self.attempts.sequence.tried.last().map(|it| &it.upstream.endpoint);
            let upstream = endpoint.map(|it| (it.address, it.inbound_port).into());
            backend.apply_response_headers(&mut response.head, &call.head, upstream);
        }
        if let Some(cookie) = cookie {
            response.head.headers.append(SET_COOKIE, *cookie);
        }
        Ok(response)
    }

    pub(super) fn build_error(&mut self, reason: Option<String>) -> OutboundError {
        let route = self.router.route;
        let reason = reason.or_else(|| route.exclusion_reason.clone());
        self.attempts
            .final_error(&route.label, route.target.subset.as_deref(), route.level, reason)
    }
}

/// For a gRPC request, returns the reason if the upstream proxy sent an HTTP error that must be converted to a gRPC
/// status.
fn proxy_refusal_reason(response: &UpstreamResponse, call: &ProxyRequest) -> Option<String> {
    // Authorization denials already carry a gRPC status.
    let reason = response
        .result
        .reason
        .filter(|_| call.is_grpc && response.result.grpc.is_none())?;
    Some(format!("its proxy returned {}", reason.code()))
}
