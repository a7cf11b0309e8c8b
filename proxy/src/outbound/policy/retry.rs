//! The attempts of a request to a mesh service: how many are left, which endpoints a retry avoids, and which error the client gets.

use std::{sync::Arc, time::Duration};

use http::{HeaderValue, header::CONTENT_LENGTH};
use mesh::{
    route::{PlanAvailability, eject::MonotonicTime},
    traffic::AttemptOutcome,
};

use crate::{
    http::{
        call::ProxyRequest,
        headers::{RETRY, SPILLOVER, get_header_str, spillover_value},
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
        },
    },
};

/// How often one request may be shed before it waits at the nearest endpoint: two endpoints in each of eight tiers.
const SHED_MAX: usize = 16;
/// How often a refused request is sent to the same endpoint again, before it counts as a failed attempt.
const RESENDS_MAX: usize = 2;

/// The attempts made so far for one request.
#[derive(Default)]
pub(crate) struct RetryState {
    pub(crate) max: usize,
    /// The consistent hashing key, if any.
    pub(crate) key: Option<u64>,
    /// The endpoints tried, in order. Any response came from the last one.
    pub(crate) tried: Vec<Arc<RouteEndpoint>>,
    /// A bit for each of the first entries of `tried`, set if that endpoint had no capacity for the request.
    pub(crate) shed_attempts: u32,
    /// How many of them did not reach an application.
    pub(crate) unprocessed_attempts: usize,
    /// When the headers of the last response arrived.
    pub(crate) headers_at: Option<MonotonicTime>,
    /// Why the last failed attempt failed.
    pub(crate) last_error: Option<String>,
    avoid: RetryEndpointExclusion,
    /// Whether retries must stay in the region of the first attempt. Drawn at the first retry.
    stays_in_region: Option<bool>,
    /// Attempts that were shed. They cost the application nothing, and do not count against `max`.
    shed: usize,
    pub(crate) was_shed: bool,
    /// One of them came from an endpoint that has room.
    pub(crate) was_redirected: bool,
    /// Attempts that were refused and sent again. They do not count against `max` either.
    resent: usize,
    /// Whether the next attempt may go to the endpoint of the last one, which only refused the stream.
    may_resend: bool,
    /// The first endpoint that shed the request. The request waits there if no other endpoint takes it.
    last_resort: Option<Arc<RouteEndpoint>>,
    /// The endpoint for which a stalled attempt was given up.
    alternative: Option<Arc<RouteEndpoint>>,
    /// Whether the current attempt lets the server's proxy shed the request.
    offers_spillover: bool,
    /// An endpoint may have processed the request.
    maybe_processed: bool,
    has_response: bool,
    /// The per-try timeout, if the last attempt exceeded it.
    expired_per_try: Option<Duration>,
    /// The injected error, if the last attempt was aborted by fault injection.
    injected: Option<Box<OutboundError>>,
}

impl RetryState {
    pub(crate) fn attempts_left(&self) -> usize {
        (self.max + self.shed + self.resent).saturating_sub(self.tried.len())
    }

    pub(crate) fn can_retry(&self) -> bool {
        self.attempts_left() > 0 || self.last_resort.is_some()
    }

    /// Records the response of the endpoint that was tried last.
    pub(crate) fn record_response(&mut self, response: &UpstreamResponse) {
        let is_shed = response.result.outcome() == AttemptOutcome::Shed;
        self.was_shed = self.offers_spillover && is_shed && response.head.headers.contains_key(SPILLOVER);
        self.shed += usize::from(self.was_shed);
        if self.was_shed && self.last_resort.is_none() {
            self.last_resort = self.tried.last().cloned();
        }
        self.maybe_processed |= !response.result.is_unprocessed();
        self.has_response = true;
        (self.may_resend, self.expired_per_try, self.injected) = (false, None, None);
    }

    /// Records why the last attempt got no response. Fails if that ends the request.
    pub(crate) fn record_error(
        &mut self,
        error: AttemptError,
        target: &str,
        began: MonotonicTime,
    ) -> Result<(), OutboundRequestError> {
        self.may_resend = matches!(error, AttemptError::Refused(_)) && self.resent < RESENDS_MAX;
        self.resent += usize::from(self.may_resend);
        self.maybe_processed |= !matches!(error, AttemptError::Unprocessed(_) | AttemptError::Refused(_));
        (self.was_shed, self.expired_per_try, self.injected) = (false, None, None);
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
            AttemptError::Unresponsive(reason) => {
                self.avoid = RetryEndpointExclusion::UnresponsiveSince(began);
                reason
            }
            AttemptError::PerTryTimeout(limit) => {
                self.expired_per_try = Some(limit);
                format!("no response within the per-try timeout of {limit:?}")
            }
        });
        Ok(())
    }

    /// The endpoints that had no capacity for the request.
    fn full_endpoints(&self) -> impl Iterator<Item = &Arc<RouteEndpoint>> {
        let tried = (0..u32::BITS).zip(&self.tried);
        tried.filter_map(|(at, endpoint)| (self.shed_attempts & (1 << at) != 0).then_some(endpoint))
    }

    /// Whether `endpoint` has already returned the request for lack of capacity. A further wait there is a queue, not a hang.
    pub(crate) fn has_shed(&self, endpoint: &RouteEndpoint) -> bool {
        self.shed_attempts != 0 && self.full_endpoints().any(|other| other.is_same_endpoint(endpoint))
    }

    /// Counts the request as spilled, once for each zone that had no capacity for it and did not serve it later.
    pub(crate) fn record_spillover(&self) {
        let Some(last) = self.tried.last().filter(|_| self.shed_attempts != 0) else {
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
        self.offers_spillover = self.key.is_none() && call.upgrade.is_none() && (is_bodiless || fits());
    }

    /// Tells the proxy of `endpoint` where the request will go if it is shed.
    pub(crate) fn announce_fallback(&self, balancer: &LoadBalancer, endpoint: &RouteEndpoint, call: &mut ProxyRequest) {
        if self.offers_spillover {
            let fallback = balancer.fallback(endpoint, &self.tried);
            call.head.headers.insert(SPILLOVER, spillover_value(fallback));
        }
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

    /// Returns what the next retry must avoid. The final attempt prefers a locality tier that has not been tried.
    fn retry_avoidance(&mut self, balancer: &LoadBalancer, first: &RouteEndpoint) -> RetryEndpointExclusion {
        let is_final = self.attempts_left() == 1 && self.max > 1;
        let preference = match self.avoid {
            RetryEndpointExclusion::Nothing if is_final => RetryEndpointExclusion::TriedTiers,
            avoid => avoid,
        };
        self.avoidance(balancer, first, preference)
    }

    /// Picks the endpoint for the next attempt of a TCP connection.
    pub(crate) fn next_untried_endpoint(&mut self, balancer: &LoadBalancer) -> Option<Arc<RouteEndpoint>> {
        let avoid = match self.tried.first().cloned() {
            _ if self.attempts_left() == 0 => return None,
            Some(first) => self.retry_avoidance(balancer, &first),
            None => RetryEndpointExclusion::Nothing,
        };
        balancer.pick(self.key, &self.tried, avoid).cloned()
    }

    /// Picks the endpoint for the next attempt of a request.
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
        let avoid = self.retry_avoidance(balancer, &first);
        if self.last_resort.is_some() && (self.was_shed || !self.maybe_processed) {
            let avoid = if self.was_redirected {
                RetryEndpointExclusion::OtherRegions
            } else {
                avoid
            };
            let other = balancer
                .pick_spillover(self.key, &self.tried, avoid)
                .filter(|_| left > 0 && self.shed < SHED_MAX);
            return other.cloned().or_else(|| {
                call.head.headers.remove(SPILLOVER);
                self.offers_spillover = false;
                self.last_resort.take()
            });
        }
        // If every endpoint has been tried, reuse one that was reachable: it may have restarted.
        let may_reuse = self.maybe_processed || self.has_response;
        let reuse = || match avoid {
            RetryEndpointExclusion::OtherRegions => Some(&first),
            _ => balancer.pick(self.key, &[], RetryEndpointExclusion::Nothing),
        };
        let mut other = balancer.pick(self.key, &self.tried, avoid);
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
        let reason = reason.or_else(|| self.last_error.clone());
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
