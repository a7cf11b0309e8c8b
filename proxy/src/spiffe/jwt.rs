//! The JWT methods of the SPIFFE Workload API. Each returns encoded responses.

mod cache;
mod messages;
mod source;

use std::{sync::Arc, time::Duration};

use futures_util::{Stream, stream};
use mesh::{
    identity::{
        LocalIdentity, SpiffeId,
        jwt::{JwtError, KeySet},
        jwt_svid::{WORKLOAD_CLAIM, check_audience},
    },
    runtime::clock,
};
use prost::Message;
use serde_json::Value;
use tonic::Status;

pub(super) use self::source::JwtSource;
use self::{
    cache::JwtItem,
    messages::{
        ClaimMap, ClaimValue, JwtBundlesResponse, JwtSvid, JwtSvidRequest, JwtSvidResponse, ValidateRequest,
        ValidateResponse,
    },
};
use crate::local_grpc::decode_unary_request;

/// How often a stream of bundles looks at the cache. A new key is published at least 4 s before it signs.
const KEYS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn fetch_svid(source: &JwtSource, body: &[u8]) -> Result<Vec<u8>, Status> {
    let (request, spiffe_id) = (decode_svid_request(body)?, source.identity.id().to_string());
    if !request.spiffe_id.is_empty() && request.spiffe_id != spiffe_id {
        return Err(Status::permission_denied(format!(
            "spiffe_id must be empty or {spiffe_id}"
        )));
    }
    let audience = request.audience;
    let svid = source.get(&JwtItem::Token { audience }).await?;
    let svids = vec![JwtSvid { spiffe_id, svid }];
    Ok(JwtSvidResponse { svids }.encode_to_vec())
}

fn decode_svid_request(body: &[u8]) -> Result<JwtSvidRequest, Status> {
    let request: JwtSvidRequest = decode_unary_request(body)?;
    check_audience(&request.audience).map_err(|reason| Status::invalid_argument(format!("audience {reason}")))?;
    Ok(request)
}

/// Yields the region's keys and each change, and ends after an error.
pub(super) fn watch_bundles(source: Arc<JwtSource>) -> impl Stream<Item = Result<Vec<u8>, Status>> {
    stream::try_unfold((source, String::new()), |(source, sent)| async move {
        loop {
            let keys = source.get(&JwtItem::Keys).await?;
            if keys != sent {
                let bundles = [(source.identity.trust_domain().id().to_string(), keys.clone())].into();
                let response = JwtBundlesResponse { bundles }.encode_to_vec();
                return Ok::<_, Status>(Some((response, (source, keys))));
            }
            tokio::time::sleep(KEYS_CHECK_INTERVAL).await;
        }
    })
}

pub(super) async fn validate_svid(source: &JwtSource, body: &[u8]) -> Result<Vec<u8>, Status> {
    let request: ValidateRequest = decode_unary_request(body)?;
    if request.audience.is_empty() || request.svid.is_empty() {
        return Err(Status::invalid_argument("audience and svid are required"));
    }
    let keys = source.get(&JwtItem::Keys).await?;
    let response = verify_svid(&request, &keys, &source.identity).map_err(Status::invalid_argument)?;
    Ok(response.encode_to_vec())
}

fn verify_svid(request: &ValidateRequest, jwks: &str, own: &LocalIdentity) -> Result<ValidateResponse, String> {
    let (keys, now) = (
        KeySet::parse(jwks.as_bytes()).unwrap_or_default(),
        clock::wall().0 as f64 / 1000.0,
    );
    let claims = keys.verify(&request.svid, now).map_err(|error| error.to_string())?;
    let text = |name: &str| claims.get(name).and_then(Value::as_str);
    let id = text("sub").and_then(|subject| SpiffeId::parse(subject).ok());
    let id = id.filter(|id| id.trust_domain() == own.trust_domain() && claims.contains_key("exp"));
    let id = id.ok_or("the token is not a JWT-SVID of this trust domain")?;
    let audience = claims.get("aud").and_then(Value::as_array);
    if !audience.is_some_and(|all| all.contains(&Value::from(request.audience.as_str()))) {
        return Err(JwtError::Audience.to_string());
    }
    if own.find_revocation(&id, text(WORKLOAD_CLAIM)).is_some() {
        return Err("the token's workload is revoked".to_owned());
    }
    let fields = claims
        .iter()
        .map(|(name, value)| (name.clone(), ClaimValue::from_json(value)))
        .collect();
    Ok(ValidateResponse {
        spiffe_id: id.to_string(),
        claims: Some(ClaimMap { fields }),
    })
}

/// For fuzzing: decodes `body` as each request, and returns the greatest length of the known fields.
pub(crate) fn decoded_request_length(body: &[u8]) -> Option<usize> {
    let fetch = decode_svid_request(body).ok().map(|it| it.encoded_len());
    fetch.max(
        decode_unary_request::<ValidateRequest>(body)
            .ok()
            .map(|it| it.encoded_len()),
    )
}

#[cfg(test)]
mod tests {
    use mesh::identity::jwt::testing::TestJwtSigner;
    use serde_json::json;

    use super::*;
    use crate::testing::ProxyTestMesh;

    #[tokio::test]
    async fn validation_checks_subject_audience_and_expiry() {
        let (own, signer) = (ProxyTestMesh::new().identity("eu", "pay"), TestJwtSigner::generate());
        let (id, exp) = (own.id().to_string(), clock::wall().0 / 1000 + 3600);
        for (claims, expected) in [
            (json!({"sub": id, "aud": ["a", "vault"], "exp": exp}), id.as_str()),
            (json!({"sub": id, "aud": ["vault2"], "exp": exp}), "another audience"),
            (json!({"sub": id, "aud": ["vault"], "exp": 1}), "expired"),
            (json!({"sub": id, "aud": ["vault"]}), "not a JWT-SVID"),
            (
                json!({"sub": "spiffe://other/a", "aud": ["vault"], "exp": exp}),
                "not a JWT-SVID",
            ),
        ] {
            let request = ValidateRequest {
                audience: "vault".to_owned(),
                svid: signer.sign(&json!({"alg": "ES256"}), &claims),
            };
            let (Ok(outcome) | Err(outcome)) = verify_svid(&request, &signer.jwks(), &own).map(|it| it.spiffe_id);
            assert!(outcome.contains(expected), "{claims}: {outcome}");
        }
    }
}
