//! A client's byte stream, with or without TLS. It is one type, so that the servers and the relay are compiled once.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use tokio_rustls::server::TlsStream;

use crate::http::{http2::ReadAheadSocket, relay::RelayStream};

pub(super) enum ClientStream {
    Plain(ReadAheadSocket),
    Tls {
        tls: Box<TlsStream<ReadAheadSocket>>,
        /// Bytes of the current write that TLS has encrypted, but the socket has not taken yet.
        unsent: usize,
    },
}

impl ClientStream {
    pub(super) fn from_tls(tls: TlsStream<ReadAheadSocket>) -> Self {
        let tls = Box::new(tls);
        Self::Tls { tls, unsent: 0 }
    }

    pub(super) fn tcp(&self) -> &TcpStream {
        match self {
            Self::Plain(plain) => &plain.socket,
            Self::Tls { tls, .. } => &tls.get_ref().0.socket,
        }
    }

    /// The protocol that the TLS handshake selected.
    pub(super) fn alpn(&self) -> Option<&[u8]> {
        match self {
            Self::Plain(_) => None,
            Self::Tls { tls, .. } => tls.get_ref().1.alpn_protocol(),
        }
    }
}

impl RelayStream for ClientStream {
    fn socket(&self) -> Option<&TcpStream> {
        Some(self.tcp())
    }

    /// Many clients close without `close_notify`.
    fn is_clean_close(&self, error: &io::Error) -> bool {
        error.kind() == io::ErrorKind::UnexpectedEof
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(plain) => Pin::new(plain).poll_read(cx, into),
            Self::Tls { tls, .. } => Pin::new(&mut **tls).poll_read(cx, into),
        }
    }
}

impl AsyncWrite for ClientStream {
    /// Counts bytes as written only once the socket has them, because the HTTP/1 writer never flushes. After `Pending`,
    /// the caller must offer the same bytes again.
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(plain) => Pin::new(plain).poll_write(cx, bytes),
            Self::Tls { tls, unsent } => {
                if *unsent == 0 {
                    *unsent = ready!(Pin::new(&mut **tls).poll_write(cx, bytes))?;
                }
                if tls.get_ref().1.wants_write() {
                    ready!(Pin::new(&mut **tls).poll_flush(cx))?;
                }
                Poll::Ready(Ok(std::mem::take(unsent)))
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(plain) => Pin::new(plain).poll_flush(cx),
            Self::Tls { tls, .. } => Pin::new(&mut **tls).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(plain) => Pin::new(plain).poll_shutdown(cx),
            Self::Tls { tls, .. } => Pin::new(&mut **tls).poll_shutdown(cx),
        }
    }
}
