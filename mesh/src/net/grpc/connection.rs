//! A TLS connection for gRPC that closes itself when it is aborted or its peer is no longer trusted.

use std::{
    future::Future,
    io,
    pin::Pin,
    task::{Context, Poll},
};

use futures_util::Stream;
use metrics::Counter;
use rustls_pki_types::CertificateDer;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    sync::watch,
};
use tokio_rustls::TlsStream;
use tokio_stream::wrappers::WatchStream;
use tracing::info;

use super::{GrpcCaller, coalesce::CoalescingStream};
use crate::{
    identity::{CertVerifyError, LocalIdentity, PeerSide, VerifiedPeer, leaf_validity},
    model::Timestamp,
    runtime::Shutdown,
};

/// Verifies a connection's peer again whenever trust bundles or revocations change.
pub(super) struct PeerRevalidator {
    peer: VerifiedPeer,
    changes: WatchStream<u64>,
    swept: Counter,
}

impl PeerRevalidator {
    /// `changed` must have been subscribed before the handshake, so that no bundle change is missed.
    pub(super) fn new(
        identity: &LocalIdentity,
        side: PeerSide,
        chain: &[CertificateDer<'static>],
        changed: watch::Receiver<u64>,
        swept: Counter,
    ) -> Self {
        Self {
            peer: VerifiedPeer::new(identity.clone(), side, chain.to_vec(), &changed),
            changes: WatchStream::from_changes(changed),
            swept,
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Result<(), CertVerifyError> {
        while let Poll::Ready(Some(_)) = Pin::new(&mut self.changes).poll_next(cx) {
            self.peer.recheck()?;
        }
        Ok(())
    }
}

/// The transport of a gRPC connection.
pub(super) struct GrpcConnection {
    tls: CoalescingStream<Box<TlsStream<TcpStream>>>,
    caller: GrpcCaller,
    /// Rechecks the peer's certificate when trust bundles change. `None` if the peer presented no certificate or this
    /// side has no identity yet.
    revalidator: Option<PeerRevalidator>,
    abort: Pin<Box<dyn Future<Output = ()> + Send>>,
    is_closed: bool,
}

impl GrpcConnection {
    pub(super) fn new(
        tls: TlsStream<TcpStream>,
        caller: GrpcCaller,
        revalidator: Option<PeerRevalidator>,
        cut: Shutdown,
    ) -> Self {
        Self {
            tls: CoalescingStream::new(Box::new(tls)),
            caller,
            revalidator,
            abort: Box::pin(async move { cut.triggered().await }),
            is_closed: false,
        }
    }

    /// Returns when the peer's certificate expires, if it presented one.
    pub(super) fn peer_validity(&self) -> Option<[Timestamp; 2]> {
        leaf_validity(self.revalidator.as_ref()?.peer.leaf()?)
    }

    /// Fails if the connection was aborted or its peer is no longer trusted. Called from `poll_read`, because an HTTP/2
    /// connection always has a read pending.
    fn check_abort_and_trust(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if !self.is_closed && self.abort.as_mut().poll(cx).is_ready() {
            self.is_closed = true;
        }
        if !self.is_closed
            && let Some(sweep) = &mut self.revalidator
            && let Err(fault) = sweep.poll(cx)
        {
            self.is_closed = true;
            sweep.swept.increment(1);
            info!(peer = %self.caller.address, id = ?self.caller.id, %fault, "connection closed: the peer is no longer trusted");
        }
        self.ensure_open()
    }

    fn ensure_open(&self) -> io::Result<()> {
        if self.is_closed {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        Ok(())
    }
}

impl AsyncRead for GrpcConnection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.check_abort_and_trust(cx)?;
        Pin::new(&mut self.tls).poll_read(cx, buf)
    }
}

impl AsyncWrite for GrpcConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.ensure_open()?;
        Pin::new(&mut self.tls).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.ensure_open()?;
        Pin::new(&mut self.tls).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tls).poll_shutdown(cx)
    }
}
