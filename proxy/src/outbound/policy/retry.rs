//! Retry policy: decides whether a failed attempt is retried, which endpoints the retry avoids, and which error the client gets.

use std::{future::poll_fn, sync::Arc, time::Duration};

use http::{HeaderValue, header::CONTENT_LENGTH, response};
use mesh::{
    route::{PlanAvailability, eject::MonotonicTime},
    rules::RouteRetryPolicy,
    traffic::{AttemptOutcome, RequestResult},
};
use tokio::time::Instant;

use super::{
    circuit_breaker::{BoundedCounterGuard, CircuitBreaker},
    retry_budget::RetryBudget,
    route_policy,
};
use crate::{
    http::{
        body::ResponseWriter,
        call::ProxyRequest,
        headers::{GAVE_UP, RETRY, SPILLOVER, find_header, get_header_str, read_result, spillover_value},
    },
    outbound::{
        local_reply::{OutboundError, OutboundRequestError},
        upstream::{
            endpoint::RouteEndpoint,
            load_balancer::{LoadBalancer, RetryEndpointExclusion},
            outcome::AttemptError,
            replay::REPLAY_BYTES_MAX,
            request::UpstreamResponse,
            sampler::Sampling,
            timeout::RequestDeadline,
        },
    },
};

/// How often one request may be shed before it waits at the nearest endpoint: two endpoints in each of eight tiers.
const SHED_MAX: usize = 16;
/// How often a refused request is sent to the same endpoint again, before it counts as a failed attempt.
const RESENDS_MAX: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryDecision {
    Stop,
    /// Retry without charging the budget: the request was never processed, or its endpoint is dead.
    Free,
    /// Retry if the budget allows. The request may be processed twice.
    Charged,
}

impl RetryDecision {
    pub(crate) fn is_allowed(self, charge: impl FnOnce() -> bool) -> bool {
        self == Self::Free || self == Self::Charged && charge()
    }
}

/// The response to one attempt, as far as retries depend on it.
pub(crate) trait AttemptResponse {
    fn head(&self) -> &response::Parts;

    fn result(&self) -> RequestResult {
        read_result(self.head(), false)
    }

    /// Stops reading the request body, so that the next attempt can use it.
    fn release_request_body(self) -> Self;
}

impl AttemptResponse for UpstreamResponse {
    fn head(&self) -> &response::Parts {
        &self.head
    }

    fn result(&self) -> RequestResult {
        self.result
    }

    fn release_request_body(self) -> Self {
        self.without_upload()
    }
}

impl AttemptResponse for response::Parts {
    fn head(&self) -> &response::Parts {
        self
    }

    fn release_request_body(self) -> Self {
        self
    }
}

/// The attempts made so far for one request. `E` identifies an endpoint and `R` is a response: by default, those of a
/// mesh service.
pub(crate) struct RetryState<'a, E = Arc<RouteEndpoint>, R = UpstreamResponse> {
    max: usize,
    /// The route's retry policy. If `None`, only transient failures are retried.
    retry: Option<&'a RouteRetryPolicy>,
    /// Whether the request may be processed twice, because it is idempotent or the policy allows it.
    is_repeatable: bool,
    /// The consistent hashing key, if any.
    pub(crate) key: Option<u64>,
    pub(crate) tried: &'a mut Vec<E>,
    avoid: RetryEndpointExclusion,
    /// Whether retries must stay in the region of the first attempt. Drawn at the first retry.
    stays_in_region: Option<bool>,
    /// Attempts that were shed. They cost the application nothing, and do not count against `max`.
    shed: usize,
    was_shed: bool,
    /// One of them came from an endpoint that has room.
    pub(crate) was_redirected: bool,
    /// Attempts that were refused and sent again. They do not count against `max` either.
    resent: usize,
    /// Whether the next attempt may go to the endpoint of the last one, which only refused the stream.
    may_resend: bool,
    /// The first endpoint that shed the request. The request waits there if no other endpoint takes it.
    last_resort: Option<E>,
    /// The endpoint for which a stalled attempt was given up.
    alternative: Option<E>,
    /// Whether the current attempt lets the server's proxy shed the request.
    offers_spillover: bool,
    /// An endpoint may have processed the request.
    maybe_processed: bool,
    /// Why the last failed attempt failed.
    pub(crate) reason: &'a mut Option<String>,
    /// The per-try timeout, if the last attempt exceeded it.
    expired_per_try: Option<Duration>,
    /// The injected error, if the last attempt was aborted by fault injection.
    injected: Option<Box<OutboundError>>,
    is_grpc: bool,
    /// The latest response, returned if no retry produces another.
    pub(crate) last_response: Option<R>,
}

impl<'a, E: Clone, R: AttemptResponse> RetryState<'a, E, R> {
    pub(crate) fn new(
        call: &ProxyRequest,
        max: usize,
        retry: Option<&'a RouteRetryPolicy>,
        key: Option<u64>,
        (tried, reason): (&'a mut Vec<E>, &'a mut Option<String>),
    ) -> Self {
        let is_repeatable = retry.map_or(call.head.method.is_idempotent(), route_policy::should_retry_reset);
        Self {
            max: retry.map_or(max, |retry| retry.attempts as usize + 1),
            retry,
            is_repeatable: is_repeatable && call.upgrade.is_none(),
            key,
            tried,
            avoid: RetryEndpointExclusion::Nothing,
            stays_in_region: None,
            shed: 0,
            was_shed: false,
            was_redirected: false,
            resent: 0,
            may_resend: false,
            last_resort: None,
            alternative: None,
            offers_spillover: false,
            maybe_processed: false,
            reason,
            expired_per_try: None,
            injected: None,
            is_grpc: call.is_grpc,
            last_response: None,
        }
    }

    fn attempts_left(&self) -> usize {
        (self.max + self.shed + self.resent).saturating_sub(self.tried.len())
    }

    /// Waits for the retry backoff. Ends early if the deadline passes or the client disconnects.
    pub(crate) async fn wait_backoff(
        &self,
        retry: &RouteRetryPolicy,
        target: &str,
        deadline: &mut RequestDeadline,
        is_uploaded: bool,
        respond: &mut impl ResponseWriter,
    ) -> Result<(), OutboundRequestError> {
        let number = u32::try_from(self.tried.len()).unwrap_or(u32::MAX).saturating_sub(1);
        let pause = route_policy::backoff_delay(retry, number, fastrand::f64());
        tokio::select! {
            () = tokio::time::sleep(pause) => Ok(()),
            limit = poll_fn(|cx| deadline.poll(cx, is_uploaded)) => Err(OutboundError::timed_out(target, limit).into()),
            () = poll_fn(|cx| respond.poll_disconnected(cx)) => Err(OutboundRequestError::ClientDisconnected),
        }
    }

    pub(crate) fn evaluate_attempt(
        &mut self,
        tried: Result<R, AttemptError>,
        target: &str,
        began: MonotonicTime,
        can_replay: bool,
    ) -> Result<RetryDecision, OutboundRequestError> {
        let is_returned =
            |it: &R| it.result().outcome() == AttemptOutcome::Shed && it.head().headers.contains_key(SPILLOVER);
        self.was_shed = self.offers_spillover && tried.as_ref().is_ok_and(is_returned);
        self.shed += usize::from(self.was_shed);
        if self.was_shed && self.last_resort.is_none() {
            self.last_resort = self.tried.last().cloned();
        }
        self.may_resend = matches!(tried, Err(AttemptError::Refused(_))) && self.resent < RESENDS_MAX;
        self.resent += usize::from(self.may_resend);
        let can_retry = can_replay && (self.attempts_left() > 0 || self.last_resort.is_some());
        (self.expired_per_try, self.injected) = (None, None);
        let next = match tried {
            Ok(response) => {
                let unprocessed = response.result().is_unprocessed();
                self.maybe_processed |= !unprocessed;
                if !can_retry || !self.is_retriable_response(response.head(), response.result()) {
                    self.last_response = Some(response);
                    return Ok(RetryDecision::Stop);
                }
                // Keep the response as a fallback but stop its upload, because the next attempt needs the rest of the
                // request body.
                self.last_response = Some(response.release_request_body());
                if unprocessed {
                    RetryDecision::Free
                } else {
                    RetryDecision::Charged
                }
            }
            Err(AttemptError::Injected(refusal)) => {
                let head = refusal.response_head(self.is_grpc, "");
                let is_retriable = self.is_retriable_response(&head, head.result());
                (*self.reason, self.maybe_processed) = (Some("fault injected".to_owned()), true);
                self.injected = Some(refusal);
                if is_retriable {
                    RetryDecision::Charged
                } else {
                    RetryDecision::Stop
                }
            }
            Err(AttemptError::ClientDisconnected) => return Err(OutboundRequestError::ClientDisconnected),
            Err(AttemptError::Malformed(fault)) => return Err(OutboundError::BadRequest(fault.to_string()).into()),
            Err(AttemptError::HeadersTooLarge) => return Err(OutboundError::HeadersTooLarge(target.to_owned()).into()),
            Err(AttemptError::BadResponse(reason)) => {
                let target = target.to_owned();
                return Err(OutboundError::BadResponse { target, reason }.into());
            }
            Err(AttemptError::TimedOut(waited)) => return Err(OutboundError::timed_out(target, waited).into()),
            Err(AttemptError::Unprocessed(reason) | AttemptError::Refused(reason)) => {
                *self.reason = Some(reason);
                RetryDecision::Free
            }
            // Only requests that may safely be processed twice give up on an unresponsive connection, so this retry is
            // always safe.
            Err(AttemptError::Unresponsive(reason)) => {
                self.avoid = RetryEndpointExclusion::UnresponsiveSince(began);
                (*self.reason, self.maybe_processed) = (Some(reason), true);
                RetryDecision::Free
            }
            Err(AttemptError::ConnectionLost(reason)) => self.record_ambiguous_failure(reason, RetryDecision::Free),
            Err(AttemptError::Reset(reason)) => self.record_ambiguous_failure(reason, RetryDecision::Charged),
            Err(AttemptError::PerTryTimeout(limit)) => {
                self.expired_per_try = Some(limit);
                let reason = format!("no response within the per-try timeout of {limit:?}");
                self.record_ambiguous_failure(reason, RetryDecision::Charged)
            }
        };
        Ok(if can_retry { next } else { RetryDecision::Stop })
    }

    fn is_retriable_response(&self, head: &response::Parts, result: RequestResult) -> bool {
        match self.retry {
            // The request has had its effect, and would get the same response again.
            _ if result.is_bad_response() => false,
            Some(retry) => result.is_unprocessed() || route_policy::should_retry_response(retry, head),
            None if !result.is_gateway_error() => false,
            // Each proxy of a chain that repeated a request would multiply the work at its end.
            None => result.is_unprocessed() || self.is_repeatable && find_header(&head.headers, &GAVE_UP).is_none(),
        }
    }

    /// Records a failed attempt that the endpoint may have processed. The request is then retried only if it may safely
    /// be processed twice.
    fn record_ambiguous_failure(&mut self, reason: String, next: RetryDecision) -> RetryDecision {
        *self.reason = Some(reason);
        self.maybe_processed = true;
        if self.is_repeatable { next } else { RetryDecision::Stop }
    }
}

/// Endpoint selection and errors for a mesh service.
impl RetryState<'_> {
    /// Lets the server's proxy shed the request, if the request can then be sent elsewhere. A sticky
    /// session waits for its endpoint instead.
    pub(crate) fn offer_spillover(&mut self, call: &ProxyRequest, is_bodiless: bool) {
        // A gRPC call is buffered as far as it can be sent before the server's proxy reads.
        let fits = || {
            let length = get_header_str(&call.head.headers, CONTENT_LENGTH).and_then(|length| length.parse().ok());
            length.map_or(call.is_grpc, |length: usize| length <= REPLAY_BYTES_MAX)
        };
        self.offers_spillover = self.key.is_none() && call.upgrade.is_none() && (is_bodiless || fits());
    }

    /// Tells the proxy of `endpoint` where the request will go if it is shed.
    pub(crate) fn announce_fallback(&self, balancer: &LoadBalancer, endpoint: &RouteEndpoint, call: &mut ProxyRequest) {
        if self.offers_spillover {
            call.head
                .headers
                .insert(SPILLOVER, spillover_value(balancer.fallback(endpoint, self.tried)));
        }
    }

    /// Whether the next attempt may be given up if its application hangs. A write may not, even an idempotent one: the
    /// application could still apply it after the client's next write.
    pub(crate) fn may_leave_stalled(&self, call: &ProxyRequest) -> bool {
        self.is_repeatable && call.head.method.is_safe() && self.attempts_left() > 1
    }

    /// Chooses the endpoint for a retry after the stalled attempt to `current`. Returns `false` if no other is in use.
    pub(crate) fn choose_alternative(
        &mut self,
        balancer: &LoadBalancer,
        current: &Arc<RouteEndpoint>,
        began: MonotonicTime,
    ) -> bool {
        let tried: Vec<_> = self.tried.iter().chain([current]).cloned().collect();
        let avoid = self.avoidance(balancer, &tried[0], RetryEndpointExclusion::UnresponsiveSince(began));
        let other = balancer.pick(self.key, &tried, avoid);
        self.alternative = other.filter(|other| balancer.is_in_use(other)).cloned();
        self.alternative.is_some()
    }

    /// How much the next attempt says about its endpoint.
    pub(crate) fn sampling(&self) -> Sampling {
        if self.shed > 0 && !self.offers_spillover {
            Sampling::Queued
        } else {
            Sampling::Full
        }
    }

    pub(crate) fn was_shed(&self) -> bool {
        self.was_shed
    }

    /// Keeps further attempts in the region of the first.
    pub(crate) fn stay_in_region(&mut self) {
        self.stays_in_region = Some(true);
    }

    /// Returns what an attempt after the one to `first` must avoid, or `preference` if it is free to leave the region.
    pub(crate) fn avoidance(
        &mut self,
        balancer: &LoadBalancer,
        first: &RouteEndpoint,
        preference: RetryEndpointExclusion,
    ) -> RetryEndpointExclusion {
        match self
            .stays_in_region
            .get_or_insert_with(|| balancer.draw_stays_in_region(first))
        {
            true => RetryEndpointExclusion::OtherRegions,
            false => preference,
        }
    }

    /// Picks the endpoint for the next attempt. The final attempt prefers a locality tier that has not been tried.
    pub(crate) fn next_endpoint(
        &mut self,
        balancer: &LoadBalancer,
        call: &mut ProxyRequest,
    ) -> Option<Arc<RouteEndpoint>> {
        let Some(first) = self.tried.first().cloned() else {
            return balancer.pick(self.key, &[], RetryEndpointExclusion::Nothing).cloned();
        };
        if self.maybe_processed {
            call.head.headers.insert(RETRY, HeaderValue::from_static("1"));
        }
        // Only the attempt at the last resort has to wait there.
        if self.sampling() == Sampling::Queued {
            self.offer_spillover(call, true);
        }
        if self.alternative.is_some() {
            return self.alternative.take();
        }
        // A retired connection says nothing about its endpoint, and is no reason to leave the region.
        if self.may_resend
            && let Some(last) = self.tried.last().filter(|last| !last.upstream.is_ejected())
        {
            return Some(Arc::clone(last));
        }
        // A hedged request counts as an attempt, so more endpoints than the maximum may have been tried.
        let left = self.attempts_left();
        let preference = match self.avoid {
            RetryEndpointExclusion::Nothing if left == 1 && self.max > 1 => RetryEndpointExclusion::TriedTiers,
            avoid => avoid,
        };
        let avoid = self.avoidance(balancer, &first, preference);
        if self.last_resort.is_some() && (self.was_shed || !self.maybe_processed) {
            let avoid = if self.was_redirected {
                RetryEndpointExclusion::OtherRegions
            } else {
                avoid
            };
            let other = balancer
                .pick_spillover(self.key, self.tried, avoid)
                .filter(|_| left > 0 && self.shed < SHED_MAX);
            return other.cloned().or_else(|| {
                call.head.headers.remove(SPILLOVER);
                self.offers_spillover = false;
                self.last_resort.take()
            });
        }
        // If every endpoint has been tried, reuse one that was reachable: it may have restarted.
        let may_reuse = self.maybe_processed || self.last_response.is_some();
        let reuse = || match avoid {
            RetryEndpointExclusion::OtherRegions => Some(&first),
            _ => balancer.pick(self.key, &[], RetryEndpointExclusion::Nothing),
        };
        let mut other = balancer.pick(self.key, self.tried, avoid);
        // An endpoint that has just failed the request is still a better bet than one that fails all of them.
        if self.maybe_processed && other.is_some_and(|other| other.is_tier_down) {
            other = self
                .tried
                .last()
                .filter(|last| !last.is_tier_down && !last.upstream.is_ejected())
                .or(other);
        }
        other.or_else(|| may_reuse.then(reuse)?).filter(|_| left > 0).cloned()
    }

    pub(crate) fn final_error(
        &mut self,
        label: &str,
        subset: Option<&str>,
        level: PlanAvailability,
        reason: Option<String>,
    ) -> OutboundError {
        if let Some(refusal) = self.injected.take() {
            return *refusal;
        }
        let target = label.to_owned();
        if let Some(waited) = self.expired_per_try {
            return OutboundError::TimedOut { target, waited };
        }
        let reason = reason.or_else(|| self.reason.clone());
        let reason = reason.unwrap_or_else(|| match subset {
            Some(subset) => format!("subset {subset} has no usable endpoint"),
            None => "it has no usable endpoint".to_owned(),
        });
        if self.maybe_processed && level != PlanAvailability::Nobody {
            OutboundError::UpstreamReset { target, reason }
        } else {
            OutboundError::Unreachable { target, reason }
        }
    }
}

/// Admits the retries and hedges of one request: by the circuit breaker if it limits retries, otherwise by the route's retry budget.
pub(crate) struct RetryLimiter<'a> {
    budget: &'a RetryBudget,
    breaker: Option<&'a CircuitBreaker>,
    /// The circuit breaker's retry permit, taken at the first retry and held until the request ends.
    permit: Option<BoundedCounterGuard<'a>>,
}

impl<'a> RetryLimiter<'a> {
    /// Creates the retry limiter for a new request, and counts that request toward the retry budget.
    pub(crate) fn new(budget: &'a RetryBudget, breaker: Option<&'a CircuitBreaker>, now: MonotonicTime) -> Self {
        budget.record_request(now);
        Self {
            budget,
            breaker,
            permit: None,
        }
    }

    /// Returns whether one more attempt is allowed, and charges for it.
    pub(crate) fn try_acquire(&mut self, started: Instant) -> bool {
        match self.breaker.filter(|breaker| breaker.limits_retries()) {
            Some(breaker) => {
                self.permit = self.permit.take().or_else(|| breaker.try_acquire_retry());
                self.permit.is_some()
            }
            None => self.budget.try_withdraw(started.elapsed()),
        }
    }
}
