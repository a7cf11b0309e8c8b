//! The admission webhooks, which inject sidecars and validate rule objects. They have no side effects, so dry runs need
//! no special handling.

mod server;
mod validate;

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use thiserror::Error;
use tracing::info;

use crate::inject::{InjectionConfig, InjectionOutcome, inject_sidecar};
pub use server::serve_webhook;

#[doc(hidden)]
pub use crate::compat::webhook::*;

const API_VERSION: &str = "admission.k8s.io/v1";

/// The request is not a valid AdmissionReview for its webhook.
#[derive(Debug, Error)]
pub enum AdmissionRequestError {
    #[error("the body is not JSON")]
    Json(#[from] serde_json::Error),
    #[error("the body is not an AdmissionReview of {API_VERSION}")]
    Kind,
    #[error("the AdmissionReview has no {0}")]
    Missing(&'static str),
    #[error("the object is a {0}, not a Pod; check the rules of the MutatingWebhookConfiguration")]
    NoPod(String),
}

#[derive(Clone, Debug, PartialEq)]
pub struct AdmissionResult {
    /// The AdmissionReview to send back.
    pub answer: Value,
    /// What happened to the object, such as `injected` or `refused`; for metrics.
    pub outcome: &'static str,
}

/// Handles an AdmissionReview for a pod. Fails if `body` is not one.
pub fn review_admission(body: &[u8], mesh: &InjectionConfig) -> Result<AdmissionResult, AdmissionRequestError> {
    let request = parse_review(body)?;
    let pod = Some(&request["object"]).filter(|pod| pod.is_object());
    let pod = pod.ok_or(AdmissionRequestError::Missing("request.object"))?;
    if pod["kind"] != "Pod" {
        let kind = pod["kind"].as_str().unwrap_or("object without a kind");
        return Err(AdmissionRequestError::NoPod(kind.to_owned()));
    }
    let namespace = request["namespace"].as_str().unwrap_or_default();
    let mut response = json!({"uid": request["uid"], "allowed": true});
    let outcome = match inject_sidecar(pod, namespace, mesh) {
        InjectionOutcome::Injected(patch) => {
            response["patchType"] = "JSONPatch".into();
            response["patch"] = STANDARD.encode(json!(patch).to_string()).into();
            "injected"
        }
        InjectionOutcome::Skipped(reason) => reason.as_str(),
        InjectionOutcome::Refused(error) => {
            response["allowed"] = false.into();
            response["status"] = json!({"code": 422, "message": error.to_string()});
            "refused"
        }
    };
    let metadata = &pod["metadata"];
    let name = metadata["name"].as_str().or(metadata["generateName"].as_str());
    let dry_run = request["dryRun"] == true;
    info!(namespace, pod = name, outcome, dry_run, "pod reviewed");
    Ok(build_result(&response, outcome))
}

/// Returns the `request` of an AdmissionReview.
fn parse_review(body: &[u8]) -> Result<Value, AdmissionRequestError> {
    let mut review: Value = serde_json::from_slice(body)?;
    if review["apiVersion"] != API_VERSION || review["kind"] != "AdmissionReview" {
        return Err(AdmissionRequestError::Kind);
    }
    match review["request"]["uid"].is_string() {
        true => Ok(review["request"].take()),
        false => Err(AdmissionRequestError::Missing("request.uid")),
    }
}

fn build_result(response: &Value, outcome: &'static str) -> AdmissionResult {
    let answer = json!({"apiVersion": API_VERSION, "kind": "AdmissionReview", "response": response});
    AdmissionResult { answer, outcome }
}

#[cfg(test)]
mod tests;
