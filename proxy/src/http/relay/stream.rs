//! A stream that can be relayed, and how its socket closes.

use std::io;

use mesh::net::{
    close::{deliver_on_close, reset_after_delivery},
    listen::reset_on_close,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, BufReader, Join},
    net::TcpStream,
};
use tokio_rustls::client::TlsStream;

/// A byte stream whose reader can tell a clean close from a reset.
pub(crate) trait RelayStream: AsyncRead + AsyncWrite + Unpin + Send {
    /// The socket beneath the stream. `None` if there is none, or its owner decides how it closes.
    fn socket(&self) -> Option<&TcpStream>;

    /// Whether a read error stands for a clean close.
    fn is_clean_close(&self, _error: &io::Error) -> bool {
        false
    }
}

/// Makes the socket reset its connection if it is closed before its data is complete. The kernel does this even if the
/// process is killed.
pub(crate) fn begin_relay(socket: Option<&TcpStream>) {
    socket.into_iter().for_each(reset_on_close);
}

/// Prepares a relayed socket for closing. `is_clean` means that both directions have ended with a half-close.
pub(crate) async fn end_relay(socket: Option<&TcpStream>, is_clean: bool) {
    match socket {
        Some(socket) if is_clean => deliver_on_close(socket),
        Some(socket) => Box::pin(reset_after_delivery(socket)).await,
        None => {}
    }
}

impl RelayStream for TcpStream {
    fn socket(&self) -> Option<&TcpStream> {
        Some(self)
    }
}

/// TLS to a host outside the mesh.
impl RelayStream for TlsStream<TcpStream> {
    fn socket(&self) -> Option<&TcpStream> {
        Some(self.get_ref().0)
    }

    /// Unlike proxies, many servers close without `close_notify`.
    fn is_clean_close(&self, error: &io::Error) -> bool {
        error.kind() == io::ErrorKind::UnexpectedEof
    }
}

/// The halves of a connection that was split to detect its protocol.
impl<R: AsyncRead + Unpin + Send, W: AsyncWrite + Unpin + Send> RelayStream for Join<R, W> {
    fn socket(&self) -> Option<&TcpStream> {
        None
    }
}

impl RelayStream for BufReader<Box<dyn RelayStream>> {
    fn socket(&self) -> Option<&TcpStream> {
        self.get_ref().socket()
    }

    fn is_clean_close(&self, error: &io::Error) -> bool {
        self.get_ref().is_clean_close(error)
    }
}

impl<T: RelayStream> RelayStream for &mut T {
    fn socket(&self) -> Option<&TcpStream> {
        (**self).socket()
    }

    fn is_clean_close(&self, error: &io::Error) -> bool {
        (**self).is_clean_close(error)
    }
}
