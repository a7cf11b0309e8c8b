//! Sends one attempt of a request to one endpoint, up to the response headers, and forwards a response to the
//! application.

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use arc_swap::ArcSwap;
use http::{HeaderMap, StatusCode, response};
use mesh::{
    ops::format_error_chain,
    route::{eject::MonotonicTime, outcome::AttemptOutcome},
};

use super::{
    endpoint::RouteEndpoint,
    health::{HealthTracker, InFlightGuard},
    outcome::{self, AttemptError},
    outlier_detection::{GrpcStatusObserver, classify_grpc_status},
    pool::{ConnectionLease, ConnectionPoolContext},
    replay::ReplayBody,
    sampler::SampledAttempt,
    timeout::RequestDeadline,
};
use crate::{
    http::{
        body::{BodyError, BodyTransfer, ObservedBody, ReadBody, ResponseWriter},
        call::ProxyRequest,
        exchange::{self, ExchangeError},
        multiplexed::{MultiplexedRecvBody, MultiplexedSendBody},
        mux,
    },
    outbound::{local_reply::OutboundRequestError, settings::OutboundConfig},
};

/// How often to check whether a new connection supports upgrades.
const UPGRADE_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Sends requests to endpoints over the connections of one worker thread.
pub(crate) struct UpstreamClient {
    pub(crate) pool: Arc<ConnectionPoolContext>,
    pub(crate) settings: Arc<ArcSwap<OutboundConfig>>,
    /// The worker's index, which selects its connection pools.
    pub(crate) at: usize,
}

impl UpstreamClient {
    pub(crate) fn health(&self) -> &HealthTracker {
        &self.pool.dialer.health
    }
}

/// Response headers from an endpoint, with the state needed to finish the exchange.
pub(crate) struct UpstreamResponse {
    pub(crate) head: response::Parts,
    body: MultiplexedRecvBody,
    upload: BodyTransfer,
    to: MultiplexedSendBody,
    guards: (ConnectionLease, InFlightGuard),
    /// The endpoint and the attempt's start time, if the outcome must be recorded from the gRPC trailers.
    pending_outcome: Option<(Arc<RouteEndpoint>, MonotonicTime)>,
    /// The attempt's sample, if the gRPC trailers can still change its outcome.
    pending_sample: Option<Box<SampledAttempt>>,
}

impl UpstreamResponse {
    /// The ID of the gateway that the response came through, if any.
    pub(crate) fn gateway(&self) -> Option<&str> {
        Some(self.guards.0.gateway()?.gateway.id.as_str())
    }

    /// Stops uploading the request body on this stream, so that a retry can use it.
    pub(crate) fn without_upload(mut self) -> Self {
        self.upload = BodyTransfer::Done;
        self
    }
}

/// Sends a request to one endpoint.
pub(crate) async fn send_attempt(
    client: &UpstreamClient,
    member: &Arc<RouteEndpoint>,
    call: &ProxyRequest,
    request: &mut ReplayBody<impl ReadBody>,
    (deadline, per_try): (&mut RequestDeadline, Option<Duration>),
    respond: &mut impl ResponseWriter,
) -> Result<UpstreamResponse, AttemptError> {
    let upstream = &member.upstream;
    let began = client.health().started.elapsed();
    let in_flight = upstream.stats.begin_request();
    let reason = |text: &str| format!("endpoint {}: {text}", upstream.endpoint.id);
    let mut has_reconnected = false;
    let (lease, mut response, mut to, is_upgrade) = loop {
        let lease = member.pools[client.at].acquire(&client.pool, upstream).await;
        let lease = lease.map_err(|fault| AttemptError::Unprocessed(fault.to_string()))?;
        let timeout = client.settings.load().connect_timeout;
        let is_upgrade = call.upgrade.is_some() && lease.transport().keeps_upgrade_method(&call.head.method);
        if is_upgrade && !Box::pin(wait_for_upgrade_support(&lease, timeout)).await {
            let reason = reason("does not support upgrades (RFC 8441)");
            return Err(AttemptError::Unprocessed(reason));
        }
        let sent = if call.upgrade.is_some() && !is_upgrade {
            // A proxy may ignore `Upgrade` (RFC 9110, 7.8). An upgrade request has no body.
            let plain = ProxyRequest::new(call.head.clone(), None);
            lease.transport().send(&plain, true)
        } else {
            lease.transport().send(call, request.is_end_stream())
        };
        match sent {
            Ok((response, to)) => break (lease, response, to, is_upgrade),
            Err(error) if error.is_head_too_large() => return Err(AttemptError::HeadersTooLarge),
            // The connection was closing; retry once on another.
            Err(_) if !std::mem::replace(&mut has_reconnected, true) => {}
            Err(error) => return Err(AttemptError::Unprocessed(reason(&format_error_chain(&error)))),
        }
    };
    let mut sample = member
        .sampler
        .as_ref()
        .and_then(|sampler| sampler.begin(client.health(), began));
    let mut upload = match call.upgrade {
        Some(_) if !is_upgrade => BodyTransfer::Flushing,
        _ => BodyTransfer::for_body(request),
    };
    let mut per_try_deadline = per_try.map(|limit| RequestDeadline::new(limit, &HeaderMap::new()));
    let can_fail_over = call.head.method.is_idempotent() && call.upgrade.is_none();
    let result = {
        let transport = lease.transport();
        let mut unresponsive = std::pin::pin!(transport.wait_unresponsive());
        let stop = |cx: &mut Context<'_>, request: &ReplayBody<_>, is_uploaded| {
            let has_changed = can_fail_over && unresponsive.as_mut().poll(cx).is_ready();
            if (has_changed || can_fail_over && transport.status().is_unresponsive()) && request.can_replay() {
                return Poll::Ready(AttemptError::Unresponsive(reason("stopped answering")));
            }
            let is_uploaded = is_uploaded || call.upgrade.is_some();
            if let Some(Poll::Ready(limit)) = per_try_deadline.as_mut().map(|deadline| deadline.poll(cx, is_uploaded)) {
                return Poll::Ready(AttemptError::PerTryTimeout(limit));
            }
            deadline.poll(cx, is_uploaded).map(AttemptError::TimedOut)
        };
        exchange::await_response(&mut upload, request, &mut to, &mut response, respond, stop).await
    };
    let result = result.map_err(|error| match error {
        ExchangeError::Client(BodyError::Http1(error)) => AttemptError::Malformed(error),
        ExchangeError::Client(_) => AttemptError::ClientDisconnected,
        ExchangeError::Stopped(error) => error,
        ExchangeError::Upstream(error) if call.is_rejected_as_too_large(&error) => AttemptError::HeadersTooLarge,
        ExchangeError::Upstream(error) => classify_stream_error(&error, reason(&format_error_chain(&error))),
    });
    let (head, body) =
        result.inspect_err(|error| sample.iter_mut().for_each(|sample| sample.finish(error.outcome())))?;
    let pending_sample = sample.and_then(|sample| sample_response(sample, &head));
    if head.status == StatusCode::SWITCHING_PROTOCOLS && !is_upgrade {
        let reason = reason("switched protocols without an upgrade request");
        return Err(AttemptError::BadResponse(reason));
    }
    let awaits_trailers = outcome::record_response(client.health(), member, &lease, &head, began);
    Ok(UpstreamResponse {
        head,
        body,
        upload,
        to,
        guards: (lease, in_flight),
        pending_outcome: awaits_trailers.then(|| (Arc::clone(member), began)),
        pending_sample,
    })
}

/// Records the response headers in the sample. Returns the sample if the gRPC trailers can still change its outcome.
fn sample_response(mut sample: SampledAttempt, head: &response::Parts) -> Option<Box<SampledAttempt>> {
    let outcome = outcome::classify_outcome(head);
    sample.finish(outcome.unwrap_or(AttemptOutcome::Succeeded));
    outcome.is_none().then(|| Box::new(sample))
}

/// Classifies a stream error by whether the request may have been processed.
fn classify_stream_error(broken: &BodyError, reason: String) -> AttemptError {
    match broken {
        broken if broken.is_unprocessed() => AttemptError::Refused(reason),
        broken if broken.is_malformed() => AttemptError::BadResponse(reason),
        BodyError::Http2(error) if error.is_reset() => AttemptError::Reset(reason),
        BodyError::Mux(mux::MuxError::Reset) => AttemptError::Reset(reason),
        _ => AttemptError::ConnectionLost(reason),
    }
}

/// Waits until the peer's settings allow upgrades. Returns `false` on timeout.
async fn wait_for_upgrade_support(lease: &ConnectionLease, timeout: Duration) -> bool {
    let polling = async {
        while !lease.transport().supports_upgrades() {
            tokio::time::sleep(UPGRADE_POLL_INTERVAL).await;
        }
    };
    lease.transport().supports_upgrades() || tokio::time::timeout(timeout, polling).await.is_ok()
}

/// Forwards a complete response to the application.
pub(crate) async fn forward_to_client(
    client: &UpstreamClient,
    call: &ProxyRequest,
    result: UpstreamResponse,
    request: &mut ReplayBody<impl ReadBody>,
    respond: &mut impl ResponseWriter,
) -> Result<(), OutboundRequestError> {
    let UpstreamResponse {
        head,
        mut body,
        mut upload,
        mut to,
        guards: _guards,
        pending_outcome,
        pending_sample,
    } = result;
    let switches = head.status == StatusCode::SWITCHING_PROTOCOLS;
    let end_of_stream = body.is_end_stream() && !switches;
    if call.upgrade.is_some() {
        // After an upgrade request, further bytes belong to the new protocol, not to a body.
        upload = BodyTransfer::Done;
    }
    exchange::start_response(respond, request, head, end_of_stream)
        .map_err(|_| OutboundRequestError::ClientDisconnected)?;
    let done = if switches {
        let idle = client.settings.load().tunnel_idle;
        Box::pin(exchange::relay_tunnel(request, &mut to, &mut body, respond, idle)).await
    } else if pending_outcome.is_some() || pending_sample.is_some() {
        let body = &mut ObservedBody::<_, GrpcStatusObserver>::new(body);
        let done = Box::pin(exchange::forward_response(&mut upload, request, &mut to, body, respond)).await;
        if let Some(mut sample) = pending_sample
            && body.observer.0.and_then(classify_grpc_status).is_some()
        {
            sample.finish(AttemptOutcome::Failed);
        }
        if let Some((member, began)) = pending_outcome
            && let Some(outliers) = &member.upstream.outliers
        {
            outcome::record_grpc_status(client.health(), &member, outliers, body.observer.0, began);
        }
        done
    } else {
        exchange::forward_response(&mut upload, request, &mut to, &mut body, respond).await
    };
    Ok(done?)
}
