//! Errors of certificate issuance.

use thiserror::Error;

use crate::{
    identity::{BundleError, IdentityError, SpiffeId, SvidError, TokenError},
    model::WireError,
    net::grpc::GrpcDialError,
};

/// A non-retryable failure to obtain an identity.
#[derive(Debug, Error)]
pub enum ObtainIdentityError {
    /// There is no join token, and the saved SVID is missing or for another workload.
    #[error("no valid certificate on disk and no join token; create a token with `isthmus token`")]
    NoToken,
    /// The token is malformed, expired or of the wrong kind.
    #[error("invalid join token")]
    Token(#[from] TokenError),
    /// The root certificates are invalid.
    #[error("the root certificate for verifying the registry is missing or is not a CA certificate")]
    Anchor(#[from] BundleError),
    /// The registry does not recognize the token.
    #[error("registry refused the join token or saved certificate: {0}; create a new token with `isthmus token`")]
    Refused(String),
    /// Kubernetes rejected the pod's token, or the registry cannot reach the API server.
    #[error(
        "registry refused the pod's token: {0}; its audience must be isthmus, and the registry must run in this pod's cluster"
    )]
    PodRefused(String),
    /// No OidcBinding admits the platform's token.
    #[error("registry refused the platform's token: {0}; see docs/guides/oidc.md")]
    OidcRefused(String),
    /// The token is for a different service account.
    #[error("join token is for {got}, but the configuration has namespace {namespace}, service account {account}")]
    OtherId {
        /// The identity that was issued.
        got: SpiffeId,
        /// The configured namespace.
        namespace: crate::model::Namespace,
        /// The configured service account.
        account: crate::model::ServiceAccount,
    },
    #[error("cannot generate a key")]
    Key(#[source] SvidError),
    #[error("registry issued an invalid certificate")]
    Issued(#[from] IdentityError),
    /// Shutdown started while waiting for the registry.
    #[error("stopped before the registry responded")]
    Stopped,
}

/// The failure of a single certificate request.
#[derive(Debug, Error)]
pub(super) enum CertIssueError {
    #[error("no registry node responded: {0}")]
    Dial(#[from] GrpcDialError),
    #[error("registry refused the request ({:?}): {}", .0.code(), .0.message())]
    Status(#[from] tonic::Status),
    #[error("registry did not respond in time")]
    TimedOut,
    #[error("invalid response from the registry: {0}")]
    InvalidResponse(String),
    #[error("{0}")]
    TokenSource(String),
    #[error("certificate expired, and there is no token to get another")]
    Expired,
}

impl From<SvidError> for CertIssueError {
    fn from(error: SvidError) -> Self {
        Self::InvalidResponse(error.to_string())
    }
}

impl From<WireError> for CertIssueError {
    fn from(error: WireError) -> Self {
        Self::InvalidResponse(error.to_string())
    }
}
