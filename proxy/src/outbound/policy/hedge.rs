//! Request hedging: a read that takes longer than most is also sent to a second endpoint. The first response wins and
//! the other attempt is canceled, so one slow endpoint does not slow down its clients.

use std::{future::poll_fn, pin::pin, sync::Arc, task::Poll, time::Duration};

use mesh::runtime::clock;

use crate::{
    http::{
        body::{CollectedResponse, EmptyBody, ReadBody, ResponseWriter},
        call::ProxyRequest,
    },
    outbound::upstream::{
        endpoint::RouteEndpoint,
        outcome::{self, AttemptError},
        replay::ReplayBody,
        request::{self, AttemptLimits, UpstreamClient, UpstreamResponse},
        sampler::Sampling,
        silence::Alternatives,
        timeout::RequestDeadline,
    },
};

/// The outcome of a request that may have been hedged.
pub(crate) struct HedgeOutcome {
    /// The endpoint that produced `result`.
    pub(crate) endpoint: Arc<RouteEndpoint>,
    pub(crate) result: Result<UpstreamResponse, AttemptError>,
    /// The other endpoint, if the request was hedged.
    pub(crate) other: Option<Arc<RouteEndpoint>>,
}

/// Sends a bodiless request to `first` and, after the delay `after`, also to the endpoint returned by `second`, if any.
pub(crate) async fn send_hedged(
    client: &UpstreamClient,
    (first, after): (Arc<RouteEndpoint>, Duration),
    second: impl FnOnce() -> Option<Arc<RouteEndpoint>>,
    call: &ProxyRequest,
    request: &mut impl ReadBody,
    (deadline, per_try): (&mut RequestDeadline, Option<Duration>),
    respond: &mut impl ResponseWriter,
) -> HedgeOutcome {
    let send_to = async |endpoint: &Arc<RouteEndpoint>| {
        let (body, discard) = (&mut ReplayBody::new(EmptyBody), &mut CollectedResponse::default());
        let limits = AttemptLimits {
            deadline: &mut RequestDeadline::default(),
            per_try,
            alternatives: Alternatives::Hedge,
            may_redial: false,
        };
        request::send_attempt(client, endpoint, Sampling::Hedged, call, body, limits, discard).await
    };
    let mut aborted = pin!(poll_fn(|cx| {
        if request.poll_disconnected(cx).is_ready() || respond.poll_disconnected(cx).is_ready() {
            return Poll::Ready(AttemptError::ClientDisconnected);
        }
        deadline.poll(cx, true).map(AttemptError::TimedOut)
    }));
    let unhedged = |result| HedgeOutcome {
        endpoint: Arc::clone(&first),
        result,
        other: None,
    };
    let began = clock::now();
    let mut one = pin!(send_to(&first));
    tokio::select! {
        biased; // Prefer a ready response to starting a second attempt.
        result = &mut one => return unhedged(result),
        failed = &mut aborted => return unhedged(Err(failed)),
        () = tokio::time::sleep(after) => {}
    }
    let Some(other) = second() else {
        let result = tokio::select! {
            result = &mut one => result,
            failed = &mut aborted => Err(failed),
        };
        return unhedged(result);
    };
    let mut two = pin!(send_to(&other));
    let (mut is_first, mut result) = tokio::select! {
        result = &mut one => (true, result),
        result = &mut two => (false, result),
        failed = &mut aborted => return HedgeOutcome { endpoint: Arc::clone(&first), result: Err(failed), other: Some(Arc::clone(&other)) },
    };
    // Neither an error nor a request that was returned unprocessed wins the race.
    if !result.as_ref().is_ok_and(|response| !response.result.is_unprocessed()) {
        if let Err(failed) = &result {
            outcome::record_failed_attempt(client.health(), if is_first { &first } else { &other }, failed);
        }
        is_first = !is_first;
        result = tokio::select! {
            result = &mut one, if is_first => result,
            result = &mut two, if !is_first => result,
            failed = &mut aborted => Err(failed),
        };
    }
    let (winner, loser) = if is_first { (&first, &other) } else { (&other, &first) };
    if result.is_ok() {
        // Record the wait as latency of the endpoint that lost the race, or it would still look fast and keep being
        // picked first.
        let head_start = if is_first { after } else { Duration::ZERO };
        let waited = began.elapsed().saturating_sub(head_start);
        let load = &loser.upstream.stats.load;
        load.record_latency(u64::MAX, waited.max(Duration::from_micros(load.latency_us() as u64)));
    }
    HedgeOutcome {
        endpoint: Arc::clone(winner),
        result,
        other: Some(Arc::clone(loser)),
    }
}
