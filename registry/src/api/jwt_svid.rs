//! `isthmus.registry.v1.JwtSvids`: issues the tokens that a proxy hands to its application.

use std::{sync::Arc, time::Duration};

use mesh::{
    identity::jwt_svid::{WORKLOAD_CLAIM, check_audience},
    model::Timestamp,
};
use proto::registry::v1::{self as pb, jwt_svids_server::JwtSvids};
use serde_json::json;
use tonic::{Request, Response, Status};
use tracing::info;

use super::{
    application_certificate::authorize_application,
    certificate::{check_not_revoked, load_issuing_ca},
    fields::invalid_field,
};
use crate::{
    error::RegistryApiError,
    identity::authority::jwt_keys::JwtKeyRing,
    node::context::{ApiResult, NodeContext},
};

/// Short, because a token cannot be taken back.
const TOKEN_LIFETIME: Duration = Duration::from_secs(300);

pub(crate) struct JwtSvidApi(pub(crate) Arc<NodeContext>);

#[tonic::async_trait]
impl JwtSvids for JwtSvidApi {
    async fn issue(&self, request: Request<pb::JwtSvidRequest>) -> Result<Response<pb::JwtSvidReply>, Status> {
        Ok(Response::new(self.sign(&request)?))
    }

    async fn get_keys(&self, _: Request<pb::JwtKeysRequest>) -> Result<Response<pb::JwtKeysReply>, Status> {
        let keys = load_jwt_keys(&self.0)?.public_keys(None);
        let jwks = json!({"keys": keys}).to_string();
        Ok(Response::new(pb::JwtKeysReply { jwks }))
    }
}

impl JwtSvidApi {
    fn sign(&self, request: &Request<pb::JwtSvidRequest>) -> ApiResult<pb::JwtSvidReply> {
        let (state, now, audience) = (self.0.replica.state(), self.0.now(), &request.get_ref().audience);
        check_audience(audience).map_err(|reason| invalid_field("audience", reason))?;
        let (id, name, lifetime_max) = authorize_application(&self.0, request, now)?;
        check_not_revoked(&state, id, Some(name))?;
        load_issuing_ca(&state)?.check_not_expired(id, now)?;

        let keys = load_jwt_keys(&self.0)?;
        let end = now.plus(TOKEN_LIFETIME.min(lifetime_max));
        let expiry = end.min(keys.signer_ends.unwrap_or(end)).0 / 1000;
        let mut claims = json!({"sub": id.as_str(), "aud": audience, "iat": now.0 / 1000, "exp": expiry});
        claims[WORKLOAD_CLAIM] = name.into();
        if let Some(issuer) = &self.0.jwt_issuer {
            claims["iss"] = issuer.url.as_str().into();
        }
        let token = keys.sign(&claims).ok_or(RegistryApiError::Unexpected)?;
        info!(%id, workload = name, ?audience, "JWT-SVID issued");
        let lifetime_ms = Timestamp(expiry * 1000).since(now).as_millis() as u64;
        Ok(pb::JwtSvidReply { token, lifetime_ms })
    }
}

pub(super) fn load_jwt_keys(context: &NodeContext) -> ApiResult<JwtKeyRing> {
    let publish_wait = context.config.rotation.published_min;
    JwtKeyRing::load(&context.replica.state(), publish_wait, context.now()).ok_or(RegistryApiError::Empty)
}
