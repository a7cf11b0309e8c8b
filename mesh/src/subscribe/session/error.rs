//! Why a watch stream ended.

use thiserror::Error;

use crate::{
    model::{Revision, WireError},
    net::grpc::{GrpcDialError, is_max_age_status},
};

/// Maximum records per snapshot. A registry that sends more is faulty.
pub(super) const RECORDS_MAX: usize = 2_000_000;

#[derive(Debug, Error)]
pub(super) enum WatchSessionError {
    #[error("no registry node responded")]
    Dial(#[from] Box<GrpcDialError>),
    #[error("registry ended the subscription: {}", .0.message())]
    Status(Box<tonic::Status>),
    #[error("registry closed the stream")]
    Closed,
    #[error("the daemon moved to another connection")]
    Moved,
    #[error("registry sent a message that this version cannot read")]
    Wire(#[from] WireError),
    #[error("registry sent a snapshot of more than {RECORDS_MAX} records")]
    TooLarge,
    #[error("registry sent a delta for a different incarnation than the local view")]
    OtherIncarnation,
    #[error("registry sent a delta that may omit resources missing from the local view")]
    Unsure,
    #[error("node is at revision {theirs}, behind the local revision {held}")]
    Behind { theirs: Revision, held: Revision },
}

impl From<tonic::Status> for WatchSessionError {
    fn from(status: tonic::Status) -> Self {
        Self::Status(Box::new(status))
    }
}

impl WatchSessionError {
    pub(super) fn is_routine(&self) -> bool {
        matches!(self, Self::Moved) || matches!(self, Self::Status(status) if is_max_age_status(status))
    }
}
