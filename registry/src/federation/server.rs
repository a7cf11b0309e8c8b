//! The gRPC service for peers: redeeming peering tokens and accepting streams.

use std::sync::Arc;

use mesh::{
    identity::{SystemRole, TokenSecret},
    model::RegionId,
    net::grpc::GrpcCaller,
    ops::format_error_chain,
    runtime::ExitPolicy,
};
use proto::federation::v1::{AcceptReply, AcceptRequest, PeerMessage, federation_server::Federation};
use tokio::sync::mpsc;
use tokio_stream::{StreamExt, wrappers::ReceiverStream};
use tonic::{Request, Response, Status, Streaming, metadata::MetadataValue};
use tracing::{info, warn};

use super::{
    FederationContext,
    dial::{LEADER, PeerMessageStream},
    export::{self, RegionDescriptor},
    join,
    session::{OUT_MAX, PeerSession},
};
use crate::store::{
    catalog::{CatalogCommand, CatalogState, CommandRejection, CommandReply, TokenGrant},
    watch::gate::read_history_header,
};

/// Implements `isthmus.federation.v1.Federation`.
#[derive(Clone)]
pub struct FederationApi {
    pub(super) shared: Arc<FederationContext>,
}

impl FederationApi {
    async fn propose(&self, command: CatalogCommand) -> Result<CommandReply, Status> {
        let reply = self.shared.home.propose(command).await;
        reply.map_err(|error| Status::unavailable(error.to_string()))
    }

    async fn redeem_token(&self, secret: &TokenSecret, region: &RegionId) -> Result<(), Status> {
        let (digest, region, state) = (secret.digest(), Some(region.clone()), self.shared.hub.state());
        let wrong_kind = || Status::permission_denied("the token is not for peering");
        // Do not consume a token of another kind.
        let stored = state.token(&digest);
        if stored.is_some_and(|token| !matches!(token.grant, TokenGrant::Peer { .. })) {
            return Err(wrong_kind());
        }
        match self.propose(CatalogCommand::RedeemToken { digest, region }).await? {
            CommandReply::Granted(TokenGrant::Peer { .. }) => Ok(()),
            CommandReply::Refused(refusal) => Err(Status::permission_denied(refusal.to_string())),
            _ => Err(wrong_kind()),
        }
    }
}

fn uninitialized_status() -> Status {
    Status::unavailable("the region is not initialised yet")
}

#[tonic::async_trait]
impl Federation for FederationApi {
    async fn accept(&self, request: Request<AcceptRequest>) -> Result<Response<AcceptReply>, Status> {
        let (AcceptRequest { card, secret }, state) = (request.into_inner(), self.shared.hub.state());
        let own = export::local_descriptor(&state, self.shared.home.addresses()).ok_or_else(uninitialized_status)?;
        let card = card.ok_or_else(|| Status::invalid_argument("card: is missing"))?;
        let card = RegionDescriptor::try_from(card).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let secret = join::decode_secret(&secret).ok_or_else(|| Status::invalid_argument("secret: is malformed"))?;
        let (region, command) = (card.region.clone(), join::put_peer_command(&state, card));
        let refused = |refusal: CommandRejection| Status::failed_precondition(refusal.to_string());
        // Check first, so that a rejected peering does not consume the token.
        let checked = state.dry_run(command.clone(), self.shared.clock.wall());
        checked.map_err(refused)?;
        self.redeem_token(&secret, &region).await?;
        self.propose(command).await?.into_result().map_err(refused)?;
        info!(peer = %region, "peering token used");
        Ok(Response::new(AcceptReply { card: Some(own.into()) }))
    }

    type ExchangeStream = PeerMessageStream;

    async fn exchange(&self, request: Request<Streaming<PeerMessage>>) -> Result<Response<PeerMessageStream>, Status> {
        let caller = GrpcCaller::from_request(&request).cloned();
        let state = self.shared.hub.state();
        let history = state.history_of(&authenticate_peer(caller.as_ref(), &state)?);
        // Checked before the stream can displace that of the current history.
        if read_history_header(request.metadata()).is_some_and(|it| history.has_replaced(it)) {
            return Err(Status::failed_precondition(
                "the calling node is from before its region was restored; stop it",
            ));
        }
        self.shared.hub.gate.admit_peer(&state)?;

        let incoming = Box::pin(request.into_inner());
        let messages = accept_peer_stream(&self.shared, caller.as_ref(), incoming)?;
        Ok(Response::new(Box::pin(ReceiverStream::new(messages).map(Ok))))
    }
}

/// Accepts a stream that a peer dialed and returns the outgoing messages.
pub(super) fn accept_peer_stream(
    shared: &Arc<FederationContext>,
    caller: Option<&GrpcCaller>,
    incoming: PeerMessageStream,
) -> Result<mpsc::Receiver<PeerMessage>, Status> {
    let state = shared.hub.state();
    let own = state.region().ok_or_else(uninitialized_status)?;
    let peer = authenticate_peer(caller, &state)?;
    if let Some(reason) = shared.find_own_link_cut(&peer) {
        return Err(Status::unavailable(reason));
    }
    if !shared.home.is_leader() {
        return Err(not_leader_status(shared));
    }
    let slot = shared.slots.for_peer(&peer);
    let slot_guard = slot
        .claim(&peer, own, shared.tasks.shutdown(), shared.clock.wall())
        .ok_or_else(|| Status::already_exists("a stream from this region to the peer is already open"))?;
    let (out, messages) = mpsc::channel(OUT_MAX);
    let session = PeerSession {
        shared: Arc::clone(shared),
        peer: peer.clone(),
        out,
        slot_guard,
    };
    shared.tasks.spawn("federation-stream", ExitPolicy::Ignore, async move {
        let error = session.run(incoming).await;
        warn!(%peer, error = format_error_chain(&error), "stream from the peer closed");
    });
    Ok(messages)
}

fn not_leader_status(shared: &FederationContext) -> Status {
    let Some(address) = shared.home.leader_address() else {
        return Status::unavailable("the region has no leader right now");
    };
    let mut status = Status::failed_precondition(format!("this node is not the leader; use {address}"));
    // If the leader's address is not a valid header value, the error message still includes it.
    if let Ok(value) = MetadataValue::try_from(address) {
        status.metadata_mut().insert(LEADER, value);
    }
    status
}

/// Identifies the calling peer by its certificate, which must be that of a peer region's registry.
pub(crate) fn authenticate_peer(caller: Option<&GrpcCaller>, state: &CatalogState) -> Result<RegionId, Status> {
    let anonymous = || Status::unauthenticated("a certificate of a peer's registry is required");
    let caller = caller.ok_or_else(anonymous)?;
    let id = caller.id.as_ref().ok_or_else(anonymous)?;
    let domain = id.trust_domain();
    if caller.role(&domain) != Some(SystemRole::Registry) {
        return Err(Status::permission_denied(format!("{id} is not a registry")));
    }
    let peer = state.peers().find(|peer| *peer.record.bundle.trust_domain() == domain);
    let peer = peer.ok_or_else(|| Status::permission_denied(format!("{domain} does not belong to a peer")))?;
    Ok(peer.record.region.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::catalog::{
        CatalogCommand,
        testing::{TestCatalog, build_peer_record},
    };

    #[test]
    fn only_a_peers_registry_opens_a_stream() {
        let mut world = TestCatalog::new("eu");
        world.apply_command(CatalogCommand::PutPeer(build_peer_record("us")));
        let code = |id: Option<&str>| {
            let caller = GrpcCaller {
                id: id.map(|id| id.parse().unwrap()),
                name: None,
                address: ([127, 0, 0, 1], 1).into(),
            };
            authenticate_peer(Some(&caller), &world.state).map_err(|status| status.code())
        };
        assert_eq!(code(None), Err(tonic::Code::Unauthenticated));
        for id in [
            "spiffe://us.test/ns/shop/sa/pay",
            "spiffe://us.test/ns/isthmus-system/sa/gateway",
            "spiffe://eu.test/ns/isthmus-system/sa/registry",
            "spiffe://ap.test/ns/isthmus-system/sa/registry",
        ] {
            assert_eq!(code(Some(id)), Err(tonic::Code::PermissionDenied), "{id}");
        }
        let registry = "spiffe://us.test/ns/isthmus-system/sa/registry";
        assert_eq!(code(Some(registry)), Ok("us".parse().unwrap()));
    }
}
