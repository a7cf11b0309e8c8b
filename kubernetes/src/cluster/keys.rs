//! Checks a pod's token by the cluster's public keys, for when the API server does not answer. Cannot know whether the pod still exists.
//! Pure.

use mesh::{identity::jwt::KeySet, model::Timestamp};
use serde_json::Value;

use super::{AUDIENCE, Holder};

/// Who signs the cluster's tokens, and with what.
pub(super) struct Keys {
    issuer: String,
    set: KeySet,
}

impl Keys {
    /// From the cluster's OpenID configuration and its JWKS.
    pub(super) fn read(configuration: &str, set: &str) -> Option<Self> {
        let configuration: Value = serde_json::from_str(configuration).ok()?;
        Some(Self {
            issuer: configuration["issuer"].as_str()?.to_owned(),
            set: KeySet::read(set.as_bytes())?,
        })
    }

    /// Only for tokens of pods: an operator needs the API server anyway, to get a token and to reach the registry.
    pub(super) fn holder(&self, token: &str, now: Timestamp) -> Option<Holder> {
        let claims = Value::Object(self.set.verify(token, now.0 as f64 / 1e3).ok()?);
        let mut audiences = claims["aud"].as_array().into_iter().flatten().chain([&claims["aud"]]);
        let is_for_us = audiences.any(|audience| audience == AUDIENCE);
        if !is_for_us || claims["iss"] != self.issuer || claims["exp"].is_null() {
            return None;
        }
        let pod = claims["kubernetes.io"]["pod"]["name"].as_str()?;
        Holder::of(claims["sub"].as_str()?, Some(pod.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use std::{future::pending, io};

    use http::{Request, Response};
    use kube::{Client, client::Body};
    use mesh::{identity::jwt::testing::Signer, runtime::clock};
    use serde_json::json;

    use super::{
        super::{Cluster, Error},
        *,
    };

    const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

    /// What becomes of a TokenReview.
    #[derive(Clone, Copy, Debug)]
    enum Review {
        Silence,
        NoConnection,
        Status(u16),
        NotAuthenticated,
    }

    fn cluster(signer: &Signer, review: Review) -> Cluster {
        let set = signer.set();
        let answer = move |request: Request<Body>| {
            let set = set.clone();
            async move {
                let (code, body) = match (request.uri().path(), review) {
                    ("/.well-known/openid-configuration", _) => (200, json!({"issuer": ISSUER}).to_string()),
                    ("/openid/v1/jwks", _) => (200, set),
                    (_, Review::Silence) => pending().await,
                    (_, Review::NoConnection) => return Err(io::Error::from(io::ErrorKind::ConnectionRefused)),
                    (_, Review::Status(code)) => (code, json!({"status": "Failure", "code": code}).to_string()),
                    (_, Review::NotAuthenticated) => (201, json!({"status": {"error": "pod not found"}}).to_string()),
                };
                Ok(Response::builder()
                    .status(code)
                    .body(Body::from(body.into_bytes()))
                    .unwrap())
            }
        };
        Cluster::over(Client::new(tower::service_fn(answer), "default"))
    }

    /// A pod's, but for these claims; null leaves one out.
    fn token(signer: &Signer, other: &Value) -> String {
        let mut claims = json!({
            "iss": ISSUER, "aud": ["isthmus"], "exp": clock::wall().0 / 1000 + 3600, "sub": "system:serviceaccount:shop:pay",
            "kubernetes.io": {"namespace": "shop", "pod": {"name": "pay-1"}},
        });
        let fields = claims.as_object_mut().unwrap();
        fields.extend(other.as_object().unwrap().clone());
        fields.retain(|_, value| !value.is_null());
        signer.sign(&json!({"alg": "ES256", "kid": "one"}), &claims)
    }

    #[tokio::test(start_paused = true)]
    async fn keys_decide_only_when_the_api_server_does_not() {
        let signer = Signer::generate();
        let token = token(&signer, &json!({}));
        let pay = Holder {
            namespace: "shop".into(),
            account: "pay".into(),
            pod: Some("pay-1".into()),
        };
        for (review, is_taken) in [
            (Review::Silence, true),
            (Review::NoConnection, true),
            (Review::Status(503), true),
            (Review::Status(401), false),
            (Review::Status(403), false),
            (Review::NotAuthenticated, false),
        ] {
            let cluster = cluster(&signer, review);
            assert!(cluster.whose(&token).await.is_err(), "{review:?} without keys");
            cluster.fetch_keys().await.unwrap();
            let asked = clock::now();
            assert_eq!(
                cluster.whose(&token).await.ok(),
                is_taken.then(|| pay.clone()),
                "{review:?}"
            );
            assert!((clock::now() - asked).as_secs() < 5, "the pod has given up");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn what_the_keys_do_not_prove_waits_for_the_api_server() {
        let signer = Signer::generate();
        let cluster = cluster(&signer, Review::Silence);
        cluster.fetch_keys().await.unwrap();
        for (signer, other) in [
            (&Signer::generate(), json!({})),
            (&signer, json!({"aud": [ISSUER]})),
            (&signer, json!({"aud": null})),
            (&signer, json!({"iss": "https://id.example"})),
            (&signer, json!({"exp": 1000})),
            (&signer, json!({"exp": null})),
            (&signer, json!({"sub": "ada"})),
            (&signer, json!({"kubernetes.io": {"namespace": "shop"}})),
        ] {
            let answer = cluster.whose(&token(signer, &other)).await;
            assert!(matches!(answer, Err(Error::Silent)), "{other}: {answer:?}");
        }
    }
}
