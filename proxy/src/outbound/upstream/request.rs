//! Sends one attempt of a request to one endpoint, up to the response headers, and forwards a response to the
//! application.

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use arc_swap::ArcSwap;
use futures_util::FutureExt;
use http::{HeaderMap, StatusCode, header::CONTENT_LENGTH, response};
use mesh::{
    ops::format_error_chain,
    quota::gate::Fallback,
    route::{
        eject::{FailureKind, MonotonicTime},
        outcome::AttemptPhase,
    },
    traffic::{AttemptOutcome, Reason, RequestResult},
};

use super::{
    dial::UpstreamDialError,
    endpoint::RouteEndpoint,
    health::{HealthTracker, InFlightGuard},
    outcome::{self, AttemptError},
    pool::ConnectionLease,
    pool_context::ConnectionPoolContext,
    replay::ReplayBody,
    response_body::WatchedResponseBody,
    sampler::{SampledAttempt, Sampling},
    silence::{Alternatives, wait_for_alternative},
    timeout::RequestDeadline,
};
use crate::{
    http::{
        body::{BodyError, BodyTransfer, ReadBody, ResponseWriter, TransferError},
        call::ProxyRequest,
        exchange::{self, ExchangeError},
        headers,
        multiplexed::{MultiplexedRecvBody, MultiplexedSendBody},
        mux,
    },
    outbound::{local_reply::OutboundRequestError, settings::OutboundConfig},
    telemetry::WaitingGuard,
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
    /// According to the headers.
    pub(crate) result: RequestResult,
    body: MultiplexedRecvBody,
    upload: BodyTransfer,
    to: MultiplexedSendBody,
    guards: (ConnectionLease, InFlightGuard),
    /// The attempt's start and its sample, unless its result has been recorded.
    began: Option<MonotonicTime>,
    sample: Option<Box<SampledAttempt>>,
}

impl UpstreamResponse {
    /// The ID of the gateway that the response came through, if any.
    pub(crate) fn gateway(&self) -> Option<&str> {
        Some(self.guards.0.gateway()?.gateway.id.as_str())
    }

    /// Whether the endpoint has returned the request only to save it a short wait.
    pub(crate) fn is_redirect(&self) -> bool {
        self.result.reason == Some(Reason::OverCapacity)
            && headers::read_fallback(&self.head.headers) == Fallback::Nearby
    }

    /// Records the response headers. They end the attempt unless they begin a successful response.
    fn record_headers(
        &mut self,
        health: &HealthTracker,
        endpoint: &RouteEndpoint,
        sampling: Sampling,
        began: MonotonicTime,
    ) {
        if self.is_redirect() {
            self.began = None;
            return SampledAttempt::finish(&mut self.sample, AttemptOutcome::Ignored);
        }
        endpoint.metrics.count_response(self.head.status);
        if let Some(gateway) = self.guards.0.gateway() {
            health.record_success(&gateway.stats, began);
        }
        let outcome = match self.result.outcome() {
            // The endpoint was known to be full, so this is no error of its own.
            AttemptOutcome::Rejected if sampling == Sampling::Queued => AttemptOutcome::Shed,
            outcome => outcome,
        };
        let is_returned = outcome == AttemptOutcome::Shed || self.result.reason == Some(Reason::ApplicationFrozen);
        if is_returned || self.head.status == StatusCode::TOO_MANY_REQUESTS {
            // A full or frozen replica has no queue here, and must not look like the best one.
            self.guards.1.record_latency(Duration::MAX);
        }
        if outcome == AttemptOutcome::Succeeded {
            let now = health.started.elapsed();
            endpoint.upstream.stats.record_activity(now);
            // A replica that refuses everything at once must not look fast.
            if !self.result.is_client_error() {
                self.guards.1.record_latency(now.saturating_sub(began));
            }
        }
        self.sample.iter_mut().for_each(|it| it.id.record_result(self.result));
        if outcome != AttemptOutcome::Succeeded || self.head.status == StatusCode::SWITCHING_PROTOCOLS {
            SampledAttempt::finish(&mut self.sample, outcome);
            if outcome != AttemptOutcome::Shed {
                outcome::record_result(health, endpoint, self.result, began);
            }
            self.began = None;
        }
        self.sample
            .iter_mut()
            .for_each(|it| it.record_progress(AttemptPhase::Client));
    }

    /// Stops uploading the request body on this stream, so that a retry can use it.
    pub(crate) fn without_upload(mut self) -> Self {
        (self.upload, self.began) = (BodyTransfer::Done, None);
        SampledAttempt::finish(&mut self.sample, self.result.outcome());
        self
    }
}

/// When an attempt is given up.
pub(crate) struct AttemptLimits<'a> {
    pub(crate) deadline: &'a mut RequestDeadline,
    pub(crate) per_try: Option<Duration>,
    pub(crate) alternatives: Alternatives<'a>,
    /// Whether the last usable endpoint is dialed again after a slow handshake.
    pub(crate) may_redial: bool,
}

/// Sends a request to one endpoint.
pub(crate) async fn send_attempt(
    client: &UpstreamClient,
    endpoint: &RouteEndpoint,
    sampling: Sampling,
    call: &ProxyRequest,
    request: &mut ReplayBody<impl ReadBody>,
    limits: AttemptLimits<'_>,
    respond: &mut impl ResponseWriter,
) -> Result<UpstreamResponse, AttemptError> {
    let (upstream, deadline, alternatives) = (&endpoint.upstream, limits.deadline, limits.alternatives);
    let began = client.health().started.elapsed();
    let in_flight = upstream.stats.begin_request();
    let reason = |text: &str| format!("endpoint {}: {text}", upstream.endpoint.id);
    let mut has_reconnected = false;
    let (lease, mut response, mut to, is_upgrade) = loop {
        let lease = match endpoint.pools[client.at].acquire(&client.pool, upstream).await {
            Ok(lease) => lease,
            Err(UpstreamDialError::Slow(_)) if limits.may_redial && !alternatives.exist(endpoint) => {
                Box::pin(redial(client, endpoint, deadline, request.is_end_stream(), respond)).await?
            }
            Err(error) => return Err(AttemptError::Unprocessed(error.to_string())),
        };
        let timeout = client.settings.load().connect_timeout;
        let is_upgrade = call.upgrade.is_some() && lease.transport().keeps_upgrade_method(&call.head.method);
        if is_upgrade && !Box::pin(wait_for_upgrade_support(&lease, timeout)).await {
            let reason = reason("does not support upgrades (RFC 8441)");
            return Err(AttemptError::Unprocessed(reason));
        }
        let sent = if call.upgrade.is_some() && (!is_upgrade || call.upgrade_body().is_some()) {
            lease.transport().send_as_ordinary(call, is_upgrade)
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
    let mut sample = endpoint.sampler.begin(client.health(), || call.kind(), sampling, began);
    if let Some(sample) = &mut sample
        && call.head.headers.contains_key(headers::GUEST)
    {
        sample.mark_guest();
    }
    let mut upload = match call.upgrade {
        Some(_) if !is_upgrade || call.upgrade_body().is_some() => BodyTransfer::Flushing,
        _ => BodyTransfer::for_body(request),
    };
    let mut per_try_deadline = limits
        .per_try
        .map(|limit| RequestDeadline::new(limit, &HeaderMap::new()));
    let can_fail_over = call.head.method.is_idempotent() && call.upgrade.is_none();
    let mut has_outwaited_silence = false;
    let result = {
        let transport = lease.transport();
        let mut is_uploading = !request.is_end_stream() && sampling != Sampling::Queued;
        let (mut unresponsive, mut has_changed) = (std::pin::pin!(transport.wait_unresponsive()), false);
        let mut alternative = None;
        let stop = |cx: &mut Context<'_>, request: &ReplayBody<_>, is_uploaded| {
            // Polled only for its wake-up, and never after it has completed.
            has_changed = has_changed || can_fail_over && unresponsive.as_mut().poll(cx).is_ready();
            if !transport.status().is_unresponsive() {
                alternative = None;
            } else if can_fail_over && request.can_replay() && !matches!(alternatives, Alternatives::None) {
                let wait = || wait_for_alternative(&client.pool, client.at, endpoint, alternatives);
                if alternative.get_or_insert_with(wait).poll_unpin(cx).is_ready() {
                    return Poll::Ready(AttemptError::Unresponsive(reason("stopped answering")));
                }
                has_outwaited_silence = true;
            }
            let is_uploaded = is_uploaded || call.upgrade.is_some();
            // During an upload, each wake-up means that a part has moved.
            if is_uploading {
                is_uploading = !is_uploaded;
                let phase = match request.awaits_client && is_uploading {
                    true => AttemptPhase::Client,
                    false => AttemptPhase::Response,
                };
                sample.iter_mut().for_each(|it| it.record_progress(phase));
            }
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
        ExchangeError::Upstream(BodyError::Mux(error @ mux::MuxError::CertificateRejected)) => {
            let upstream = &endpoint.upstream;
            client
                .health()
                .record_failure(&upstream.stats, FailureKind::Connect, upstream.has_others);
            AttemptError::Unprocessed(reason(&error.to_string()))
        }
        ExchangeError::Upstream(error) => classify_stream_error(&error, reason(&format_error_chain(&error))),
    });
    let (head, body) = result.inspect_err(|error| {
        if matches!(error, AttemptError::TimedOut(_) | AttemptError::PerTryTimeout(_)) {
            in_flight.record_abandoned(client.health().started.elapsed().saturating_sub(began));
        }
        SampledAttempt::finish(&mut sample, error.outcome());
    })?;
    if head.status == StatusCode::SWITCHING_PROTOCOLS && !is_upgrade {
        SampledAttempt::finish(&mut sample, AttemptOutcome::Failed);
        let reason = reason("switched protocols without an upgrade request");
        return Err(AttemptError::BadResponse(reason));
    }
    let mut response = UpstreamResponse {
        result: headers::read_result(&head, call.is_grpc),
        head,
        body,
        upload,
        to,
        guards: (lease, in_flight),
        began: Some(began),
        sample,
    };
    response.record_headers(client.health(), endpoint, sampling, began);
    if has_outwaited_silence && response.result.outcome() == AttemptOutcome::Succeeded {
        client.health().record_resumed(&upstream.stats);
    }
    Ok(response)
}

/// Dials an endpoint again that may only be starved. It now gets the longer timeout of a last resort.
async fn redial(
    client: &UpstreamClient,
    endpoint: &RouteEndpoint,
    deadline: &mut RequestDeadline,
    is_uploaded: bool,
    respond: &mut impl ResponseWriter,
) -> Result<ConnectionLease, AttemptError> {
    tokio::select! {
        lease = endpoint.pools[client.at].acquire(&client.pool, &endpoint.upstream) => {
            lease.map_err(|error| AttemptError::Unprocessed(error.to_string()))
        }
        limit = std::future::poll_fn(|cx| deadline.poll(cx, is_uploaded)) => Err(AttemptError::TimedOut(limit)),
        () = std::future::poll_fn(|cx| respond.poll_disconnected(cx)) => Err(AttemptError::ClientDisconnected),
    }
}

/// Classifies a stream error by whether the request may have been processed.
fn classify_stream_error(broken: &BodyError, reason: String) -> AttemptError {
    match broken {
        broken if broken.is_unprocessed() => AttemptError::Refused(reason),
        broken if broken.is_malformed() => AttemptError::BadResponse(reason),
        BodyError::Http2(error) if error.is_reset() => AttemptError::Reset(reason),
        BodyError::Mux(mux::MuxError::Reset | mux::MuxError::ResetByApplication(_)) => AttemptError::Reset(reason),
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

/// Forwards a complete response of `endpoint` to the application, and records how it ends.
pub(crate) async fn forward_to_client(
    client: &UpstreamClient,
    endpoint: &RouteEndpoint,
    waiting: &WaitingGuard<'_>,
    call: &ProxyRequest,
    mut response: UpstreamResponse,
    request: &mut ReplayBody<impl ReadBody>,
    respond: &mut impl ResponseWriter,
) -> Result<(), OutboundRequestError> {
    let switches = response.head.status == StatusCode::SWITCHING_PROTOCOLS;
    let end_of_stream = response.body.is_end_stream() && !switches;
    let has_length = end_of_stream || response.head.headers.contains_key(CONTENT_LENGTH);
    if call.upgrade.is_some() {
        // After an upgrade request, further bytes belong to the new protocol, not to a body.
        response.upload = BodyTransfer::Done;
    }
    waiting.begin_body(has_length);
    request.set_limit(0);
    let (upload, to) = (&mut response.upload, &mut response.to);
    exchange::start_response(respond, request, response.head, end_of_stream)
        .map_err(|_| OutboundRequestError::ClientDisconnected)?;
    if switches {
        waiting.finish();
        let idle = client.settings.load().tunnel_idle;
        return Ok(Box::pin(exchange::relay_tunnel(request, to, &mut response.body, respond, idle)).await?);
    }
    let mut body = WatchedResponseBody {
        body: response.body,
        sample: response.sample,
        waiting,
        edge: &endpoint.edge,
        call,
        phase: if has_length {
            AttemptPhase::Response
        } else {
            AttemptPhase::Stream
        },
        pending_since: None,
        is_stream: false,
        grpc_status: None,
    };
    let done = exchange::forward_response(upload, request, to, &mut body, respond).await;
    let Some(began) = response.began else { return Ok(done?) };
    let mut result = response.result;
    result.grpc = result.grpc.or(body.grpc_status);
    result.reason = match &done {
        Ok(()) => None,
        // That is how most streams end.
        Err(TransferError::Write(_)) if body.is_stream => None,
        Err(TransferError::Write(_)) => Some(Reason::ClientLeft),
        Err(TransferError::Read(error)) => match classify_stream_error(error, String::new()) {
            // As before the headers, a lost connection says nothing about the application.
            AttemptError::ConnectionLost(_) => {
                SampledAttempt::finish(&mut body.sample, AttemptOutcome::Ignored);
                return Ok(done?);
            }
            _ => Some(Reason::BrokenOff),
        },
    };
    body.sample.iter_mut().for_each(|it| it.id.record_result(result));
    let outcome = result.outcome();
    SampledAttempt::finish(&mut body.sample, outcome);
    outcome::record_result(client.health(), endpoint, result, began);
    if outcome == AttemptOutcome::Succeeded {
        response.guards.1.record_completion();
    } else if let Some(since) = body.pending_since {
        waiting.record_abandoned_body(&endpoint.edge, since.elapsed());
    }
    Ok(done?)
}
