//! The joining side of peering: redeems a token at the region that issued it, making both regions peers.

use std::{sync::Arc, time::Duration};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use mesh::{
    identity::{BundleError, ExpectedPeer, JoinToken, SystemRole, TokenError, TokenSecret, TrustBundle},
    model::{ImportPolicy, RegionId},
    net::grpc::{ChannelTimeouts, ClientCredentials, GrpcDialError, connect_any_node},
};
use proto::federation::v1::{AcceptRequest, federation_client::FederationClient};
use thiserror::Error;

use super::{
    FederationContext,
    export::{self, RegionDescriptor},
};
use crate::store::{
    catalog::{CatalogCommand, CatalogState, CommandReply, PeerRecord},
    raft::propose,
};

const TIMEOUTS: ChannelTimeouts = ChannelTimeouts {
    connect: Duration::from_secs(5),
    call: Some(Duration::from_secs(15)),
};

/// Why peering with another region failed.
#[derive(Debug, Error)]
pub enum PeerJoinError {
    /// The token is malformed or expired.
    #[error("invalid token")]
    Token(#[from] TokenError),
    /// The token's trust anchors are invalid.
    #[error("token has an invalid root certificate")]
    Anchors(#[from] BundleError),
    /// The local catalog rejects the peer.
    #[error("{0}")]
    Refused(String),
    /// The other region could not be reached.
    #[error("region {region} is not reachable")]
    Unreachable {
        region: RegionId,
        #[source]
        source: GrpcDialError,
    },
    /// The other region rejected the request.
    #[error("region {region} refused: {reason}")]
    Denied {
        region: RegionId,
        /// The other region's error message.
        reason: String,
        /// Whether trying again may help.
        retry: bool,
    },
    /// The responding region is not the one in the token.
    #[error("token is for region {wanted} in {domain}, but {got} responded")]
    Impostor {
        /// The region named in the token.
        wanted: RegionId,
        /// The trust domain named in the token.
        domain: String,
        /// The region that responded.
        got: String,
    },
    /// The other region stored the peering, but the local commit failed. Join again with a new token.
    #[error("region {region} accepted the peering, but it could not be saved here")]
    Commit {
        region: RegionId,
        #[source]
        source: propose::ProposeError,
    },
}

/// Decodes a token secret from base64url.
pub(super) fn decode_secret(text: &str) -> Option<TokenSecret> {
    TokenSecret::from_bytes(&BASE64_URL_SAFE_NO_PAD.decode(text).ok()?).ok()
}

/// The command that stores a peer from its descriptor, keeping any existing import policy.
pub(super) fn put_peer_command(state: &CatalogState, card: RegionDescriptor) -> CatalogCommand {
    let known = state.peer(&card.region);
    CatalogCommand::PutPeer(PeerRecord {
        import: known.map_or(ImportPolicy::All, |peer| peer.record.import.clone()),
        region: card.region,
        bundle: card.bundle,
        addresses: card.addresses,
        incarnation: card.incarnation,
    })
}

pub(super) async fn join_peer_region(
    shared: &Arc<FederationContext>,
    token: &JoinToken,
) -> Result<RegionId, PeerJoinError> {
    let now = shared.clock.wall();
    token.check_not_expired(now)?;
    let bootstrap = token.bootstrap_trust()?;
    let region = token.region.clone();
    let state = shared.hub.state();
    let own = export::local_descriptor(&state, shared.home.addresses());
    let own = own.ok_or_else(|| PeerJoinError::Refused("this region is not initialised yet".into()))?;
    // Check for name conflicts before the token is consumed.
    let bundle = TrustBundle::new(token.trust_domain.clone(), region.clone(), 0, token.anchors.clone())?;
    let prospective_peer = RegionDescriptor {
        region: region.clone(),
        bundle,
        addresses: token.addresses.clone(),
        incarnation: mesh::model::Incarnation(0),
    };
    let checked = state.dry_run(put_peer_command(&state, prospective_peer), now);
    checked.map_err(|refusal| PeerJoinError::Refused(refusal.to_string()))?;
    let expect = ExpectedPeer::System(SystemRole::Registry, token.trust_domain.clone());
    let credentials = ClientCredentials::from(bootstrap);
    let channel = connect_any_node(&token.addresses, &credentials, &expect, TIMEOUTS).await;
    let channel = channel.map_err(|source| PeerJoinError::Unreachable {
        region: region.clone(),
        source,
    })?;
    let request = AcceptRequest {
        secret: BASE64_URL_SAFE_NO_PAD.encode(token.secret.as_bytes()),
        card: Some(own.into()),
    };
    let reply = FederationClient::new(channel).accept(request).await;
    let denied = |reason, retry| PeerJoinError::Denied {
        region: region.clone(),
        reason,
        retry,
    };
    let may_retry = |code| matches!(code, tonic::Code::Unavailable | tonic::Code::DeadlineExceeded);
    let reply = reply.map_err(|status| denied(status.message().to_owned(), may_retry(status.code())))?;
    let card = reply.into_inner().card.map(RegionDescriptor::try_from).transpose();
    let card = card.map_err(|error| denied(format!("its response is malformed: {error}"), false))?;
    let card = card.filter(|card| card.region == region && *card.bundle.trust_domain() == token.trust_domain);
    let card = card.ok_or_else(|| PeerJoinError::Impostor {
        wanted: region.clone(),
        domain: token.trust_domain.to_string(),
        got: "another region".into(),
    })?;
    let command = put_peer_command(&shared.hub.state(), card);
    match shared.home.propose(command).await {
        Ok(CommandReply::Refused(refusal)) => Err(PeerJoinError::Refused(refusal.to_string())),
        Ok(_) => Ok(region),
        Err(source) => Err(PeerJoinError::Commit { region, source }),
    }
}
