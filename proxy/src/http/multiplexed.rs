//! A multiplexed client connection to a proxy or application, over HTTP/2 or the mux protocol.

use std::{pin::Pin, sync::Arc};

use http::Method;
use tokio::io::{AsyncRead, AsyncWrite};

use super::{
    body::{BodyError, BodyFrame, WriteBody},
    call::ProxyRequest,
    either::EitherProtocol,
    headers::UPGRADE_AFTER_BODY,
    http2,
    keepalive::{ConnectionStatus, KeepAliveConfig},
    memory::{FlowControlWindows, MemoryBudget},
    mux,
};

pub(crate) type MultiplexedResponseFuture = EitherProtocol<http2::Http2ResponseFuture, mux::MuxResponseFuture>;
pub(crate) type MultiplexedRecvBody = EitherProtocol<http2::Http2RecvBody, mux::MuxRecvBody>;
pub(crate) type MultiplexedSendBody = EitherProtocol<http2::Http2SendBody, mux::MuxSendBody>;
pub(crate) type MultiplexedResponder = EitherProtocol<http2::Http2Responder, mux::MuxSendBody>;
/// The future that performs a connection's I/O. Must be polled to completion.
pub(crate) type ConnectionDriver = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The protocol negotiated by ALPN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NegotiatedProtocol {
    Http2,
    /// The mux protocol used between Isthmus proxies.
    Mux(mux::MuxVersion),
}

/// A client connection that carries many concurrent requests.
pub(crate) struct MultiplexedConnection(EitherProtocol<http2::Http2Connection, mux::MuxClientConnection>);

impl MultiplexedConnection {
    /// Performs the protocol handshake on `io`. `on_unresponsive` runs before waiting requests are notified of a ping
    /// timeout.
    pub(crate) async fn open<T>(
        io: T,
        protocol: NegotiatedProtocol,
        windows: FlowControlWindows,
        keepalive: KeepAliveConfig,
        memory: &MemoryBudget,
        on_unresponsive: impl FnMut() + Send + 'static,
    ) -> Result<(Self, ConnectionDriver), BodyError>
    where
        T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        Ok(match protocol {
            NegotiatedProtocol::Http2 => {
                let (connection, drive) =
                    http2::open_http2_connection(io, windows, Some(keepalive), memory, on_unresponsive).await?;
                (Self(EitherProtocol::Left(connection)), Box::pin(drive))
            }
            NegotiatedProtocol::Mux(version) => {
                let (connection, drive) =
                    mux::open_mux_connection(io, version, windows, keepalive, memory, on_unresponsive);
                (Self(EitherProtocol::Right(connection)), Box::pin(drive))
            }
        })
    }

    pub(crate) fn status(&self) -> &Arc<ConnectionStatus> {
        match &self.0 {
            EitherProtocol::Left(connection) => &connection.link,
            EitherProtocol::Right(connection) => &connection.link,
        }
    }

    /// Waits until an HTTP/2 peer becomes unresponsive, so that the caller can recheck its pending response. Cancel
    /// safe.
    pub(crate) async fn wait_unresponsive(&self) {
        match &self.0 {
            EitherProtocol::Left(connection) => connection.link.wait_unresponsive().await,
            // Never completes for the proxy-to-proxy protocol, whose connection wakes its streams itself when the peer
            // becomes unresponsive.
            EitherProtocol::Right(_) => std::future::pending().await,
        }
    }

    /// How many concurrent requests the peer allows. A mux server announces no limit, and refuses the excess.
    pub(crate) fn stream_limit(&self) -> u32 {
        match &self.0 {
            EitherProtocol::Left(connection) => connection.stream_limit().unwrap_or(u32::MAX),
            EitherProtocol::Right(_) => u32::MAX,
        }
    }

    /// Waits until [`Self::stream_limit`] is known. The connection's driver must run meanwhile.
    pub(crate) async fn wait_for_settings(&self) {
        if let EitherProtocol::Left(connection) = &self.0 {
            connection.wait_for_settings().await;
        }
    }

    /// Whether the peer has advertised support for protocol upgrades.
    pub(crate) fn supports_upgrades(&self) -> bool {
        match &self.0 {
            EitherProtocol::Left(connection) => connection.supports_upgrades(),
            EitherProtocol::Right(_) => true,
        }
    }

    /// Whether an upgrade request would keep its method. HTTP/2 and `isthmus/1` servers deliver every upgrade as a GET.
    pub(crate) fn keeps_upgrade_method(&self, method: &Method) -> bool {
        matches!(*method, Method::GET | Method::CONNECT)
            || matches!(&self.0, EitherProtocol::Right(connection) if connection.version() != mux::MuxVersion::V1)
    }

    /// Sends an upgrade request as an ordinary one, which a proxy may do (RFC 9110, 7.8). With `may_upgrade`, the stream
    /// stays open, and a server that can upgrade after a body does.
    pub(crate) fn send_as_ordinary(
        &self,
        call: &ProxyRequest,
        may_upgrade: bool,
    ) -> Result<(MultiplexedResponseFuture, MultiplexedSendBody), BodyError> {
        let mut plain = ProxyRequest::new(call.head.clone(), None);
        if let Some(protocol) = call.upgrade.clone().filter(|_| may_upgrade) {
            plain.head.headers.insert(UPGRADE_AFTER_BODY, protocol);
        }
        let (response, mut to) = self.send(&plain, call.upgrade_body().is_none())?;
        if let Some(data) = call.upgrade_body() {
            to.write_frame(BodyFrame::Data(data.clone()), !may_upgrade)?;
        }
        Ok((response, to))
    }

    /// Sends the request headers. `end_of_stream` means that there is no body.
    ///
    /// Fails if the connection accepts no more requests; the request was then not sent.
    pub(crate) fn send(
        &self,
        call: &ProxyRequest,
        end_of_stream: bool,
    ) -> Result<(MultiplexedResponseFuture, MultiplexedSendBody), BodyError> {
        match &self.0 {
            EitherProtocol::Left(connection) => {
                let (response, sent) = connection.send(call, end_of_stream)?;
                Ok((EitherProtocol::Left(response), EitherProtocol::Left(sent)))
            }
            EitherProtocol::Right(connection) => {
                let (response, sent) = connection.send(call, end_of_stream)?;
                Ok((EitherProtocol::Right(response), EitherProtocol::Right(sent)))
            }
        }
    }
}
