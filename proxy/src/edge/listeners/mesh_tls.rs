//! The handshake of an `ISTIO_MUTUAL` server, in which both sides present their mesh identities.

use std::io;

use futures_util::future::BoxFuture;
use mesh::{
    edge::EdgeListener,
    identity::{Alpn, ClientAuth, LocalIdentity, PeerSide, SpiffeId, VerifiedPeer, peer_spiffe_id},
};
use tokio_rustls::TlsAcceptor;

use super::stream::ClientStream;
use crate::{edge::filter::EdgeFilter, http::http2::ReadAheadSocket};

/// Completes when the client is revoked or loses its trust anchors.
pub(super) type ClientTrustLoss = BoxFuture<'static, ()>;

/// Admits only workloads of the ingress's own trust domain, because a Gateway is exported to no peer.
pub(super) async fn accept_mesh_client(
    identity: &LocalIdentity,
    listener: &EdgeListener,
    filter: &EdgeFilter,
    alpn: Alpn,
    io: ReadAheadSocket,
) -> io::Result<(ClientStream, SpiffeId, ClientTrustLoss)> {
    let mut changes = identity.changed();
    let config = match listener.requires_tls13 || filter.mesh_requires_tls13() {
        true => identity.tls13_server_config(ClientAuth::Required, alpn),
        false => identity.server_config(ClientAuth::Required, alpn),
    };
    let tls = TlsAcceptor::from(config).accept(io).await?;
    let session = tls.get_ref().1;
    let caller = peer_spiffe_id(session).map_err(io::Error::other)?;
    let caller = caller.filter(|id| id.trust_domain() == identity.trust_domain() && id.workload().is_some());
    let caller = caller.ok_or_else(|| io::Error::other("the client is not a workload of this region"))?;
    let names = listener.client_validation.as_ref().map(|it| &it.subject_alt_names);
    if names.is_some_and(|names| !names.is_empty() && names.iter().all(|it| **it != *caller.as_str())) {
        return Err(io::Error::other(format!("{caller} is not in subjectAltNames")));
    }

    let chain = session.peer_certificates().unwrap_or_default().to_vec();
    let mut client = VerifiedPeer::new(identity.clone(), PeerSide::Client, chain, &changes);
    let loss: ClientTrustLoss =
        Box::pin(async move { while changes.changed().await.is_ok() && client.recheck().is_ok() {} });
    Ok((ClientStream::from_tls(tls), caller, loss))
}
