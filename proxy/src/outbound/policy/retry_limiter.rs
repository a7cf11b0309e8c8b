//! Decides whether an attempt may be repeated, and when. The same for mesh services and external hosts.

use std::{future::poll_fn, time::Duration};

use RetryDecision::{Charged, Free, Stop};
use http::response;
use mesh::{quota::RetryBudget, route::eject::MonotonicTime, rules::RouteRetryPolicy, traffic::RequestResult};
use tokio::time::Instant;

use super::{
    circuit_breaker::{BoundedCounterGuard, CircuitBreaker},
    route_policy::{backoff_delay, should_retry_reset, should_retry_response},
};
use crate::{
    http::{
        body::ResponseWriter,
        call::ProxyRequest,
        headers::{GAVE_UP, find_header, read_result},
    },
    outbound::{
        local_reply::{OutboundError, OutboundRequestError},
        upstream::{outcome::AttemptError, timeout::RequestDeadline},
    },
};
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryDecision {
    Stop,
    /// Retry without charging the budget: the request was never processed, or its endpoint is dead.
    Free,
    /// Retry if the budget allows. The request may be processed twice.
    Charged,
}

/// Admits the retries and hedges of one request: by the circuit breaker if it limits retries, otherwise by the retry budget.
pub(crate) struct RetryLimiter<'a> {
    /// If `None`, only transient failures are retried.
    policy: Option<&'a RouteRetryPolicy>,
    /// Whether the request may be processed twice, because it is idempotent or the policy allows it.
    is_repeatable: bool,
    /// It may also be given up. An idempotent write may not: the application could apply it after the client's next one.
    pub(crate) is_read: bool,
    is_grpc: bool,
    budget: &'a RetryBudget,
    breaker: Option<&'a CircuitBreaker>,
    /// The circuit breaker's retry permit, taken at the first retry and held until the request ends.
    permit: Option<BoundedCounterGuard<'a>>,
}

impl<'a> RetryLimiter<'a> {
    /// Creates the retry limiter for a new request, and counts that request toward the retry budget.
    pub(crate) fn new(
        call: &ProxyRequest,
        policy: Option<&'a RouteRetryPolicy>,
        budget: &'a RetryBudget,
        breaker: Option<&'a CircuitBreaker>,
        now: MonotonicTime,
    ) -> Self {
        budget.record_request(now);
        let is_repeatable =
            policy.map_or(call.head.method.is_idempotent(), should_retry_reset) && call.upgrade.is_none();
        Self {
            policy,
            is_repeatable,
            is_read: is_repeatable && call.head.method.is_safe(),
            is_grpc: call.is_grpc,
            budget,
            breaker,
            permit: None,
        }
    }

    pub(crate) fn replace_breaker(&mut self, breaker: Option<&'a CircuitBreaker>) {
        (self.breaker, self.permit) = (breaker, None);
    }

    pub(crate) fn attempts_max(&self, default: u32) -> usize {
        self.policy.map_or(default as usize, |it| it.attempts as usize + 1)
    }

    pub(crate) fn per_try_timeout(&self) -> Option<Duration> {
        self.policy?.per_try
    }

    /// Whether an attempt with this result is worth repeating.
    pub(crate) fn decide(&self, attempt: Result<(&response::Parts, RequestResult), &AttemptError>) -> RetryDecision {
        match attempt {
            Ok((head, result)) if !self.is_retriable_response(head, result) => Stop,
            Ok((_, result)) if result.is_unprocessed() => Free,
            Ok(_) => Charged,
            Err(AttemptError::Injected(refusal)) => {
                let head = refusal.response_head(self.is_grpc, "");
                let is_retriable = self.is_retriable_response(&head, read_result(&head, false));
                if is_retriable { Charged } else { Stop }
            }
            // Only requests that may safely be processed twice give up on an unresponsive connection.
            Err(AttemptError::Unprocessed(_) | AttemptError::Refused(_) | AttemptError::Unresponsive(_)) => Free,
            Err(AttemptError::ConnectionLost(_)) if self.is_repeatable => Free,
            Err(AttemptError::Reset(_) | AttemptError::PerTryTimeout(_)) if self.is_repeatable => Charged,
            Err(_) => Stop,
        }
    }

    fn is_retriable_response(&self, head: &response::Parts, result: RequestResult) -> bool {
        match self.policy {
            // The request has had its effect, and would get the same response again.
            _ if result.is_bad_response() => false,
            Some(retry) => result.is_unprocessed() || should_retry_response(retry, head),
            None if !result.is_gateway_error() => false,
            // Each proxy of a chain that repeated a request would multiply the work at its end.
            None => result.is_unprocessed() || self.is_repeatable && find_header(&head.headers, &GAVE_UP).is_none(),
        }
    }

    /// Returns whether one more attempt is allowed, and charges for it.
    pub(crate) fn try_acquire(&mut self, decision: RetryDecision, started: Instant) -> bool {
        if decision != RetryDecision::Charged {
            return decision == RetryDecision::Free;
        }
        match self.breaker.filter(|breaker| breaker.limits_retries()) {
            Some(breaker) => {
                self.permit = self.permit.take().or_else(|| breaker.try_acquire_retry());
                self.permit.is_some()
            }
            None => self.budget.try_withdraw(started.elapsed()),
        }
    }

    /// Waits for the policy's backoff after this many attempts. Ends early if the deadline passes or the client disconnects.
    pub(crate) async fn wait_backoff(
        &self,
        attempts: usize,
        deadline: &mut RequestDeadline,
        is_uploaded: bool,
        respond: &mut impl ResponseWriter,
        timed_out: impl FnOnce(Duration) -> OutboundError,
    ) -> Result<(), OutboundRequestError> {
        let Some(policy) = self.policy else { return Ok(()) };
        let number = u32::try_from(attempts).unwrap_or(u32::MAX).saturating_sub(1);
        tokio::select! {
            () = tokio::time::sleep(backoff_delay(policy, number, fastrand::f64())) => Ok(()),
            limit = poll_fn(|cx| deadline.poll(cx, is_uploaded)) => Err(timed_out(limit).into()),
            () = poll_fn(|cx| respond.poll_disconnected(cx)) => Err(OutboundRequestError::ClientDisconnected),
        }
    }
}
