//! Reads the Secrets that rules refer to. Each is watched alone, so that a Role can limit the reader to their names.

use std::{collections::BTreeMap, fmt};

use base64::{Engine, engine::general_purpose::STANDARD};
use futures_util::{
    StreamExt,
    stream::{self, BoxStream},
};
use k8s_openapi::api::core::v1::Secret;
use kube::{
    Client,
    core::{ApiResource, DynamicObject},
};

use crate::{client::connect_api_server, watch::watch_named_object};

/// The decoded `data` of a Secret.
pub type SecretData = BTreeMap<String, Vec<u8>>;

/// The cluster's Secrets.
#[derive(Clone)]
pub struct ClusterSecrets {
    client: Client,
}

impl ClusterSecrets {
    #[must_use]
    pub fn new(client: Client) -> Self {
        Self { client }
    }

    /// Yields the current version of a Secret and then each change; `None` while it does not exist. Yields nothing
    /// during an API server outage.
    pub fn watch(&self, namespace: &str, name: &str) -> BoxStream<'static, Option<SecretData>> {
        let versions = watch_named_object(&self.client, &ApiResource::erase::<Secret>(&()), namespace, name);
        versions.map(|secret| secret.as_ref().map(decode_data)).boxed()
    }
}

/// Like [`ClusterSecrets::watch`], with a client of its own, so that a sidecar without Secrets needs none.
#[doc(hidden)]
pub fn connect_and_watch(namespace: &str, name: &str) -> BoxStream<'static, Option<SecretData>> {
    let (namespace, name) = (namespace.to_owned(), name.to_owned());
    let connect = async move {
        match connect_api_server().await {
            Ok(client) => ClusterSecrets::new(client).watch(&namespace, &name),
            Err(error) => {
                tracing::warn!(%error, "cannot read Secret {namespace}/{name}; check automountServiceAccountToken");
                stream::iter([None]).boxed()
            }
        }
    };
    stream::once(connect).flatten().boxed()
}

impl fmt::Debug for ClusterSecrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterSecrets").finish_non_exhaustive()
    }
}

fn decode_data(secret: &DynamicObject) -> SecretData {
    let entries = secret.data["data"].as_object().into_iter().flatten();
    entries
        .filter_map(|(key, value)| Some((key.clone(), STANDARD.decode(value.as_str()?).ok()?)))
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::controller::testing::MockApiServer;

    #[tokio::test]
    async fn secret_is_followed_from_absence_to_deletion() {
        let server = MockApiServer::start().await;
        let put = |name: &str, text: &str| {
            let metadata = json!({"name": name, "namespace": "shop"});
            let secret = json!({"metadata": metadata, "data": {"tls.crt": STANDARD.encode(text)}});
            server.put("api/v1", "secrets", secret);
        };
        put("other", "unrelated");
        let mut versions = ClusterSecrets::new(server.client()).watch("shop", "site");
        assert_eq!(versions.next().await, Some(None));
        for text in ["first", "second"] {
            put("other", text);
            put("site", text);
            let expected = SecretData::from([("tls.crt".to_owned(), text.as_bytes().to_vec())]);
            assert_eq!(versions.next().await, Some(Some(expected)));
        }
        server.delete("api/v1", "secrets", "shop", "site");
        assert_eq!(versions.next().await, Some(None));
    }
}
