//! Opens a TCP connection to a service: tries endpoints until an application accepts it, and records each result in the
//! endpoint's health. Never sends a client's bytes to two applications.

use std::{io, sync::Arc, time::Duration};

use http::StatusCode;
use mesh::{
    identity::Alpn,
    model::Protocol,
    route::{
        balance::{AttemptFailure, BalancedEndpoint},
        eject::{FailureKind, MonotonicTime},
        outcome::RequestKind,
    },
    telemetry::ConnectionLog,
    traffic::{AttemptOutcome, Reason, RequestResult},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::OwnedSemaphorePermit,
};

use super::early_data::{EarlyData, StatusError};
use crate::{
    http::{
        body::ReadBody,
        error::is_certificate_rejection,
        tunnel::{ALPN_TUNNEL_CLIENT, ReturnConditions, TunnelEnd, TunnelStatus, TunnelStream, TunnelTransport},
    },
    outbound::{
        local_reply::OutboundError,
        policy::retry::RetryState,
        routing::{
            active_endpoint::{ACTIVE_WAIT_MAX, ActiveEndpoint, WAITING_MAX},
            route::OutboundRoute,
            state::OutboundState,
        },
        upstream::{
            dial::{TrackedGateway, UpstreamDialError},
            direct::DirectUpstream,
            endpoint::RouteEndpoint,
            health::InFlightGuard,
            sampler::SampledAttempt,
            silence::Alternatives,
        },
    },
    telemetry::AcceptedConnection,
};

/// The pause before an active endpoint that has refused is dialed again. It grows with the wait; a promotion ends it.
const REDIAL_PAUSE_MIN: Duration = Duration::from_millis(20);
const REDIAL_PAUSE_MAX: Duration = Duration::from_millis(500);

/// A tunnel to one endpoint. Counts as load on it until dropped.
pub(crate) struct EndpointTunnel {
    pub(crate) stream: TunnelStream,
    pub(crate) endpoint: Arc<RouteEndpoint>,
    /// The client's bytes that were sent before the relay started.
    pub(crate) early_bytes: usize,
    began: MonotonicTime,
    sample: Option<Box<SampledAttempt>>,
    pub(crate) in_flight: InFlightGuard,
}

/// The attempts for one client connection. Holds its place in the circuit breaker, so it must outlive the relay.
pub(crate) struct TunnelConnector<'a> {
    shared: &'a OutboundState,
    route: &'a OutboundRoute,
    attempts: &'a mut RetryState,
    last_error: String,
    /// The server's proxy has denied the connection.
    is_denied: bool,
    /// The wait for the first response is judged and admitted like a request.
    expects_response: bool,
    began: MonotonicTime,
    _permit: Option<OwnedSemaphorePermit>,
}

impl<'a> TunnelConnector<'a> {
    /// Every endpoint that is dialed is added to `attempts`.
    pub(crate) fn new(
        shared: &'a OutboundState,
        route: &'a OutboundRoute,
        attempts: &'a mut RetryState,
    ) -> Result<Self, OutboundError> {
        let policy = route.traffic_policy.as_ref();
        let permit = policy.map_or(Ok(None), |policy| policy.breaker.try_acquire_tunnel());
        let permit = permit.map_err(|full| OutboundError::circuit_breaker_overflow(&route.label, full))?;
        attempts.sequence.key = route.balancer.own_key;
        let expects_response = route.lifetimes.are_short();
        attempts.sequence.offers_spillover = expects_response && route.can_spill && attempts.sequence.key.is_none();
        Ok(Self {
            shared,
            route,
            attempts,
            last_error: route
                .exclusion_reason
                .as_deref()
                .unwrap_or("it has no usable endpoint")
                .to_owned(),
            is_denied: false,
            expects_response,
            began: shared.health.started.elapsed(),
            _permit: permit,
        })
    }

    /// Tries endpoints until the proxy of one completes the TLS handshake. Pass the result to [`Self::confirm_tunnel`].
    pub(crate) async fn dial_next(&mut self) -> Result<EndpointTunnel, OutboundError> {
        self.attempts.sequence.max = self.shared.settings.load().tries_max as usize;
        if let Some(active) = &self.route.active {
            return Box::pin(self.dial_active(active)).await;
        }
        while let Some(endpoint) = self.attempts.sequence.next_untried_endpoint(&self.route.balancer) {
            if let Some(tunnel) = self.dial_endpoint(endpoint).await {
                return Ok(tunnel);
            }
        }
        Err(OutboundError::unreachable(&self.route.label, &self.last_error))
    }

    /// Dials the active endpoint of a single-active service, and waits if there is none or it has just failed.
    async fn dial_active(&mut self, active: &ActiveEndpoint) -> Result<EndpointTunnel, OutboundError> {
        let (started, mut changes) = (self.shared.health.started, active.current.subscribe());
        let mut permit = None;
        let reason = loop {
            let endpoint = changes.borrow_and_update().clone();
            let tried = &mut self.attempts.sequence.tried;
            let is_repeat = |it: &RouteEndpoint| tried.last().is_some_and(|last| last.is_same_endpoint(it));
            let must_wait = endpoint.as_deref().is_none_or(is_repeat);
            tried.drain(..tried.len().saturating_sub(1));
            if must_wait && permit.is_none() {
                permit = active.waiting.try_acquire().ok();
                if permit.is_none() {
                    break format!("{WAITING_MAX} connections are already waiting for its active endpoint");
                }
            }
            let waited = started.elapsed().saturating_sub(self.began);
            let pause = (waited / 4).clamp(REDIAL_PAUSE_MIN, REDIAL_PAUSE_MAX);
            let deadline = tokio::time::sleep_until(started + self.began + ACTIVE_WAIT_MAX);
            let has_endpoint = endpoint.is_some();
            let dial = async {
                if must_wait {
                    tokio::time::sleep(pause.mul_f64(0.5 + fastrand::f64() / 2.0)).await;
                }
                self.dial_endpoint(endpoint?).await
            };
            tokio::select! {
                biased; // A dial to an endpoint that has gone dark must not outlast the promotion of another.
                _ = changes.changed() => {}
                () = deadline => break format!("no active endpoint within {} s", ACTIVE_WAIT_MAX.as_secs()),
                tunnel = dial, if has_endpoint => {
                    // After a change, the check of the open connections may have missed this one.
                    if let Some(tunnel) = tunnel.filter(|_| matches!(changes.has_changed(), Ok(false))) {
                        return Ok(tunnel);
                    }
                }
            }
        };
        Err(OutboundError::unreachable(
            &self.route.label,
            format!("{reason}; {}", self.last_error),
        ))
    }

    fn choose_return_conditions(&mut self, endpoint: &Arc<RouteEndpoint>) -> ReturnConditions {
        let (balancer, sequence) = (&self.route.balancer, &self.attempts.sequence);
        let passes_gate = sequence.offers_spillover || sequence.is_queued();
        ReturnConditions {
            fallback: passes_gate.then(|| sequence.fallback(balancer, endpoint)),
            is_suspect: self.expects_response && self.attempts.may_return_if_frozen(balancer, endpoint),
        }
    }

    async fn dial_endpoint(&mut self, endpoint: Arc<RouteEndpoint>) -> Option<EndpointTunnel> {
        let alpn = self.choose_return_conditions(&endpoint).alpn();
        self.attempts.sequence.tried.push(Arc::clone(&endpoint));
        let began = self.shared.health.started.elapsed();
        let in_flight = endpoint.upstream.stats.begin_request();
        let may_redial = self.route.fallbacks.is_empty() && self.attempts.sequence.max > 1;
        let has_alternative =
            || self.attempts.sequence.attempts_left() > 0 && Alternatives::Route(&self.route.balancer).exist(&endpoint);
        let dialed = match dial_tunnel(self.shared, self.route, &endpoint, alpn).await {
            Err(UpstreamDialError::Slow(_)) if may_redial && !has_alternative() => {
                Box::pin(dial_tunnel(self.shared, self.route, &endpoint, alpn)).await
            }
            dialed => dialed,
        };
        match dialed {
            Ok(stream) => {
                let (health, sampling) = (&self.shared.health, self.attempts.sampling());
                let sampler = self.expects_response.then_some(&endpoint.sampler);
                Some(EndpointTunnel {
                    sample: sampler.and_then(|it| it.begin(health, RequestKind::default, sampling, began)),
                    stream,
                    endpoint,
                    early_bytes: 0,
                    began,
                    in_flight,
                })
            }
            Err(error) => {
                endpoint.metrics.count_failure();
                self.attempts.sequence.record_failure(AttemptFailure::Unprocessed);
                self.last_error = error.to_string();
                None
            }
        }
    }

    /// Forwards the client's first bytes until an application accepts the connection, and moves to another endpoint if
    /// one does not. Returns `None` if the client disconnects. Counts a failure in the traffic report; the caller counts
    /// an accepted connection.
    pub(crate) async fn confirm_tunnel(
        &mut self,
        tunnel: EndpointTunnel,
        client: &mut impl ReadBody,
    ) -> Result<Option<EndpointTunnel>, OutboundError> {
        let confirmed = self.wait_until_accepted(tunnel, client).await;
        self.record_result(match &confirmed {
            Ok(Some(_)) => return confirmed,
            Ok(None) => Err(Reason::ClientLeft),
            Err(_) if self.is_denied => Err(Reason::AccessDenied),
            Err(error) => Err(error.reason()),
        });
        confirmed
    }

    pub(crate) fn log_attempts(&self, log: &ConnectionLog) {
        let tried = &self.attempts.sequence.tried;
        log.update(|record| {
            record.endpoint = tried.last().map(|it| Arc::clone(&it.upstream.endpoint));
            record.attempts = tried.len();
        });
        if self.is_denied {
            log.refuse(Reason::AccessDenied.code(), &"");
        }
    }

    /// Counts the connection in the traffic report, for the endpoint that was tried last.
    pub(crate) fn record_result(&self, result: Result<(), Reason>) {
        let last = self.attempts.sequence.tried.last();
        let edge = last.map_or(&self.route.no_endpoint_edge, |endpoint| &endpoint.edge);
        edge.record_connect_result(result, self.shared.health.started.elapsed().saturating_sub(self.began));
    }

    /// Counts an accepted connection once its server has responded. Run it beside a relay that owns the stream.
    pub(crate) fn record_when_answered(
        &self,
        tunnel: &mut EndpointTunnel,
    ) -> impl Future<Output = AttemptOutcome> + use<'a> {
        let recorded = self.shared.telemetry.record_first_response(AcceptedConnection {
            edge: Arc::clone(&tunnel.endpoint.edge),
            port: self.route.target.port,
            connect_time: self.shared.health.started.elapsed().saturating_sub(self.began),
            has_sent: tunnel.early_bytes > 0,
            expects_response: self.expects_response,
            watch: tunnel.stream.watch_first_response(TunnelEnd::Client),
        });
        let (mut sample, is_queued) = (tunnel.sample.take(), self.attempts.sequence.is_queued());
        async move {
            let outcome = match recorded.await {
                // The endpoint was known to be full, so this is no error of its own.
                AttemptOutcome::Rejected if is_queued => AttemptOutcome::Shed,
                outcome => outcome,
            };
            SampledAttempt::finish(&mut sample, outcome);
            outcome
        }
    }

    async fn wait_until_accepted(
        &mut self,
        mut tunnel: EndpointTunnel,
        client: &mut impl ReadBody,
    ) -> Result<Option<EndpointTunnel>, OutboundError> {
        // A switchover closes the tunnels to the old endpoint, also those that it has not refused yet.
        let (mut early, health) = (EarlyData::new(self.route.active.is_some()), &self.shared.health);
        let idle = self.shared.settings.load().tunnel_idle;
        loop {
            let status = tokio::time::timeout(idle, early.forward_until_status(client, &mut tunnel.stream)).await;
            let status = status.unwrap_or_else(|_| Err(StatusError::Upstream(io::ErrorKind::TimedOut.into())));
            let upstream = Arc::clone(&tunnel.endpoint.upstream);
            let eject = || health.record_failure(&upstream.stats, FailureKind::Connect, upstream.has_others);
            let (reason, may_retry) = match status {
                Ok(TunnelStatus::Accepted) => {
                    health.record_success(&upstream.stats, tunnel.began);
                    let latency = upstream.stats.last_response_at().saturating_sub(tunnel.began);
                    tunnel.in_flight.record_latency(latency);
                    tunnel.endpoint.metrics.count_response(StatusCode::OK);
                    tunnel.early_bytes = early.byte_count();
                    self.attempts.record_spillover();
                    self.attempts.shed_attempts = 0;
                    return Ok(Some(tunnel));
                }
                Ok(TunnelStatus::ApplicationDown) => {
                    if self.route.active.is_none() {
                        eject();
                    }
                    self.attempts.sequence.record_failure(AttemptFailure::Unprocessed);
                    ("its application does not accept connections".to_owned(), true)
                }
                Ok(TunnelStatus::Busy) => ("too many connections from this client".to_owned(), true),
                Ok(status @ (TunnelStatus::OverCapacity | TunnelStatus::Redirected)) => {
                    self.record_returned(&mut tunnel, status == TunnelStatus::Redirected);
                    ("its application is over capacity".to_owned(), true)
                }
                Ok(TunnelStatus::ApplicationFrozen) => {
                    self.record_frozen(&mut tunnel);
                    ("its application is frozen".to_owned(), true)
                }
                Ok(TunnelStatus::Denied) => {
                    let result = describe_refusal(StatusCode::FORBIDDEN, Reason::AccessDenied);
                    tunnel.sample.iter_mut().for_each(|it| it.id.record_result(result));
                    self.is_denied = !self.attempts.sequence.take_back(&self.route.balancer, result, false);
                    ("access denied; its proxy logs the reason".to_owned(), !self.is_denied)
                }
                Err(StatusError::Upstream(error)) => {
                    eject();
                    self.attempts.sequence.record_failure(AttemptFailure::Unprocessed);
                    let is_unread = early.byte_count() == 0 || is_certificate_rejection(&error);
                    (format!("connection lost: {error}"), is_unread)
                }
                Err(StatusError::Client(error)) => {
                    tracing::debug!(%error, "client disconnected before its tunnel opened");
                    return Ok(None);
                }
            };
            SampledAttempt::finish(&mut tunnel.sample, AttemptOutcome::Ignored);
            tunnel.endpoint.metrics.count_failure();
            self.last_error = format!("endpoint {}: {reason}", upstream.endpoint.id);
            if !may_retry {
                return Err(OutboundError::unreachable(&self.route.label, &self.last_error));
            }
            drop(tunnel);
            tunnel = self.dial_next().await?;
        }
    }

    fn record_frozen(&mut self, tunnel: &mut EndpointTunnel) {
        let result = describe_refusal(StatusCode::SERVICE_UNAVAILABLE, Reason::ApplicationFrozen);
        self.attempts.sequence.record_failure(AttemptFailure::Unprocessed);
        tunnel.in_flight.record_latency(Duration::MAX);
        tunnel.sample.iter_mut().for_each(|it| it.id.record_result(result));
        SampledAttempt::finish(&mut tunnel.sample, result.outcome());
    }

    /// Records that the server's proxy has returned the connection unread, for lack of room.
    fn record_returned(&mut self, tunnel: &mut EndpointTunnel, is_redirected: bool) {
        let sequence = &mut self.attempts.sequence;
        sequence.was_redirected |= is_redirected;
        sequence.record_response(
            describe_refusal(StatusCode::SERVICE_UNAVAILABLE, Reason::OverCapacity),
            || true,
        );
        if !is_redirected {
            self.attempts.mark_shed(self.attempts.sequence.tried.len() - 1);
            tunnel.in_flight.record_latency(Duration::MAX);
            SampledAttempt::finish(&mut tunnel.sample, AttemptOutcome::Shed);
        }
    }
}

/// The result of a request that is refused for the same reason.
fn describe_refusal(status: StatusCode, reason: Reason) -> RequestResult {
    RequestResult {
        status: status.as_u16(),
        grpc: None,
        reason: Some(reason),
    }
}

async fn dial_tunnel(
    shared: &OutboundState,
    route: &OutboundRoute,
    endpoint: &RouteEndpoint,
    alpn: Alpn,
) -> Result<TunnelStream, UpstreamDialError> {
    let (dialer, target) = (&shared.pool.dialer, &route.target);
    let upstream = &endpoint.upstream;
    let (io, gateway) = match DirectUpstream::for_endpoint(&upstream.endpoint, target.port, Protocol::Tcp) {
        Some(direct) => {
            let direct = direct.with_rule(
                &target.service,
                route.traffic_policy.as_ref().map(|state| &state.policy),
            );
            let direct = direct.with_policy(shared.routes.builder.backend_tls.lookup(&target.service, target.port));
            (Box::pin(dialer.open_direct(upstream, &direct)).await?, None)
        }
        None => {
            let opened = dialer.open(upstream, &target.service, target.port, alpn);
            let opened = opened.await?;
            (TunnelTransport::Mesh(opened.stream.into()), opened.gateway)
        }
    };
    let settings = shared.settings.load();
    let path = upstream.path_via(gateway.as_ref(), Some(target.port));
    let mut stream = TunnelStream::with_transport(io, settings.tunnel_silence_max, settings.tunnel_idle);
    shared.pool.connections.add_tunnel(path, stream.abort_handle());
    stream.observe_stalls(build_stall_observer(shared, endpoint, gateway));
    Ok(stream)
}

/// Reports a tunnel as overdue while its path is stalled, and has its gateway probed so that new connections avoid it.
fn build_stall_observer(
    shared: &OutboundState,
    endpoint: &RouteEndpoint,
    gateway: Option<TrackedGateway>,
) -> impl FnMut(bool) + Send + Sync + 'static {
    let (health, edge) = (Arc::clone(&shared.health), Arc::clone(&endpoint.edge));
    let mut counted = None;
    move |is_stalled| {
        if !is_stalled {
            return drop(counted.take());
        }
        counted.get_or_insert_with(|| edge.count_stalled_connection());
        if let Some(gateway) = &gateway {
            health.request_probe(&gateway.stats);
        }
    }
}

/// Whether an ejected endpoint of a TCP port has recovered. Its proxy alone does not show that.
pub(crate) async fn probe_tunnel(shared: &OutboundState, route: &OutboundRoute, endpoint: &RouteEndpoint) -> bool {
    let Ok(mut stream) = dial_tunnel(shared, route, endpoint, ALPN_TUNNEL_CLIENT).await else {
        return false;
    };
    let limit = shared.settings.load().tunnel_silence_max.duration();
    // The application sees a clean close, not a reset. Only the status decides the probe.
    let _ = tokio::time::timeout(limit, stream.shutdown()).await;
    if !stream.has_status() {
        return true;
    }
    let status = tokio::time::timeout(limit, stream.read_u8()).await;
    matches!(status, Ok(Ok(byte)) if TunnelStatus::from_byte(byte) != TunnelStatus::ApplicationDown)
}
