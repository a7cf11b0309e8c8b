//! The attempts of one request: how many are left, and which endpoint gets the next. Deterministic, no I/O.

use std::sync::Arc;

use super::{BalancedEndpoint, Fallback, LoadBalancer, RetryEndpointExclusion};
use crate::{
    route::{TierKey, eject::MonotonicTime, outcome::RequestKind},
    traffic::{AttemptOutcome, Reason, RequestResult},
};

/// How often one request may be shed before it waits at the nearest endpoint: two endpoints in each of eight tiers.
const SHED_MAX: usize = 16;
/// How often a refused request is sent to the same endpoint again, before it counts as a failed attempt.
const RESENDS_MAX: usize = 2;

/// Why an attempt got no response, as far as that matters to the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttemptFailure {
    /// The endpoint's proxy refused the stream, and would take it on another connection.
    Refused,
    Unprocessed,
    /// The endpoint has been silent since the attempt began at this time.
    Unresponsive(MonotonicTime),
    /// The application ended the stream or its connection, as it does when it crashes.
    BrokenOff,
    /// The connection was lost, or the attempt timed out.
    Lost,
    Other,
}

/// The attempts made so far for one request.
pub struct AttemptSequence<E> {
    pub max: usize,
    /// The consistent hashing key, if any.
    pub key: Option<u64>,
    /// The endpoints tried, in order. Any response came from the last one.
    pub tried: Vec<Arc<E>>,
    /// Whether the current attempt lets the server's proxy shed the request.
    pub offers_spillover: bool,
    /// The last attempt was shed.
    pub was_shed: bool,
    /// An attempt was shed by an endpoint that has room.
    pub was_redirected: bool,
    /// An endpoint may have processed the request.
    pub maybe_processed: bool,
    has_response: bool,
    /// The last attempt found its endpoint down, so its zone or region may be down too.
    was_down: bool,
    /// The last attempt got no response at all.
    was_unresponsive: bool,
    /// The endpoints that took an attempt and gave no response, in regions that have given none since.
    silent: Vec<Arc<E>>,

    avoid: RetryEndpointExclusion,
    /// Whether retries must stay in the region of the first attempt. Drawn at the first retry.
    stays_in_region: Option<bool>,
    /// Attempts that were shed. They cost the application nothing, and do not count against `max`.
    shed: usize,
    /// Attempts that were refused and sent again. They do not count against `max` either.
    resent: usize,
    /// Whether the next attempt may go to the endpoint of the last one, which only refused the stream.
    may_resend: bool,
    /// The first endpoint that shed the request. The request waits there if no other endpoint takes it.
    last_resort: Option<Arc<E>>,
    /// The endpoint for which a stalled or refused attempt was given up.
    alternative: Option<Arc<E>>,
    /// The first application that broke off. The request may have crashed it.
    broken: Option<Arc<E>>,
    /// The applications that broke off after they may have read the request.
    crashed: Vec<Arc<E>>,
}

impl<E> Default for AttemptSequence<E> {
    fn default() -> Self {
        Self {
            max: 0,
            key: None,
            tried: Vec::new(),
            offers_spillover: false,
            was_shed: false,
            was_redirected: false,
            maybe_processed: false,
            has_response: false,
            was_down: false,
            was_unresponsive: false,
            silent: Vec::new(),

            avoid: RetryEndpointExclusion::Nothing,
            stays_in_region: None,
            shed: 0,
            resent: 0,
            may_resend: false,
            last_resort: None,
            alternative: None,
            broken: None,
            crashed: Vec::new(),
        }
    }
}

impl<E: BalancedEndpoint> AttemptSequence<E> {
    pub fn attempts_left(&self) -> usize {
        (self.max + self.shed + self.resent).saturating_sub(self.tried.len())
    }

    pub fn can_retry(&self) -> bool {
        let has_crashed_two = self.crashed.iter().any(|it| !it.is_same_endpoint(&self.crashed[0]));
        (self.attempts_left() > 0 || self.last_resort.is_some()) && !has_crashed_two
    }

    /// Records the response of the endpoint that was tried last. `knows_spillover` is whether its proxy has taken up the offer.
    pub fn record_response(&mut self, result: RequestResult, knows_spillover: impl FnOnce() -> bool) {
        self.was_shed = self.offers_spillover && result.outcome() == AttemptOutcome::Shed && knows_spillover();
        self.shed += usize::from(self.was_shed);
        if self.was_shed && self.last_resort.is_none() {
            self.last_resort = self.tried.last().cloned();
        }
        self.maybe_processed |= !result.is_unprocessed();
        (self.has_response, self.may_resend) = (true, false);
        self.was_down = result.is_unprocessed() && result.outcome() != AttemptOutcome::Shed;
        self.was_unresponsive = false;
        if let Some(last) = self.tried.last() {
            self.silent.retain(|it| !it.is_in_region_of(last));
        }
        if result.reason == Some(Reason::ApplicationBrokeOff) {
            self.record_break();
        }
    }

    pub fn record_failure(&mut self, failure: AttemptFailure) {
        self.may_resend = failure == AttemptFailure::Refused && self.resent < RESENDS_MAX;
        self.resent += usize::from(self.may_resend);
        self.maybe_processed |= !matches!(failure, AttemptFailure::Unprocessed | AttemptFailure::Refused);
        self.was_shed = false;
        self.was_down = matches!(failure, AttemptFailure::Unprocessed | AttemptFailure::Lost);
        self.was_unresponsive = matches!(failure, AttemptFailure::Unresponsive(_));
        // A refused connection is no silence: most often, one replica has stopped.
        if self.was_unresponsive || failure == AttemptFailure::Lost {
            self.silent.extend(self.tried.last().cloned());
        }
        match failure {
            AttemptFailure::Unresponsive(began) => self.avoid = RetryEndpointExclusion::UnresponsiveSince(began),
            AttemptFailure::BrokenOff => self.record_break(),
            AttemptFailure::Refused | AttemptFailure::Unprocessed | AttemptFailure::Lost | AttemptFailure::Other => {}
        }
    }

    fn record_break(&mut self) {
        self.was_down = true;
        if let Some(last) = self.tried.last() {
            self.broken.get_or_insert_with(|| Arc::clone(last));
            self.crashed.push(Arc::clone(last));
        }
    }

    /// Records that the application that has just broken off had not read the request, as when replicas stop together.
    /// That is no proof, so the last replica of another region is still spared.
    pub fn record_unread(&mut self) {
        self.crashed.pop();
    }

    /// Whether the request may have crashed a replica, and `endpoint` is the last one of another region.
    fn endangers_region(&self, balancer: &LoadBalancer<E>, endpoint: &E) -> bool {
        let is_spare = |it: &Arc<E>| it.is_in_region_of(endpoint) && !it.is_same_endpoint(endpoint) && !it.is_ejected();
        self.broken.as_ref().is_some_and(|it| !it.is_in_region_of(endpoint)) && !balancer.all_endpoints().any(is_spare)
    }

    /// Whether the final attempt should avoid `endpoint`: its region may be down, and another region is only full.
    fn is_in_silent_region(&self, endpoint: &E) -> bool {
        let has_responded = match self.avoid {
            RetryEndpointExclusion::UnresponsiveSince(since) => endpoint.has_responded_since(since),
            _ => false,
        };
        let is_neighbor = |it: &Arc<E>| it.is_in_region_of(endpoint);
        let is_silent = !has_responded && self.silent.iter().any(is_neighbor);
        let has_refuge = self.last_resort.as_ref().is_some_and(|it| !is_neighbor(it));
        is_silent && has_refuge && self.attempts_left() == 1 && self.stays_in_region != Some(true)
    }

    /// Where the request will go if `endpoint` sheds it.
    pub fn fallback(&self, balancer: &LoadBalancer<E>, endpoint: &E) -> Fallback {
        match self.offers_spillover {
            true => balancer.fallback(endpoint, &self.tried),
            false => Fallback::None,
        }
    }

    /// Whether the current attempt waits at an endpoint that is known to be full.
    pub fn is_queued(&self) -> bool {
        self.shed > 0 && !self.offers_spillover
    }

    /// Chooses the endpoint for a retry after the stalled attempt to `current`. Returns `false` if no other is in use.
    pub fn choose_alternative(&mut self, balancer: &LoadBalancer<E>, current: &Arc<E>, began: MonotonicTime) -> bool {
        let tried: Vec<_> = self.tried.iter().chain([current]).cloned().collect();
        let avoid = self.avoidance(balancer, &tried[0], RetryEndpointExclusion::UnresponsiveSince(began));
        let other = balancer.pick(self.key, &tried, avoid);
        self.alternative = other.filter(|other| balancer.is_in_use(other)).cloned();
        self.offers_spillover |= self.alternative.is_some() && self.is_queued();
        self.alternative.is_some()
    }

    /// Whether the request has somewhere to go if `next` returns the attempt that it is about to get.
    #[doc(hidden)]
    pub fn has_alternative_to(&mut self, balancer: &LoadBalancer<E>, next: &Arc<E>) -> bool {
        if self.last_resort.is_some() && !self.maybe_processed {
            return true;
        }
        if self.attempts_left() <= 1 || self.is_queued() {
            return false;
        }

        // A pick would use up a turn of round robin.
        let tried: Vec<_> = self.tried.iter().chain([next]).cloned().collect();
        let avoid = self.avoidance(balancer, &tried[0], RetryEndpointExclusion::Nothing);
        let is_untried = |other: &E| !tried.iter().any(|it| it.is_same_endpoint(other));
        let mut others = balancer.all_endpoints();
        others.any(|it| is_untried(it) && avoid.allows(&**it, &tried) && balancer.is_in_use(it))
    }

    /// Keeps further attempts in the region of the first.
    pub fn stay_in_region(&mut self) {
        self.stays_in_region = Some(true);
    }

    /// Returns what an attempt after the one to `first` must avoid, or `preference` if it is free to leave the region.
    pub fn avoidance(
        &mut self,
        balancer: &LoadBalancer<E>,
        first: &E,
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
    fn retry_avoidance(&mut self, balancer: &LoadBalancer<E>, first: &E) -> RetryEndpointExclusion {
        let is_final = self.attempts_left() == 1 && self.max > 1;
        let preference = match self.avoid {
            RetryEndpointExclusion::Nothing if is_final => RetryEndpointExclusion::TriedTiers,
            avoid => avoid,
        };
        self.avoidance(balancer, first, preference)
    }

    /// Picks an endpoint that is unlikely to have gone down with the last one: in another zone, or in another region for
    /// the final attempt. Otherwise a region with several zones could use up all attempts when it is lost.
    fn pick_after_outage(&mut self, balancer: &LoadBalancer<E>) -> Option<Arc<E>> {
        // A single retry cannot try both, and goes to the next tier.
        let has_retries = self.max > 2 && self.attempts_left() > 0;
        let first = Arc::clone(self.tried.first().filter(|_| has_retries)?);
        let avoid = self.retry_avoidance(balancer, &first);
        let may_use = |it: &E| {
            let is_risky = self.endangers_region(balancer, it) || self.is_in_silent_region(it);
            it.is_up() && avoid.allows(it, &self.tried) && !is_risky
        };
        if self.attempts_left() == 1
            && self.may_be_in_lost_region(balancer)
            && let Some(other) = balancer.pick_in_other_region(self.key, &self.tried, may_use)
        {
            return Some(Arc::clone(other));
        }
        // A sticky session goes to the endpoint that will inherit it.
        let leaves_zone = self.was_down && self.key.is_none();
        leaves_zone
            .then(|| balancer.pick_in_other_zone(&self.tried, may_use))?
            .cloned()
    }

    /// Whether the last attempt suggests that its whole region is down, and the usual order might stay there.
    fn may_be_in_lost_region(&self, balancer: &LoadBalancer<E>) -> bool {
        let (Some(first), Some(last)) = (self.tried.first(), self.tried.last()) else {
            return false;
        };
        // The request has moved to a peer. Its next tier may well be in the region that it came from.
        if matches!(last.standing().tier, TierKey::Peer(_)) && !last.is_in_region_of(first) {
            return false;
        }
        match self.avoid {
            // An endpoint that has responded meanwhile is the better choice, wherever it is.
            RetryEndpointExclusion::UnresponsiveSince(since) if self.was_unresponsive => {
                let was_tried = |endpoint: &E| self.tried.iter().any(|it| it.is_same_endpoint(endpoint));
                !balancer
                    .all_endpoints()
                    .any(|it| it.is_up() && it.has_responded_since(since) && !was_tried(it))
            }
            _ => self.was_down,
        }
    }

    /// Picks the endpoint for the next attempt of a TCP connection.
    pub fn next_untried_endpoint(&mut self, balancer: &LoadBalancer<E>) -> Option<Arc<E>> {
        let avoid = match self.tried.first().cloned() {
            Some(first) if self.shed > 0 || self.alternative.is_some() => return self.pick_for_retry(balancer, &first),
            _ if self.attempts_left() == 0 => return None,
            Some(first) => self.retry_avoidance(balancer, &first),
            None => RetryEndpointExclusion::Nothing,
        };
        self.pick_after_outage(balancer)
            .or_else(|| balancer.pick(self.key, &self.tried, avoid).cloned())
    }

    /// Picks the endpoint for the first attempt of a request.
    pub fn first_endpoint(&mut self, balancer: &LoadBalancer<E>, kind: impl FnOnce() -> RequestKind) -> Option<Arc<E>> {
        balancer
            .pick_by_kind(self.key, kind)
            .cloned()
            .or_else(|| self.next_endpoint(balancer))
    }

    /// Takes back a trial, a probe or spillover that a standby has refused, or a read that has failed in a tier that is down.
    /// Returns whether the next attempt goes to the region that would otherwise have had the request.
    pub fn take_back(&mut self, balancer: &LoadBalancer<E>, result: RequestResult, is_read: bool) -> bool {
        let has_failed = matches!(result.outcome(), AttemptOutcome::Failed | AttemptOutcome::Rejected);
        if is_read && has_failed && result.reason.is_none() {
            return self.take_back_probe(balancer);
        }

        let is_refused = result.reason == Some(Reason::AccessDenied) || is_read && result.is_client_error();
        let is_remote = |it: &Arc<E>| matches!(it.standing().tier, TierKey::Peer(_));
        let Some(remote) = self
            .tried
            .last()
            .filter(|it| is_refused && is_remote(it) && self.attempts_left() > 0)
        else {
            return false;
        };

        let full = self.last_resort.take_if(|it| !it.is_in_region_of(remote));
        self.offers_spillover &= full.is_none();
        let belongs_elsewhere = self.broken.is_none() && balancer.is_standby(remote);
        self.alternative = full.or_else(|| {
            belongs_elsewhere
                .then(|| balancer.pick_regular(self.key, &self.tried))?
                .cloned()
        });
        self.alternative.is_some()
    }

    fn take_back_probe(&mut self, balancer: &LoadBalancer<E>) -> bool {
        let is_probe = self.tried.last().is_some_and(|it| it.standing().is_tier_down);
        if !is_probe || self.attempts_left() == 0 {
            return false;
        }

        let first = Arc::clone(&self.tried[0]);
        let avoid = self.avoidance(balancer, &first, RetryEndpointExclusion::Nothing);
        let other = balancer.pick(self.key, &self.tried, avoid);
        self.alternative = other.filter(|it| balancer.is_in_use(it)).cloned();
        self.alternative.is_some()
    }

    /// Picks the endpoint for the next attempt of a request.
    pub fn next_endpoint(&mut self, balancer: &LoadBalancer<E>) -> Option<Arc<E>> {
        let Some(first) = self.tried.first().cloned() else {
            return balancer.pick(self.key, &[], RetryEndpointExclusion::Nothing).cloned();
        };
        let next = self.pick_for_retry(balancer, &first)?;
        if !self.endangers_region(balancer, &next) {
            return Some(next);
        }

        self.stay_in_region();
        self.pick_for_retry(balancer, &first)
            .filter(|it| !self.endangers_region(balancer, it))
    }

    fn pick_for_retry(&mut self, balancer: &LoadBalancer<E>, first: &Arc<E>) -> Option<Arc<E>> {
        if let Some(alternative) = self.alternative.take().filter(|it| !self.is_in_silent_region(it)) {
            return Some(alternative);
        }
        // Only the attempt at the last resort has to wait there.
        self.offers_spillover |= self.is_queued();

        // A retired connection says nothing about its endpoint, and is no reason to leave the region.
        if self.may_resend
            && let Some(last) = self.tried.last().filter(|last| !last.is_ejected())
        {
            return Some(Arc::clone(last));
        }

        if let Some(other) = self.pick_after_outage(balancer) {
            return Some(other);
        }

        // A hedged request counts as an attempt, so more endpoints than the maximum may have been tried.
        let left = self.attempts_left();
        let avoid = self.retry_avoidance(balancer, first);
        let must_leave = self.tried.last().is_some_and(|last| self.is_in_silent_region(last));
        if self.last_resort.is_some() && (self.was_shed || !self.maybe_processed || must_leave) {
            let avoid = if self.was_redirected {
                RetryEndpointExclusion::OtherRegions
            } else {
                avoid
            };
            let may_use = |it: &E| avoid.allows(it, &self.tried) && !self.is_in_silent_region(it);
            let other = balancer
                .pick_spillover(self.key, &self.tried, may_use)
                .filter(|_| left > 0 && self.shed < SHED_MAX);
            return other.cloned().or_else(|| {
                self.offers_spillover = false;
                self.last_resort.take()
            });
        }

        // If every endpoint has been tried, reuse one that was reachable: it may have restarted.
        let may_reuse = self.maybe_processed || self.has_response;
        let reuse = || match avoid {
            RetryEndpointExclusion::OtherRegions => Some(first),
            _ => balancer.pick(self.key, &[], RetryEndpointExclusion::Nothing),
        };
        let mut other = balancer.pick(self.key, &self.tried, avoid);
        // An endpoint that has just failed the request is still a better bet than one that fails all of them.
        if self.maybe_processed && other.is_some_and(|other| other.standing().is_tier_down) {
            other = self
                .tried
                .last()
                .filter(|last| !last.standing().is_tier_down && !last.is_ejected())
                .or(other);
        }
        other.or_else(|| may_reuse.then(reuse)?).filter(|_| left > 0).cloned()
    }
}

#[cfg(test)]
mod tests;
