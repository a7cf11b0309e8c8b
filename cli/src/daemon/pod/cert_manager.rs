//! Connects the registry's signer interface to cert-manager.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use kubernetes::cluster::{CertificateRequestOutcome, KubeClusterClient};
use registry::{
    authority::{CaSigner, SignedChain, SignerError},
    config::SignerBackend,
};
use serde_json::{Value, json};

struct CertManagerSigner {
    cluster: Arc<KubeClusterClient>,
    issuer: Value,
}

/// The client for the `[signer]` of a registry pod.
pub(super) fn build_signer(cluster: &Arc<KubeClusterClient>, config: &registry::Config) -> Option<Arc<dyn CaSigner>> {
    let SignerBackend::CertManager { issuer, kind, group } = &config.signer.as_ref()?.backend else {
        return config.built_in_signer();
    };
    Some(Arc::new(CertManagerSigner {
        cluster: Arc::clone(cluster),
        issuer: json!({"name": issuer, "kind": kind, "group": group}),
    }))
}

impl CaSigner for CertManagerSigner {
    fn sign<'a>(&'a self, request: &'a str, lifetime: Duration) -> BoxFuture<'a, Result<SignedChain, SignerError>> {
        Box::pin(async move {
            match Box::pin(self.cluster.request_ca_certificate(&self.issuer, request, lifetime)).await {
                Ok(CertificateRequestOutcome::Issued { chain, roots }) => Ok(SignedChain { chain, roots }),
                // A denied request waits for a person, like one that is not approved yet.
                Ok(CertificateRequestOutcome::Pending(text) | CertificateRequestOutcome::Denied(text)) => {
                    Err(SignerError::Pending(text))
                }
                Ok(CertificateRequestOutcome::Failed(text)) => Err(SignerError::Failed(text)),
                Err(error) => Err(SignerError::Failed(format!(
                    "cannot submit a CertificateRequest; check that cert-manager is installed: {error}"
                ))),
            }
        })
    }
}
