//! gRPC client connections, with name resolution on every connect, server identity verification and HTTP/2 keepalive.

use std::{error::Error as _, io, sync::Arc, time::Duration};

use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use hyper_util::rt::TokioIo;
use metrics::Counter;
use rustls_pki_types::ServerName;
use thiserror::Error;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};

use super::{
    GrpcCaller,
    connection::{GrpcConnection, PeerRevalidator},
    handshake_queue::QUEUE_TIMEOUT,
};
use crate::{
    identity::{self, ALPN_H2, BootstrapTrust, CertVerifyError, ExpectedPeer, LocalIdentity, PeerSide},
    net,
    runtime::{Shutdown, clock},
};

/// HTTP/2 keepalive interval and timeout.
const KEEPALIVE: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(5));

/// The credentials that a gRPC client connects with.
#[derive(Clone, Debug)]
pub enum ClientCredentials {
    /// Mutual TLS with an SVID.
    Identity(LocalIdentity),
    /// Trust anchors only, without a client certificate.
    Bootstrap(BootstrapTrust),
}

impl ClientCredentials {
    pub(super) fn connector(&self, expect: &ExpectedPeer) -> TlsConnector {
        match self {
            Self::Identity(identity) => identity.client_config(expect, ALPN_H2).into(),
            Self::Bootstrap(bootstrap) => bootstrap.client_config(expect, ALPN_H2).into(),
        }
    }
}

impl From<LocalIdentity> for ClientCredentials {
    fn from(identity: LocalIdentity) -> Self {
        Self::Identity(identity)
    }
}

impl From<BootstrapTrust> for ClientCredentials {
    fn from(bootstrap: BootstrapTrust) -> Self {
        Self::Bootstrap(bootstrap)
    }
}

/// Timeouts of a gRPC channel.
#[derive(Clone, Copy, Debug)]
pub struct ChannelTimeouts {
    /// Covers name resolution, TCP connect and the TLS handshake.
    pub connect: Duration,
    /// Per-call timeout. `None` for long-lived streams.
    pub call: Option<Duration>,
}

impl Default for ChannelTimeouts {
    fn default() -> Self {
        Self {
            connect: Duration::from_secs(5),
            call: None,
        }
    }
}

/// A failure to open a gRPC channel.
#[derive(Debug, Error)]
pub enum GrpcDialError {
    /// The address is not of the form `host:port`.
    #[error("address {0:?} is not host:port")]
    Address(String),
    /// The address list is empty.
    #[error("no address to connect to")]
    NoAddress,
    /// Name resolution, TCP, TLS or identity verification failed.
    #[error("cannot connect to {address}: {reason}")]
    Connect {
        /// The server's address.
        address: String,
        /// The root cause.
        reason: String,
        /// The certificate verification error, if that was the cause.
        fault: Option<CertVerifyError>,
    },
}

impl GrpcDialError {
    /// Returns the certificate verification error, if that was the cause.
    #[must_use]
    pub fn certificate_error(&self) -> Option<&CertVerifyError> {
        match self {
            Self::Connect { fault, .. } => fault.as_ref(),
            Self::Address(_) | Self::NoAddress => None,
        }
    }

    fn from_transport_error(address: &str, error: &tonic::transport::Error) -> Self {
        let (mut reason, mut fault) = (error.to_string(), None);
        let mut source = error.source();
        while let Some(error) = source {
            reason = error.to_string();
            if let Some(found) = error.downcast_ref().and_then(CertVerifyError::from_io_error) {
                reason = found.to_string();
                fault = Some(found.clone());
                break;
            }
            source = error.source();
        }
        Self::Connect {
            address: address.to_owned(),
            reason,
            fault,
        }
    }
}

/// Opens a channel to `host:port`. The channel reconnects automatically, resolving the name again and using the latest
/// SVID and bundles.
///
/// # Errors
/// Fails if the first connection attempt fails.
pub async fn dial_grpc(
    address: &str,
    credentials: &ClientCredentials,
    expect: &ExpectedPeer,
    timeouts: ChannelTimeouts,
) -> Result<Channel, GrpcDialError> {
    dial_with_patience(address, credentials, expect, timeouts, Duration::ZERO).await
}

/// `patience` is added to the timeout once TCP has connected.
async fn dial_with_patience(
    address: &str,
    credentials: &ClientCredentials,
    expect: &ExpectedPeer,
    timeouts: ChannelTimeouts,
    patience: Duration,
) -> Result<Channel, GrpcDialError> {
    let connecting = open_channel(address, credentials, expect, timeouts, patience);
    let connecting = connecting.ok_or_else(|| GrpcDialError::Address(address.to_owned()))?;
    connecting
        .await
        .map_err(|error| GrpcDialError::from_transport_error(address, &error))
}

/// Opens a gRPC channel, or returns `None` if the address is not `host:port`. The future is boxed so that tonic's
/// client is compiled here and not again in every crate that dials.
fn open_channel(
    address: &str,
    credentials: &ClientCredentials,
    expect: &ExpectedPeer,
    timeouts: ChannelTimeouts,
    patience: Duration,
) -> Option<BoxFuture<'static, Result<Channel, tonic::transport::Error>>> {
    let dialer = Arc::new(GrpcConnector {
        address: address.to_owned(),
        name: parse_server_name(address)?,
        credentials: credentials.clone(),
        expect: expect.clone(),
        timeout: timeouts.connect,
    });
    let mut endpoint = Endpoint::from_shared(format!("http://{address}"))
        .ok()?
        .connect_timeout(timeouts.connect + patience)
        .http2_keep_alive_interval(KEEPALIVE.0)
        .keep_alive_timeout(KEEPALIVE.1)
        .keep_alive_while_idle(true);
    if let Some(timeout) = timeouts.call {
        endpoint = endpoint.timeout(timeout);
    }
    let connector = tower::service_fn(move |_| {
        let dialer = Arc::clone(&dialer);
        async move {
            timeout(dialer.timeout + patience, dialer.connect())
                .await?
                .map(TokioIo::new)
        }
    });
    Some(Box::pin(
        async move { endpoint.connect_with_connector(connector).await },
    ))
}

/// The host of `host:port`.
pub(super) fn parse_server_name(address: &str) -> Option<ServerName<'static>> {
    let (host, port) = address.rsplit_once(':')?;
    port.parse::<u16>().ok()?;
    ServerName::try_from(host.trim_start_matches('[').trim_end_matches(']').to_owned()).ok()
}

/// Like [`connect_first_node`], but in random order to spread clients over the nodes.
///
/// # Errors
/// Returns the last address's error if all fail.
pub async fn connect_any_node(
    addresses: &[String],
    credentials: &ClientCredentials,
    expect: &ExpectedPeer,
    timeouts: ChannelTimeouts,
) -> Result<Channel, GrpcDialError> {
    let mut addresses = addresses.to_vec();
    fastrand::shuffle(&mut addresses);
    connect_first_node(&addresses, credentials, expect, timeouts).await
}

/// Tries each address once, in order, and returns the first channel that connects. The channel stays bound to that
/// address, so the caller must back off and call again to fail over.
///
/// # Errors
/// Returns the last address's error if all fail.
pub async fn connect_first_node(
    addresses: &[String],
    credentials: &ClientCredentials,
    expect: &ExpectedPeer,
    timeouts: ChannelTimeouts,
) -> Result<Channel, GrpcDialError> {
    let mut last = GrpcDialError::NoAddress;
    for address in addresses {
        match dial_grpc(address, credentials, expect, timeouts).await {
            Ok(channel) => return Ok(channel),
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// Like [`connect_any_node`], but keeps its place in a busy node's handshake queue while it tries the others. Giving up
/// and dialing again would cost that node more than the handshake.
pub(crate) async fn connect_patiently(
    mut untried: Vec<String>,
    credentials: &ClientCredentials,
    expect: &ExpectedPeer,
    connect: Duration,
) -> Result<Channel, GrpcDialError> {
    let dial = |address: String| async move {
        let timeouts = ChannelTimeouts { connect, call: None };
        let dialed = dial_with_patience(&address, credentials, expect, timeouts, QUEUE_TIMEOUT).await;
        dialed.map_err(|error| (address, error))
    };
    fastrand::shuffle(&mut untried);
    let (mut attempts, mut failed, mut last) = (FuturesUnordered::new(), Vec::new(), GrpcDialError::NoAddress);
    let deadline = clock::now() + QUEUE_TIMEOUT;
    loop {
        attempts.extend(untried.pop().map(dial));
        // Slightly longer than TCP may take. If several nodes keep it waiting, the next is probably busy too.
        let wait = connect.mul_f64(1.05 * attempts.len().pow(2) as f64);
        match timeout(wait, attempts.next()).await {
            Ok(Some(Ok(channel))) => return Ok(channel),
            Ok(Some(Err((address, error)))) => {
                failed.push(address);
                last = error;
            }
            Ok(None) => return Err(last),
            Err(_) if clock::now() >= deadline && !failed.is_empty() => return Err(last),
            Err(_) if untried.is_empty() => untried.append(&mut failed),
            Err(_) => {}
        }
    }
}

struct GrpcConnector {
    address: String,
    name: ServerName<'static>,
    credentials: ClientCredentials,
    expect: ExpectedPeer,
    timeout: Duration,
}

impl GrpcConnector {
    async fn connect(&self) -> io::Result<GrpcConnection> {
        let stream = timeout(self.timeout, net::resolver::dial_peer(&self.address, self.timeout))
            .await?
            .map_err(io::Error::other)?;
        let address = stream.peer_addr()?;
        let identity = match &self.credentials {
            ClientCredentials::Identity(identity) => Some((identity, identity.changed())),
            ClientCredentials::Bootstrap(_) => None,
        };
        let connector = self.credentials.connector(&self.expect);
        let tls = connector.connect(self.name.clone(), stream).await?;
        let (_, state) = tls.get_ref();
        let id = identity::peer_spiffe_id(state).map_err(io::Error::other)?;
        let revalidator = identity.map(|(identity, changed)| {
            let chain = state.peer_certificates().unwrap_or_default();
            PeerRevalidator::new(identity, PeerSide::Server, chain, changed, Counter::noop())
        });
        let peer = GrpcCaller {
            id,
            name: None,
            address,
        };
        Ok(GrpcConnection::new(tls.into(), peer, revalidator, Shutdown::default()))
    }
}
