//! The attempts of a request to a mesh service: what each tells its endpoint, and which error the client gets.

use std::{sync::Arc, time::Duration};

use http::{HeaderValue, header::CONTENT_LENGTH};
use mesh::{
    route::{
        PlanAvailability,
        balance::{AttemptFailure, AttemptSequence, BalancedEndpoint},
        eject::MonotonicTime,
    },
    traffic::Reason,
};

use crate::{
    http::{
        call::ProxyRequest,
        headers::{RETRY, SPILLOVER, UNREAD, get_header_str, spillover_value},
    },
    outbound::{
        local_reply::{OutboundError, OutboundRequestError},
        upstream::{
            endpoint::{LoadBalancer, RouteEndpoint},
            outcome::AttemptError,
            replay::REPLAY_BYTES_MAX,
            request::UpstreamResponse,
            sampler::Sampling,
        },
    },
};

/// The attempts made so far for one request.
#[derive(Default)]
pub(crate) struct RetryState {
    pub(crate) sequence: AttemptSequence<RouteEndpoint>,
    /// The choices of an endpoint picker, in order. If there are any, no other endpoint is tried.
    pub(crate) picked: Box<[Arc<RouteEndpoint>]>,
    /// A bit for each of the first attempts, set if that endpoint had no capacity for the request.
    pub(crate) shed_attempts: u32,
    /// How many of them did not reach an application.
    pub(crate) unprocessed_attempts: usize,
    /// When the headers of the last response arrived.
    pub(crate) headers_at: Option<MonotonicTime>,
    /// A route rule has injected a delay.
    pub(crate) is_delayed: bool,
    /// Why the last failed attempt failed.
    pub(crate) last_error: Option<String>,
    /// The per-try timeout, if the last attempt exceeded it.
    expired_per_try: Option<Duration>,
    /// The injected error, if the last attempt was aborted by fault injection.
    injected: Option<Box<OutboundError>>,
}

impl RetryState {
    /// Wraps around, because a refused stream is sent again without counting as an attempt.
    pub(crate) fn next_picked(&self) -> Option<Arc<RouteEndpoint>> {
        let at = self.sequence.tried.len().checked_rem(self.picked.len())?;
        self.picked.get(at).cloned()
    }

    /// Records the response of the endpoint that was tried last.
    pub(crate) fn record_response(&mut self, response: &UpstreamResponse) {
        let knows_spillover = || response.head.headers.contains_key(SPILLOVER);
        self.sequence.record_response(response.result, knows_spillover);
        if response.result.reason == Some(Reason::ApplicationBrokeOff) && response.head.headers.contains_key(UNREAD) {
            self.sequence.record_unread();
        }
        (self.expired_per_try, self.injected) = (None, None);
    }

    /// Records why the last attempt got no response. Fails if that ends the request.
    pub(crate) fn record_error(
        &mut self,
        error: AttemptError,
        target: &str,
        began: MonotonicTime,
    ) -> Result<(), OutboundRequestError> {
        let is_direct = self.sequence.tried.last().is_some_and(|it| it.endpoint().is_direct());
        self.sequence.record_failure(match error {
            AttemptError::Reset(_) => AttemptFailure::BrokenOff,
            AttemptError::ConnectionLost(_) if is_direct => AttemptFailure::BrokenOff,
            AttemptError::ConnectionLost(_) | AttemptError::PerTryTimeout(_) => AttemptFailure::Lost,
            AttemptError::Refused(_) => AttemptFailure::Refused,
            AttemptError::Unprocessed(_) => AttemptFailure::Unprocessed,
            AttemptError::Unresponsive(_) => AttemptFailure::Unresponsive(began),
            _ => AttemptFailure::Other,
        });

        (self.expired_per_try, self.injected) = (None, None);
        self.last_error = Some(match error {
            AttemptError::ClientDisconnected => return Err(OutboundRequestError::ClientDisconnected),
            AttemptError::Malformed(fault) => return Err(OutboundError::BadRequest(fault.to_string()).into()),
            AttemptError::HeadersTooLarge => return Err(OutboundError::HeadersTooLarge(target.to_owned()).into()),
            AttemptError::BadResponse(reason) => {
                let target = target.to_owned();
                return Err(OutboundError::BadResponse { target, reason }.into());
            }
            AttemptError::TimedOut(waited) => return Err(OutboundError::timed_out(target, waited).into()),
            AttemptError::Unprocessed(reason) | AttemptError::Refused(reason) => reason,
            AttemptError::ConnectionLost(reason) | AttemptError::Reset(reason) => reason,
            AttemptError::Injected(refusal) => {
                self.injected = Some(refusal);
                "fault injected".to_owned()
            }
            AttemptError::Unresponsive(reason) => reason,
            AttemptError::PerTryTimeout(limit) => {
                self.expired_per_try = Some(limit);
                format!("no response within the per-try timeout of {limit:?}")
            }
        });
        Ok(())
    }

    /// Notes that the endpoint of the attempt at this position had no capacity.
    pub(crate) fn mark_shed(&mut self, attempt: usize) {
        self.shed_attempts |= u32::try_from(attempt)
            .ok()
            .and_then(|at| 1_u32.checked_shl(at))
            .unwrap_or(0);
    }

    /// The endpoints that had no capacity for the request.
    fn full_endpoints(&self) -> impl Iterator<Item = &Arc<RouteEndpoint>> {
        let tried = (0..u32::BITS).zip(&self.sequence.tried);
        tried.filter_map(|(at, endpoint)| (self.shed_attempts & (1 << at) != 0).then_some(endpoint))
    }

    /// Whether `endpoint` has already returned the request for lack of capacity. A further wait there is a queue, not a hang.
    pub(crate) fn has_shed(&self, endpoint: &RouteEndpoint) -> bool {
        self.shed_attempts != 0 && self.full_endpoints().any(|other| other.is_same_endpoint(endpoint))
    }

    /// Counts the request as spilled, once for each zone that had no capacity for it and did not serve it later.
    pub(crate) fn record_spillover(&self) {
        let Some(last) = self.sequence.tried.last().filter(|_| self.shed_attempts != 0) else {
            return;
        };
        let mut counted = vec![last];
        for endpoint in self.full_endpoints() {
            if !counted.iter().any(|other| other.is_in_zone_of(endpoint)) {
                endpoint.edge.record_spilled();
                counted.push(endpoint);
            }
        }
    }

    /// Lets the server's proxy shed the request, if the request can then be sent elsewhere. A sticky
    /// session waits for its endpoint instead.
    pub(crate) fn offer_spillover(&mut self, call: &ProxyRequest, is_bodiless: bool) {
        // A gRPC call is buffered as far as it can be sent before the server's proxy reads.
        let fits = || {
            let length = get_header_str(&call.head.headers, CONTENT_LENGTH).and_then(|length| length.parse().ok());
            length.map_or(call.is_grpc, |length: usize| length <= REPLAY_BYTES_MAX)
        };
        self.sequence.offers_spillover =
            self.sequence.key.is_none() && call.upgrade.is_none() && (is_bodiless || fits());
    }

    /// How much the next attempt says about its endpoint.
    pub(crate) fn sampling(&self) -> Sampling {
        if self.sequence.is_queued() {
            Sampling::Queued
        } else {
            Sampling::Full
        }
    }

    /// Whether the next attempt goes to an application that may be frozen, and could go elsewhere instead.
    pub(crate) fn may_return_if_frozen(&mut self, balancer: &LoadBalancer, endpoint: &Arc<RouteEndpoint>) -> bool {
        endpoint.sampler.stall.is_suspect()
            && !endpoint.endpoint().is_direct()
            && self.picked.is_empty()
            && self.sequence.has_alternative_to(balancer, endpoint)
    }

    /// Tells the proxy of `endpoint` whether the request is a repetition, and where it will go if it is shed.
    pub(crate) fn announce_attempt(&self, balancer: &LoadBalancer, endpoint: &RouteEndpoint, call: &mut ProxyRequest) {
        if self.sequence.maybe_processed {
            call.head.headers.insert(RETRY, HeaderValue::from_static("1"));
        }
        if self.sequence.offers_spillover {
            let fallback = self.sequence.fallback(balancer, endpoint);
            call.head.headers.insert(SPILLOVER, spillover_value(fallback));
        } else if self.sequence.is_queued() {
            call.head.headers.remove(SPILLOVER);
        }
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
        let reason = reason.or_else(|| self.last_error.clone());
        let reason = reason.unwrap_or_else(|| match subset {
            Some(subset) => format!("subset {subset} has no usable endpoint"),
            None => "it has no usable endpoint".to_owned(),
        });
        if self.sequence.maybe_processed && level != PlanAvailability::Nobody {
            OutboundError::UpstreamReset { target, reason }
        } else {
            OutboundError::Unreachable { target, reason }
        }
    }
}
