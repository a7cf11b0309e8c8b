//! The interface of services that sign the region's issuing certificate.

use std::time::Duration;

use futures_util::future::BoxFuture;
use thiserror::Error;

/// The unchecked result of a signing request, as PEM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignedChain {
    /// The issuing certificate, then any intermediates.
    pub chain: String,
    /// The root, and any intermediates that `chain` lacks.
    pub roots: String,
}

#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum SignerError {
    /// The request is submitted, and waits for approval or for the issuer.
    #[error("{0}")]
    Pending(String),
    #[error("{0}")]
    Failed(String),
}

/// An external CA with an API.
pub trait CaSigner: Send + Sync + 'static {
    /// Has a PEM request signed as a CA, within a limited time. It is repeated with the same request until it succeeds,
    /// possibly on another node.
    fn sign<'a>(&'a self, request: &'a str, lifetime: Duration) -> BoxFuture<'a, Result<SignedChain, SignerError>>;
}
