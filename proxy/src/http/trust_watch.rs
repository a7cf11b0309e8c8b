//! Fails a connection when its server is revoked or loses its trust anchors. The check is part of the socket, so it
//! covers every protocol, and connections that have outlived their endpoint.

use std::{
    fmt, io,
    pin::Pin,
    task::{Context, Poll},
};

use mesh::identity::{CertVerifyError, LocalIdentity, PeerSide, VerifiedPeer};
use rustls_pki_types::CertificateDer;
use tokio::sync::watch;
use tracing::info;

use super::rarely_ready::RarelyReady;

type TrustLoss = Pin<Box<dyn Future<Output = CertVerifyError> + Send + Sync>>;

/// Verifies a server again whenever bundles or revocations change.
pub(crate) struct ServerTrustWatch {
    loss: RarelyReady<TrustLoss>,
    error: Option<CertVerifyError>,
}

impl ServerTrustWatch {
    /// `changes` must have been subscribed before the handshake, so that none is missed.
    pub(crate) fn new(
        identity: LocalIdentity,
        chain: &[CertificateDer<'_>],
        mut changes: watch::Receiver<u64>,
    ) -> Self {
        let chain: Vec<CertificateDer<'static>> = chain.iter().map(|der| der.clone().into_owned()).collect();
        let mut server = VerifiedPeer::new(identity, PeerSide::Server, chain, &changes);
        let loss: TrustLoss = Box::pin(async move {
            loop {
                changes.changed().await.expect("`server` holds the sender");
                if let Err(error) = server.recheck() {
                    return error;
                }
            }
        });
        Self {
            loss: RarelyReady::new(loss),
            error: None,
        }
    }

    /// Fails once the server is untrusted, and wakes the task when that happens.
    pub(crate) fn check(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.error.is_none()
            && let Poll::Ready(error) = Pin::new(&mut self.loss).poll(cx)
        {
            info!(%error, "connection closed: the server is no longer trusted");
            self.error = Some(error);
        }
        match &self.error {
            Some(error) => Err(io::Error::new(io::ErrorKind::ConnectionReset, error.clone())),
            None => Ok(()),
        }
    }
}

impl fmt::Debug for ServerTrustWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ServerTrustWatch").field(&self.error).finish()
    }
}
