//! openraft type configuration, and the encoding of its values: a version byte followed by postcard.

use std::sync::Arc;

use openraft::{
    AnyError, StorageIOError,
    error::{Infallible, InstallSnapshotError, RPCError, RaftError},
    raft::{AppendEntriesResponse, InstallSnapshotResponse, VoteResponse},
};
use serde::{Serialize, de::DeserializeOwned};
use thiserror::Error;

use super::{NodeAddresses, runtime::RaftRuntime, storage::SnapshotFile};
use crate::store::{
    catalog::{CommandBatch, CommandReply},
    codec::{PostcardError, decode, encode_versioned},
};

openraft::declare_raft_types!(
    /// An entry is a command batch, shared by the log cache, replication and the state machine. A snapshot is a file.
    pub(crate) TypeConfig:
        D = Arc<CommandBatch>,
        R = Vec<CommandReply>,
        NodeId = u64,
        Node = NodeAddresses,
        SnapshotData = SnapshotFile,
        AsyncRuntime = RaftRuntime,
);

pub(crate) type Raft = openraft::Raft<TypeConfig>;
pub(crate) type RaftEntry = openraft::Entry<TypeConfig>;
pub(crate) type RaftMetrics = openraft::RaftMetrics<u64, NodeAddresses>;
pub(crate) type LogId = openraft::LogId<u64>;
pub(crate) type Vote = openraft::Vote<u64>;
pub(crate) type Membership = openraft::StoredMembership<u64, NodeAddresses>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<u64, NodeAddresses>;
pub(crate) type Snapshot = openraft::Snapshot<TypeConfig>;
pub(crate) type StorageError = openraft::StorageError<u64>;
/// An error at startup. Unlike [`StorageError`], it keeps the types of its causes, which tell whether data is damaged.
pub(crate) type LoadError = Box<dyn std::error::Error + Send + Sync>;

pub(crate) type AppendRequest = openraft::raft::AppendEntriesRequest<TypeConfig>;
pub(crate) type InstallSnapshotRpcRequest = openraft::raft::InstallSnapshotRequest<TypeConfig>;
pub(crate) type RaftRpcError<E = Infallible> = RPCError<u64, NodeAddresses, RaftError<u64, E>>;
pub(crate) type AppendResult = Result<AppendEntriesResponse<u64>, RaftRpcError>;
pub(crate) type InstallSnapshotResult = Result<InstallSnapshotResponse<u64>, RaftRpcError<InstallSnapshotError>>;
pub(crate) type VoteResult = Result<VoteResponse<u64>, RaftRpcError>;

/// Encoding version of everything written to disk or sent to a peer.
pub(crate) const VERSION: u8 = 1;
/// The version byte used from feature level 6. Unlike [`VERSION`], it rules out the command encoding of release 0.1.0:
/// see `encoding`.
pub(crate) const VERSION_UNAMBIGUOUS: u8 = 2;

#[derive(Debug, Error)]
pub(crate) enum CodecError {
    #[error("{what} has version {found}, but this node supports only up to {VERSION_UNAMBIGUOUS}; upgrade it")]
    Version { what: &'static str, found: u8 },
    #[error("{what} is empty")]
    Empty { what: &'static str },
    #[error("cannot read {what}")]
    Malformed { what: &'static str, source: PostcardError },
}

/// Encodes a value, prefixed with the version byte.
pub(crate) fn encode_with_version<T: Serialize>(what: &'static str, value: &T) -> Result<Vec<u8>, CodecError> {
    encode_as_version(VERSION, what, value)
}

/// Like [`encode_with_version`], with the given version byte.
pub(crate) fn encode_as_version(
    version: u8,
    what: &'static str,
    value: &impl Serialize,
) -> Result<Vec<u8>, CodecError> {
    encode_versioned(version, value).map_err(|source| CodecError::Malformed { what, source })
}

/// Checks the version byte and decodes the value.
pub(crate) fn decode_versioned<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, CodecError> {
    match bytes.split_first() {
        Some((&(VERSION | VERSION_UNAMBIGUOUS), rest)) => {
            decode(rest).map_err(|source| CodecError::Malformed { what, source })
        }
        Some((&found, _)) => Err(CodecError::Version { what, found }),
        None => Err(CodecError::Empty { what }),
    }
}

/// Decodes a value that may be missing from the database.
pub(crate) fn decode_stored_value<T: DeserializeOwned>(
    what: &'static str,
    bytes: Option<Vec<u8>>,
) -> Result<Option<T>, CodecError> {
    bytes.map(|bytes| decode_versioned(what, &bytes)).transpose()
}

/// The index of a log entry, or 0 if there is none.
pub(crate) fn log_index(log_id: Option<LogId>) -> u64 {
    log_id.map_or(0, |log_id| log_id.index)
}

/// Flattens an error and its sources into a one-line `AnyError`.
pub(crate) fn flatten_error(error: &(dyn std::error::Error + 'static)) -> AnyError {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        text = format!("{text}: {inner}");
        cause = inner.source();
    }
    AnyError::error(text)
}

/// Wraps the error of a failed write, which makes openraft stop the node.
pub(crate) fn storage_write_error(error: impl std::error::Error + 'static) -> StorageError {
    StorageIOError::write(flatten_error(&error)).into()
}

/// Wraps the error of a failed read, which makes openraft stop the node.
pub(crate) fn storage_read_error(error: impl std::error::Error + 'static) -> StorageError {
    StorageIOError::read(flatten_error(&error)).into()
}
