//! The byte stream to another proxy, or to an endpoint that has none.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use tokio_rustls::{TlsStream, client};

use crate::http::{http2::ReadAheadSocket, relay::RelayStream};

/// A TCP connection with its encryption.
pub(crate) enum TunnelTransport {
    /// Mutual TLS between two proxies.
    Mesh(TlsStream<ReadAheadSocket>),
    /// Ordinary TLS to an application.
    Tls(client::TlsStream<TcpStream>),
    Plain(TcpStream),
}

/// Evaluates the same expression for the stream of any variant.
macro_rules! with_stream {
    ($transport:expr, $it:ident => $does:expr) => {
        match $transport {
            TunnelTransport::Mesh($it) => $does,
            TunnelTransport::Tls($it) => $does,
            TunnelTransport::Plain($it) => $does,
        }
    };
}

impl TunnelTransport {
    pub(crate) fn tcp(&self) -> &TcpStream {
        match self {
            Self::Mesh(tls) => &tls.get_ref().0.socket,
            Self::Tls(tls) => tls.get_ref().0,
            Self::Plain(tcp) => tcp,
        }
    }

    /// Whether TLS holds data that the socket has not taken yet.
    pub(super) fn has_unsent_data(&self) -> bool {
        match self {
            Self::Mesh(tls) => tls.get_ref().1.wants_write(),
            Self::Tls(tls) => tls.get_ref().1.wants_write(),
            Self::Plain(_) => false,
        }
    }

    /// The protocol negotiated with another proxy.
    pub(super) fn mesh_protocol(&self) -> Option<&[u8]> {
        match self {
            Self::Mesh(tls) => tls.get_ref().1.alpn_protocol(),
            Self::Tls(_) | Self::Plain(_) => None,
        }
    }
}

impl RelayStream for TunnelTransport {
    fn socket(&self) -> Option<&TcpStream> {
        Some(self.tcp())
    }

    /// Proxies of every release end their data with `close_notify`. Without it, a proxy or gateway has died.
    fn is_clean_close(&self, error: &io::Error) -> bool {
        matches!(self, Self::Tls(tls) if tls.is_clean_close(error))
    }
}

impl AsyncRead for TunnelTransport {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        with_stream!(self.get_mut(), it => Pin::new(it).poll_read(cx, into))
    }
}

impl AsyncWrite for TunnelTransport {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        with_stream!(self.get_mut(), it => Pin::new(it).poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        with_stream!(self.get_mut(), it => Pin::new(it).poll_write_vectored(cx, parts))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        with_stream!(self.get_mut(), it => Pin::new(it).poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        with_stream!(self.get_mut(), it => Pin::new(it).poll_shutdown(cx))
    }
}
