//! Applies a VirtualService's `retries` to a request for an external host. `policy::retry` decides, as for services.

use std::{collections::HashMap, sync::Arc};

use http::response;
use mesh::rules::RouteRetryPolicy;
use parking_lot::Mutex;

use crate::{
    http::call::ProxyRequest,
    outbound::{
        policy::{
            retry::{RetryLimiter, RetryState},
            retry_budget::RetryBudget,
        },
        routing::state::OutboundState,
        upstream::outcome::AttemptError,
    },
};

/// Maximum hosts with a retry budget. A full table is cleared.
const BUDGETS_MAX: usize = 1_024;

/// The retry budget of each `host:port` that has a retry policy.
#[derive(Default)]
pub(crate) struct ExternalRetryBudgets(Mutex<HashMap<Box<str>, Arc<RetryBudget>>>);

impl ExternalRetryBudgets {
    pub(crate) fn get_or_create(&self, target: &str, ratio: f64) -> Arc<RetryBudget> {
        let mut budgets = self.0.lock();
        if let Some(budget) = budgets.get(target) {
            return Arc::clone(budget);
        }
        if budgets.len() >= BUDGETS_MAX {
            budgets.clear();
        }
        let budget = Arc::new(RetryBudget::new(ratio));
        budgets.insert(target.into(), Arc::clone(&budget));
        budget
    }
}

/// The index of an attempt's endpoint in its route, or `None` if no connection was opened.
pub(crate) type TriedEndpoint = Option<usize>;

/// The attempts of one request.
pub(crate) struct ExternalRetries<'a> {
    shared: &'a OutboundState,
    pub(crate) policy: &'a RouteRetryPolicy,
    pub(crate) attempts: RetryState<'a, TriedEndpoint, response::Parts>,
    limiter: RetryLimiter<'a>,
}

impl<'a> ExternalRetries<'a> {
    pub(crate) fn new(
        shared: &'a OutboundState,
        call: &ProxyRequest,
        (policy, budget): (&'a RouteRetryPolicy, &'a RetryBudget),
        history: (&'a mut Vec<TriedEndpoint>, &'a mut Option<String>),
    ) -> Self {
        Self {
            shared,
            policy,
            attempts: RetryState::new(call, 1, Some(policy), None, history),
            limiter: RetryLimiter::new(budget, None, shared.health.started.elapsed()),
        }
    }

    /// Records the result of an attempt, and returns whether another one follows.
    pub(crate) fn should_retry(
        &mut self,
        endpoint: TriedEndpoint,
        result: Result<response::Parts, AttemptError>,
        can_replay: bool,
    ) -> bool {
        let started = self.shared.health.started;
        let retries = self.shared.metrics.retries.for_error(result.as_ref().err());
        self.attempts.tried.push(endpoint);
        // An error means that the request is over, which the caller reports in its own terms.
        let next = self
            .attempts
            .evaluate_attempt(result, "", started.elapsed(), can_replay);
        let is_allowed = next.is_ok_and(|next| next.is_allowed(|| self.limiter.try_acquire(started)));
        retries.increment(is_allowed.into());
        is_allowed
    }
}
