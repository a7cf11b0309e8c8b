//! Serves an admitted connection to a TCP port: authorizes it, connects to the application, tells the client the result
//! and relays. The application sees no connection before the client is authenticated and authorized.

use std::{net::IpAddr, time::Duration};

use futures_util::future::BoxFuture;
use mesh::{identity::SpiffeId, model::ServiceName};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
};
use tokio_rustls::server::TlsStream;
use tracing::{debug, info};

use super::{InboundState, access::ConnectionAttributes, admit::AdmissionError, connection::InboundConnectionError};
use crate::http::{
    http2::ReadAheadSocket,
    relay::{TcpTrafficCounters, begin_relay, relay_streams},
    tunnel::{ALPN_TUNNEL, TunnelStatus, TunnelStream},
};
use crate::telemetry::InboundLoadCounter;

/// How long a refused client may take to close. Several round trips between distant regions.
const REFUSAL_LINGER: Duration = Duration::from_secs(2);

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
}

/// What serves an authorized connection.
enum TunnelBackend<'a> {
    Application(TcpStream),
    Builtin(&'a dyn BuiltinService),
}

pub(super) async fn serve_tunnel(
    shared: &InboundState,
    mut stream: TlsStream<ReadAheadSocket>,
    caller: &SpiffeId,
    service: Option<&ServiceName>,
    origin: &ConnectionAttributes,
    counters: &TcpTrafficCounters,
    load: &InboundLoadCounter,
) -> Result<(), InboundConnectionError> {
    let settings = &shared.settings;
    let connected = connect_application(shared, caller, service, origin).await;
    if !matches!(connected, Err(InboundConnectionError::Application(_))) {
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
    if let TunnelBackend::Application(application) = &backend {
        // The client may be gone before the relay starts.
        begin_relay(Some(application));
    }
    let relayed = async {
        if stream.has_status() {
            stream.write_u8(TunnelStatus::Accepted as u8).await?;
            stream.flush().await?;
        }
        match backend {
            TunnelBackend::Application(application) => {
                relay_streams(stream, application, settings.tunnel_idle, counters)
                    .await
                    .map(Some)
            }
            TunnelBackend::Builtin(service) => {
                let from = origin.from;
                service.serve(stream, TunnelClient { caller, from, counters }).await;
                Ok(None)
            }
        }
    };
    tokio::select! {
        ended = relayed => debug!(?ended, "tunnel ended"),
        because = shared.authorizer.wait_until_revoked(origin, None) => info!(%caller, %because, "connection closed"),
    }
    Ok(())
}

async fn connect_application<'a>(
    shared: &'a InboundState,
    caller: &SpiffeId,
    service: Option<&ServiceName>,
    origin: &ConnectionAttributes,
) -> Result<TunnelBackend<'a>, InboundConnectionError> {
    let authorized = shared.authorizer.authorize_connection(origin).await;
    authorized.map_err(|because| AdmissionError::Policy(caller.clone(), because))?;
    if shared.faults.is_active()
        && let Some(service) = service
        && shared.faults.apply_to_connection(service).await
    {
        return Err(InboundConnectionError::Injected);
    }
    if let Some(builtin) = shared.builtin.get().filter(|builtin| Some(builtin.name()) == service) {
        return Ok(TunnelBackend::Builtin(&**builtin));
    }
    let application = shared.connect_application(origin).await;
    application
        .map(TunnelBackend::Application)
        .map_err(InboundConnectionError::Application)
}

/// Tells the client why it is refused, if it has negotiated `isthmus-tcp/1`.
pub(super) async fn refuse_tunnel(stream: &mut TlsStream<ReadAheadSocket>, error: &InboundConnectionError) {
    if stream.get_ref().1.alpn_protocol() != Some(ALPN_TUNNEL[0]) {
        return;
    }
    let status = match error {
        InboundConnectionError::Application(_) | InboundConnectionError::Injected => TunnelStatus::ApplicationDown,
        InboundConnectionError::Denied(AdmissionError::TooManyConnections(_)) => TunnelStatus::Busy,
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
