//! Creates join tokens. The secret is returned once; the catalog stores only its digest.

use std::time::Duration;

use mesh::{
    identity::{JoinToken, SystemRole, TokenKind, TokenSecret, system},
    model::{Namespace, ServiceAccount},
    runtime::clock,
};
use proto::admin::v1 as pb;

use super::AdminHandler;
use crate::{
    api::{
        certificate::check_token_usable,
        fields::{invalid_field, parse_optional},
    },
    error::{RegistryApiError, check_parsed_field},
    identity::authority::attest::{self, AttestationProof},
    node::context::ApiResult,
    store::{
        catalog::{TokenGrant, TokenRecord},
        raft::NodeAddresses,
    },
};

const TTL_DEFAULT: Duration = Duration::from_secs(3600);
const TTL_MAX: Duration = Duration::from_secs(30 * 24 * 3600);
const USES_MAX: u32 = 100_000;

impl AdminHandler {
    pub(crate) async fn create_token(&self, request: pb::CreateTokenRequest) -> ApiResult<pb::Token> {
        let namespace: Namespace = check_parsed_field("namespace", request.namespace.parse())?;
        let service_account: ServiceAccount = check_parsed_field("service_account", request.service_account.parse())?;
        if request.uses > USES_MAX {
            return Err(invalid_field("uses", format!("{} exceeds {USES_MAX}", request.uses)));
        }
        let grant = TokenGrant::Workload {
            namespace,
            service_account,
        };
        // Validate now, so that no token is issued that could not be redeemed.
        let id = attest::approve_identity(AttestationProof::Token(&grant), &self.context.trust_domain)?.id;
        check_token_usable(&self.context.replica.state(), &id, None)?;
        if self.personal_expiry.is_some() && system::parse_system_role(&id).is_some_and(SystemRole::is_operator) {
            let error = "is an operator's role, and its certificate would expire after yours; \
                         use `isthmus operators add`";
            return Err(invalid_field("service_account", error));
        }
        self.issue_token(grant, request.ttl_seconds, request.uses.max(1)).await
    }

    pub(crate) async fn create_peer_token(&self, request: pb::CreatePeerTokenRequest) -> ApiResult<pb::Token> {
        let for_region = parse_optional("for_region", &request.for_region)?;
        if for_region.as_ref() == Some(&self.context.config.region) {
            return Err(invalid_field("for_region", "is this region; name the other one"));
        }
        let grant = TokenGrant::Peer { for_region };
        self.issue_token(grant, request.ttl_seconds, 1).await
    }

    pub(crate) async fn create_node_token(&self, request: pb::CreateNodeTokenRequest) -> ApiResult<pb::Token> {
        self.issue_token(TokenGrant::Node, request.ttl_seconds, 1).await
    }

    async fn issue_token(&self, grant: TokenGrant, ttl_seconds: u64, uses: u32) -> ApiResult<pb::Token> {
        // Each kind of token is redeemed at a different listener.
        let (kind, address): (_, fn(&NodeAddresses) -> &String) = match grant {
            TokenGrant::Workload { .. } => (TokenKind::Workload, |node| &node.api_address),
            TokenGrant::Peer { .. } => (TokenKind::Peer, |node| &node.federation_address),
            TokenGrant::Node => (TokenKind::Node, |node| &node.raft_address),
        };
        let ttl = match ttl_seconds {
            0 => TTL_DEFAULT,
            seconds => Duration::from_secs(seconds),
        };
        if ttl > TTL_MAX {
            let reason = format!("exceeds {} (30 days)", TTL_MAX.as_secs());
            return Err(invalid_field("ttl_seconds", reason));
        }
        let context = &self.context;
        let state = context.replica.state();
        let bundle = state.own_bundle().ok_or(RegistryApiError::Empty)?;
        let secret = TokenSecret::generate().map_err(|error| RegistryApiError::Authority(error.to_string()))?;
        let expires_at = clock::wall().plus(ttl);
        let record = TokenRecord {
            digest: secret.digest(),
            grant,
            expires_at,
            uses,
        };
        self.commit(self.build_put_token(record)).await?;
        let nodes = context.replica.nodes();
        let token = JoinToken {
            kind,
            region: context.config.region.clone(),
            trust_domain: context.trust_domain.clone(),
            addresses: nodes.iter().map(|status| address(&status.node).clone()).collect(),
            anchors: bundle.anchors().map(|der| der.to_vec()).collect(),
            secret,
            expires_at,
        };
        Ok(pb::Token {
            token: token.encode(),
            expires_at_ms: expires_at.0,
        })
    }
}
