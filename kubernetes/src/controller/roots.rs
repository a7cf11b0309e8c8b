//! Keeps the `caBundle` of the webhooks set to the region's root certificates, across rotations and overwrites.

use std::time::Duration;

use base64::{Engine, engine::general_purpose::STANDARD};
use k8s_openapi::api::admissionregistration::v1::{MutatingWebhookConfiguration, ValidatingWebhookConfiguration};
use kube::{
    Api, Client, Error,
    api::{ApiResource, DynamicObject, Patch, PatchParams},
};
use mesh::identity::LocalIdentity;
use serde_json::{Value, json};
use tracing::{info, warn};

/// Name of the chart's webhook configurations.
const NAME: &str = "isthmus";
/// Poll interval for detecting overwrites. Polling one object needs fewer permissions than a watch.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Reconciles `caBundle`. Never returns.
pub(super) async fn run_ca_bundle_reconciler(client: &Client, identity: &LocalIdentity) {
    tokio::join!(
        keep_ca_bundle(
            client,
            identity,
            ApiResource::erase::<MutatingWebhookConfiguration>(&())
        ),
        keep_ca_bundle(
            client,
            identity,
            ApiResource::erase::<ValidatingWebhookConfiguration>(&())
        ),
    );
}

async fn keep_ca_bundle(client: &Client, identity: &LocalIdentity, resource: ApiResource) {
    let (api, kind) = (Api::all_with(client.clone(), &resource), &resource.kind);
    let mut changed = identity.changed();
    let mut last_error = None;
    loop {
        let updated = update_ca_bundle(&api, &encode_roots_pem(identity)).await;
        match &updated {
            Ok(true) => info!("updated caBundle of the {kind} {NAME}"),
            // A permission stays missing until the chart is upgraded, so each error is logged once.
            Err(error) if last_error != Some(error.to_string()) => {
                warn!(%error, "cannot write caBundle of the {kind} {NAME}; check that the chart is up to date");
            }
            Ok(false) | Err(_) => {}
        }
        last_error = updated.err().map(|error| error.to_string());
        tokio::select! {
            // Waiting for a change cannot fail while `identity` is alive.
            Ok(()) = changed.changed() => {}
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Patches the `caBundle` of a webhook configuration if it is outdated. Returns whether a patch was needed.
async fn update_ca_bundle(api: &Api<DynamicObject>, roots: &str) -> Result<bool, Error> {
    // A missing configuration means that the webhook is disabled; do not create it.
    let held = api.get_opt(NAME).await?;
    let Some(patch) = held.and_then(|held| build_ca_bundle_patch(&held.data, roots)) else {
        return Ok(false);
    };
    api.patch(NAME, &PatchParams::default(), &Patch::Strategic(patch))
        .await?;
    Ok(true)
}

/// The region's root certificates as concatenated PEM.
pub(crate) fn encode_roots_pem(identity: &LocalIdentity) -> String {
    let bundle = identity.bundle(&identity.trust_domain());
    bundle.map(|bundle| bundle.pem()).unwrap_or_default()
}

/// A patch that sets every webhook's `caBundle` to `roots`, or `None` if all match.
fn build_ca_bundle_patch(held: &Value, roots: &str) -> Option<Value> {
    let roots = STANDARD.encode(roots);
    let webhooks = held["webhooks"].as_array().into_iter().flatten();
    let wrong = webhooks.filter(|webhook| webhook["clientConfig"]["caBundle"] != roots);
    let patches: Vec<_> = wrong
        .map(|webhook| json!({"name": webhook["name"], "clientConfig": {"caBundle": roots}}))
        .collect();
    (!patches.is_empty() && !roots.is_empty()).then(|| json!({"webhooks": patches}))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controller::testing::MockApiServer;

    #[tokio::test]
    async fn ca_bundle_is_patched_only_once() {
        let server = MockApiServer::start().await;
        let api = Api::all_with(
            server.client(),
            &ApiResource::erase::<ValidatingWebhookConfiguration>(&()),
        );
        assert!(!update_ca_bundle(&api, "roots").await.unwrap(), "there is none");
        server.put("apis/admissionregistration.k8s.io/v1", "validatingwebhookconfigurations", json!({
            "metadata": {"name": NAME},
            "webhooks": [{"name": "a.isthmus.dev", "sideEffects": "None", "admissionReviewVersions": ["v1"], "clientConfig": {}}],
        }));
        assert!(update_ca_bundle(&api, "roots").await.unwrap());
        assert!(!update_ca_bundle(&api, "roots").await.unwrap());
        assert!(update_ca_bundle(&api, "new roots").await.unwrap());
    }

    #[test]
    fn only_webhooks_with_other_roots_are_patched() {
        let webhook = |name: &str, bundle: &str| {
            json!({"name": name, "sideEffects": "None", "admissionReviewVersions": ["v1"],
                "clientConfig": {"service": {"name": "isthmus-controller", "namespace": "isthmus-system"}, "caBundle": bundle}})
        };
        let held = |webhooks: &[Value]| json!({"metadata": {}, "webhooks": webhooks});
        let object = held(&[webhook("a.isthmus.dev", "cm9vdHM="), webhook("b.isthmus.dev", "b2xk")]);
        let expected = json!({"webhooks": [{"name": "b.isthmus.dev", "clientConfig": {"caBundle": "cm9vdHM="}}]});
        assert_eq!(build_ca_bundle_patch(&object, "roots"), Some(expected));
        assert_eq!(
            build_ca_bundle_patch(&held(&[webhook("a.isthmus.dev", "cm9vdHM=")]), "roots"),
            None
        );
    }
}
