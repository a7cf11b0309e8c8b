//! Credentials for the first certificate request, and the roots for verifying the registry. A join token contains both.
//! A Kubernetes pod uses its service account token, which is reread on each use because the kubelet rotates it.

use std::{path::PathBuf, sync::Arc};

use super::{ObtainIdentityError, error::CertIssueError, oidc::OidcCredentials};
use crate::{
    identity::{
        BootstrapTrust, BundleError, JoinToken, Svid, TokenError, TokenKind, TrustBundle, TrustDomain,
        jwt::OIDC_TOKEN_PREFIX,
    },
    model::RegionId,
    runtime::clock,
};

/// Credentials with which a Kubernetes pod joins the mesh.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodCredentials {
    /// Path of the pod's service account token.
    pub token_file: PathBuf,
    /// The region to join.
    pub region: RegionId,
    pub trust_domain: TrustDomain,
    /// DER root certificates for verifying the registry.
    pub anchors: Vec<Vec<u8>>,
    /// Requests the certificate on behalf of another pod, such as `shop/pay-7d9f-x2k4p`. Only a cluster's shared proxy
    /// may do this.
    pub stands_for: Option<String>,
}

/// Proof of identity sent with a certificate request. Empty when renewing with a valid SVID.
#[derive(Default)]
pub(super) struct JoinProof {
    pub(super) join_token: String,
    pub(super) pod: String,
    /// The certificate whose key must be used again.
    pub(super) key_of: Option<Svid>,
}

/// A join token, a pod's or platform's token, or the certificate of a machine that was away.
pub(super) enum JoinCredential {
    Token {
        word: String,
        token: JoinToken,
    },
    Pod(PodCredentials),
    Oidc(OidcCredentials),
    Expired {
        chain: String,
        /// Without its key the request fails, but lets the registry tell operators.
        svid: Option<Svid>,
        bundle: Arc<TrustBundle>,
    },
}

impl JoinCredential {
    pub(super) fn read(encoded: Option<&str>, pod: Option<PodCredentials>) -> Result<Option<Self>, TokenError> {
        if let Some(pod) = pod {
            return Ok(Some(Self::Pod(pod)));
        }
        let read = |encoded: &str| {
            let token = JoinToken::decode(encoded, TokenKind::Workload)?;
            let encoded = JoinToken::normalize(encoded);
            Ok(Self::Token { word: encoded, token })
        };
        encoded.map(read).transpose()
    }

    pub(super) fn trust_domain(&self) -> &TrustDomain {
        match self {
            Self::Token { token, .. } => &token.trust_domain,
            Self::Pod(pod) => &pod.trust_domain,
            Self::Expired { bundle, .. } | Self::Oidc(OidcCredentials { bundle, .. }) => bundle.trust_domain(),
        }
    }

    /// Registry addresses from the join token. Empty for a pod.
    pub(super) fn addresses(&self) -> &[String] {
        match self {
            Self::Token { token, .. } => &token.addresses,
            Self::Pod(_) | Self::Oidc(_) | Self::Expired { .. } => &[],
        }
    }

    pub(super) fn check_not_expired(&self) -> Result<(), TokenError> {
        match self {
            Self::Token { token, .. } => token.check_not_expired(clock::wall()),
            Self::Pod(_) | Self::Oidc(_) | Self::Expired { .. } => Ok(()),
        }
    }

    /// Returns the roots that verify the registry.
    pub(super) fn trust(&self) -> Result<BootstrapTrust, BundleError> {
        match self {
            Self::Token { token, .. } => token.bootstrap_trust(),
            Self::Pod(pod) => BootstrapTrust::new(pod.trust_domain.clone(), &pod.region, pod.anchors.clone()),
            Self::Expired { bundle, .. } | Self::Oidc(OidcCredentials { bundle, .. }) => {
                Ok(BootstrapTrust::from_bundle(Arc::clone(bundle)))
            }
        }
    }

    /// Builds the proof to send, rereading the pod's token file.
    pub(super) async fn load_proof(&self) -> Result<JoinProof, CertIssueError> {
        match self {
            Self::Token { word: encoded, .. } => Ok(JoinProof {
                join_token: encoded.clone(),
                ..JoinProof::default()
            }),
            Self::Expired { chain, svid, .. } => Ok(JoinProof {
                join_token: chain.clone(),
                key_of: svid.clone(),
                pod: String::new(),
            }),
            Self::Oidc(oidc) => Ok(JoinProof {
                join_token: OIDC_TOKEN_PREFIX.to_owned()
                    + &oidc.source.load().await.map_err(CertIssueError::TokenSource)?,
                ..JoinProof::default()
            }),
            Self::Pod(pod) => {
                let read = crate::input::load_credential(&pod.token_file).await;
                let path = pod.token_file.display();
                let text = read.map_err(|error| CertIssueError::TokenSource(format!("cannot read {path}: {error}")))?;
                Ok(JoinProof {
                    join_token: text.trim().to_owned(),
                    pod: pod.stands_for.clone().unwrap_or_default(),
                    key_of: None,
                })
            }
        }
    }

    /// Converts a rejection into the error for this kind of credential.
    pub(super) fn rejection_error(&self, reason: &str) -> ObtainIdentityError {
        match self {
            Self::Token { .. } | Self::Expired { .. } => ObtainIdentityError::Refused(reason.to_owned()),
            Self::Pod(_) => ObtainIdentityError::PodRefused(reason.to_owned()),
            Self::Oidc(_) => ObtainIdentityError::OidcRefused(reason.to_owned()),
        }
    }
}
