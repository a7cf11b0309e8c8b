//! Serves an admitted connection to a TCP port: authorizes it, connects to the application, tells the client the result
//! and relays. The application sees no connection before the client is authenticated and authorized.

use std::{net::IpAddr, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use mesh::{
    identity::SpiffeId,
    model::{Protocol, ServiceName},
    route::outcome::{AttemptOutcome, RequestKind},
    runtime::clock,
    telemetry::{ConnectionEnd, ConnectionLog},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
};
use tokio_rustls::server::TlsStream;
use tracing::{debug, info};

use super::{
    InboundState,
    access::ConnectionAttributes,
    admit::AdmissionError,
    concurrency::{CallerClass, ConcurrencyGate, ConcurrencyPermit, GateEntry},
    connection::InboundConnectionError,
    default_endpoint,
    liveness::LivenessCheck,
};
use crate::http::{
    http2::ReadAheadSocket,
    rarely_ready::RarelyReady,
    relay::{TcpTrafficCounters, begin_relay, relay_streams},
    tunnel::{ALPN_TUNNEL, FirstResponse, FirstResponseWatch, ReturnConditions, TunnelEnd, TunnelStatus, TunnelStream},
};
use crate::telemetry::InboundLoadCounter;

/// How long a refused client may take to close. Several round trips between distant regions.
const REFUSAL_LINGER: Duration = Duration::from_secs(2);
/// A client that has left looks like one that has closed only its sending side, so a longer queue is left to the application.
const GATE_WAIT_MAX: Duration = Duration::from_secs(3);

/// A TCP service that the proxy serves itself, in place of an application.
pub(crate) trait BuiltinService: Send + Sync {
    fn name(&self) -> &ServiceName;

    /// Serves an authorized connection. The future is dropped if the client loses access.
    fn serve<'a>(&'a self, stream: TunnelStream, client: TunnelClient<'a>) -> BoxFuture<'a, ()>;
}

/// The client of a [`BuiltinService`].
pub(crate) struct TunnelClient<'a> {
    pub(crate) caller: &'a SpiffeId,
    pub(crate) from: Option<IpAddr>,
    pub(crate) counters: &'a TcpTrafficCounters,
    pub(crate) log: &'a ConnectionLog,
}

/// What an admitted client asks for.
#[derive(Clone, Copy)]
pub(super) struct TunnelRequest<'a> {
    pub(super) caller: &'a SpiffeId,
    pub(super) service: Option<&'a ServiceName>,
    pub(super) origin: &'a ConnectionAttributes,
    pub(super) return_if: ReturnConditions,
    pub(super) log: &'a ConnectionLog,
}

/// What serves an authorized connection.
enum TunnelBackend<'a> {
    Application(TcpStream, Option<TunnelCall<'a>>),
    Builtin(&'a dyn BuiltinService),
}

/// A connection that its client has opened for one call, and that counts like a request.
struct TunnelCall<'a> {
    permit: Option<ConcurrencyPermit<'a>>,
    liveness: Arc<LivenessCheck>,
}

/// A client that calls a pod by its address negotiates no protocol, and reaches it whatever the state of its services.
pub(super) fn is_called_by_name(shared: &InboundState, stream: &TlsStream<ReadAheadSocket>) -> bool {
    shared.settings.pod_address.is_none() || stream.get_ref().1.alpn_protocol().is_some()
}

pub(super) async fn serve_tunnel(
    shared: &InboundState,
    mut stream: TlsStream<ReadAheadSocket>,
    request: TunnelRequest<'_>,
    counters: &TcpTrafficCounters,
    load: &InboundLoadCounter,
) -> Result<(), InboundConnectionError> {
    let (settings, TunnelRequest { caller, origin, .. }) = (&shared.settings, request);
    let is_limited =
        request.return_if.fallback.is_some() && settings.adaptive_concurrency && !shared.capacity.is_declared();
    let gate = is_limited.then(|| shared.gate_for(origin.to));
    let called = request.service.filter(|_| is_called_by_name(shared, &stream));
    let is_blocked = || called.is_some_and(|service| shared.service_gate.is_blocked(service));
    let connected = connect_application(shared, request, gate.as_deref(), is_blocked).await;
    if !matches!(
        connected,
        Err(InboundConnectionError::Application(_)
            | InboundConnectionError::Blocked
            | InboundConnectionError::Frozen
            | InboundConnectionError::Returned { .. })
    ) {
        load.count_request();
    }
    let backend = match connected {
        Ok(backend) => backend,
        Err(error) => {
            refuse_tunnel(&mut stream, &error).await;
            return Err(error);
        }
    };
    let mut stream = TunnelStream::new(stream, settings.tunnel_silence_max, settings.tunnel_idle);
    if let TunnelBackend::Application(application, _) = &backend {
        // The client may be gone before the relay starts.
        begin_relay(Some(application));
        request.log.set_end(ConnectionEnd::Broken);
    }
    let relayed = async {
        if stream.has_status() {
            stream.write_u8(TunnelStatus::Accepted as u8).await?;
            stream.flush().await?;
        }
        match backend {
            TunnelBackend::Application(application, call) => {
                let watched = call.map(|call| (call, stream.watch_first_response(TunnelEnd::Server)));
                let relay = relay_streams(stream, application, settings.tunnel_idle, counters, request.log);
                tokio::join!(relay, hold_until_response(watched)).0.map(Some)
            }
            TunnelBackend::Builtin(service) => {
                let client = TunnelClient {
                    caller,
                    from: origin.from,
                    counters,
                    log: request.log,
                };
                service.serve(stream, client).await;
                Ok(None)
            }
        }
    };
    let inactive = std::pin::pin!(shared.service_gate.wait_until_inactive(called));
    tokio::select! {
        biased; // no bytes are relayed to an endpoint that is not active
        () = RarelyReady::new(inactive) => info!(%caller, "connection closed: this endpoint is no longer active"),
        because = shared.authorizer.wait_until_revoked(origin, None) => info!(%caller, %because, "connection closed"),
        ended = relayed => debug!(?ended, "tunnel ended"),
    }
    Ok(())
}

/// An open connection says nothing about load, so it counts at the gate only until the application responds.
async fn hold_until_response(watched: Option<(TunnelCall<'_>, FirstResponseWatch)>) {
    let Some((call, watch)) = watched else { return };
    let began = clock::now();
    call.liveness.record_delivery(began);
    let response = watch.wait(false).await;
    if matches!(response, FirstResponse::Arrived) {
        call.liveness.record_response(began);
    }
    if let Some(permit) = call.permit {
        permit.finish(match response {
            FirstResponse::Arrived => AttemptOutcome::Succeeded,
            FirstResponse::ServerClosed => AttemptOutcome::Rejected,
            _ => AttemptOutcome::Ignored,
        });
    }
}

async fn pass_gate(
    gate: &ConcurrencyGate,
    caller: CallerClass,
) -> Result<ConcurrencyPermit<'_>, InboundConnectionError> {
    let returned = |is_redirected| InboundConnectionError::Returned { is_redirected };
    match gate.enter(caller, RequestKind::default()) {
        GateEntry::Admitted(permit) => Ok(permit),
        GateEntry::Queued(queued) => queued.wait().await.ok_or(returned(false)),
        GateEntry::Shed => Err(returned(false)),
        GateEntry::Redirected => Err(returned(true)),
    }
}

async fn connect_application<'a>(
    shared: &'a InboundState,
    request: TunnelRequest<'_>,
    gate: Option<&'a ConcurrencyGate>,
    is_blocked: impl Fn() -> bool,
) -> Result<TunnelBackend<'a>, InboundConnectionError> {
    let TunnelRequest {
        caller,
        service,
        origin,
        return_if,
        ..
    } = request;
    let authorized = shared.authorizer.authorize_connection(origin).await;
    // The proxy of another endpoint must learn of a block, although it may not call the service.
    authorized.map_err(|because| match is_blocked() {
        true => InboundConnectionError::Blocked,
        false => AdmissionError::Policy(caller.clone(), because).into(),
    })?;
    if shared.faults.is_active()
        && let Some(service) = service
        && shared.faults.apply_to_connection(service).await
    {
        return Err(InboundConnectionError::Injected);
    }
    if let Some(builtin) = shared.builtin.get().filter(|builtin| Some(builtin.name()) == service) {
        return Ok(TunnelBackend::Builtin(&**builtin));
    }
    let resolve = || default_endpoint::resolve(shared, origin.to, Protocol::Tcp);
    let is_call = return_if != ReturnConditions::default();
    let liveness = resolve()
        .ok()
        .filter(|_| is_call)
        .map(|to| shared.liveness_check_for(to));
    if let Some(liveness) = liveness.as_ref().filter(|_| return_if.is_suspect)
        && Box::pin(liveness.is_frozen()).await
    {
        return Err(InboundConnectionError::Frozen);
    }
    let is_local = caller.trust_domain() == shared.identity.trust_domain();
    let permit = match gate.zip(return_if.fallback) {
        Some((gate, fallback)) => {
            let passed = pass_gate(gate, CallerClass { is_local, fallback });
            tokio::time::timeout(GATE_WAIT_MAX, passed).await.ok().transpose()?
        }
        None => None,
    };
    if is_blocked() {
        return Err(InboundConnectionError::Blocked);
    }
    let call = liveness.map(|liveness| TunnelCall { permit, liveness });
    let application = shared.connect_application(origin, resolve()?).await;
    application
        .map(|application| TunnelBackend::Application(application, call))
        .map_err(InboundConnectionError::Application)
}

/// Tells the client why it is refused, if it has negotiated `isthmus-tcp/1`.
pub(super) async fn refuse_tunnel(stream: &mut TlsStream<ReadAheadSocket>, error: &InboundConnectionError) {
    if stream.get_ref().1.alpn_protocol() != Some(ALPN_TUNNEL[0]) {
        return;
    }
    let status = match error {
        InboundConnectionError::Application(_) | InboundConnectionError::Blocked | InboundConnectionError::Injected => {
            TunnelStatus::ApplicationDown
        }
        InboundConnectionError::Frozen => TunnelStatus::ApplicationFrozen,
        InboundConnectionError::Denied(AdmissionError::TooManyConnections(_)) => TunnelStatus::Busy,
        InboundConnectionError::Returned { is_redirected: false } => TunnelStatus::OverCapacity,
        InboundConnectionError::Returned { is_redirected: true } => TunnelStatus::Redirected,
        _ => TunnelStatus::Denied,
    };
    // The connection closes either way.
    let _ = tokio::time::timeout(REFUSAL_LINGER, send_refusal(stream, status)).await;
}

/// Discards what the client has sent, because closing with unread data sends a reset that can overtake the status.
async fn send_refusal(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    status: TunnelStatus,
) -> std::io::Result<u64> {
    stream.write_u8(status as u8).await?;
    stream.shutdown().await?;
    tokio::io::copy(stream, &mut tokio::io::sink()).await
}
