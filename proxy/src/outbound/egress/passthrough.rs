//! Forwards one request to a single pod or an external host, in the HTTP version that the application speaks. An HTTP/1
//! request has its own connection; the HTTP/2 requests of one client share theirs.

use std::{
    future::poll_fn,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::FutureExt;
use http::{
    HeaderMap, Method, StatusCode, Version,
    header::HOST,
    response,
    uri::{Authority, Scheme},
};
use mesh::{
    model::Protocol,
    ops::format_error_chain,
    route::ExternalRoute,
    rules::{OutlierDetectionSettings, RouteRule},
    runtime::ExitPolicy,
};
use tokio::io::AsyncWriteExt;

use super::{
    connect::{self, EgressState, TriedEndpoint},
    connection::DirectConnection,
    http2_connections::ClientHttp2Connections,
    pods::{self, PodPort},
};
use crate::{
    http::{
        body::{BodyTransfer, ReadBody, ResponseWriter, WriteBody},
        call::ProxyRequest,
        exchange::{self, ExchangeError, PendingResponse},
        headers::{REASON, read_result},
        http1::{self, Http1Reader, Http1Writer},
        http2,
        memory::FlowControlWindows,
        relay::{RelayStream, begin_relay, end_relay},
    },
    outbound::{
        local_reply::{OutboundError, OutboundRequestError},
        policy::retry_limiter::RetryLimiter,
        routing::{request_target, route_action::SelectedBackend},
        upstream::{outcome::AttemptError, replay::ReplayBody, timeout::RequestDeadline},
    },
};

/// The round-trip time assumed for sizing HTTP/2 flow control windows, since the real one is not known.
const ROUND_TRIP_ASSUMED: Duration = Duration::from_millis(50);

/// The external host or single pod to which a request is forwarded.
#[expect(clippy::large_enum_variant, reason = "one for each request, and never stored")]
pub(crate) enum PassthroughPeer<'a> {
    External {
        /// `host:port`, for errors.
        target: String,
        route: ExternalRoute,
        /// The VirtualService rule that sets the request's timeout and retries.
        rule: Option<Arc<RouteRule>>,
        /// Changes the response's headers.
        backend: Option<&'a SelectedBackend<'a>>,
    },
    Pod(&'a PodPort),
}

impl PassthroughPeer<'_> {
    pub(crate) fn has_personal_data(&self) -> bool {
        matches!(self, Self::External { rule: Some(rule), .. } if rule.has_personal_data)
    }

    fn route(&self) -> Option<&ExternalRoute> {
        match self {
            Self::External { route, .. } => Some(route),
            Self::Pod(_) => None,
        }
    }

    /// `None` unless this proxy chooses among several endpoints.
    fn outlier_detection(&self) -> Option<(&ExternalRoute, &OutlierDetectionSettings)> {
        let route = self
            .route()
            .filter(|it| it.gateway.is_none() && it.endpoints.len() > 1)?;
        Some((route, route.limits.as_ref()?.1.outliers.as_ref()?))
    }

    /// The timeout for the response headers, across all attempts. Zero means no limit.
    fn timeout(&self, egress: &EgressState) -> Duration {
        let Self::External { rule, .. } = self else {
            return Duration::ZERO;
        };
        let of_rule = rule.as_ref().and_then(|rule| rule.timeout);
        of_rule.unwrap_or_else(|| egress.shared.settings.load().request_timeout)
    }

    /// Opens a connection, and also returns the index of its endpoint.
    async fn connect(
        &self,
        egress: &EgressState,
        alpn: Protocol,
        tried: &[TriedEndpoint],
    ) -> Result<(DirectConnection, usize), OutboundError> {
        match self {
            Self::External { target, route, .. } => {
                connect::connect_any_endpoint(egress, target, route, alpn, tried).await
            }
            Self::Pod(pod) => Ok((pods::connect_to_pod(&egress.shared, &egress.pods, pod).await?, 0)),
        }
    }

    async fn connect_http2(
        &self,
        egress: &EgressState,
        tried: &[TriedEndpoint],
    ) -> Result<(http2::Http2Connection, usize), OutboundError> {
        let (DirectConnection { io, guard, .. }, endpoint) = self.connect(egress, Protocol::Http2, tried).await?;
        let windows = FlowControlWindows::for_round_trip(ROUND_TRIP_ASSUMED);
        let opened = http2::open_http2_connection(io, windows, None, &egress.shared.pool.memory, || {}).await;
        let (connection, drive) = opened.map_err(|error| self.failure_error(format_error_chain(&error)))?;
        let tasks = &egress.shared.tasks;
        tasks.spawn("direct-connection", ExitPolicy::Ignore, async move {
            drive.await;
            drop(guard);
        });
        Ok((connection, endpoint))
    }

    fn failure_error(&self, reason: String) -> OutboundError {
        match self {
            Self::External { target, .. } => OutboundError::external_failed(target, reason),
            Self::Pod(pod) => OutboundError::UpstreamReset {
                target: pod.authority(),
                reason,
            },
        }
    }

    fn timeout_error(&self, waited: Duration) -> OutboundError {
        match self {
            Self::External { target, .. } => OutboundError::ExternalTimedOut {
                target: target.clone(),
                waited,
            },
            Self::Pod(pod) => OutboundError::timed_out(&pod.authority(), waited),
        }
    }
}

/// Sends a request, with the retries of its rule, and passes its response back.
pub(crate) async fn forward_direct_request(
    egress: &EgressState,
    http2: &ClientHttp2Connections,
    peer: &PassthroughPeer<'_>,
    authority: Authority,
    call: &mut ProxyRequest,
    body: impl ReadBody,
    respond: &mut impl ResponseWriter,
) -> Result<(), OutboundRequestError> {
    let has_tls = peer.route().is_some_and(|route| route.tls.is_some());
    let scheme = if has_tls { Scheme::HTTPS } else { Scheme::HTTP };
    request_target::make_uri_absolute(&mut call.head, scheme, authority).map_err(OutboundError::bad_request)?;
    // `Host` is regenerated from the URI.
    call.head.headers.remove(HOST);
    let traffic_policy = peer.route().and_then(|route| egress.traffic_policy(route));
    let _permit = match (&traffic_policy, peer) {
        (Some(policy), PassthroughPeer::External { target, .. }) => {
            let is_http2 = call.head.version == Version::HTTP_2;
            let protocol = if is_http2 { Protocol::Http2 } else { Protocol::Http };
            let deadline = RequestDeadline::new(peer.timeout(egress), &call.head.headers);
            Some(policy.acquire_permit(target, protocol, deadline, respond).await?)
        }
        _ => None,
    };
    let retry = match peer {
        PassthroughPeer::External { target, rule, .. } => {
            let policy = rule.as_ref().and_then(|rule| rule.retry.as_ref());
            policy.map(|policy| (policy, egress.retry_budget(target)))
        }
        PassthroughPeer::Pod(_) => None,
    };
    let (limiter, body) = match &retry {
        Some((policy, budget)) => {
            let limiter = RetryLimiter::new(call, Some(policy), budget, None, egress.shared.health.started.elapsed());
            (Some(limiter), ReplayBody::new(body))
        }
        None => (None, ReplayBody::unbuffered(body)),
    };
    let timeouts = AttemptTimeouts {
        peer,
        request: RequestDeadline::new(peer.timeout(egress), &call.head.headers),
        per_try: RequestDeadline::default(),
    };
    let mut request = DirectRequest {
        egress,
        peer,
        call,
        body,
        timeouts,
        limiter,
        tried: Vec::new(),
    };
    while request.attempt(http2, respond).await? == AttemptEnd::Retry
        && let Some(limiter) = &request.limiter
    {
        let (deadline, is_uploaded) = (&mut request.timeouts.request, request.body.is_end_stream());
        let timed_out = |waited| peer.timeout_error(waited);
        limiter
            .wait_backoff(request.tried.len(), deadline, is_uploaded, respond, timed_out)
            .await?;
        request.body.rewind();
    }
    Ok(())
}

/// Why an attempt got no response, and the error for the client if it is not retried.
type FailedAttempt = (AttemptError, OutboundError);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AttemptEnd {
    Forwarded,
    Retry,
}

/// The timeout of a request and that of its current attempt.
struct AttemptTimeouts<'a> {
    peer: &'a PassthroughPeer<'a>,
    request: RequestDeadline,
    per_try: RequestDeadline,
}

impl AttemptTimeouts<'_> {
    fn poll(&mut self, cx: &mut Context<'_>, is_uploaded: bool) -> Poll<FailedAttempt> {
        if let Poll::Ready(limit) = self.request.poll(cx, is_uploaded) {
            return Poll::Ready((AttemptError::TimedOut(limit), self.peer.timeout_error(limit)));
        }
        let expired = self.per_try.poll(cx, is_uploaded);
        expired.map(|limit| (AttemptError::PerTryTimeout(limit), self.peer.timeout_error(limit)))
    }

    /// Waits for a connection. The timeouts of a request without a body already run.
    async fn limit_connect<T>(
        &mut self,
        connect: impl Future<Output = Result<T, OutboundError>>,
        is_bodiless: bool,
    ) -> Result<T, FailedAttempt> {
        tokio::select! {
            biased; // a cached connection needs no timer
            connected = connect => connected.map_err(|error| (AttemptError::Unprocessed(error.to_string()), error)),
            expired = poll_fn(|cx| self.poll(cx, is_bodiless)) => Err(expired),
        }
    }
}

/// The state of one request across its attempts.
struct DirectRequest<'a, B> {
    egress: &'a EgressState,
    peer: &'a PassthroughPeer<'a>,
    call: &'a ProxyRequest,
    body: ReplayBody<B>,
    timeouts: AttemptTimeouts<'a>,
    /// `None` without a retry policy: a third party may count or bill each attempt.
    limiter: Option<RetryLimiter<'a>>,
    tried: Vec<TriedEndpoint>,
}

impl<B: ReadBody> DirectRequest<'_, B> {
    async fn attempt(
        &mut self,
        http2: &ClientHttp2Connections,
        respond: &mut impl ResponseWriter,
    ) -> Result<AttemptEnd, OutboundRequestError> {
        let (egress, peer, call) = (self.egress, self.peer, self.call);
        let (is_bodiless, tried) = (self.body.is_end_stream(), &self.tried);
        let per_try = self.limiter.as_ref().and_then(RetryLimiter::per_try_timeout);
        self.timeouts.per_try = RequestDeadline::new(per_try.unwrap_or_default(), &HeaderMap::new());
        if call.head.version == Version::HTTP_2 {
            let send = async {
                let connect = || peer.connect_http2(egress, tried);
                let on_queued = || http2::register_queued_counter(&egress.shared.metrics.metrics).increment(1);
                let pod = match peer {
                    PassthroughPeer::Pod(pod) => Some(pod.key()),
                    PassthroughPeer::External { .. } => None,
                };
                let pool = http2.get_pool(peer.route(), pod, tried);
                if let Some((route, _)) = peer.outlier_detection() {
                    let ejected = egress.failures.list_ejected(&route.endpoints);
                    pool.avoid_endpoints(|endpoint| ejected.contains(endpoint));
                }
                let sent = pool.send(call, is_bodiless, connect, on_queued).await;
                sent.map_err(|unsent| match unsent {
                    http2::Http2SendError::Connect(error) => error,
                    http2::Http2SendError::Send(error) => peer.failure_error(format_error_chain(&error)),
                })
            };
            let (lease, response, to) = match self.timeouts.limit_connect(send, is_bodiless).await {
                Ok(sent) => sent,
                Err(failed) => return self.on_failure(None, failed),
            };
            return self
                .finish_exchange(*lease.endpoint(), (to, |_: &mut _| {}, response), respond)
                .await;
        }
        let connect = peer.connect(egress, Protocol::Http, tried);
        let (connection, endpoint) = match self.timeouts.limit_connect(connect, is_bodiless).await {
            Ok(connected) => connected,
            Err(failed) => return self.on_failure(None, failed),
        };
        let DirectConnection {
            mut io, guard: _guard, ..
        } = connection;
        // Only an upgraded connection has no framing that shows where its data ends.
        let upgrade = call.upgrade.as_ref();
        begin_relay(upgrade.and(io.socket()));
        let ended = {
            let (read, write) = tokio::io::split(&mut io);
            let (mut reader, mut to) = (Http1Reader::new(read), Http1Writer::new(write));
            to.write_request_head(&call.head, is_bodiless || upgrade.is_some(), upgrade);
            let response = http1::Http1ResponseFuture::new(&mut reader, call.head.method == Method::HEAD);
            let upstream = (to, Http1Writer::start_tunnel, response);
            self.finish_exchange(endpoint, upstream, respond).await
        };
        if ended.is_ok() && upgrade.is_none() && peer.route().is_some_and(|route| route.gateway.is_some()) {
            // Without this, the gateway logs the connection as broken. It closes either way.
            let _ = io.shutdown().now_or_never();
        }
        end_relay(upgrade.and(io.socket()), ended.is_ok()).await;
        ended
    }

    /// Records the result of an attempt, and returns whether another one follows.
    fn should_retry(&mut self, endpoint: TriedEndpoint, result: Result<&response::Parts, &AttemptError>) -> bool {
        if let (Some(at), Some((route, settings))) = (endpoint, self.peer.outlier_detection()) {
            let status = result.map_or(StatusCode::BAD_GATEWAY, |head| head.status);
            self.egress
                .failures
                .record_status(&route.endpoints[at], status, settings);
        }
        let Some(limiter) = &mut self.limiter else { return false };
        let shared = &self.egress.shared;
        self.tried.push(endpoint);
        let decision = limiter.decide(result.map(|head| (head, read_result(head, false))));
        let is_allowed = self.body.can_replay()
            && self.tried.len() < limiter.attempts_max(1)
            && limiter.try_acquire(decision, shared.health.started);
        let retries = shared.metrics.retries.for_error(result.err());
        retries.increment(is_allowed.into());
        is_allowed
    }

    fn on_failure(
        &mut self,
        endpoint: TriedEndpoint,
        (error, refusal): FailedAttempt,
    ) -> Result<AttemptEnd, OutboundRequestError> {
        match self.should_retry(endpoint, Err(&error)) {
            true => Ok(AttemptEnd::Retry),
            false => Err(refusal.into()),
        }
    }

    /// Sends the request body to `to`, where the headers were already written, and forwards the response unless it is
    /// retried. `switch` prepares `to` for the new protocol after an upgrade.
    async fn finish_exchange<W: WriteBody>(
        &mut self,
        endpoint: usize,
        (mut to, switch, mut response): (W, impl FnOnce(&mut W) + Send, impl PendingResponse),
        respond: &mut impl ResponseWriter,
    ) -> Result<AttemptEnd, OutboundRequestError> {
        let (peer, call, body) = (self.peer, self.call, &mut self.body);
        // What follows an upgrade request belongs to the new protocol, and waits until the server agrees.
        let mut upload = match call.upgrade {
            Some(_) => BodyTransfer::Flushing,
            None => BodyTransfer::for_body(body),
        };
        let stop = |cx: &mut Context<'_>, _: &_, is_uploaded| self.timeouts.poll(cx, is_uploaded);
        let responded = exchange::await_response(&mut upload, body, &mut to, &mut response, respond, stop).await;
        let (mut head, mut response) = match responded {
            Ok(responded) => responded,
            Err(ExchangeError::Client(_)) => return Err(OutboundRequestError::ClientDisconnected),
            Err(ExchangeError::Stopped(failed)) => return self.on_failure(Some(endpoint), failed),
            Err(ExchangeError::Upstream(error)) => {
                let reason = format_error_chain(&error);
                let refusal = peer.failure_error(reason.clone());
                let error = match error {
                    error if error.is_malformed() => AttemptError::BadResponse(reason),
                    error if error.is_unprocessed() => AttemptError::Unprocessed(reason),
                    _ => AttemptError::Reset(reason),
                };
                return self.on_failure(Some(endpoint), (error, refusal));
            }
        };
        if matches!(peer, PassthroughPeer::External { .. }) {
            // Only the mesh's own proxies may give a reason.
            head.headers.remove(REASON);
        }
        let switches = head.status == StatusCode::SWITCHING_PROTOCOLS;
        if !switches && self.should_retry(Some(endpoint), Ok(&head)) {
            return Ok(AttemptEnd::Retry);
        }
        if let PassthroughPeer::External {
            backend: Some(backend), ..
        } = peer
        {
            backend.apply_response_headers(&mut head, &call.head, None);
        }
        let body = &mut self.body;
        if !switches {
            exchange::start_response(respond, body, head, response.is_end_stream())
                .map_err(|_| OutboundRequestError::ClientDisconnected)?;
            exchange::forward_response(&mut upload, body, &mut to, &mut response, respond).await?;
            return Ok(AttemptEnd::Forwarded);
        }
        if call.upgrade.is_none() {
            let reason = "the server switched protocols without an upgrade request";
            return Err(peer.failure_error(reason.to_owned()).into());
        }
        respond
            .send_head(head, false)
            .map_err(|_| OutboundRequestError::ClientDisconnected)?;
        switch(&mut to);
        let idle = self.egress.shared.settings.load().tunnel_idle;
        exchange::relay_tunnel(body, &mut to, &mut response, respond, idle).await?;
        Ok(AttemptEnd::Forwarded)
    }
}
