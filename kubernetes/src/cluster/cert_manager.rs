//! Has cert-manager sign the region's issuing certificate. The CertificateRequest has a fixed name, so that a new leader
//! finds it and the next request replaces a canceled one.

use std::time::Duration;

use base64::{Engine, engine::general_purpose::STANDARD};
use kube::{
    Api,
    api::{DeleteParams, PostParams},
    core::{ApiResource, DynamicObject, GroupVersionKind},
};
use mesh::identity::system;
use serde_json::{Value, json};
use tracing::warn;

use super::{KubeClusterClient, KubeClusterError, with_api_timeout};

const NAME: &str = "isthmus-ca";
/// Most issuers sign within seconds. Only a longer wait is reported.
const POLLS_MAX: usize = 10;
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CertificateRequestOutcome {
    Issued {
        chain: String,
        roots: String,
    },
    Pending(String),
    /// The request is kept, and not repeated until it is deleted.
    Denied(String),
    Failed(String),
}

impl KubeClusterClient {
    /// Submits a PEM request to the `issuerRef`, unless it is already submitted, and waits briefly for the outcome.
    /// The request is also pending after an API error that a retry may resolve.
    pub async fn request_ca_certificate(
        &self,
        issuer: &Value,
        request: &str,
        lifetime: Duration,
    ) -> Result<CertificateRequestOutcome, KubeClusterError> {
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("cert-manager.io", "v1", "CertificateRequest"));
        let api: Api<DynamicObject> = Api::namespaced_with(self.client.clone(), system::NAMESPACE, &resource);
        let spec = json!({
            "request": STANDARD.encode(request),
            "isCA": true,
            "duration": format!("{}s", lifetime.as_secs()),
            // cert-manager's webhook compares these with the request's.
            "usages": ["cert sign", "crl sign"],
            "issuerRef": issuer,
        });
        match Box::pin(wait_for_outcome(&api, &resource, &spec)).await {
            Err(error) if is_transient(&error) => Ok(CertificateRequestOutcome::Pending(format!(
                "cannot submit or read CertificateRequest {}/{NAME}: {error}",
                system::NAMESPACE
            ))),
            result => result,
        }
    }
}

/// An API server that is starting can refuse requests that it will allow, so 401 and 403 count too.
fn is_transient(error: &KubeClusterError) -> bool {
    match error {
        KubeClusterError::Api(kube::Error::Api(status)) => matches!(status.code, 401 | 403 | 408 | 409 | 429 | 500..),
        _ => true,
    }
}

async fn wait_for_outcome(
    api: &Api<DynamicObject>,
    resource: &ApiResource,
    spec: &Value,
) -> Result<CertificateRequestOutcome, KubeClusterError> {
    let mut outcome = read_outcome(&submit(api, resource, spec).await?.data["status"]);
    for _ in 0..POLLS_MAX {
        if !matches!(outcome, CertificateRequestOutcome::Pending(_)) {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        // If the request was deleted, the next call submits it again.
        let Some(request) = with_api_timeout(api.get_opt(NAME)).await? else {
            break;
        };
        outcome = read_outcome(&request.data["status"]);
    }
    if let CertificateRequestOutcome::Issued { .. } | CertificateRequestOutcome::Failed(_) = outcome
        && let Err(error) = with_api_timeout(api.delete(NAME, &DeleteParams::default())).await
    {
        warn!(%error, "cannot delete CertificateRequest {NAME}; the next request replaces it");
    }
    Ok(outcome)
}

/// A spec is immutable, so an object for another request or issuer is replaced.
async fn submit(
    api: &Api<DynamicObject>,
    resource: &ApiResource,
    spec: &Value,
) -> Result<DynamicObject, KubeClusterError> {
    if let Some(known) = with_api_timeout(api.get_opt(NAME)).await? {
        if ["request", "issuerRef"]
            .into_iter()
            .all(|key| known.data["spec"][key] == spec[key])
        {
            return Ok(known);
        }
        with_api_timeout(api.delete(NAME, &DeleteParams::default())).await?;
    }
    let object = DynamicObject::new(NAME, resource).data(json!({"spec": spec}));
    with_api_timeout(api.create(&PostParams::default(), &object)).await
}

fn read_outcome(status: &Value) -> CertificateRequestOutcome {
    let conditions = status["conditions"].as_array().map(Vec::as_slice).unwrap_or_default();
    let condition = |kind: &str| {
        conditions
            .iter()
            .find(|it| it["type"] == kind)
            .cloned()
            .unwrap_or_default()
    };
    let is_true = |kind: &str| condition(kind)["status"] == "True";
    let describe = |what: &str, kind: &str| {
        let message = condition(kind)["message"].as_str().map(|text| format!(": {text}"));
        format!(
            "CertificateRequest {}/{NAME} {what}{}",
            system::NAMESPACE,
            message.unwrap_or_default()
        )
    };
    let decode = |key: &str| {
        let bytes = STANDARD.decode(status[key].as_str().unwrap_or_default());
        String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned()
    };
    if is_true("Denied") {
        CertificateRequestOutcome::Denied(describe("was denied", "Denied") + "; delete it to ask again")
    } else if is_true("InvalidRequest") {
        CertificateRequestOutcome::Failed(describe("is invalid", "InvalidRequest"))
    } else if condition("Ready")["reason"] == "Failed" {
        CertificateRequestOutcome::Failed(describe("failed", "Ready"))
    } else if is_true("Ready") {
        let chain = decode("certificate");
        // Some issuers leave `ca` empty.
        let roots = decode("ca") + &chain;
        CertificateRequestOutcome::Issued { chain, roots }
    } else if is_true("Approved") {
        CertificateRequestOutcome::Pending(describe("is not signed yet", "Ready"))
    } else {
        CertificateRequestOutcome::Pending(describe("is not approved yet", "Approved"))
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use kube::{Client, client::Body};

    use super::*;

    #[test]
    fn conditions_decide_the_outcome() {
        let holds = |kind: &str| json!({"type": kind, "status": "True", "message": "why"});
        let failed = json!({"type": "Ready", "status": "False", "reason": "Failed", "message": "no key"});
        for (conditions, variant, text) in [
            (json!([]), "Pending", "not approved"),
            (json!([holds("Approved")]), "Pending", "not signed"),
            (json!([holds("Denied"), holds("Ready")]), "Denied", "why; delete it"),
            (json!([holds("InvalidRequest")]), "Failed", "invalid: why"),
            (json!([holds("Approved"), failed]), "Failed", "no key"),
            (json!([holds("Approved"), holds("Ready")]), "Issued", "signed"),
        ] {
            let status = json!({"conditions": conditions, "certificate": STANDARD.encode("signed")});
            let outcome = format!("{:?}", read_outcome(&status));
            assert!(outcome.starts_with(variant) && outcome.contains(text), "{outcome}");
        }
    }

    /// Serves a lookup, the creation, a poll and the deletion. One of them fails with `code`, or without a response.
    async fn request_with_failure(failing: usize, code: Option<u16>) -> String {
        let mut step = 0;
        let respond = move |_: http::Request<Body>| {
            let failure = |code: u16| {
                (
                    code,
                    json!({"status": "Failure", "code": code, "reason": if code == 404 { "NotFound" } else { "" }}),
                )
            };
            let ready = json!({"conditions": [{"type": "Ready", "status": "True"}]});
            let response = match step {
                _ if step == failing => code.map(failure),
                0 => Some(failure(404)),
                1 => Some((201, json!({"metadata": {}}))),
                _ => Some((200, json!({"metadata": {}, "status": ready}))),
            };
            step += 1;
            let response = response.map(|(code, body)| {
                let body = Body::from(body.to_string().into_bytes());
                http::Response::builder().status(code).body(body).unwrap()
            });
            std::future::ready(response.ok_or_else(|| io::Error::from(io::ErrorKind::ConnectionReset)))
        };
        let cluster = KubeClusterClient::with_client(Client::new(tower::service_fn(respond), "default"));
        let result = cluster.request_ca_certificate(&json!({}), "pem", POLL_INTERVAL).await;
        format!("{result:?}")
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_permanent_api_error_fails_the_request() {
        let mut cases = vec![
            (1, Some(404), "Err"),
            (1, Some(422), "Err"),
            (2, Some(404), "Ok(Pending"),
        ];
        for code in [None, Some(403), Some(409), Some(429), Some(500)] {
            cases.extend((0..3).map(|step| (step, code, "Ok(Pending")));
            cases.push((3, code, "Ok(Issued"));
        }
        for (step, code, expected) in cases {
            let result = request_with_failure(step, code).await;
            assert!(result.starts_with(expected), "step {step}, {code:?}: {result}");
            assert!(expected == "Err" || !result.contains("Status {"), "{result}");
        }
    }
}
