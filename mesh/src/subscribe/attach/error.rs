//! Errors that end a lease stream.

use thiserror::Error;

use crate::net::grpc::{GrpcDialError, RefusalReason, is_retryable_status};

#[derive(Debug, Error)]
pub(super) enum AttachError {
    #[error("no registry node responded: {0}")]
    Dial(#[from] GrpcDialError),
    #[error("registry ended the lease ({:?}): {}", .0.code(), .0.message())]
    Status(#[from] tonic::Status),
    #[error("registry closed the stream")]
    Closed,
    #[error("registry did not respond in time")]
    TimedOut,
    #[error("registry node is silent or has no quorum; moving to another")]
    CutOff,
}

impl AttachError {
    pub(super) fn status(&self) -> Option<&tonic::Status> {
        match self {
            Self::Status(status) => Some(status),
            _ => None,
        }
    }

    pub(super) fn is_revoked(&self) -> bool {
        self.status().map(RefusalReason::of) == Some(RefusalReason::Revoked)
    }

    /// Returns the reason if the registry rejected the definition itself. Other errors may be transient.
    pub(super) fn rejection_reason(&self) -> Option<&str> {
        use tonic::Code::{AlreadyExists, FailedPrecondition, InvalidArgument, PermissionDenied, ResourceExhausted};
        // A busy node has not looked at the definition.
        let status = self.status().filter(|status| !is_retryable_status(status))?;
        match status.code() {
            InvalidArgument | FailedPrecondition | PermissionDenied | AlreadyExists | ResourceExhausted => {
                Some(status.message())
            }
            _ => None,
        }
    }
}
