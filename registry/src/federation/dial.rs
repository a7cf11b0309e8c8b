//! Opens streams to peers: over gRPC in production, in memory in simulations.

use std::{pin::Pin, sync::Arc, time::Duration};

use futures_util::{Stream, future::BoxFuture};
use mesh::{
    identity::{ExpectedPeer, LocalIdentity, SystemRole, TrustDomain},
    net::{
        grpc::{ChannelTimeouts, ClientCredentials, MESSAGE_BYTES_MAX, dial_grpc},
        nodes::history::{HISTORY_HEADER, request_with_header},
    },
};
use proto::federation::v1::{PeerMessage, federation_client::FederationClient};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::store::watch::WatchHub;

/// Metadata key with which a follower redirects to the leader's federation address.
pub(super) const LEADER: &str = "isthmus-leader";

/// Connect timeout. Covers DNS, TCP and TLS, which take several round trips to a distant region.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for the response headers.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Messages received from a peer.
pub type PeerMessageStream = Pin<Box<dyn Stream<Item = Result<PeerMessage, Status>> + Send>>;

/// Why a stream to a peer could not be opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerDialError {
    /// The node is not the leader; holds the leader's address.
    Other(String),
    /// Any other failure, as text.
    Failed(String),
}

impl PeerDialError {
    /// Converts a node's error status, following its leader hint if there is one.
    #[must_use]
    pub fn from_status(address: &str, status: &Status) -> Self {
        let leader = status.metadata().get(LEADER).and_then(|value| value.to_str().ok());
        match leader {
            Some(leader) => Self::Other(leader.to_owned()),
            None => Self::Failed(format!("{address}: {}", status.message())),
        }
    }
}

/// Opens federation streams to peer registries.
pub trait PeerDialer: Send + Sync + 'static {
    /// Opens a stream to the registry of `domain` at `address`. Messages from `out` are delivered in order, until
    /// either side drops its end.
    fn open(
        &self,
        address: String,
        domain: TrustDomain,
        out: mpsc::Receiver<PeerMessage>,
    ) -> BoxFuture<'static, Result<PeerMessageStream, PeerDialError>>;
}

/// Dials peers over gRPC with this node's identity.
pub(super) struct GrpcPeerDialer(pub(super) LocalIdentity, pub(super) Arc<WatchHub>);

impl PeerDialer for GrpcPeerDialer {
    fn open(
        &self,
        address: String,
        domain: TrustDomain,
        out: mpsc::Receiver<PeerMessage>,
    ) -> BoxFuture<'static, Result<PeerMessageStream, PeerDialError>> {
        let credentials = ClientCredentials::from(self.0.clone());
        let state = self.1.state();
        let may_be_copy = self.1.gate.is_muted() || state.is_unclaimed_restore();
        let request = request_with_header(
            ReceiverStream::new(out),
            HISTORY_HEADER,
            &state.incarnation().to_string(),
        );
        Box::pin(async move {
            if may_be_copy {
                let text = "this registry dials no peer until the region's machines have connected to it";
                return Err(PeerDialError::Failed(text.to_owned()));
            }
            let timeouts = ChannelTimeouts {
                connect: CONNECT_TIMEOUT,
                call: None,
            };
            let expect = ExpectedPeer::System(SystemRole::Registry, domain);
            let channel = dial_grpc(&address, &credentials, &expect, timeouts).await;
            let channel = channel.map_err(|error| PeerDialError::Failed(error.to_string()))?;
            let mut client = FederationClient::new(channel)
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX);
            let call = client.exchange(request);
            let timed_out = |_| PeerDialError::Failed(format!("{address}: no response within {CALL_TIMEOUT:?}"));
            let reply = tokio::time::timeout(CALL_TIMEOUT, call).await.map_err(timed_out)?;
            let reply = reply.map_err(|status| PeerDialError::from_status(&address, &status))?;
            Ok(Box::pin(reply.into_inner()) as PeerMessageStream)
        })
    }
}
