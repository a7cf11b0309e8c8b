//! The SPIFFE bundle endpoint. Serves only this region's own roots, to anyone.

use std::sync::Arc;

use axum::{
    Router,
    extract::State,
    response::{IntoResponse, Response},
    routing::get,
};
use http::{StatusCode, header::CONTENT_TYPE};
use mesh::identity::TrustBundle;

use crate::{config::BUNDLE_REFRESH_HINT, node::context::NodeContext};

pub(crate) fn build_bundle_router(context: Arc<NodeContext>) -> Router {
    Router::new().route("/", get(serve_bundle)).with_state(context)
}

async fn serve_bundle(State(context): State<Arc<NodeContext>>) -> Response {
    let (state, age) = (context.replica.state(), context.replica.position().age);
    // A node that is cut off could bring back a withdrawn root. After an error, consumers keep what they have.
    let Some(bundle) = state
        .own_bundle()
        .filter(|_| age.is_some_and(|age| age < BUNDLE_REFRESH_HINT))
    else {
        return (StatusCode::SERVICE_UNAVAILABLE, "this registry node has no leader\n").into_response();
    };
    let bundle = TrustBundle::clone(bundle).with_refresh_hint(BUNDLE_REFRESH_HINT);
    ([(CONTENT_TYPE, "application/json")], bundle.to_json()).into_response()
}
