//! Errors that end a lease stream.

use thiserror::Error;

use crate::net::grpc::GrpcDialError;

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
}

impl AttachError {
    /// Returns the reason if the registry rejected the definition itself. Other errors may be transient.
    pub(super) fn rejection_reason(&self) -> Option<&str> {
        use tonic::Code::{AlreadyExists, FailedPrecondition, InvalidArgument, PermissionDenied, ResourceExhausted};
        let Self::Status(status) = self else { return None };
        match status.code() {
            InvalidArgument | FailedPrecondition | PermissionDenied | AlreadyExists | ResourceExhausted => {
                Some(status.message())
            }
            _ => None,
        }
    }
}
