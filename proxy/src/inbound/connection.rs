//! Serves HTTP on an inbound connection, with mutual TLS or in plaintext, and decides when the connection drains.

use std::{net::SocketAddr, sync::Arc};

use mesh::{
    identity::CertVerifyError, model::ServiceName, runtime::handover, telemetry::ConnectionLog, traffic::Reason,
};
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncWrite};

use super::{
    InboundState,
    admit::AdmissionError,
    default_endpoint,
    deliver::InboundHandler,
    liveness::FROZEN_MESSAGE,
    settings::{InboundService, ServedPort},
};
use crate::http::{
    call::{ProxyRequest, ResponseOutcome},
    either::EitherProtocol,
    http1::{self, Http1Reader, Http1Writer},
    http2,
    memory::FlowControlWindows,
    mux,
};

/// Why an inbound connection failed.
#[derive(Debug, Error)]
pub(super) enum InboundConnectionError {
    #[error("TLS handshake timed out")]
    HandshakeTimeout,
    #[error("evicted before its TLS handshake finished")]
    Evicted,
    #[error("TLS: {0}")]
    Tls(std::io::Error),
    #[error("{0}")]
    Denied(#[from] AdmissionError),
    #[error("caller: {0}")]
    Caller(#[from] mesh::identity::CertVerifyError),
    #[error("application: {0}")]
    Application(mesh::net::dial::DialError),
    #[error("the service fails its health check here, or this is not its active endpoint")]
    Blocked,
    #[error("{FROZEN_MESSAGE}")]
    Frozen,
    #[error("error injected by a drill")]
    Injected,
    #[error("the application is at its concurrency limit (inbound.adaptive_concurrency)")]
    Returned { is_redirected: bool },
    #[error("HTTP/2: {0}")]
    Http2(#[from] h2::Error),
    #[error(transparent)]
    Mux(#[from] mux::MuxError),
}

impl InboundConnectionError {
    /// Records a refusal. A handshake that merely breaks off, as that of a health check does, is none.
    pub(super) fn log_refusal(&self, log: &ConnectionLog) {
        let reason = match self {
            Self::Denied(denied) => denied.reason_code(),
            Self::Tls(error) if error.kind() != std::io::ErrorKind::InvalidData => return,
            Self::Tls(error) if CertVerifyError::from_io_error(error).is_none() => "tls-handshake",
            Self::Tls(_) | Self::Caller(_) => "bad-certificate",
            Self::Application(_) | Self::Blocked => Reason::ApplicationDown.code(),
            Self::Frozen => Reason::ApplicationFrozen.code(),
            Self::Injected => Reason::FaultInjected.code(),
            Self::Returned { .. } => Reason::OverCapacity.code(),
            Self::HandshakeTimeout | Self::Evicted | Self::Http2(_) | Self::Mux(_) => return,
        };
        log.refuse(reason, self);
    }
}

pub(super) fn log_service(log: &ConnectionLog, service: Option<&ServiceName>, port: u16) {
    let name = || service.map_or_else(|| format!("unknown:{port}"), |it| format!("{it}:{port}"));
    log.update(|record| record.service = name());
}

/// Waits until a reload changes this connection's port or `allow` list, so that the client reconnects under the new
/// configuration, or a Sidecar no longer leads it to `application`.
pub(super) async fn wait_until_reconfigured(
    shared: Arc<InboundState>,
    service: InboundService,
    port: ServedPort,
    application: SocketAddr,
) {
    let is_current = || default_endpoint::resolve(&shared, port.application, port.protocol) == Ok(application);
    tokio::select! {
        () = default_endpoint::wait_until_outdated(&shared, is_current) => {}
        () = wait_until_reloaded(&shared, &service, &port) => {}
    }
}

async fn wait_until_reloaded(shared: &InboundState, service: &InboundService, port: &ServedPort) {
    let mut renewed = shared.served_changed.subscribe();
    let is_same =
        |now: &InboundService| now.service == service.service && now.allow == service.allow && now.ports.contains(port);
    while shared.served.load().iter().any(is_same) {
        if renewed.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// Waits until a connection should stop taking new requests: on shutdown, at its maximum age or after reconfiguration.
pub(super) async fn wait_until_retired(shared: &InboundState, replaced: impl Future<Output = ()>) {
    let age = shared.settings.connection_age.mul_f64(1.0 - fastrand::f64() / 10.0);
    tokio::select! {
        () = handover::wait_until_retired(&shared.accept) => {}
        () = tokio::time::sleep(age) => {}
        () = replaced => {}
    }
}

pub(super) async fn serve_http2(
    caller: &Arc<InboundHandler>,
    io: impl AsyncRead + AsyncWrite + Unpin + Send,
    windows: FlowControlWindows,
    retire: impl Future<Output = ()>,
) -> Result<(), InboundConnectionError> {
    let shared = &caller.local.shared;
    let on_request = |request: http::Request<_>, reply| {
        let (head, body) = request.into_parts();
        let call = ProxyRequest::from_http2(head);
        caller.spawn_request(call, EitherProtocol::Left(body), EitherProtocol::Left(reply));
    };
    let streams_max = shared.settings.streams_max;
    Ok(http2::serve_http2_connection(io, windows, streams_max, &shared.memory, retire, on_request).await?)
}

/// Detects HTTP/1 or HTTP/2 from the first bytes and serves it. If the result is `Aborted`, the caller must reset the
/// connection. The whole request path is compiled for each type of stream, so TLS streams come as `dyn ByteStream`.
pub(super) async fn detect_and_serve_http(
    caller: &Arc<InboundHandler>,
    read: impl AsyncRead + Unpin + Send,
    mut writer: Http1Writer<impl AsyncWrite + Unpin + Send>,
    windows: FlowControlWindows,
    retire: impl Future<Output = ()>,
) -> Result<ResponseOutcome, InboundConnectionError> {
    let mut reader = Http1Reader::new(read);
    if http2::detect_http2_preface(&mut reader).await {
        serve_http2(caller, reader.join_with_writer(writer.into_io()), windows, retire).await?;
        return Ok(ResponseOutcome::Complete);
    }
    Ok(http1::serve_http1_connection(&mut reader, &mut writer, retire, &**caller).await)
}
