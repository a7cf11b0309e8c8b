//! The SPIFFE bundle endpoint, and OpenID Connect discovery. Serves only this region's own public keys, to anyone.

use std::sync::Arc;

use axum::{
    Router,
    extract::State,
    response::{IntoResponse, Response},
    routing::get,
};
use http::{
    StatusCode,
    header::{CACHE_CONTROL, CONTENT_TYPE},
};
use mesh::identity::TrustBundle;
use serde_json::{Value, json};

use super::jwt_svid::load_jwt_keys;
use crate::{config::BUNDLE_REFRESH_HINT, identity::authority::jwt_keys::JWT_ALGORITHM, node::context::NodeContext};

type DocumentBuilder = fn(&NodeContext) -> Option<Value>;

pub(crate) fn build_bundle_router(context: Arc<NodeContext>) -> Router {
    let serve = |build: DocumentBuilder| {
        get(move |State(context): State<Arc<NodeContext>>| async move { serve_document(&context, build) })
    };
    let mut router: Router<Arc<NodeContext>> = Router::new().route("/", serve(build_bundle));
    if let Some(path) = context.jwt_issuer.as_ref().map(|issuer| &issuer.path) {
        router = router
            .route(
                &format!("{path}/.well-known/openid-configuration"),
                serve(build_discovery),
            )
            .route(&format!("{path}/keys"), serve(build_key_set));
    }
    router.with_state(context)
}

fn serve_document(context: &NodeContext, build: DocumentBuilder) -> Response {
    // A node that is cut off could bring back a withdrawn key. After an error, consumers keep what they have.
    let age = context.replica.position().age;
    let Some(document) = age
        .filter(|age| *age < BUNDLE_REFRESH_HINT)
        .and_then(|_| build(context))
    else {
        return (StatusCode::SERVICE_UNAVAILABLE, "this registry node has no leader\n").into_response();
    };
    let caching = format!("max-age={}", BUNDLE_REFRESH_HINT.as_secs());
    let headers = [(CONTENT_TYPE, "application/json".to_owned()), (CACHE_CONTROL, caching)];
    (headers, document.to_string()).into_response()
}

fn build_bundle(context: &NodeContext) -> Option<Value> {
    let bundle = TrustBundle::clone(context.replica.state().own_bundle()?).with_refresh_hint(BUNDLE_REFRESH_HINT);
    let mut document: Value = serde_json::from_str(&bundle.to_json()).ok()?;
    if context.jwt_issuer.is_some() {
        let jwt_keys = load_jwt_keys(context).ok()?.public_keys(Some("jwt-svid"));
        document["keys"].as_array_mut()?.extend(jwt_keys);
    }
    Some(document)
}

fn build_discovery(context: &NodeContext) -> Option<Value> {
    let issuer = &context.jwt_issuer.as_ref()?.url;
    Some(json!({
        "issuer": issuer,
        "jwks_uri": format!("{}/keys", issuer.trim_end_matches('/')),
        "response_types_supported": ["id_token"],
        "subject_types_supported": ["public"],
        "id_token_signing_alg_values_supported": [JWT_ALGORITHM],
        "claims_supported": ["iss", "sub", "aud", "iat", "exp"],
    }))
}

fn build_key_set(context: &NodeContext) -> Option<Value> {
    let keys = load_jwt_keys(context).ok()?.public_keys(Some("sig"));
    Some(json!({"keys": keys}))
}
